//! The console's figures about the cluster. None of them contains a key or a value.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use pontoon_kv::{Index, Limits, Setting, acl::User};
use pontoon_resp::cluster::{ShardId, ShardMap, SlotRange};
use serde_json::{Value as Json, json};
use tokio::time::timeout;

use super::{keys, require};
use crate::{
    client::{Service, archive, member_role, survey},
    diagnosis::history::{self, Event, Frame, Sample},
    net::text::escape,
};

/// Maximum number of events in the overview.
const EVENTS_MAX: usize = 50;
/// An older frame says nothing about the cluster's health.
const FRAME_AGE_S_MAX: u64 = 5;
const IMPORT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn session(service: &Service, user: &User, has_logged_in: bool) -> Json {
    json!({
        "cluster": service.settings.cluster.name,
        "server": service.settings.node.0,
        "user": escape(user.name()),
        "has_logged_in": has_logged_in,
    })
}

/// Times are milliseconds since this server started. `points` has only the frames after `after_ms`.
pub(super) fn overview(service: &Service, after_ms: Option<u64>) -> Json {
    let frames = service.history.frames();
    let ms = |time: Instant| (time - service.started).as_millis() as u64;
    let new = frames.iter().filter(|frame| after_ms.is_none_or(|after_ms| ms(frame.at) > after_ms));
    let events = history::events(&frames);
    let events = events[events.len().saturating_sub(EVENTS_MAX)..].iter().map(|(at, event)| {
        let (kind, text) = match event {
            Event::Leads { server, term } => ("election", format!("server {server} leads (term {term})")),
            Event::Gone(server) => ("gone", format!("server {server} stops answering")),
            Event::Back(server) => ("member", format!("server {server} is back")),
            Event::Joined(server) => ("member", format!("server {server} joins")),
            Event::Removed(server) => ("member", format!("server {server} is removed")),
        };
        json!({ "at_ms": ms(*at), "kind": kind, "text": text })
    });
    json!({
        "now_ms": ms(Instant::now()),
        "health": frames.last().map(|latest| health(latest, Instant::now())),
        "problems": survey::problems(service, &frames),
        "members": members(service, &frames),
        "shards": shards(service),
        "points": new.map(|frame| point(frame, ms(frame.at))).collect::<Json>(),
        "events": events.collect::<Json>(),
        "backup_age_s": survey::backup_age_s(service),
        "archive_lag_s": archive::state(service).map(|archive| archive.lag.as_secs()),
        "feature_level": service.core.limits().level.0,
    })
}

/// The shards, this server's split, and nothing for a cluster that has never split.
fn shards(service: &Service) -> Json {
    let members = service.core.members();
    if members.slots == SlotRange::ALL && members.split.is_none() {
        return Json::Null;
    }
    let mut map = ShardMap::default();
    for shard in members.shards().cloned().chain([members.own_shard(Index(0))]) {
        map.insert(shard.id, shard.servers.into_iter().map(|server| server.addresses.client).collect());
    }
    let row = |id: ShardId| json!({ "id": id.0.number(), "slots": map.slots(id).to_string(), "servers": map.servers(id) });
    json!({
        "own": members.slots.first.number(),
        "slots": members.slots.to_string(),
        "split": members.split.as_ref().map(|split| json!({ "at": split.at.number(), "is_cut": split.cut.is_some() })),
        "all": map.shards().map(row).collect::<Json>(),
    })
}

fn health(latest: &Frame, now: Instant) -> String {
    match ((now - latest.at).as_secs(), latest.leader()) {
        // The admin port answers even if the rest of the server hangs.
        (seconds @ FRAME_AGE_S_MAX.., _) => {
            format!("unknown: this server has taken no figures for {seconds} s")
        }
        (_, Some((_, leader))) => leader.health.clone(),
        (_, None) => "unhealthy: no leader answers".into(),
    }
}

/// The whole cluster at one time. Percentiles can't be added, so they're the slowest server's.
fn point(frame: &Frame, at_ms: u64) -> Json {
    let sum = |figure: fn(&Sample) -> u64| frame.samples().map(figure).fold(0, u64::saturating_add);
    let slowest = |times: fn(&Sample) -> [u64; 3]| {
        [0, 1, 2].map(|at| frame.samples().map(|sample| times(sample)[at]).max().unwrap_or(0))
    };
    json!({
        "at_ms": at_ms,
        "reads": sum(|sample| sample.reads),
        "writes": sum(|sample| sample.writes),
        "read_us": slowest(|sample| sample.read_us),
        "write_us": slowest(|sample| sample.write_us),
        "entry_us": frame.leader().and_then(|(_, leader)| leader.entry_us),
    })
}

fn members(service: &Service, frames: &[Arc<Frame>]) -> Json {
    let (members, membership) = (service.core.members(), service.core.status().replica.membership);
    let latest = frames.last();
    let leader = latest.and_then(|frame| frame.leader());
    let rows = members.iter().map(|(node, member)| {
        let mut samples = frames.iter().rev().filter_map(|frame| frame.get(node.0));
        let is_leader = leader.is_some_and(|(server, _)| server == node.0);
        let lag_ms = leader.and_then(|(_, leader)| leader.lag_ms.get(&node.0).copied());
        json!({
            "id": node.0,
            "role": if member.leaving { "leaving" } else { member_role(&membership, node) },
            "is_leader": is_leader,
            "is_up": latest.is_none_or(|frame| frame.is_up(node.0)),
            "lag_ms": if is_leader { Some(0) } else { lag_ms },
            "snapshot_bytes": leader.and_then(|(_, leader)| leader.snapshot_bytes.get(&node.0)),
            "address": member.addresses.client,
            "peer_address": member.addresses.peer,
            // The latest sample, which is old if the member is down.
            "sample": samples.clone().next(),
            "fsync_us": samples.find_map(|sample| sample.fsync_us),
        })
    });
    rows.collect()
}

/// Settings, users and the last import. A part is `null` if the user may not see it.
pub(super) async fn configuration(service: &Service, user: &User) -> Json {
    // Without a leader, the page must show the other parts.
    let import = timeout(IMPORT_TIMEOUT, keys::last_import(&service.core, user)).await.ok().flatten();
    let may = |words: &[&'static str]| require(user, words).is_ok();
    let (limits, users) = (service.core.limits(), service.users());
    let setting = |setting: Setting| {
        let [value, default] = [limits, Limits::DEFAULT].map(|limits| setting.format(limits.get(setting)));
        json!({ "name": setting.name(), "value": value, "default": default, "help": setting.help() })
    };
    // Unlike `ACL LIST`, this leaves out the hashes of passwords.
    let describe = |user: &Arc<User>| {
        let rules = user.key_rules().chain(user.channel_rules()).chain(user.command_rules());
        json!({
            "name": escape(user.name()),
            "is_on": user.is_on(),
            "has_password": !user.needs_no_password(),
            "rules": rules.map(|rule| escape(&rule)).collect::<Vec<_>>(),
        })
    };
    json!({
        "settings": may(&["config", "get", "*"]).then(|| Setting::ALL.map(setting).to_vec()),
        "users": may(&["acl", "list"]).then(|| users.iter().map(describe).collect::<Json>()),
        "import": import,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::history::tests::{frames, sample};

    #[test]
    fn a_server_that_hangs_does_not_repeat_its_last_health() {
        let frames =
            frames(1, |_, frame| sample(frame, 1).leadership.as_mut().unwrap().health = "healthy".into());
        let after = |seconds| health(&frames[0], frames[0].at + Duration::from_secs(seconds));
        assert_eq!([2, 9].map(after), ["healthy", "unknown: this server has taken no figures for 9 s"]);
    }
}
