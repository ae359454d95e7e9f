//! The doctor's rules about leaders and elections.

use std::time::Duration;

use pontoon_admin::{Cause, MemberRole, Problem, name_servers};

use super::{Case, ago};
use crate::diagnosis::history::{self, Event, Frame, SILENT_FRAMES};

/// Frequent elections are a past problem after this time without one.
const ELECTIONS_PAST_AFTER: Duration = Duration::from_secs(5 * 60);

/// Explains why no leader responded. The cluster may be fine, with only this server partitioned.
pub(super) fn no_leader(case: &Case) -> Vec<Problem> {
    let own = case.own;
    let is_silent = |server: &u64| case.missing_samples(*server) >= SILENT_FRAMES;
    let silent: Vec<u64> = case.members.iter().map(|member| member.id).filter(is_silent).collect();
    let voters = case.members.iter().filter(|member| member.role == MemberRole::Voter);
    let (missed, heard): (Vec<u64>, Vec<u64>) = voters.map(|voter| voter.id).partition(is_silent);
    let latest = heard.iter().filter_map(|voter| case.frames.last()?.get(*voter));
    if let Some(leader) = latest.filter_map(|sample| sample.leader).find(is_silent) {
        let sentence = format!(
            "Server {own} is cut off from the leader, server {leader}, which is still running: check for a \
             broken or saturated link."
        );
        let problem = Problem::new(Cause::CutOff, sentence, format!("ping {}", case.host(leader)));
        return vec![Problem { peer: Some(leader), ..problem.of(own) }];
    }
    if !missed.is_empty() && heard.len() <= missed.len() {
        return in_minority(case, &missed);
    }
    let sentence = format!(
        "Server {own} can't reach a leader. If this persists, check the network between the servers, and \
         their logs."
    );
    let silent = silent.into_iter().map(|server| {
        let sentence =
            format!("Server {server} is unreachable from server {own}: start it, or check the network.");
        Problem::new(Cause::Silent, sentence, case.platform(server).status_command()).of(server)
    });
    [Problem::new(Cause::NoLeader, sentence, case.log_command(own))].into_iter().chain(silent).collect()
}

/// Advises a server that can't reach a quorum, and so can't know whether the `missed` voters work.
fn in_minority(case: &Case, missed: &[u64]) -> Vec<Problem> {
    let own = case.own;
    let others = name_servers(missed);
    let cut_off = format!(
        "If no server is down, server {own} is cut off from {others}: check the network of server {own}."
    );
    let no_quorum = format!(
        "No quorum: start the servers that are down. Requests to server {own} are failing, because it can't \
         reach {others}. See docs/operations/replication.md. Only if the majority is permanently lost, \
         follow docs/operations/recover.md."
    );
    vec![
        Problem::new(Cause::NoLeader, no_quorum, case.platform(missed[0]).status_command()),
        Problem::new(Cause::CutOff, cut_off, format!("ping {}", case.host(missed[0]))).of(own),
    ]
}

/// Reports the latest election. Elections are a current problem only if they're frequent.
pub(super) fn elections(case: &Case, latest: &Frame) -> Option<Problem> {
    let elections = history::events(case.frames).into_iter().filter_map(|(at, event)| match event {
        Event::Leads { server, term } => Some((latest.at - at, server, term)),
        _ => None,
    });
    let elections: Vec<_> = elections.collect();
    let count = elections.len();
    let &(age, server, term) = elections.last()?;
    // A rolling restart needs up to one election for each server.
    if count > latest.members.len().max(3) + 1 {
        let sentence = format!(
            "Leadership is unstable: {count} elections, most recently {} ago. Check the logs for the cause.",
            ago(age)
        );
        let problem = Problem::new(Cause::Elections, sentence, case.log_command(case.own));
        return Some(Problem { is_past: age >= ELECTIONS_PAST_AFTER, ..problem });
    }
    let others = if count > 1 { format!(", the last of {count} elections") } else { String::new() };
    let sentence = format!(
        "Server {server} was elected {} ago (term {term}{others}): requests wait during an election.",
        ago(age)
    );
    Some(Problem {
        is_past: true,
        ..Problem::new(Cause::Elected, sentence, case.pontoon("slow --slowest")).of(server)
    })
}
