//! Tracks whether the cluster has disk space for more data.
//!
//! - A member with little space still stores log entries, but doesn't lead. If fewer than a
//!   majority of the voters have enough space, all servers refuse commands that store data. `DEL`
//!   still works, and queues can drain until a voter's space is exhausted.
//! - A member whose space is exhausted drops entries while the other voters can commit without it.
//!   Meanwhile, its clients have to use other servers.

use std::collections::BTreeMap;

use pontoon_kv::{ConfState, DiskSpace, NodeId};

#[derive(Default)]
pub(crate) struct ClusterSpace {
    own: DiskSpace,
    /// On a leader: the other members with little space.
    full_members: BTreeMap<NodeId, DiskSpace>,
    /// On a follower: the cluster's space, according to the leader's last heartbeat.
    reported: DiskSpace,
}

impl ClusterSpace {
    pub(crate) fn on_response(&mut self, from: NodeId, space: DiskSpace) {
        match space {
            DiskSpace::Enough => self.full_members.remove(&from),
            DiskSpace::Low | DiskSpace::Exhausted => self.full_members.insert(from, space),
        };
    }

    pub(crate) fn on_heartbeat(&mut self, of_cluster: DiskSpace) {
        self.reported = of_cluster;
    }

    pub(crate) fn has_space(&self, member: NodeId) -> bool {
        !self.full_members.contains_key(&member)
    }

    pub(crate) fn own(&self) -> DiskSpace {
        self.own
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

    /// The cluster has enough space if a majority of its voters has. Otherwise, it has as little as
    /// its fullest voter. Only the leader can tell, so a follower returns its leader's last report.
    /// `stores` says whether another voter keeps up with the log. If not, it counts as low.
    pub(crate) fn of_cluster(
        &self,
        leads: bool,
        own: NodeId,
        membership: &ConfState,
        stores: impl Fn(NodeId) -> bool,
    ) -> DiskSpace {
        if !leads {
            return self.reported;
        }
        if !self.is_own_low() && self.full_members.is_empty() {
            return DiskSpace::Enough;
        }
        let is_full = |voter: NodeId| if voter == own { self.is_own_low() } else { !self.has_space(voter) };
        // During a joint change, both the new and the outgoing voters need a majority.
        let lacks_majority = [&membership.voters, &membership.voters_outgoing].into_iter().any(|voters| {
            let has_space = |voter: &&NodeId| !is_full(**voter) && (**voter == own || stores(**voter));
            voters.iter().any(|voter| is_full(*voter))
                && voters.iter().filter(has_space).count() <= voters.len() / 2
        });
        let is_exhausted =
            |voter: &NodeId| self.full_members.get(voter) == Some(&DiskSpace::Exhausted) && stores(*voter);
        match lacks_majority {
            false => DiskSpace::Enough,
            true if self.is_own_exhausted() || membership.voters.iter().any(is_exhausted) => {
                DiskSpace::Exhausted
            }
            true => DiskSpace::Low,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SELF: NodeId = NodeId(1);

    fn is_full(space: &ClusterSpace, leads: bool, storing: &[u64]) -> bool {
        let membership = ConfState::of_voters([SELF, NodeId(2), NodeId(3)]);
        space.of_cluster(leads, SELF, &membership, |node| storing.contains(&node.0)) != DiskSpace::Enough
    }

    #[test]
    fn a_cluster_is_full_when_no_majority_has_space() {
        let mut space = ClusterSpace::default();
        space.on_response(NodeId(2), DiskSpace::Low);
        space.on_response(NodeId(4), DiskSpace::Low);
        assert!(!is_full(&space, true, &[2, 3]), "two of three voters have space");
        space.own = DiskSpace::Low;
        assert!(is_full(&space, true, &[2, 3]));
        space.on_response(NodeId(2), DiskSpace::Enough);
        assert!(!is_full(&space, true, &[2, 3]));
    }

    #[test]
    fn a_full_cluster_is_exhausted_once_any_voter_is() {
        let membership = ConfState::of_voters([SELF, NodeId(2), NodeId(3)]);
        let mut space = ClusterSpace::default();
        space.on_response(NodeId(2), DiskSpace::Exhausted);
        assert_eq!(space.of_cluster(true, SELF, &membership, |_| true), DiskSpace::Enough);
        space.set_own(DiskSpace::Low);
        assert_eq!(space.of_cluster(true, SELF, &membership, |_| true), DiskSpace::Exhausted);
        assert_eq!(space.of_cluster(true, SELF, &membership, |node| node != NodeId(2)), DiskSpace::Low);
    }

    #[test]
    fn a_silent_voter_counts_as_having_no_space() {
        let mut space = ClusterSpace::default();
        assert!(!is_full(&space, true, &[]), "no disk is full");
        space.on_response(NodeId(3), DiskSpace::Low);
        assert!(is_full(&space, true, &[3]));
    }

    #[test]
    fn a_follower_trusts_its_leader() {
        let mut space = ClusterSpace { own: DiskSpace::Low, ..ClusterSpace::default() };
        assert!(!is_full(&space, false, &[]));
        space.on_heartbeat(DiskSpace::Low);
        assert!(is_full(&space, false, &[]));
    }
}
