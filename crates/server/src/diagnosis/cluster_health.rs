//! Health of the cluster, for `PONTOON HEALTH`, `/clusterz` and the metrics.
//!
//! The health says whether a server may fail or stop now. So of the [`doctor`]'s findings, only a
//! server that is behind counts. An old backup or an expiring certificate must not block a restart.

mod electorate;

use std::fmt;

use pontoon_kv::{ConfState, NodeId};
use pontoon_replica::Follower;
use pontoon_resp::Reply;

pub(crate) use self::electorate::Electorate;
use super::{doctor, history::History};
use crate::core::CoreHandle;

/// Health of the cluster, as its leader sees it. `Display` describes it in one sentence.
#[derive(Debug)]
pub(crate) struct ClusterHealth {
    /// Number of servers that can fail now without stopping writes.
    pub(crate) failures_survived: usize,
    /// Servers that don't answer.
    silent: Vec<NodeId>,
    /// Servers that answer, but are behind.
    behind: Vec<NodeId>,
    /// Servers whose disks are nearly full.
    full: Vec<NodeId>,
    /// A server that is being removed.
    leaving: Option<NodeId>,
    /// Servers that delay the next membership change, because they don't answer or lag behind.
    awaited: Vec<NodeId>,
}

impl ClusterHealth {
    /// Returns the cluster's current health if this server is the leader. Only the leader knows it.
    pub(crate) fn now(core: &CoreHandle, history: &History) -> Option<ClusterHealth> {
        let replica = core.status().replica;
        let full_leader = replica.leader.filter(|_| core.metrics().disk().is_some_and(|disk| disk.is_full));
        let followers = core.followers()?;
        let behind = doctor::servers_behind(replica.leader?.0, &history.frames());
        let health = ClusterHealth::of(&replica.membership, &followers, full_leader, &behind);
        let leaving = core.members().iter().find(|(_, member)| member.leaving).map(|(node, _)| node);
        Some(ClusterHealth { leaving, ..health })
    }

    /// Computes the health. `full_leader` is the leader, if its own disk is nearly full.
    fn of(
        membership: &ConfState,
        followers: &[Follower],
        full_leader: Option<NodeId>,
        behind: &[u64],
    ) -> ClusterHealth {
        let nodes_with = |is_wanted: &dyn Fn(&Follower) -> bool| {
            followers.iter().filter(|other| is_wanted(other)).map(|other| other.node).collect()
        };
        let silent: Vec<NodeId> = nodes_with(&|other| !other.is_responsive);
        let behind: Vec<NodeId> = nodes_with(&|other| other.is_responsive && behind.contains(&other.node.0));
        let mut full: Vec<NodeId> = nodes_with(&|other| !other.has_space);
        full.extend(full_leader);
        full.sort();
        let survived = |voters: &Vec<NodeId>| {
            let is_failed =
                |voter: &&NodeId| [&silent, &behind, &full].iter().any(|nodes| nodes.contains(voter));
            let failed = voters.iter().filter(is_failed).count();
            ((voters.len() - 1) / 2).saturating_sub(failed)
        };
        // While the set of voters changes, a majority of the old voters and a majority of the new
        // voters must agree.
        let majorities = [&membership.voters, &membership.voters_outgoing];
        let majorities = majorities.into_iter().filter(|voters| !voters.is_empty());
        let failures_survived = majorities.map(survived).min().unwrap_or(0);
        let mut awaited: Vec<NodeId> = nodes_with(&|other| other.is_awaited);
        // The leader may wait for the next answer of a healthy voter for a moment. Leave such
        // voters out.
        let lagging: Vec<NodeId> = nodes_with(&|other| !other.stores_entries);
        awaited.retain(|node| {
            silent.contains(node) || lagging.contains(node) || membership.learners.contains(node)
        });
        ClusterHealth { failures_survived, silent, behind, full, leaving: None, awaited }
    }

    /// Encodes the health for another server: whether it's good, and its sentence. It's good if all
    /// servers keep up, and writes would continue if one of them failed.
    pub(crate) fn to_answer(&self) -> Reply {
        let is_good = self.silent.is_empty() && self.behind.is_empty() && self.failures_survived > 0;
        Reply::Array(vec![Reply::Integer(is_good.into()), Reply::Bytes(self.to_string().into())])
    }

    /// Finds the leader's answer among the answers of several servers, and decodes it.
    pub(crate) fn find(answers: &[Reply]) -> Option<(bool, String)> {
        answers.iter().find_map(|answer| {
            let Reply::Array(fields) = answer else { return None };
            let [Reply::Integer(is_good), Reply::Bytes(sentence)] = &fields[..] else { return None };
            Some((*is_good == 1, String::from_utf8_lossy(sentence).into_owned()))
        })
    }
}

impl fmt::Display for ClusterHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.silent[..], &self.behind[..], self.failures_survived) {
            ([], [], 1..) => f.write_str("healthy: all servers answer")?,
            ([], [], 0) => f.write_str("at risk: all servers answer")?,
            ([], ..) => f.write_str("degraded: all servers answer")?,
            (silent, ..) => write!(f, "degraded: no answer from server {}", ids(silent))?,
        }
        match self.failures_survived {
            0 => f.write_str(", and the cluster can't survive another failure")?,
            1 => f.write_str(", and the cluster survives one more failure")?,
            survived => write!(f, ", and the cluster survives {survived} more failures")?,
        }
        if !self.behind.is_empty() {
            write!(f, "; server {} is behind", ids(&self.behind))?;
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
        ClusterHealth::of(
            membership,
            &membership.nodes().skip(1).map(follower).collect::<Vec<_>>(),
            None,
            &[],
        )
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
        assert_eq!(ClusterHealth::of(&membership, &[awaited(2), awaited(4)], None, &[]).awaited, [NodeId(4)]);
    }

    #[test]
    fn a_voter_with_a_full_disk_replaces_no_failed_one() {
        let full = Follower { has_space: false, ..healthy(NodeId(3)) };
        let health = ClusterHealth::of(
            &ConfState::of_voters((1..=3).map(NodeId)),
            &[healthy(NodeId(2)), full],
            None,
            &[],
        );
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
        assert_eq!(ClusterHealth::find(&[Reply::Nil, health.to_answer()]), Some((false, text.to_string())));
    }
}
