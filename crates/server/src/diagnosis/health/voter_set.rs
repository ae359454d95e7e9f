//! Names the servers that must return before a cluster can elect a leader.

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
    /// The voters, and the outgoing voters while the voters change. An election needs a majority of
    /// each.
    voters: [Vec<u64>; 2],
}

impl VoterSet {
    pub(crate) fn of(node: u64, status: &Status) -> VoterSet {
        let voters = [&status.membership.voters, &status.membership.voters_outgoing].map(ids);
        VoterSet { node, applied: status.applied.0, last: status.last.0, voters }
    }

    /// Says which servers must return, given the answers of all servers that can be reached.
    /// Returns `None` if these servers are enough for an election.
    pub(crate) fn describe_missing(known: &[VoterSet]) -> Option<String> {
        let newest = known.iter().max_by_key(|server| server.applied)?;
        // The first election needs all initial members. Their first state counts as entry 1.
        let is_bootstrapping = known.iter().all(|server| server.last <= 1);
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
        VoterSet { node, applied: index, last: index, voters }
    }

    fn missing(answers: &[VoterSet]) -> Option<String> {
        Some(VoterSet::describe_missing(answers)?.split_once(" must return")?.0.to_string())
    }

    #[test]
    fn a_voter_that_dies_during_a_removal_must_return() {
        let (before, joint): ([&[u64]; 2], [&[u64]; 2]) = ([&[1, 2, 3], &[]], [&[1, 2], &[1, 2, 3]]);
        assert_eq!(missing(&[answer(3, 8, before), answer(1, 9, joint)]).unwrap(), "server 2");
        assert_eq!(missing(&[answer(3, 8, before), answer(1, 8, before)]), None);
    }

    #[test]
    fn any_servers_that_make_a_majority_may_return() {
        assert_eq!(missing(&[answer(2, 8, [&[1, 2, 3, 4, 5], &[]])]).unwrap(), "2 of servers 1, 3, 4 and 5");
    }

    #[test]
    fn all_initial_members_must_run_before_a_cluster_begins() {
        assert_eq!(missing(&[2, 3].map(|node| answer(node, 1, [&[1, 2, 3], &[]]))).unwrap(), "server 1");
    }
}
