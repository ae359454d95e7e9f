//! Names the servers that must return before a cluster can elect a leader.

use pontoon_kv::{Index, NodeId};
use pontoon_replica::Status;
use pontoon_resp::Reply;

use super::ids;

/// The servers that decide an election, as far as one server knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Electorate {
    /// The server that knows this.
    node: NodeId,
    applied: Index,
    last: Index,
    /// The voters, and the outgoing voters while the voters change. An election needs a majority of
    /// each.
    voters: [Vec<NodeId>; 2],
}

impl Electorate {
    pub(crate) fn of(node: NodeId, status: &Status) -> Electorate {
        let voters = [status.membership.voters.clone(), status.membership.voters_outgoing.clone()];
        Electorate { node, applied: status.applied, last: status.last, voters }
    }

    /// Encodes this for another server: as a map, because a leader's answer is an array.
    pub(crate) fn to_answer(&self) -> Reply {
        let list = |numbers: Vec<u64>| {
            Reply::Array(numbers.into_iter().map(|number| Reply::Integer(number.cast_signed())).collect())
        };
        let voters = self.voters.iter().map(|voters| list(voters.iter().map(|voter| voter.0).collect()));
        Reply::Map(vec![(
            list(vec![self.node.0, self.applied.0, self.last.0]),
            Reply::Array(voters.collect()),
        )])
    }

    fn from_answer(answer: &Reply) -> Option<Electorate> {
        let list = |value: &Reply| {
            let Reply::Array(numbers) = value else { return None };
            let number = |value: &Reply| match value {
                Reply::Integer(number) => Some(number.cast_unsigned()),
                _ => None,
            };
            numbers.iter().map(number).collect::<Option<Vec<u64>>>()
        };
        let nodes = |value| Some(list(value)?.into_iter().map(NodeId).collect());
        let Reply::Map(pairs) = answer else { return None };
        let (position, Reply::Array(voters)) = pairs.first()? else { return None };
        let [node, applied, last] = list(position)?.try_into().ok()?;
        let voters = [nodes(voters.first()?)?, nodes(voters.get(1)?)?];
        Some(Electorate { node: NodeId(node), applied: Index(applied), last: Index(last), voters })
    }

    /// Says which servers must return, given the answers of all servers that can be reached.
    /// Returns `None` if these servers are enough for an election.
    pub(crate) fn describe_missing(answers: &[Reply]) -> Option<String> {
        let known: Vec<Electorate> = answers.iter().filter_map(Electorate::from_answer).collect();
        let newest = known.iter().max_by_key(|server| server.applied)?;
        // The first election needs all founders. Their first state counts as entry 1.
        let is_founding = known.iter().all(|server| server.last <= Index(1));
        let missing = |voters: &Vec<NodeId>| {
            let is_silent = |voter: &NodeId| known.iter().all(|server| server.node != *voter);
            let silent: Vec<NodeId> = voters.iter().copied().filter(is_silent).collect();
            let dispensable = if is_founding { 0 } else { voters.len().saturating_sub(1) / 2 };
            match silent.len().saturating_sub(dispensable) {
                0 => None,
                needed if needed == silent.len() => Some(format!("server {}", ids(&silent))),
                needed => Some(format!("{needed} of the servers {}", ids(&silent))),
            }
        };
        let mut missing: Vec<String> = newest.voters.iter().filter_map(missing).collect();
        missing.dedup();
        let reason = match () {
            () if missing.is_empty() => return None,
            () if is_founding => {
                "the others have no data, and a cluster begins only with all of its first members"
            }
            () if newest.voters[1].is_empty() => "an election needs a majority of the voters",
            () => "while the voters change, an election needs a majority of the old ones and of the new ones",
        };
        Some(format!("{} must return, because {reason}", missing.join(" and ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(node: u64, index: u64, voters: [&[u64]; 2]) -> Reply {
        let voters = voters.map(|voters| voters.iter().copied().map(NodeId).collect());
        Electorate { node: NodeId(node), applied: Index(index), last: Index(index), voters }.to_answer()
    }

    fn missing(answers: &[Reply]) -> Option<String> {
        Some(Electorate::describe_missing(answers)?.split_once(" must return")?.0.to_string())
    }

    #[test]
    fn a_voter_that_dies_during_a_removal_must_return() {
        let (before, joint): ([&[u64]; 2], [&[u64]; 2]) = ([&[1, 2, 3], &[]], [&[1, 2], &[1, 2, 3]]);
        assert_eq!(missing(&[answer(3, 8, before), answer(1, 9, joint)]).unwrap(), "server 2");
        assert_eq!(missing(&[answer(3, 8, before), answer(1, 8, before)]), None);
    }

    #[test]
    fn any_servers_that_make_a_majority_may_return() {
        assert_eq!(missing(&[answer(2, 8, [&[1, 2, 3, 4, 5], &[]])]).unwrap(), "2 of the servers 1, 3, 4, 5");
    }

    #[test]
    fn all_founders_must_run_before_a_cluster_begins() {
        assert_eq!(missing(&[2, 3].map(|node| answer(node, 1, [&[1, 2, 3], &[]]))).unwrap(), "server 1");
    }
}
