//! The first election of a cluster needs the pre-votes of all initial members, not only of a
//! majority.
//!
//! An initial member that has lost its disk looks like one that has never run. If a majority were
//! enough, two such servers of three would elect a leader, and begin a second, empty cluster. A
//! member grants its pre-vote to a candidate with an empty log only if its own log is empty, too.
//! So the pre-votes of all initial members confirm that none of them has data.
//!
//! This deviates from the Raft paper, in which no server loses its disk.

use std::collections::BTreeMap;

use pontoon_kv::NodeId;

use super::Replica;
use crate::{Message, convert};

/// The pre-votes that raft-rs hasn't seen yet, each with the tick of its arrival.
pub(super) type PreVotes = BTreeMap<NodeId, (u64, Message)>;

impl Replica {
    /// Whether this member has nothing but the first state of a cluster
    /// ([`Applied::founding`](pontoon_kv::Applied::founding)), which counts as entry 1.
    pub(super) fn is_founding(&self) -> bool {
        self.raft.store().trimmed().0 == 1 && self.raft.raft.raft_log.last_index() == 1
    }

    /// Keeps a granted pre-vote until all other initial members have granted theirs, too. Then
    /// passes them all to raft-rs.
    pub(super) fn on_first_pre_vote(&mut self, grant: Message) {
        // An old pre-vote proves nothing: the cluster may have begun since then.
        let since = self.now.saturating_sub(self.config.election_ticks.into());
        self.first_pre_votes.retain(|_, (at, _)| *at >= since);
        self.first_pre_votes.insert(grant.from, (self.now, grant));
        let agrees = |node: &NodeId| *node == self.config.node || self.first_pre_votes.contains_key(node);
        if self.membership.voters.iter().all(agrees) {
            for (_, grant) in std::mem::take(&mut self.first_pre_votes).into_values() {
                let _ = self.raft.step(convert::message_to_raft(grant));
            }
        }
    }
}
