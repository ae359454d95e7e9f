//! Lets a follower commit an entry a round trip before its leader could tell it to.
//!
//! Among three voters, the leader and any follower are a quorum. So the leader *announces* how far
//! its disk has the log, and the follower counts both disks, just as the leader would. The rules
//! are numbered as in `docs/internals/decisions/follower-commit.md`, which has the safety argument:
//!
//! 1. The leader has synced the entry.
//! 2. So has the follower.
//! 3. The entry and the announcement are of the follower's current term.
//! 4. The two are a quorum of the leader's membership.
//! 5. Every read waits for the [`Floor`], because a follower may have replied already.
//! 6. The leader has applied the feature level that introduces announcements.

use std::collections::BTreeMap;

use pontoon_kv::{
    Index, NodeId, Term,
    mutants::{Mutant, planted},
};

/// The highest announcements that this member has sent and received. Each counts only in its term.
#[derive(Default)]
pub(crate) struct Announcements {
    sent: BTreeMap<NodeId, (Term, Index)>,
    received: (Term, Index),
}

/// For one read, how far each follower may have committed by itself when the read arrived.
#[derive(Default)]
pub(crate) struct Floor(Vec<(NodeId, Index)>);

impl Announcements {
    pub(crate) fn on_sent(&mut self, term: Term, to: NodeId, index: Index) {
        self.sent.retain(|_, (sent_in, _)| *sent_in == term);
        let sent = self.sent.entry(to).or_default();
        *sent = (term, index).max(*sent);
    }

    pub(crate) fn on_received(&mut self, term: Term, index: Index) {
        self.received = (term, index).max(self.received);
    }

    /// Returns the highest index that this leader has announced to each follower.
    pub(crate) fn sent(&self, term: Term) -> impl Iterator<Item = (NodeId, Index)> {
        let current = self.sent.iter().filter(move |(_, (sent_in, _))| *sent_in == term);
        current.map(|(follower, (_, index))| (*follower, *index))
    }

    pub(crate) fn sent_to(&self, term: Term, follower: NodeId) -> Index {
        self.sent(term).find(|(to, _)| *to == follower).map_or(Index(0), |(_, index)| index)
    }

    pub(crate) fn received(&self, term: Term) -> Index {
        let (received_in, index) = self.received;
        if received_in == term || planted(Mutant::AnnouncementOutlivesTerm) { index } else { Index(0) }
    }

    /// Returns the floor of the reads that have arrived so far. It leaves out the announcements up
    /// to `committed`, which the read index covers.
    pub(crate) fn floor(&self, term: Term, committed: Index) -> Floor {
        Floor(self.sent(term).filter(|(_, index)| *index > committed).collect())
    }
}

impl Floor {
    /// The index that the read must wait for, or 0 if its read index is enough.
    pub(crate) fn index(&self) -> Index {
        self.0.iter().map(|(_, index)| *index).max().unwrap_or_default()
    }

    pub(crate) fn depends_on(&self, follower: NodeId) -> bool {
        self.0.iter().any(|(node, _)| *node == follower)
    }

    /// Adds the floor from a leader's response, which no report lowers.
    pub(crate) fn raise(&mut self, leader: NodeId, index: Index) {
        if index > self.index() {
            self.0 = vec![(leader, index)];
        }
    }

    /// Lowers a follower's part to the last entry on its disk, because it can't have committed a
    /// later one by itself. The follower must have made this report after the read arrived. Index 0
    /// is no report.
    ///
    /// The follower's commit index wouldn't do, because a restart sets it back.
    pub(crate) fn lower(&mut self, follower: NodeId, synced: Index) {
        if synced > Index(0)
            && let Some((_, index)) = self.0.iter_mut().find(|(node, _)| *node == follower)
        {
            *index = synced.min(*index);
        }
    }
}
