//! Explains why a server can't reach a leader: it's cut off, or other servers must return.

use std::collections::BTreeSet;

use pontoon_admin::name_servers;
use pontoon_replica::Status;
use serde::{Deserialize, Serialize};

use crate::diagnosis::status::ids;

/// One server's view of the voting members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoterSet {
    /// The server whose view this is.
    node: u64,
    applied: u64,
    last: u64,
    leader: Option<u64>,
    /// The voters, and the outgoing voters while the voters change. An election needs a majority of
    /// each.
    voters: [Vec<u64>; 2],
}

impl VoterSet {
    pub(crate) fn of(node: u64, status: &Status) -> VoterSet {
        let voters = [&status.membership.voters, &status.membership.voters_outgoing].map(ids);
        VoterSet {
            node,
            applied: status.applied.0,
            last: status.last.0,
            leader: status.leader.map(|leader| leader.0),
            voters,
        }
    }

    /// Explains the missing leader, given the views of `own` and of all servers that it can reach.
    ///
    /// A server can't tell its own isolation from a failure of most other servers. Isolation takes
    /// only one fault, so it's named first.
    pub(crate) fn explain(own: u64, known: &[VoterSet]) -> Option<String> {
        let is_silent = |node: &u64| known.iter().all(|server| server.node != *node);
        // Only a voter forgets a dead leader, when it campaigns.
        let voting = known.iter().filter(|server| server.voters[0].contains(&server.node));
        if let Some(leader) = voting.filter_map(|server| server.leader).find(is_silent) {
            return Some(format!(
                "server {own} is cut off from the leader, server {leader}; if this persists, check for a \
                 broken or saturated link"
            ));
        }
        let missing = VoterSet::describe_missing(known)?;
        if VoterSet::is_bootstrapping(known) {
            return Some(missing);
        }
        let newest = known.iter().max_by_key(|server| server.applied)?;
        let silent: BTreeSet<u64> = newest.voters.concat().into_iter().filter(is_silent).collect();
        let silent = name_servers(&Vec::from_iter(silent));
        Some(format!(
            "server {own} is cut off from {silent}; check its network, and if that works, {missing}"
        ))
    }

    /// The first election needs all initial members. Their first state counts as entry 1.
    fn is_bootstrapping(known: &[VoterSet]) -> bool {
        known.iter().all(|server| server.last <= 1)
    }

    /// Says which servers must return, or `None` if the known servers are enough for an election.
    fn describe_missing(known: &[VoterSet]) -> Option<String> {
        let newest = known.iter().max_by_key(|server| server.applied)?;
        let is_bootstrapping = VoterSet::is_bootstrapping(known);
        let missing = |voters: &Vec<u64>| {
            let is_silent = |voter: &u64| known.iter().all(|server| server.node != *voter);
            let silent: Vec<u64> = voters.iter().copied().filter(is_silent).collect();
            let dispensable = if is_bootstrapping { 0 } else { voters.len().saturating_sub(1) / 2 };
            match silent.len().saturating_sub(dispensable) {
                0 => None,
                needed if needed == silent.len() => Some(name_servers(&silent)),
                needed => Some(format!("{needed} of {}", name_servers(&silent))),
            }
        };
        let mut missing: Vec<String> = newest.voters.iter().filter_map(missing).collect();
        missing.dedup();
        let reason = match () {
            () if missing.is_empty() => return None,
            () if is_bootstrapping => {
                "the others have no data, and bootstrapping a cluster requires all initial members"
            }
            () if newest.voters[1].is_empty() => "an election needs a majority of the voters",
            () => {
                "an election during a membership change needs a majority of both the old and the new voters"
            }
        };
        Some(format!("{} must return, because {reason}", missing.join(" and ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(node: u64, index: u64, voters: [&[u64]; 2]) -> VoterSet {
        let voters = voters.map(<[u64]>::to_vec);
        VoterSet { node, applied: index, last: index, leader: None, voters }
    }

    fn missing(answers: &[VoterSet]) -> Option<String> {
        Some(VoterSet::describe_missing(answers)?.split_once(" must return")?.0.to_string())
    }

    #[test]
    fn a_voter_that_dies_during_a_removal_must_return() {
        let before: [&[u64]; 2] = [&[1, 2, 3], &[]];
        let joint: [&[u64]; 2] = [&[1, 2], &[1, 2, 3]];
        assert_eq!(missing(&[answer(3, 8, before), answer(1, 9, joint)]).unwrap(), "server 2");
        assert_eq!(missing(&[answer(3, 8, before), answer(1, 8, before)]), None);
    }

    #[test]
    fn a_partitioned_server_reports_that_it_is_cut_off() {
        let [own, other] = [1, 2].map(|node| answer(node, 8, [&[1, 2, 3], &[]]));
        let explain = |known: &[VoterSet]| VoterSet::explain(1, known).unwrap();
        let follows = |server: &VoterSet| VoterSet { leader: Some(3), ..server.clone() };
        for text in [explain(&[follows(&own)]), explain(&[own.clone(), follows(&other)])] {
            assert!(text.starts_with("server 1 is cut off from the leader, server 3;"), "{text}");
        }
        assert!(explain(&[own]).starts_with("server 1 is cut off from servers 2 and 3;"));
    }

    #[test]
    fn any_servers_that_make_a_majority_may_return() {
        assert_eq!(missing(&[answer(2, 8, [&[1, 2, 3, 4, 5], &[]])]).unwrap(), "2 of servers 1, 3, 4 and 5");
    }

    #[test]
    fn all_initial_members_must_be_running_to_bootstrap_a_cluster() {
        assert_eq!(missing(&[2, 3].map(|node| answer(node, 1, [&[1, 2, 3], &[]]))).unwrap(), "server 1");
    }
}
