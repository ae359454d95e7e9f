//! Converts [`Persist`]s to the engine's batches.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use pontoon_kv::{Entry, GroupId, Index, Term};
use pontoon_replica::{HardState, Persist};
use raft_engine::{
    Command, LogBatch,
    internals::{EventListener, FileBlockHandle, LogQueue},
};

use super::{
    WriteError,
    record::{
        self, END_KEY, FilePosition, HARD_STATE_KEY, MARK_GROUP, MARK_KEY, Mark, POSITION_KEY, StoredEntry,
    },
    secret::LogSecret,
};

pub(super) struct Writer {
    secret: LogSecret,
    pub(super) batch: LogBatch,
    /// The mark that the next batch begins with.
    pub(super) mark: Mark,
    pub(super) groups: BTreeMap<GroupId, Group>,
    /// The error from the first failed write. Once it is set, nothing more is written.
    pub(super) failure: Option<String>,
}

/// A group's hard state and the bounds of its log, including the open batch.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Group {
    pub(super) hard_state: HardState,
    pub(super) trimmed: (Index, Term),
    pub(super) last: Index,
}

impl Writer {
    pub(super) fn new(secret: LogSecret, mark: Mark) -> Writer {
        Writer { secret, batch: LogBatch::default(), mark, groups: BTreeMap::new(), failure: None }
    }

    /// Whether any of `persists` replaces entries, or resets a log.
    pub(super) fn truncates(&self, persists: &[(GroupId, Persist)]) -> bool {
        let mut ends = BTreeMap::new();
        persists.iter().any(|(group, persist)| {
            let end = ends
                .entry(group)
                .or_insert_with(|| self.groups.get(group).map_or(Index(0), |stored| stored.last));
            let (first, last) = (persist.entries.first(), persist.entries.last());
            let replaces = first.is_some_and(|entry| entry.index <= *end);
            *end = last.map_or(*end, |entry| entry.index);
            replaces || persist.reset_to.is_some()
        })
    }

    /// Opens a batch with the current mark, unless a batch is already open.
    pub(super) fn begin(&mut self) {
        if self.batch.is_empty() {
            let put = self.batch.put(MARK_GROUP.0, MARK_KEY.to_vec(), self.mark.to_bytes(self.secret));
            put.expect("the key is not one of the engine's own");
        }
    }

    pub(super) fn add(&mut self, group: GroupId, persist: &Persist) -> Result<(), WriteError> {
        assert_ne!(group, MARK_GROUP, "group {group} is not a Raft group");
        let nothing = persist.reset_to.is_none()
            && persist.hard_state.is_none()
            && persist.entries.is_empty()
            && persist.trim_to.is_none();
        if nothing {
            return Ok(());
        }
        self.begin();
        let mut stored = self.groups.get(&group).copied().unwrap_or_default();
        if let Some(position) = persist.reset_to {
            self.batch.add_command(group.0, Command::Clean);
            stored.trimmed = position;
            stored.last = position.0;
            self.put(group, POSITION_KEY, record::position_to_bytes(group, position));
            self.put(group, END_KEY, record::position_to_bytes(group, position));
        }
        if let Some(hard_state) = persist.hard_state {
            stored.hard_state = hard_state;
        }
        if persist.hard_state.is_some() || persist.reset_to.is_some() {
            self.put(group, HARD_STATE_KEY, record::hard_state_to_bytes(group, &stored.hard_state));
        }
        if let Some(last) = persist.entries.last() {
            stored.check_entries(group, &persist.entries);
            let added = self
                .batch
                .add_entries::<StoredEntry>(group.0, &record::entries_to_stored(group, &persist.entries));
            if let Err(error) = added {
                return Err(self.fail(error.to_string()));
            }
            stored.last = last.index;
            self.put(group, END_KEY, record::position_to_bytes(group, (last.index, last.term)));
        }
        if let Some(position) = persist.trim_to.filter(|position| position.0 > stored.trimmed.0) {
            assert!(
                position.0 <= stored.last,
                "group {group}: trimming to {} beyond the end {}",
                position.0,
                stored.last
            );
            self.batch.add_command(group.0, Command::Compact { index: position.0.0 + 1 });
            stored.trimmed = position;
            self.put(group, POSITION_KEY, record::position_to_bytes(group, position));
        }
        self.groups.insert(group, stored);
        Ok(())
    }

    /// Records a failure: nothing is written from now on.
    pub(super) fn fail(&mut self, reason: String) -> WriteError {
        self.failure = Some(reason.clone());
        WriteError::Failed(reason)
    }

    fn put(&mut self, group: GroupId, key: &[u8], value: Vec<u8>) {
        self.batch.put(group.0, key.to_vec(), value).expect("the key is not one of the engine's own");
    }
}

impl Group {
    /// Panics if the entries leave a gap or are in the trimmed part. The engine would detect a gap
    /// only after writing them.
    fn check_entries(&self, group: GroupId, entries: &[Entry]) {
        let first = entries[0].index;
        let trimmed = self.trimmed.0;
        let last = self.last;
        assert!(first > trimmed, "group {group}: entry {first} is in the trimmed part, up to {trimmed}");
        assert!(first.0 <= last.0 + 1, "group {group}: entry {first} leaves a gap after {last}");
        let consecutive = entries.iter().zip(first.0..).all(|(entry, index)| entry.index.0 == index);
        assert!(consecutive, "group {group}: the entries from {first} on have a gap");
    }
}

/// End of the last batch in the append files and in the rewrite files, as the engine reports it.
pub(super) struct WrittenEnds {
    append: Mutex<FilePosition>,
    rewrite: Mutex<FilePosition>,
}

impl EventListener for WrittenEnds {
    fn on_append_log_file(&self, handle: FileBlockHandle) {
        let end = FilePosition { file: handle.id.seq, offset: handle.offset + handle.len as u64 };
        *self.of(handle.id.queue).lock() = end;
    }
}

impl WrittenEnds {
    pub(super) fn new(append: FilePosition, rewrite: FilePosition) -> WrittenEnds {
        WrittenEnds { append: Mutex::new(append), rewrite: Mutex::new(rewrite) }
    }

    pub(super) fn end(&self, queue: LogQueue) -> FilePosition {
        *self.of(queue).lock()
    }

    fn of(&self, queue: LogQueue) -> &Mutex<FilePosition> {
        match queue {
            LogQueue::Append => &self.append,
            LogQueue::Rewrite => &self.rewrite,
        }
    }
}
