//! `pontoon wait`, and the health check that `pontoon drain` runs before it stops a server.
//!
//! The leader's verdict alone isn't enough, because the leader takes a moment to notice that a
//! server is gone, and these commands often run right after a stop. Every member must therefore
//! also respond, follow that leader, and have applied the entries committed before the wait began.
//! Standbys are exempt.

use std::time::{Duration, Instant};

use pontoon_admin::{Health, Member, MemberRole, ServerStatus};
use pontoon_cli_support::{
    remote::{
        client::{Patience, ShardClient},
        connection::DEAD_AFTER,
        info::{self, Row, STATUS, answers, ask_all},
        polling::{Unmet, wait_until},
        shards::{self, Shard},
    },
    terminal::{
        failure::Failure,
        output,
        progress::{Progress, Unit},
    },
};

use super::{examination, status};
use crate::args::WaitArgs;

/// The condition on a verdict: [`Health::is_healthy`] or [`Health::allows_stops`].
type Goal = fn(&Health) -> bool;

/// Repeated checks of one shard.
struct Watch {
    client: ShardClient,
    goal: Goal,
    /// The commit index of the first verdict.
    committed: Option<u64>,
}

pub fn run(WaitArgs { safe_to_stop, only, call }: WaitArgs) -> Result<(), Failure> {
    let given = call.client.servers.clone();
    let access = call.client.access()?;
    let deadline = Instant::now() + call.timeout.0;
    let find = || {
        // Don't spend the whole timeout on an unresponsive server, because another may start in the
        // meantime.
        let deadline = deadline.min(Instant::now() + DEAD_AFTER * given.len() as u32);
        shards::find(&given, &access, deadline).map_err(Unmet::Unanswered)
    };
    let shards = shards::narrow(await_condition(deadline, find).map_err(is_unhealthy)?, only.shard)?;
    let goal = if safe_to_stop { Health::allows_stops } else { Health::is_healthy };
    report_health(&shards, goal, deadline.saturating_duration_since(Instant::now()))
}

/// Waits until all these shards meet the goal at the same time, and prints their verdicts.
pub fn report_health(shards: &[Shard], goal: Goal, timeout: Duration) -> Result<(), Failure> {
    let mut watches: Vec<_> = shards.iter().map(|shard| Watch::of(shard, goal)).collect();
    let deadline = Instant::now() + timeout;
    let check = || {
        let mut verdicts = Vec::new();
        let mut reasons = Vec::new();
        for (shard, check) in
            shards.iter().zip(shards::in_parallel(&mut watches, |watch| watch.check(deadline)))
        {
            match check {
                Ok((health, _)) => verdicts.push(shard.label(&health.to_string())),
                Err(unmet) if shard.is_unsharded() => return Err(unmet),
                Err(unmet) => reasons.push(shard.label(&unmet.to_string())),
            }
        }
        if reasons.is_empty() { Ok(verdicts) } else { Err(Unmet::Because(reasons.join("; "))) }
    };
    output::print_line(await_condition(deadline, check).map_err(is_unhealthy)?.join("\n"));
    Ok(())
}

/// Waits until it's safe to stop one of a shard's members, and returns them. At the deadline,
/// returns the reason why it isn't.
pub fn await_safe_stop(shard: &Shard, deadline: Instant) -> Result<Vec<Member>, String> {
    let mut watch = Watch::of(shard, Health::allows_stops);
    await_condition(deadline, || watch.check(deadline)).map(|(_, members)| members)
}

fn is_unhealthy(reason: String) -> Failure {
    Failure::new(format_args!("the cluster isn't healthy: {reason}"))
}

/// Repeats a check until it passes. At the deadline, returns the reason why it doesn't.
fn await_condition<T>(deadline: Instant, check: impl FnMut() -> Result<T, Unmet>) -> Result<T, String> {
    let progress = Progress::new("waiting", None, Unit::Items);
    let show = |reason: &str| {
        progress.println(&format!("waiting: {reason}"));
        progress.note(reason);
    };
    wait_until(deadline, show, check).map_err(|reason| reason.to_string())
}

impl Watch {
    fn of(shard: &Shard, goal: Goal) -> Watch {
        Watch { client: ShardClient::of(shard), goal, committed: None }
    }

    /// Returns the verdict and the members, if it meets the goal and all of them confirm it.
    fn check(&mut self, deadline: Instant) -> Result<(Health, Vec<Member>), Unmet> {
        // Allow extra time, or a healthy shard would look unresponsive in the last check.
        let reply = self.client.call(STATUS, Patience::Poll, deadline + DEAD_AFTER);
        let ServerStatus { members, .. } =
            reply.and_then(|reply| info::decode(reply).map_err(Failure::new)).map_err(Unmet::Unanswered)?;
        let access = &self.client.access;
        let awaited = || members.iter().filter(|member| member.role != MemberRole::Standby);
        let mut servers: Vec<String> = awaited().map(|member| member.client.clone()).collect();
        let aliases: Vec<_> =
            self.client.responsive_addresses().into_iter().filter(|given| !servers.contains(given)).collect();
        servers.extend(aliases);
        let rows = ask_all(servers, access);
        if let Some(conflict) = status::conflict(&rows) {
            return Err(Unmet::Because(conflict));
        }
        let health = examination::verdict(answers(&rows).map(|(server, _)| server.clone()).collect(), access);
        if health.leader.is_some() {
            self.committed.get_or_insert(health.commit_index);
        }
        let doubt = awaited().zip(&rows).find_map(|(member, row)| self.doubt(member, row, &health));
        let has_all = health.members.iter().all(|judged| members.iter().any(|member| member.id == judged.id));
        Err(Unmet::Because(match (doubt, (self.goal)(&health)) {
            (None, true) if has_all => return Ok((health, members)),
            (None, true) => "some servers don't know about the newest member yet".to_string(),
            (Some(doubt), true) => doubt,
            (Some(doubt), false) => format!("{doubt}; {health}"),
            (None, false) => health.to_string(),
        }))
    }

    /// Returns the reason why a member's answer doesn't confirm the verdict.
    fn doubt(&self, member: &Member, (address, answer): &Row, health: &Health) -> Option<String> {
        let id = member.id;
        match answer {
            _ if address.is_empty() => Some(has_no_address(id)),
            Err(error) => Some(format!("server {id} at {address}: {error}")),
            Ok(status) if status.node_id != id => Some(another_answers(member, status.node_id)),
            Ok(status) => {
                let lags = (self.goal)(health) && !has_caught_up(status, health, self.committed);
                lags.then(|| format!("server {id} hasn't caught up"))
            }
        }
    }
}

/// Whether a server follows the verdict's leader and has applied the entry `committed`, according
/// to both of them. Right after a quick restart, the leader still has the old process's vitals,
/// which say nothing about the new process's links.
fn has_caught_up(status: &ServerStatus, health: &Health, committed: Option<u64>) -> bool {
    let mut reports = health.members.iter().filter(|member| member.id == status.node_id);
    status.leader == health.leader
        && Some(status.applied_index) >= committed
        && reports.all(|report| report.applied_index >= committed)
}

pub fn has_no_address(id: u64) -> String {
    format!("server {id} hasn't announced its address yet")
}

pub fn another_answers(Member { id, client, .. }: &Member, found: u64) -> String {
    format!(
        "server {found} responded at {client}, the address of server {id}: unless it's replacing server \
         {id}, restart that server with a `listen` address that other machines can reach"
    )
}

#[cfg(test)]
mod tests {
    use pontoon_admin::MemberHealth;

    use super::*;

    #[test]
    fn a_verdict_from_outdated_vitals_is_not_accepted() {
        let status =
            ServerStatus { node_id: 2, leader: Some(1), applied_index: 9, ..ServerStatus::default() };
        let verdict = |applied_index| Health {
            leader: Some(1),
            members: vec![MemberHealth { id: 2, applied_index, ..MemberHealth::default() }],
            ..Health::default()
        };
        assert!(!has_caught_up(&status, &verdict(Some(8)), Some(9)));
        assert!(has_caught_up(&status, &verdict(Some(9)), Some(9)));
    }
}
