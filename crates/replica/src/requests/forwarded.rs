//! Proposals that other members have forwarded to this leader.

use std::collections::BTreeSet;

use pontoon_kv::NodeId;
use raft::eraftpb;

/// Approximate memory of an entry without its data.
const ENTRY_BYTES: u64 = 128;

/// Forwarded proposals that wait for the leader's next append.
///
/// Proposals beyond `bytes_max` are dropped. When this member stops leading, all proposals are
/// dropped. The members that forwarded these proposals forward them again.
pub(crate) struct Forwarded {
    entries: Vec<eraftpb::Entry>,
    members: BTreeSet<NodeId>,
    bytes: u64,
    bytes_max: u64,
    /// The members whose entries have been dropped since the last append. After the first drop,
    /// later entries are dropped, too: a server's session is executed in order, so writes after a
    /// missing write would be refused.
    turned_away: BTreeSet<NodeId>,
}

impl Forwarded {
    pub(crate) fn new(bytes_max: u64) -> Forwarded {
        let (members, turned_away) = Default::default();
        Forwarded { entries: Vec::new(), members, bytes: 0, bytes_max, turned_away }
    }

    pub(crate) fn push(&mut self, from: NodeId, entries: impl IntoIterator<Item = eraftpb::Entry>) {
        for entry in entries {
            self.members.insert(from);
            let bytes = self.bytes + entry.data.len() as u64 + ENTRY_BYTES;
            let fits = bytes <= self.bytes_max || self.entries.is_empty();
            if !fits || !self.turned_away.is_empty() {
                self.turned_away.insert(from);
                return;
            }
            self.bytes = bytes;
            self.entries.push(entry);
        }
    }

    pub(crate) fn entries(&self) -> &[eraftpb::Entry] {
        &self.entries
    }

    /// Returns the members that have forwarded proposals since the last append, including dropped
    /// proposals.
    pub(crate) fn members(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().copied()
    }

    pub(crate) fn turned_away(&self) -> impl Iterator<Item = NodeId> {
        self.turned_away.iter().copied()
    }

    pub(crate) fn clear(&mut self) {
        self.bytes = 0;
        self.entries.clear();
        self.members.clear();
        self.turned_away.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(bytes: usize) -> eraftpb::Entry {
        eraftpb::Entry { data: vec![0; bytes].into(), ..eraftpb::Entry::default() }
    }

    #[test]
    fn after_a_dropped_proposal_later_ones_are_dropped_too() {
        let mut forwarded = Forwarded::new(1000);
        forwarded.push(NodeId(2), [entry(5000)]);
        assert_eq!(forwarded.entries().len(), 1, "a single one may be larger");
        forwarded.push(NodeId(2), [entry(1)]);
        forwarded.clear();
        forwarded.push(NodeId(2), [entry(500), entry(700), entry(1)]);
        assert_eq!(forwarded.entries().len(), 1);
        forwarded.clear();
        forwarded.push(NodeId(2), std::iter::repeat_n(entry(0), 100));
        assert!(forwarded.entries().len() < 10, "empty ones take memory, too");
    }
}
