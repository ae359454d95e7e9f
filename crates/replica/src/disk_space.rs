//! Tracks whether the cluster has disk space for more data.
//!
//! - A member with little space still stores log entries, but doesn't lead. If fewer than a
//!   majority of the voters have enough space, all servers refuse commands that store data. `DEL`
//!   still works, and can free space.
//! - A member whose space is exhausted drops entries while the other voters can commit without it.
//!   Meanwhile, its clients have to use other servers.

use std::collections::BTreeSet;

use pontoon_kv::{ConfState, NodeId};

use crate::io::DiskSpace;

#[derive(Default)]
pub(crate) struct ClusterSpace {
    own: DiskSpace,
    /// On a leader: the other members with little space.
    full_members: BTreeSet<NodeId>,
    /// On a follower: whether the leader's last heartbeat said that the cluster is full.
    leader_reports_full: bool,
}

impl ClusterSpace {
    pub(crate) fn on_response(&mut self, from: NodeId, is_full: bool) {
        match is_full {
            true => self.full_members.insert(from),
            false => self.full_members.remove(&from),
        };
    }

    pub(crate) fn on_heartbeat(&mut self, is_cluster_full: bool) {
        self.leader_reports_full = is_cluster_full;
    }

    pub(crate) fn has_space(&self, member: NodeId) -> bool {
        !self.full_members.contains(&member)
    }

    pub(crate) fn set_own(&mut self, space: DiskSpace) {
        self.own = space;
    }

    pub(crate) fn is_own_exhausted(&self) -> bool {
        self.own == DiskSpace::Exhausted
    }

    pub(crate) fn is_own_low(&self) -> bool {
        self.own != DiskSpace::Enough
    }

    /// Whether fewer than a majority of the voters have enough disk space. Only the leader can
    /// tell, so a follower returns its leader's last report. `stores` says whether another voter
    /// keeps up with the log. A voter that doesn't keep up counts as full.
    pub(crate) fn is_cluster_full(
        &self,
        leads: bool,
        own: NodeId,
        membership: &ConfState,
        stores: impl Fn(NodeId) -> bool,
    ) -> bool {
        if !leads {
            return self.leader_reports_full;
        }
        if !self.is_own_low() && self.full_members.is_empty() {
            return false;
        }
        let is_full = |voter: NodeId| if voter == own { self.is_own_low() } else { !self.has_space(voter) };
        // During a joint change, both the new and the outgoing voters need a majority.
        [&membership.voters, &membership.voters_outgoing].into_iter().any(|voters| {
            let has_space = |voter: &&NodeId| !is_full(**voter) && (**voter == own || stores(**voter));
            voters.iter().any(|voter| is_full(*voter))
                && voters.iter().filter(has_space).count() <= voters.len() / 2
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SELF: NodeId = NodeId(1);

    fn is_full(space: &ClusterSpace, leads: bool, storing: &[u64]) -> bool {
        let membership = ConfState::of_voters([SELF, NodeId(2), NodeId(3)]);
        space.is_cluster_full(leads, SELF, &membership, |node| storing.contains(&node.0))
    }

    #[test]
    fn a_cluster_is_full_when_no_majority_has_space() {
        let mut space = ClusterSpace::default();
        space.on_response(NodeId(2), true);
        space.on_response(NodeId(4), true);
        assert!(!is_full(&space, true, &[2, 3]), "two of three voters have space");
        space.own = DiskSpace::Low;
        assert!(is_full(&space, true, &[2, 3]));
        space.on_response(NodeId(2), false);
        assert!(!is_full(&space, true, &[2, 3]));
    }

    #[test]
    fn a_silent_voter_has_no_space() {
        let mut space = ClusterSpace::default();
        assert!(!is_full(&space, true, &[]), "no disk is full");
        space.on_response(NodeId(3), true);
        assert!(is_full(&space, true, &[3]));
    }

    #[test]
    fn a_follower_believes_its_leader() {
        let mut space = ClusterSpace { own: DiskSpace::Low, ..ClusterSpace::default() };
        assert!(!is_full(&space, false, &[]));
        space.on_heartbeat(true);
        assert!(is_full(&space, false, &[]));
    }
}
