//! Converts the replica's health assessment into the admin API's [`Health`], which all tools show.
//!
//! Only the replica judges servers and links. This module adds a mismatch and an unfinished
//! recovery. The doctor's other findings, such as an old backup, are only warnings.

mod voter_set;

use std::time::Duration;

use pontoon_admin::{
    Change, Fault, Health, Link, Member, MemberHealth, MemberRole, Part, Slowness, StandbyHealth, Verdict,
    name_servers,
};
use pontoon_kv::{Members, NodeId};
use pontoon_replica::{self as replica, reconciler::promotions};

pub(super) use self::voter_set::VoterSet;
use super::status;
use crate::{core::CoreHandle, settings::Settings};

/// If the core loop is overdue by this much, its last health report is stale. The check is needed
/// because the admin port responds even when the rest of the server is stuck.
const CORE_DELAY_MAX: Duration = Duration::from_secs(2);

/// A standby is late above this lag, which matches the alert in `packaging/alerts.yaml`.
const STANDBY_LAG_MS_MAX: u64 = 5_000;

/// The conditions that keep a shard from being healthy even though its servers and links work.
#[derive(Default)]
struct Concerns {
    suspects: Vec<u64>,
    lacks_voters: bool,
    is_rejoining: bool,
}

/// Returns the cluster's current health if this server is the leader. Only the leader knows it.
pub(crate) fn of_leader(core: &CoreHandle, settings: &Settings) -> Option<Health> {
    let judged = core.health()?;
    let status = core.status();
    let records = core.members();
    let concerns = Concerns {
        suspects: records.mismatch().map(|mismatch| status::ids(&mismatch.suspects)).unwrap_or_default(),
        lacks_voters: status.replica.membership.voters.len() == 1 && expects_voters(&records, settings),
        is_rejoining: records.metadata.is_rejoining,
    };
    is_current(&judged, &status)
        .then(|| convert(&judged, status.replica.term.0, &status::members(core), &concerns))
}

/// Whether this server was recovered or restored, and isn't meant to stay alone, judging by its
/// `--peers` and the other shards. The old member count wouldn't tell, because a restored copy and
/// a promoted standby are alone on purpose.
fn expects_voters(records: &Members, settings: &Settings) -> bool {
    // A recovery or a restore gives its only initial member an id above all earlier ones.
    let is_rebuilt =
        settings.node > NodeId(1) && settings.cluster.initial_members.keys().eq([&settings.node]);
    let has_peers = settings.join_lists_all && settings.join.len() >= 3;
    is_rebuilt && (has_peers || records.shards().any(|shard| shard.servers.len() >= 3))
}

fn is_current(judged: &replica::Health, status: &crate::Status) -> bool {
    status.replica.leader == Some(judged.leader)
        && status.core_delay().is_some_and(|delay| delay < CORE_DELAY_MAX)
}

fn convert(judged: &replica::Health, term: u64, members: &[Member], concerns: &Concerns) -> Health {
    let has_faults = judged.members.iter().any(|member| member.fault.is_some());
    let change = change(judged, members);
    let voters = count(members, MemberRole::Voter);
    let mut health = Health {
        verdict: match () {
            () if !judged.has_quorum => Verdict::Unhealthy,
            () if has_faults || !judged.broken_links.is_empty() => Verdict::Degraded,
            () if change.as_ref().is_some_and(blocks_restarts) => Verdict::Changing,
            () if judged.failures_survived < voters.saturating_sub(1) / 2 => Verdict::Degraded,
            () if !concerns.suspects.is_empty() => Verdict::Diverged,
            () if concerns.lacks_voters || concerns.is_rejoining => Verdict::Recovering,
            () => Verdict::Healthy,
        },
        reason: String::new(),
        leader: Some(judged.leader.0),
        term,
        commit_index: judged.commit.0,
        failures_survived: judged.failures_survived,
        members: judged.members.iter().map(convert_member).collect(),
        standbys: judged.standbys.iter().map(convert_standby).collect(),
        broken_links: judged.broken_links.iter().map(|(from, to)| Link { from: from.0, to: to.0 }).collect(),
        change,
    };
    health.reason = reason(&health, concerns);
    health
}

fn convert_member(member: &replica::MemberHealth) -> MemberHealth {
    MemberHealth {
        id: member.node.0,
        fault: member.fault.map(|fault| match fault {
            replica::Fault::Silent => Fault::Silent,
            replica::Fault::CutOff => Fault::CutOff,
            replica::Fault::DiskFull => Fault::DiskFull,
            replica::Fault::StateStalled => Fault::StateStalled,
            replica::Fault::LogStalled => Fault::LogStalled,
            replica::Fault::LongWrite => Fault::LongWrite,
            replica::Fault::Behind => Fault::Behind,
        }),
        slowness: member.slowness.map(|slowness| Slowness {
            part: match slowness.part {
                replica::Part::Network => Part::Network,
                replica::Part::Log => Part::Log,
                replica::Part::State => Part::State,
            },
            own_us: slowness.own_us,
            others_us: slowness.others_us,
        }),
        stored_index: member.stored.0,
        applied_index: member.applied.map(|index| index.0),
        round_trips_us: member.round_trips_us.iter().map(|(other, us)| (other.0, *us)).collect(),
    }
}

fn convert_standby(standby: &replica::health::StandbyHealth) -> StandbyHealth {
    StandbyHealth { id: standby.node.0, is_responsive: standby.is_responsive, lag_ms: standby.lag_ms }
}

fn change(judged: &replica::Health, members: &[Member]) -> Option<Change> {
    let with_role = |role| members.iter().filter(move |member| member.role == role).map(|member| member.id);
    if let Some(server) = with_role(MemberRole::Leaving).next() {
        // A brief wait for a healthy voter's next response isn't worth reporting.
        let delays = |member: &&replica::MemberHealth| {
            let is_learner = with_role(MemberRole::Learner).any(|id| id == member.node.0);
            member.is_awaited && (member.fault.is_some() || is_learner)
        };
        let awaited = judged.members.iter().filter(delays).map(|member| member.node.0).collect();
        return Some(Change::Removal { server, awaited });
    }
    if let Some(server) = with_role(MemberRole::Joining).next() {
        return Some(Change::Join { server });
    }
    let due = promotions(count(members, MemberRole::Voter), count(members, MemberRole::Learner));
    if due > 0 {
        return Some(Change::Promotion);
    }
    judged.members.iter().filter(|judged| judged.fault.is_none()).find_map(|judged| {
        let member = members.iter().find(|member| member.id == judged.node.0)?;
        Some(Change::VoteReturn { server: member.id, spare: member.replaced_by? })
    })
}

/// Whether operators must wait for this change before they stop a server. A vote return can be
/// pending for minutes, and the shard tolerates as many failures before and during it as afterward.
pub(super) fn blocks_restarts(change: &Change) -> bool {
    !matches!(change, Change::VoteReturn { .. })
}

fn count(members: &[Member], role: MemberRole) -> usize {
    members.iter().filter(|member| member.role == role).count()
}

fn reason(health: &Health, concerns: &Concerns) -> String {
    let faults = health.members.iter().filter_map(|member| Some(describe_fault(member.fault?, member.id)));
    // A server that is cut off is reason enough. The doctor lists its links.
    let is_news =
        |link: &&Link| [link.from, link.to].iter().all(|end| health.fault(*end) != Some(Fault::CutOff));
    let links = health.broken_links.iter().filter(is_news);
    let links = links.map(|Link { from, to }| format!("server {from} can't reach server {to}"));
    let mut findings: Vec<String> = faults.chain(links).collect();
    if findings.is_empty() && matches!(health.verdict, Verdict::Degraded | Verdict::Unhealthy) {
        findings.push("probes between some servers are timing out".to_string());
    }
    if !concerns.suspects.is_empty() {
        findings.push(format!("the data on {} differs", name_servers(&concerns.suspects)));
    }
    if concerns.is_rejoining {
        findings.push("the shard is waiting for `pontoon meet`".to_string());
    }
    if concerns.lacks_voters {
        findings.push("the other voters haven't joined yet".to_string());
    }
    let mut text = if findings.is_empty() { "all servers are up".to_string() } else { findings.join(", ") };
    text += &match (health.verdict, health.failures_survived) {
        (Verdict::Unhealthy, _) => ", and there is no quorum for writes".to_string(),
        (Verdict::Healthy, 0) => ", but the cluster needs three voters to survive a failure".to_string(),
        (_, 0) => ", and the cluster can't survive another failure".to_string(),
        (_, 1) => ", and the cluster can survive one more failure".to_string(),
        (_, survived) => format!(", and the cluster can survive {survived} more failures"),
    };
    for member in health.members.iter().filter(|member| member.slowness.is_some()) {
        text += &format!("; server {} is slow", member.id);
    }
    for standby in &health.standbys {
        if let Some(warning) = standby_warning(standby) {
            text += &format!("; standby {} {warning}", standby.id);
        }
    }
    if let Some(change) = &health.change {
        text += &format!("; {}", describe_change(change, health));
    }
    text
}

/// Completes a sentence about a silent or late standby. Returns `None` if it's keeping up.
pub(super) fn standby_warning(standby: &StandbyHealth) -> Option<String> {
    match standby.lag_ms {
        _ if !standby.is_responsive => Some("is not responding".to_string()),
        None => Some("hasn't caught up yet".to_string()),
        Some(lag_ms) => (lag_ms > STANDBY_LAG_MS_MAX).then(|| format!("is {} s behind", lag_ms / 1_000)),
    }
}

fn describe_fault(fault: Fault, server: u64) -> String {
    match fault {
        Fault::Silent => format!("no answer from server {server}"),
        Fault::CutOff => format!("server {server} is cut off from the leader"),
        Fault::DiskFull => format!("the disk on server {server} is nearly full"),
        Fault::StateStalled => format!("the state store on server {server} has stalled"),
        Fault::LogStalled => format!("log writes on server {server} have stalled"),
        Fault::LongWrite => format!("server {server} is executing a long write"),
        Fault::Behind => format!("server {server} is behind"),
        Fault::Unknown => format!("server {server} is faulty"),
    }
}

fn describe_change(change: &Change, health: &Health) -> String {
    let Change::Removal { server, awaited } = change else { return change.to_string() };
    let silent: Vec<u64> =
        awaited.iter().copied().filter(|id| health.fault(*id) == Some(Fault::Silent)).collect();
    let end = match (&awaited[..], &silent[..]) {
        ([], _) => return change.to_string(),
        (_, []) => format!("for {} to catch up", name_servers(awaited)),
        _ => format!("for {}, which must be started or also removed", name_servers(&silent)),
    };
    format!("the removal of server {server} is waiting {end}")
}

#[cfg(test)]
pub(super) mod tests;
