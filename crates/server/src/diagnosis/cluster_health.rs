//! Health of the cluster, for `PONTOON HEALTH`, `/clusterz` and the metrics.

mod electorate;

use std::fmt;

use pontoon_kv::{ConfState, NodeId};
use pontoon_replica::Follower;
use pontoon_resp::Reply;

pub(crate) use self::electorate::Electorate;
use crate::core::CoreHandle;

/// Health of the cluster, as its leader sees it. `Display` describes it in one sentence.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ClusterHealth {
    /// Number of servers that can fail now without stopping writes.
    pub(crate) failures_survived: usize,
    /// Servers that don't answer.
    silent: Vec<NodeId>,
    /// Servers whose disks are nearly full.
    full: Vec<NodeId>,
    /// A server that is being removed.
    leaving: Option<NodeId>,
    /// Servers that delay the next membership change, because they don't answer or lag behind.
    awaited: Vec<NodeId>,
}

impl ClusterHealth {
    /// Returns the cluster's current health if this server is the leader. Only the leader knows it.
    pub(crate) fn now(core: &CoreHandle) -> Option<ClusterHealth> {
        let replica = core.status().replica;
        let full_leader = replica.leader.filter(|_| core.metrics().disk().is_some_and(|disk| disk.is_full));
        let health = ClusterHealth::of(&replica.membership, &core.followers()?, full_leader);
        let leaving = core.members().iter().find(|(_, member)| member.leaving).map(|(node, _)| node);
        Some(ClusterHealth { leaving, ..health })
    }

    /// Computes the health. `full_leader` is the leader, if its own disk is nearly full.
    fn of(membership: &ConfState, followers: &[Follower], full_leader: Option<NodeId>) -> ClusterHealth {
        let nodes_with = |is_wanted: fn(&Follower) -> bool| {
            followers.iter().filter(|other| is_wanted(other)).map(|other| other.node).collect()
        };
        let silent: Vec<NodeId> = nodes_with(|other| !other.is_responsive);
        let mut full: Vec<NodeId> = nodes_with(|other| !other.has_space);
        full.extend(full_leader);
        full.sort();
        let survived = |voters: &Vec<NodeId>| {
            let is_failed = |voter: &&NodeId| silent.contains(voter) || full.contains(voter);
            let failed = voters.iter().filter(is_failed).count();
            ((voters.len() - 1) / 2).saturating_sub(failed)
        };
        // While the set of voters changes, a majority of the old voters and a majority of the new
        // voters must agree.
        let majorities = [&membership.voters, &membership.voters_outgoing];
        let majorities = majorities.into_iter().filter(|voters| !voters.is_empty());
        let failures_survived = majorities.map(survived).min().unwrap_or(0);
        let mut awaited: Vec<NodeId> = nodes_with(|other| other.is_awaited);
        // The leader may wait for the next answer of a healthy voter for a moment. Leave such
        // voters out.
        let lagging: Vec<NodeId> = nodes_with(|other| !other.stores_entries);
        awaited.retain(|node| {
            silent.contains(node) || lagging.contains(node) || membership.learners.contains(node)
        });
        ClusterHealth { failures_survived, silent, full, leaving: None, awaited }
    }

    /// Whether all servers answer, and writes would continue if one server failed.
    pub(crate) fn is_good(&self) -> bool {
        self.silent.is_empty() && self.failures_survived > 0
    }

    /// Encodes the health for another server, with one list for each field.
    pub(crate) fn to_answer(&self) -> Reply {
        let integer = |number: u64| Reply::Integer(number.cast_signed());
        let nodes = |nodes: &[NodeId]| Reply::Array(nodes.iter().map(|node| integer(node.0)).collect());
        let survived = Reply::Array(vec![integer(self.failures_survived as u64)]);
        Reply::Array(vec![
            survived,
            nodes(&self.silent),
            nodes(&self.full),
            nodes(self.leaving.as_slice()),
            nodes(&self.awaited),
        ])
    }

    /// Finds the leader's answer among the answers of several servers, and decodes it.
    pub(crate) fn find(answers: Vec<Reply>) -> Option<ClusterHealth> {
        let list = |value| if let Reply::Array(list) = value { Some(list) } else { None };
        let number =
            |value| if let Reply::Integer(number) = value { Some(number.cast_unsigned()) } else { None };
        let mut fields = answers.into_iter().find_map(list)?.into_iter().filter_map(list);
        let mut next = || fields.next().map(|field| field.into_iter().filter_map(number));
        Some(ClusterHealth {
            failures_survived: next()?.next()? as usize,
            silent: next()?.map(NodeId).collect(),
            full: next()?.map(NodeId).collect(),
            leaving: next()?.map(NodeId).next(),
            awaited: next()?.map(NodeId).collect(),
        })
    }
}

impl fmt::Display for ClusterHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.silent[..], self.failures_survived) {
            ([], 1..) => f.write_str("healthy: all servers answer")?,
            ([], 0) => f.write_str("at risk: all servers answer")?,
            (silent, _) => write!(f, "degraded: no answer from server {}", ids(silent))?,
        }
        match self.failures_survived {
            0 => f.write_str(", and the cluster can't survive another failure")?,
            1 => f.write_str(", and the cluster survives one more failure")?,
            survived => write!(f, ", and the cluster survives {survived} more failures")?,
        }
        if !self.full.is_empty() {
            write!(f, "; the disk of server {} is nearly full", ids(&self.full))?;
        }
        let Some(leaving) = self.leaving.filter(|_| !self.awaited.is_empty()) else { return Ok(()) };
        let silent: Vec<NodeId> =
            self.awaited.iter().filter(|node| self.silent.contains(node)).copied().collect();
        write!(f, "; the removal of server {leaving} waits ")?;
        match &silent[..] {
            [] => write!(f, "until server {} has caught up", ids(&self.awaited)),
            silent => write!(f, "for server {}: start it, or remove it, too", ids(silent)),
        }
    }
}

fn ids(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy(node: NodeId) -> Follower {
        Follower {
            node,
            matched: pontoon_kv::Index(0),
            is_responsive: true,
            has_space: true,
            stores_entries: true,
            is_awaited: false,
        }
    }

    fn health(membership: &ConfState, silent: &[u64]) -> ClusterHealth {
        let follower = |node: NodeId| {
            let is_silent = silent.contains(&node.0);
            Follower { is_responsive: !is_silent, is_awaited: is_silent, ..healthy(node) }
        };
        ClusterHealth::of(membership, &membership.nodes().skip(1).map(follower).collect::<Vec<_>>(), None)
    }

    #[test]
    fn a_cluster_survives_failures_while_a_majority_is_left() {
        let survived = |voters: u64, silent: &[u64]| {
            health(&ConfState::of_voters((1..=voters).map(NodeId)), silent).failures_survived
        };
        assert_eq!([1, 2, 3, 4, 5].map(|voters| survived(voters, &[])), [0, 0, 1, 1, 2]);
        assert_eq!([survived(3, &[2]), survived(5, &[2]), survived(5, &[2, 3])], [0, 1, 0]);
    }

    #[test]
    fn a_change_of_voters_needs_both_majorities() {
        let mut membership = ConfState::of_voters((1..=3).map(NodeId));
        assert_eq!(health(&membership, &[]).failures_survived, 1);
        membership.voters_outgoing = [1, 2].map(NodeId).to_vec();
        assert_eq!(health(&membership, &[]).failures_survived, 0);
    }

    #[test]
    fn a_removal_names_no_healthy_voter() {
        let mut membership = ConfState::of_voters((1..=3).map(NodeId));
        membership.learners = vec![NodeId(4)];
        let awaited = |node| Follower { is_awaited: true, ..healthy(NodeId(node)) };
        assert_eq!(ClusterHealth::of(&membership, &[awaited(2), awaited(4)], None).awaited, [NodeId(4)]);
    }

    #[test]
    fn a_voter_with_a_full_disk_replaces_no_failed_one() {
        let full = Follower { has_space: false, ..healthy(NodeId(3)) };
        let health =
            ClusterHealth::of(&ConfState::of_voters((1..=3).map(NodeId)), &[healthy(NodeId(2)), full], None);
        let text = "at risk: all servers answer, and the cluster can't survive another failure; the disk of server 3 is \
            nearly full";
        assert_eq!(health.to_string(), text);
    }

    #[test]
    fn another_server_gets_the_same_health() {
        let health = health(&ConfState::of_voters((1..=5).map(NodeId)), &[2, 4]);
        let health = ClusterHealth { leaving: Some(NodeId(3)), ..health };
        let text = "degraded: no answer from server 2, 4, and the cluster can't survive another failure; the removal of \
            server 3 waits for server 2, 4: start it, or remove it, too";
        assert_eq!(health.to_string(), text);
        assert_eq!(ClusterHealth::find(vec![Reply::Nil, health.to_answer()]), Some(health));
    }
}
