//! The raft-rs `Storage` implementation, backed by an in-memory window of the newest entries.

use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
};

use pontoon_kv::{Entry, Index, NodeId, Term};
use raft::{GetEntriesContext, RaftState, StorageError, eraftpb};

use crate::{
    Restored, SnapshotMeta,
    convert::{conf_state_to_raft, entry_to_raft, hard_state_to_raft, snapshot_to_raft},
};

/// The number of bytes that each entry adds to the log's size, in addition to its data.
const ENTRY_BYTES: u64 = 32;

/// The newest log entries (the *window*), and the terms and sizes of older entries.
///
/// - The log has the entries `trimmed.0 < index <= last`. The window has `window_first..=last`.
/// - Entries that aren't applied or aren't durable are always in the window.
/// - `terms` and `marks` cover the whole log, not only the window.
pub(crate) struct LogWindow {
    initial: RaftState,
    trimmed: (u64, u64),
    last: u64,
    window: VecDeque<eraftpb::Entry>,
    window_bytes: u64,
    /// The first index of each term, with the term.
    terms: VecDeque<(u64, u64)>,
    /// Positions at which the log can be trimmed, at least `mark_bytes` apart. Each has an index,
    /// and the value of `bytes_total` at that entry.
    marks: VecDeque<(u64, u64)>,
    mark_bytes: u64,
    /// The size of all entries in the log, plus `bytes_trimmed`.
    bytes_total: u64,
    /// The size of the entries that were trimmed since this server started.
    bytes_trimmed: u64,
    requests: RefCell<StorageRequests>,
    /// The snapshots that are ready to be sent, by follower.
    built: BTreeMap<u64, SnapshotMeta>,
}

/// Requests of raft-rs that [`LogWindow`] can't answer at once.
#[derive(Default)]
pub(crate) struct StorageRequests {
    /// Entries to read from disk: the first index, the index after the last entry, and the
    /// approximate maximum size.
    pub(crate) reads: Vec<(u64, u64, u64)>,
    pub(crate) snapshots: Vec<u64>,
    /// raft-rs's contexts of the pending disk reads, by the first index of each read.
    contexts: BTreeMap<u64, GetEntriesContext>,
    /// Entries from disk that raft-rs has yet to take, by their first index.
    fetched: BTreeMap<u64, Vec<eraftpb::Entry>>,
}

fn size(entry: &eraftpb::Entry) -> u64 {
    entry.data.len() as u64 + ENTRY_BYTES
}

impl LogWindow {
    pub(crate) fn new(restored: Restored, mark_bytes: u64) -> LogWindow {
        let applied = restored.applied;
        let mut hard_state = restored.hard_state;
        // An applied entry was committed, even if the last durable hard state is older.
        hard_state.commit = hard_state.commit.max(applied.index);
        let trimmed = (restored.trimmed.0.0, restored.trimmed.1.0);
        let mut log = LogWindow {
            initial: RaftState::new(hard_state_to_raft(hard_state), conf_state_to_raft(&applied.conf_state)),
            trimmed,
            last: trimmed.0,
            window: VecDeque::new(),
            window_bytes: 0,
            terms: VecDeque::new(),
            marks: VecDeque::new(),
            mark_bytes,
            bytes_total: 0,
            bytes_trimmed: 0,
            requests: RefCell::default(),
            built: BTreeMap::new(),
        };
        assert!(
            trimmed.0 <= applied.index.0,
            "the log is trimmed to {}, beyond the state at {}",
            trimmed.0,
            applied.index
        );
        log.append(restored.entries.into_iter().map(entry_to_raft).collect());
        assert!(
            log.last >= applied.index.0,
            "the log ends at {}, before the state at {}",
            log.last,
            applied.index
        );
        log
    }

    pub(crate) fn trimmed(&self) -> Index {
        Index(self.trimmed.0)
    }

    pub(crate) fn last(&self) -> Index {
        Index(self.last)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes_total - self.bytes_trimmed
    }

    pub(crate) fn window_bytes(&self) -> u64 {
        self.window_bytes
    }

    fn window_first(&self) -> u64 {
        self.last + 1 - self.window.len() as u64
    }

    /// Appends entries. They replace all existing entries from the first new index on.
    pub(crate) fn append(&mut self, entries: Vec<eraftpb::Entry>) {
        let Some(first) = entries.first() else { return };
        self.truncate(first.index);
        for entry in entries {
            assert_eq!(entry.index, self.last + 1, "entries of a log are contiguous");
            self.last = entry.index;
            self.bytes_total += size(&entry);
            self.window_bytes += size(&entry);
            if self.terms.back().is_none_or(|run| run.1 != entry.term) {
                self.terms.push_back((entry.index, entry.term));
            }
            if self.marks.back().map_or(self.bytes_trimmed, |mark| mark.1) + self.mark_bytes
                <= self.bytes_total
            {
                self.marks.push_back((entry.index, self.bytes_total));
            }
            self.window.push_back(entry);
        }
    }

    fn truncate(&mut self, from: u64) {
        assert!(from <= self.last + 1, "entries from {from} on leave a gap after {}", self.last);
        assert!(from >= self.window_first(), "entries from {from} on would replace applied ones");
        while self.last >= from {
            let entry = self.window.pop_back().expect("the window ends with the last entry");
            self.bytes_total -= size(&entry);
            self.window_bytes -= size(&entry);
            self.last -= 1;
        }
        while self.terms.back().is_some_and(|run| run.0 > self.last) {
            self.terms.pop_back();
        }
        while self.marks.back().is_some_and(|mark| mark.0 > self.last) {
            self.marks.pop_back();
        }
    }

    /// Drops the oldest entries from memory until the window fits into `bytes_max`, but keeps all
    /// entries after `index`.
    pub(crate) fn shrink_window(&mut self, index: u64, bytes_max: u64) {
        while self.window_bytes > bytes_max && self.window.front().is_some_and(|entry| entry.index <= index) {
            let entry = self.window.pop_front().expect("there is a front");
            self.window_bytes -= size(&entry);
        }
    }

    /// Returns the position at which to trim the log so that about `keep_bytes` remain. Never goes
    /// beyond `limit`, even if more remains.
    pub(crate) fn trim_point(&self, limit: Index, keep_bytes: u64) -> Option<(Index, Term)> {
        let within = self.marks.iter().take_while(|mark| mark.0 <= limit.0);
        let mut best = None;
        for mark in within {
            best = Some(mark.0);
            if self.bytes_total - mark.1 <= keep_bytes {
                break;
            }
        }
        best.map(|index| (Index(index), Term(self.term_of(index).expect("a mark is within the log"))))
    }

    /// Returns the size of the entries after `index`, or slightly more, because sizes are known
    /// only at the positions in `marks`.
    pub(crate) fn bytes_after(&self, index: Index) -> u64 {
        let before = self.marks.iter().take_while(|mark| mark.0 <= index.0).last();
        self.bytes_total - before.map_or(self.bytes_trimmed, |mark| mark.1)
    }

    /// Removes the entries up to this position.
    pub(crate) fn trim(&mut self, (index, term): (Index, Term)) {
        assert!(self.trimmed.0 <= index.0 && index.0 <= self.last, "trim to {index} is outside of the log");
        while self.marks.front().is_some_and(|mark| mark.0 <= index.0) {
            self.bytes_trimmed = self.marks.pop_front().expect("there is a front").1;
        }
        while self.terms.get(1).is_some_and(|run| run.0 <= index.0 + 1) {
            self.terms.pop_front();
        }
        while self.window.front().is_some_and(|entry| entry.index <= index.0) {
            let entry = self.window.pop_front().expect("there is a front");
            self.window_bytes -= size(&entry);
        }
        self.trimmed = (index.0, term.0);
    }

    /// Empties the log. Its next entry will follow this position, which is the end of a snapshot.
    pub(crate) fn reset(&mut self, (index, term): (Index, Term)) {
        self.window.clear();
        self.window_bytes = 0;
        self.terms.clear();
        self.marks.clear();
        self.bytes_trimmed = self.bytes_total;
        self.trimmed = (index.0, term.0);
        self.last = index.0;
    }

    fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.trimmed.0 {
            return Some(self.trimmed.1);
        }
        if index < self.trimmed.0 || index > self.last {
            return None;
        }
        let run = self.terms.partition_point(|run| run.0 <= index);
        Some(self.terms[run - 1].1)
    }

    pub(crate) fn take_requests(&mut self) -> StorageRequests {
        let requests = self.requests.get_mut();
        StorageRequests {
            reads: std::mem::take(&mut requests.reads),
            snapshots: std::mem::take(&mut requests.snapshots),
            ..StorageRequests::default()
        }
    }

    /// Holds entries that were read from disk until raft-rs takes them. Returns the context for
    /// `on_entries_fetched`, which makes raft-rs take them.
    pub(crate) fn fetched(&mut self, low: Index, entries: Vec<Entry>) -> Option<GetEntriesContext> {
        let context = self.requests.get_mut().contexts.remove(&low.0)?;
        let entries: Vec<_> = entries.into_iter().map(entry_to_raft).collect();
        assert!(
            entries.first().is_none_or(|first| first.index == low.0),
            "the disk returned other entries than those from {low} on"
        );
        // If an entry was replaced in the log during the disk read, the leader must not send the
        // old one.
        let intact = entries.iter().all(|entry| self.term_of(entry.index) == Some(entry.term));
        if intact && !entries.is_empty() {
            self.requests.get_mut().fetched.insert(low.0, entries);
        }
        Some(context)
    }

    pub(crate) fn drop_fetched(&mut self) {
        self.requests.get_mut().fetched.clear();
    }

    pub(crate) fn snapshot_built(&mut self, to: NodeId, meta: SnapshotMeta) {
        self.built.insert(to.0, meta);
    }

    /// Returns the last entry of the snapshot that is ready for a follower, or on its way there.
    pub(crate) fn snapshot_for(&self, to: NodeId) -> Option<Index> {
        self.built.get(&to.0).map(|meta| meta.index)
    }

    pub(crate) fn snapshot_done(&mut self, to: NodeId) {
        self.built.remove(&to.0);
    }

    fn take_size_limited<'a>(
        entries: impl Iterator<Item = &'a eraftpb::Entry>,
        bytes_max: u64,
    ) -> Vec<eraftpb::Entry> {
        let mut bytes = 0;
        let mut taken = Vec::new();
        for entry in entries {
            bytes += size(entry);
            if bytes > bytes_max && !taken.is_empty() {
                break;
            }
            taken.push(entry.clone());
        }
        taken
    }
}

impl raft::Storage for LogWindow {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        bytes_max: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        if low <= self.trimmed.0 {
            return Err(StorageError::Compacted.into());
        }
        assert!(high <= self.last + 1, "raft-rs reads up to {high}, beyond the last entry {}", self.last);
        let bytes_max = bytes_max.into().unwrap_or(u64::MAX);
        let first = self.window_first();
        if low >= first {
            let range = (low - first) as usize..(high - first) as usize;
            return Ok(Self::take_size_limited(self.window.range(range), bytes_max));
        }
        assert!(
            context.can_async(),
            "entries that aren't applied are in the window, and raft-rs reads older ones only for followers"
        );
        let mut requests = self.requests.borrow_mut();
        if let Some(entries) = requests.fetched.remove(&low) {
            let below = entries.iter().take_while(|entry| entry.index < high);
            return Ok(Self::take_size_limited(below, bytes_max));
        }
        let StorageRequests { reads, contexts, .. } = &mut *requests;
        // If a second follower needs entries from the same index, raft-rs asks again after that
        // follower's next response to a heartbeat.
        contexts.entry(low).or_insert_with(|| {
            reads.push((low, high.min(first), bytes_max));
            context
        });
        Err(StorageError::LogTemporarilyUnavailable.into())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.term_of(index) {
            Some(term) => Ok(term),
            None if index < self.trimmed.0 => Err(StorageError::Compacted.into()),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.trimmed.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last)
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<eraftpb::Snapshot> {
        match self.built.get(&to) {
            Some(meta) if meta.index.0 >= request_index => Ok(snapshot_to_raft(meta)),
            _ => {
                self.requests.borrow_mut().snapshots.push(to);
                Err(StorageError::SnapshotTemporarilyUnavailable.into())
            }
        }
    }
}
