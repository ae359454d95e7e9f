//! Console endpoints for cluster status and configuration. They never expose keys or values.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use pontoon_admin::{Diagnosis, Fault, Proxy};
use pontoon_kv::{Database, Index, Limits, Setting, acl::User};
use pontoon_resp::cluster::{ShardId, ShardMap, SlotRange};
use serde_json::{Value as Json, json};
use tokio::time::timeout;

use super::{keys, require};
use crate::{
    client::{Service, permissions},
    diagnosis::{
        history::{self, Event, Frame, Sample},
        status,
    },
    net::text::escape,
};

/// Maximum number of events in the overview.
const EVENTS_MAX: usize = 50;
const IMPORT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn session(service: &Service, user: &User, has_logged_in: bool) -> Json {
    let databases = Database::all().filter(|database| user.may_use_database(*database));
    let slots = Some(service.core.members().slots).filter(|slots| *slots != SlotRange::ALL);
    json!({
        "databases": databases.map(Database::number).collect::<Json>(),
        "shard": slots.map(|slots| json!({ "id": slots.first.number(), "slots": slots.to_string() })),
        "cluster": service.settings.cluster.name,
        "server": service.settings.node.0,
        "user": escape(user.name()),
        "has_logged_in": has_logged_in,
    })
}

/// Returns the data for the overview page. Times are milliseconds since this server started, and
/// `points` includes only the frames after `after_ms`.
pub(super) async fn overview(service: &Service, user: &User, after_ms: Option<u64>) -> Json {
    let diagnosis = service.diagnose(user).await;
    let frames = service.diagnostics.history.frames();
    let ms = |time: Instant| (time - service.started).as_millis() as u64;
    let new = frames.iter().filter(|frame| after_ms.is_none_or(|after_ms| ms(frame.at) > after_ms));
    let events = history::events(&frames);
    let events = events[events.len().saturating_sub(EVENTS_MAX)..].iter().map(|(at, event)| {
        let (kind, text) = match event {
            Event::Leads { server, term } => {
                ("election", format!("server {server} became leader (term {term})"))
            }
            Event::Gone(server) => ("gone", format!("server {server} stopped responding")),
            Event::Back(server) => ("member", format!("server {server} is back")),
            Event::Joined(server) => ("member", format!("server {server} joined")),
            Event::Removed(server) => ("member", format!("server {server} was removed")),
        };
        json!({ "at_ms": ms(*at), "kind": kind, "text": text })
    });
    let samples = || frames.last().into_iter().flat_map(|latest| latest.samples());
    json!({
        "now_ms": ms(Instant::now()),
        "health": diagnosis.health,
        "problems": diagnosis.problems,
        "members": members(&diagnosis, &frames),
        "proxies": Proxy::routes(samples().map(|sample| (sample.server, &sample.proxies))),
        "proxy_ids": Proxy::ids(samples().flat_map(|sample| &sample.proxies)),
        "databases": status::databases(&service.core),
        "indexes": service.core.status().indexes_of(user),
        "shards": shards(service),
        "points": new.map(|frame| point(frame, ms(frame.at))).collect::<Json>(),
        "events": events.collect::<Json>(),
        "consistency": crate::diagnosis::status::consistency(&service.core),
        "backup_age_s": service.diagnostics.backup_age_s(),
        "archive_lag_s": service.diagnostics.archive.state().map(|archive| archive.lag.as_secs()),
        "feature_level": service.core.limits().level.0,
    })
}

/// Describes the shards and any split in progress. Returns `null` for an unsharded cluster.
fn shards(service: &Service) -> Json {
    let members = service.core.members();
    if members.slots == SlotRange::ALL && members.split.is_none() {
        return Json::Null;
    }
    let mut map = ShardMap::default();
    for shard in members.shards().cloned().chain([members.own_shard(Index(0))]) {
        map.insert(shard.id, shard.servers.into_iter().map(|server| server.addresses.client).collect());
    }
    let row = |id: ShardId| {
        let pinned =
            members.pins.iter().filter(|(_, pin)| map.owner(*pin) == id).map(|(database, _)| database);
        json!({
            "id": id.0.number(),
            "slots": map.slots(id).to_string(),
            "pinned": pinned.collect::<Json>(),
            "servers": map.servers(id),
        })
    };
    json!({
        "own": members.slots.first.number(),
        "split": status::split(&service.core),
        "all": map.shards().map(row).collect::<Json>(),
    })
}

/// Aggregates a frame into one chart point. Percentiles can't be summed, so the point uses the
/// slowest server's.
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

fn members(Diagnosis { health, members, consistency, .. }: &Diagnosis, frames: &[Arc<Frame>]) -> Json {
    let latest = frames.last();
    let leader = latest.and_then(|frame| frame.leader());
    let rows = members.iter().map(|member| {
        let mut samples = frames.iter().rev().filter_map(|frame| frame.get(member.id));
        let is_leader = health.leader == Some(member.id);
        let is_up = match health.member(member.id) {
            Some(judged) => judged.fault != Some(Fault::Silent),
            None => latest.is_none_or(|frame| frame.is_up(member.id)),
        };
        let lag_ms = match health.standby(member.id) {
            Some(standby) => standby.lag_ms,
            None => leader.and_then(|(_, leader)| leader.lag_ms.get(&member.id).copied()),
        };
        json!({
            "id": member.id,
            "role": member.role,
            "is_leader": is_leader,
            "is_up": is_up,
            "is_diverged": consistency.as_ref().is_some_and(|check| check.diverged.contains(&member.id)),
            "health": health.member(member.id),
            "lag_ms": if is_leader { Some(0) } else { lag_ms },
            "snapshot_bytes": leader.and_then(|(_, leader)| leader.snapshot_bytes.get(&member.id)),
            "address": member.client,
            "peer_address": member.peer,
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
    let limits = service.core.limits();
    let users = service.users();
    let setting = |setting: Setting| {
        let [value, default] = [limits, Limits::DEFAULT].map(|limits| setting.format(limits.get(setting)));
        json!({ "name": setting.name(), "value": value, "default": default, "help": setting.help() })
    };
    let listed = Setting::ALL.into_iter().filter(|setting| setting.is_listed(limits.get(*setting)));
    // Unlike `ACL LIST`, this leaves out the hashes of passwords.
    let describe = |user: &Arc<User>| {
        json!({
            "name": escape(user.name()),
            "is_on": user.is_on(),
            "has_password": !user.needs_no_password(),
            "rules": permissions::rules(user).iter().map(|rule| escape(rule)).collect::<Vec<_>>(),
        })
    };
    json!({
        "settings": may(&["config", "get", "*"]).then(|| listed.map(setting).collect::<Json>()),
        "users": may(&["acl", "list"]).then(|| users.iter().map(describe).collect::<Json>()),
        "import": import,
    })
}
