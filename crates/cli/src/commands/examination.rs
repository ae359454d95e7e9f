//! Collects and merges the diagnoses of all servers in a shard.
//!
//! One server's view isn't enough, because it may be at its connection limit, may have just
//! started, or may itself be cut off. The command also knows something that the servers don't: any
//! server that responds to it is certainly running.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use pontoon_admin::{Cause, Diagnosis, Health, Member, MemberRole, Problem, name_servers};
use pontoon_cli_support::{
    remote::{
        access::Access,
        client::Unanswered,
        connection::ConnectionError,
        info::{HEALTH, Row, answers, ask_all, ask_each},
    },
    terminal::failure::Failure,
};

use super::status::conflict;

/// Time limit for a diagnosis or a verdict. A server may wait a second for its leader.
pub const TIMEOUT: Duration = Duration::from_secs(4);
pub const DOCTOR: &[&str] = &["PONTOON", "DOCTOR"];

/// Queries the given servers, and then any other members that they report.
pub fn examine(given: &[String], access: &Access, timeout: Duration) -> Result<Diagnosis, Failure> {
    let ask = |servers| ask_each::<Diagnosis>(servers, access, DOCTOR, timeout.min(TIMEOUT));
    let mut rows = ask(given.to_vec());
    let clusters: BTreeSet<_> =
        answers(&rows).filter_map(|(_, diagnosis)| diagnosis.cluster_id.clone()).collect();
    if clusters.len() > 1 {
        let conflict = conflict(&ask_all(given.to_vec(), access));
        let conflict = conflict.as_deref().unwrap_or("the given servers belong to different clusters");
        return Err(Failure::new(format_args!("{conflict}. To examine one of them, add --cluster-id")));
    }
    let members = witnesses(&rows).first().map(|best| best.members.clone()).unwrap_or_default();
    let others = ask(unasked(&members, &rows, |diagnosis| diagnosis.server));
    // The given addresses may be the only ones that work from here, for example through a tunnel.
    rows.extend(others.into_iter().filter(|(_, answer)| match answer {
        Ok(diagnosis) => diagnosis.cluster_id.as_ref() == clusters.first(),
        Err(error) => matches!(error, ConnectionError::Refused(_) | ConnectionError::Tls(_)),
    }));
    merge(&rows).ok_or_else(|| Failure::new(Unanswered::of(rows).summary()))
}

/// Asks these servers for just their verdict, and returns the most authoritative one.
pub fn verdict(servers: Vec<String>, access: &Access) -> Health {
    let rows: Vec<Row<Health>> = ask_each(servers, access, HEALTH, TIMEOUT);
    match answers(&rows).map(|(_, health)| health).max_by_key(|health| health.authority()) {
        Some(health) => health.clone(),
        None if rows.is_empty() => Health::without_leader("no server is responding"),
        None => Health::without_leader(format!(
            "no server reported the cluster's health ({})",
            Unanswered::of(rows)
        )),
    }
}

/// Returns the addresses of the members that have no row yet.
pub fn unasked<T>(members: &[Member], rows: &[Row<T>], id_of: fn(&T) -> u64) -> Vec<String> {
    let has_row = |member: &Member| {
        rows.iter().any(|(server, _)| *server == member.client)
            || answers(rows).any(|(_, answer)| id_of(answer) == member.id)
    };
    let unasked = members.iter().filter(|member| !member.client.is_empty() && !has_row(member));
    unasked.map(|member| member.client.clone()).collect()
}

/// Merges the servers' diagnoses into one. Returns `None` if no server responded.
pub fn merge(rows: &[Row<Diagnosis>]) -> Option<Diagnosis> {
    let witnesses = witnesses(rows);
    let (best, others) = witnesses.split_first()?;
    let running: BTreeSet<u64> = witnesses.iter().map(|witness| witness.server).collect();
    let mut problems: Vec<Problem> =
        best.problems.iter().map(|problem| correct(problem, best, &running)).collect();
    for witness in others {
        // A server that doesn't know the current leader has stale information about the others.
        let is_informed = witness.health.term == best.health.term;
        let counts = |problem: &&Problem| {
            !problem.explains_verdict() && (is_informed || problem.server == Some(witness.server))
        };
        problems.extend(witness.problems.iter().filter(counts).cloned());
    }
    add_unreachable(&best.members, rows, &mut problems);
    let seconds = witnesses.iter().map(|witness| witness.seconds).max()?;
    Some(Diagnosis { seconds, problems: Problem::distinct(problems), ..Diagnosis::clone(best) })
}

/// Adds a problem for each member that hasn't answered, unless the verdict explains that. Clients
/// don't need to reach a standby.
pub fn add_unreachable<T>(members: &[Member], rows: &[Row<T>], problems: &mut Vec<Problem>) {
    for (address, answer) in rows {
        if let Err(error) = answer
            && let Some(&Member { id, role, .. }) = members.iter().find(|member| member.client == *address)
            && role != MemberRole::Standby
            && !problems.iter().any(|problem| problem.server == Some(id) && problem.explains_verdict())
        {
            let advice =
                if error.is_silence() { ": check the port and the server's connection count" } else { "" };
            let sentence =
                format!("Server {id} is unreachable from this client at {address} ({error}){advice}.");
            problems.push(
                Problem::new(Cause::Unreachable, sentence, format!("pontoon status --servers {address}"))
                    .of(id),
            );
        }
    }
}

/// Returns the diagnoses, most authoritative first.
fn witnesses(rows: &[Row<Diagnosis>]) -> Vec<&Diagnosis> {
    let mut witnesses: Vec<_> = answers(rows).map(|(_, diagnosis)| diagnosis).collect();
    witnesses.sort_by_key(|witness| Reverse((witness.health.authority(), witness.seconds)));
    witnesses
}

/// Replaces advice that assumes a server is down when it's known to be running.
fn correct(problem: &Problem, witness: &Diagnosis, running: &BTreeSet<u64>) -> Problem {
    let members = &witness.members;
    let ping_from = |server| {
        let other = members.iter().find(|member| member.id != server && running.contains(&member.id));
        format!("ping {}", other.map_or("HOST", Member::host))
    };
    let voters = members.iter().filter(|member| member.role == MemberRole::Voter).map(|voter| voter.id);
    let (up, down): (Vec<u64>, Vec<u64>) = voters.partition(|voter| running.contains(voter));
    match (problem.cause, problem.server) {
        (Cause::Silent, Some(server)) if running.contains(&server) => {
            let sentence = format!(
                "Server {server} is running, but server {} can't hear from it: if server {server}'s log \
                 shows no refused connection, check the network and the firewall rules for the peer ports.",
                witness.server
            );
            Problem::new(Cause::CutOff, sentence, ping_from(server)).of(server)
        }
        (Cause::NoLeader, _) if up.len() > down.len() => {
            let sentence = format!(
                "No leader is responding, although a majority is running ({}): if this persists, \
                 check their logs and the links between them.",
                name_servers(&up)
            );
            Problem::new(Cause::NoLeader, sentence, ping_from(witness.server))
        }
        _ => problem.clone(),
    }
}

#[cfg(test)]
mod tests {
    use pontoon_admin::Verdict;

    use super::*;

    type Finding = (Cause, Option<u64>);

    /// The report from one of three servers. Term 0 means that it sees no leader.
    fn row(server: u64, term: u64, findings: &[Finding]) -> Row<Diagnosis> {
        let health = match term {
            0 => Health::without_leader("no leader answers"),
            _ => Health { verdict: Verdict::Degraded, leader: Some(2), term, ..Health::default() },
        };
        let members =
            (1..=3).map(|id| Member { id, client: format!("host:{id}"), ..Member::default() }).collect();
        let problem = |&(cause, server): &Finding| Problem { server, ..Problem::new(cause, "", "original") };
        let problems = findings.iter().map(problem).collect();
        (
            format!("host:{server}"),
            Ok(Diagnosis { server, health, members, problems, ..Diagnosis::default() }),
        )
    }

    fn merged(rows: &[Row<Diagnosis>]) -> Vec<Finding> {
        merge(rows).unwrap().problems.iter().map(|problem| (problem.cause, problem.server)).collect()
    }

    #[test]
    fn an_isolated_server_is_trusted_only_about_itself() {
        let isolated = [
            (Cause::NoLeader, None),
            (Cause::Silent, Some(2)),
            (Cause::LateArchive, None),
            (Cause::SlowDisk, Some(1)),
        ];
        let others = [(Cause::Silent, Some(1)), (Cause::Crashed, Some(2))];
        let rows = [row(1, 0, &isolated), row(2, 5, &others[..1]), row(3, 5, &others)];
        assert_eq!(
            merged(&rows),
            [(Cause::CutOff, Some(1)), (Cause::Crashed, Some(2)), (Cause::SlowDisk, Some(1))]
        );
    }

    #[test]
    fn the_report_of_a_deposed_leader_is_ignored() {
        let rows = [row(1, 4, &[(Cause::NoQuorum, None)]), row(2, 5, &[(Cause::Behind, Some(1))])];
        assert_eq!(merged(&rows), [(Cause::Behind, Some(1))]);
    }

    #[test]
    fn recovery_is_not_advised_while_a_majority_is_running() {
        let rows = [1, 2].map(|server| row(server, 0, &[(Cause::NoLeader, None)]));
        let command = |count| merge(&rows[..count]).unwrap().problems.remove(0).command;
        assert_eq!([1, 2].map(command), ["original", "ping HOST"]);
    }

    #[test]
    fn an_unresponsive_member_is_reported_as_one_problem() {
        let down = |server| (format!("host:{server}"), Err(ConnectionError::NotListening));
        let rows = [down(1), row(2, 5, &[(Cause::Silent, Some(3))]), down(3), down(9)];
        assert_eq!(merged(&rows), [(Cause::Silent, Some(3)), (Cause::Unreachable, Some(1))]);
    }
}
