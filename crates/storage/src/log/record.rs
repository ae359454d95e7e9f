//! Encodes log entries and metadata records for raft-engine, as specified in
//! `docs/internals/formats.md`.

use bytes::{BufMut, BytesMut};
use pontoon_kv::{ClusterTime, Entry, GroupId, Index, NodeId, Term};
use pontoon_replica::HardState;
use raft::eraftpb;
use raft_engine::MessageExt;

use super::secret::LogSecret;

pub(super) const HARD_STATE_KEY: &[u8] = b"h";
/// Key of the position before a group's first entry.
pub(super) const POSITION_KEY: &[u8] = b"p";
/// Key of the position of a group's last entry. Entries after that position are invalid: the engine
/// may bring back replaced entries at a restart.
pub(super) const END_KEY: &[u8] = b"e";
pub(super) const MARK_KEY: &[u8] = b"m";
/// Group number under which the log stores its [`Mark`]. No Raft group has this number.
pub(super) const MARK_GROUP: GroupId = GroupId(0);

/// Tells raft-engine that raft-rs's entry is the stored form of an [`Entry`].
pub(super) struct StoredEntry;

impl MessageExt for StoredEntry {
    type Entry = eraftpb::Entry;

    fn index(entry: &eraftpb::Entry) -> u64 {
        entry.index
    }
}

/// Length of an entry's context: cluster clock and group.
const CONTEXT_BYTES: usize = 16;

/// Converts a group's entries to their stored form, without copying their data.
pub(super) fn entries_to_stored(group: GroupId, entries: &[Entry]) -> Vec<eraftpb::Entry> {
    let mut contexts = BytesMut::with_capacity(entries.len() * CONTEXT_BYTES);
    for entry in entries {
        contexts.put_u64_le(entry.clock.0);
        contexts.put_u64_le(group.0);
    }
    let mut contexts = contexts.freeze();
    let store = |entry: &Entry| eraftpb::Entry {
        term: entry.term.0,
        index: entry.index.0,
        data: entry.data.clone(),
        context: contexts.split_to(CONTEXT_BYTES),
        ..Default::default()
    };
    entries.iter().map(store).collect()
}

/// Converts an entry from its stored form. Returns `None` if it's malformed or belongs to another
/// group.
pub(super) fn entry_from_stored(group: GroupId, stored: eraftpb::Entry) -> Option<Entry> {
    let (clock, owner) = two_numbers(&stored.context)?;
    (owner == group.0).then_some(Entry {
        index: Index(stored.index),
        term: Term(stored.term),
        clock: ClusterTime(clock),
        data: stored.data,
    })
}

pub(super) fn hard_state_to_bytes(group: GroupId, state: &HardState) -> Vec<u8> {
    numbers(&[group.0, state.term.0, state.vote.0, state.commit.0])
}

/// Decodes a hard state. Returns `None` if it's malformed or belongs to another group.
pub(super) fn hard_state_from_bytes(group: GroupId, bytes: &[u8]) -> Option<HardState> {
    let (first, second) = bytes.split_at_checked(16)?;
    let (owner, term) = two_numbers(first)?;
    let (vote, commit) = two_numbers(second)?;
    (owner == group.0).then_some(HardState { term: Term(term), vote: NodeId(vote), commit: Index(commit) })
}

pub(super) fn position_to_bytes(group: GroupId, (index, term): (Index, Term)) -> Vec<u8> {
    numbers(&[group.0, index.0, term.0])
}

/// Decodes a position. Returns `None` if it's malformed or belongs to another group.
pub(super) fn position_from_bytes(group: GroupId, bytes: &[u8]) -> Option<(Index, Term)> {
    let (owner, rest) = bytes.split_at_checked(8)?;
    let (index, term) = two_numbers(rest)?;
    (owner == group.0.to_le_bytes()).then_some((Index(index), Term(term)))
}

/// The first record of every batch in the append files. It says how much of the log was durable,
/// and which files were needed, when the batch was written.
///
/// At startup, marks distinguish a torn tail from corruption, purged files from missing ones, and
/// the log's own batches from client data that looks like a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Mark {
    /// End of the durable part of the append files.
    pub(super) durable: FilePosition,
    /// Number of the oldest needed append file. 0: unknown, because a purge was running.
    pub(super) first_append: u64,
    /// Number of the oldest needed rewrite file. 0: unknown, because a purge was running.
    pub(super) first_rewrite: u64,
    /// End of the durable part of the rewrite files.
    pub(super) rewritten: FilePosition,
}

/// A position in the append files or in the rewrite files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct FilePosition {
    pub(super) file: u64,
    pub(super) offset: u64,
}

impl Mark {
    pub(super) const BYTES: usize = 48 + LogSecret::BYTES;

    /// Whether a purge was running, so that the needed files aren't known.
    pub(super) fn is_purging(&self) -> bool {
        self.first_append == 0
    }

    pub(super) fn to_bytes(self, secret: LogSecret) -> Vec<u8> {
        let Mark { durable, first_append, first_rewrite, rewritten } = self;
        let mut bytes = Vec::with_capacity(Mark::BYTES);
        for number in
            [durable.file, durable.offset, first_append, first_rewrite, rewritten.file, rewritten.offset]
        {
            bytes.put_u64_le(number);
        }
        bytes.put_slice(&secret.0);
        bytes
    }

    /// Decodes a mark. Returns `None` if `bytes` is malformed or doesn't end with `secret`.
    pub(super) fn from_bytes(bytes: &[u8], secret: LogSecret) -> Option<Mark> {
        let numbers = bytes.strip_suffix(&secret.0)?;
        let (durable, numbers) = numbers.split_at_checked(16)?;
        let (first, rewritten) = numbers.split_at_checked(16)?;
        let (first_append, first_rewrite) = two_numbers(first)?;
        let position = |bytes| two_numbers(bytes).map(|(file, offset)| FilePosition { file, offset });
        let durable = position(durable)?;
        let rewritten = position(rewritten)?;
        Some(Mark { durable, first_append, first_rewrite, rewritten })
    }
}

fn numbers(numbers: &[u64]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
}

fn two_numbers(bytes: &[u8]) -> Option<(u64, u64)> {
    let bytes: &[u8; 16] = bytes.try_into().ok()?;
    let number = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
    Some((number(0), number(8)))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn records_of_another_group_are_refused() {
        let (mine, other) = (GroupId(1), GroupId(2));
        let entry = Entry {
            index: Index(3),
            term: Term(2),
            clock: ClusterTime(7),
            data: Bytes::from_static(b"data"),
        };
        let stored = entries_to_stored(mine, std::slice::from_ref(&entry)).remove(0);
        assert_eq!(entry_from_stored(mine, stored.clone()), Some(entry));
        assert_eq!(entry_from_stored(other, stored), None);

        let state = HardState { term: Term(4), vote: NodeId(2), commit: Index(9) };
        let bytes = hard_state_to_bytes(mine, &state);
        assert_eq!(hard_state_from_bytes(mine, &bytes), Some(state));
        assert_eq!(hard_state_from_bytes(other, &bytes), None);
        assert_eq!(hard_state_from_bytes(mine, &bytes[1..]), None);

        let position = (Index(5), Term(2));
        let bytes = position_to_bytes(mine, position);
        assert_eq!(position_from_bytes(mine, &bytes), Some(position));
        assert_eq!(position_from_bytes(other, &bytes), None);
        assert_eq!(position_from_bytes(mine, &bytes[..8]), None);
    }
}
