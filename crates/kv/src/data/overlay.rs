//! The state as commands in the log see it: the store, plus the changes that the current batch of
//! entries has made so far.

mod batch;
mod cleanup;
mod entry;
mod heads;
mod ledger;
mod outbox;
mod reader;
mod sizes;

use std::{cell::RefCell, mem, ops::Range};

use bytes::Bytes;

use self::{
    batch::{Batch, Change},
    cleanup::Cleanup,
    entry::EntryState,
    ledger::Ledger,
    outbox::Outbox,
    sizes::Sizes,
};
use super::{
    audits::Audits,
    counts::Counts,
    databases::{Databases, Emptied, database_key},
    expiry::stream::ExpiredKeys,
    import::Scope,
    index::{Catalog, CatalogMark},
    read_ahead::QueueWindows,
    reaper::Orphan,
    record::{Chunked, Head, Stored, Value},
    touches::Touches,
    tracer::{Effect, Note, Tracer},
    usage::Usage,
};
use crate::{
    ClockState, ClusterTime, Corruption, Database, Encoding, FeatureLevel, Index, Message, Reader,
    StoreError, WriteBatch,
    store::{
        arena::Arena,
        layout::{CHUNK_BYTES, ValueId, chunk_key, head_key_len, is_head_key_of, put_head_key},
    },
};

/// A store, and a batch of changes that aren't written to it yet. Reads look into the batch first.
/// The changes since a savepoint can be undone.
pub(crate) struct Overlay<'a> {
    store: &'a dyn Reader,
    /// Last log entry whose changes `store` contains.
    base: Index,
    batch: Batch,
    ledger: Ledger,
    arena: &'a mut Arena,
    /// The batch's mark of each open savepoint, the innermost last.
    savepoints: Vec<usize>,
    /// The previous state of each database that was emptied since the outermost savepoint.
    undo_databases: Vec<(Database, Emptied)>,
    /// Store key that the next command will probably ask for, from [`Overlay::preload_heads`].
    pub(crate) expected_key: Option<Bytes>,
    /// The machine carries these from batch to batch.
    pub(crate) queue_windows: QueueWindows,

    // Decoded copies of system records, which the machine carries from batch to batch.
    pub(crate) databases: Databases,
    pub(crate) indexes: Catalog,
    pub(crate) clock: ClockState,
    pub(crate) level: FeatureLevel,
    /// The last time that `TIME` returned, in microseconds.
    pub(crate) time_us: u64,
    /// The scope of the open import.
    pub(crate) import: Option<Scope>,

    /// Whether the running command is an operation of the import.
    pub(crate) suspends_expiry: bool,
    pub(crate) entry: EntryState,
    pub(crate) cleanup: Cleanup,
    pub(crate) expired: ExpiredKeys,
    pub(crate) usage: Usage,
    pub(crate) sizes: Sizes,

    // Results besides the changed records.
    pub(crate) outbox: Outbox,
    pub(crate) touches: Touches,
    pub(crate) tracer: Tracer,
    pub(crate) audits: Audits,
    /// Corrupt values that the batch's commands have found.
    pub(crate) corruption: RefCell<Vec<Corruption>>,
}

/// Point to which changes can be undone.
#[derive(Debug)]
pub(crate) struct Savepoint {
    cleanup: cleanup::Mark,
    expired: usize,
    databases: usize,
    pub(crate) indexes: CatalogMark,
    touches: usize,
    pub(crate) traced: usize,
    audits: usize,
    outbox: outbox::Mark,
    import: Option<Scope>,
}

impl<'a> Overlay<'a> {
    /// Begins a batch on a store that contains the changes of all log entries up to `base`.
    pub(crate) fn new(
        store: &'a dyn Reader,
        base: Index,
        databases: Databases,
        arena: &'a mut Arena,
    ) -> Overlay<'a> {
        arena.begin();
        Overlay {
            store,
            base,
            batch: Batch::default(),
            ledger: Ledger::default(),
            arena,
            savepoints: Vec::new(),
            undo_databases: Vec::new(),
            expected_key: None,
            queue_windows: QueueWindows::default(),
            databases,
            indexes: Catalog::default(),
            clock: ClockState::default(),
            level: FeatureLevel::FIRST,
            time_us: 0,
            import: None,
            suspends_expiry: false,
            entry: EntryState::new(base, ClusterTime(0)),
            cleanup: Cleanup::default(),
            expired: ExpiredKeys::default(),
            usage: Usage::default(),
            sizes: Sizes::default(),
            outbox: Outbox::default(),
            touches: Touches::default(),
            tracer: Tracer::default(),
            audits: Audits::default(),
            corruption: RefCell::default(),
        }
    }

    /// Store key of a user key's head record, in the arena's memory.
    pub(crate) fn head_key(&mut self, database: Database, user_key: &[u8]) -> Bytes {
        if let Some(key) = self.expected_key.take_if(|key| is_head_key_of(key, database, user_key)) {
            return key;
        }
        self.arena.make(head_key_len(user_key), |out| put_head_key(out, database, user_key))
    }

    pub(crate) fn begin(&mut self, index: Index, now: ClusterTime) {
        assert!(index > self.entry.index(), "entry {index} comes after {}", self.entry.index());
        assert!(!self.cleanup.has_orphans(), "the reaper ends each entry");
        self.entry = EntryState::new(index, now);
        self.outbox.begin_entry(index);
        self.begin_request();
    }

    /// Makes the prices from here on independent of the earlier requests in the batch.
    pub(crate) fn begin_request(&mut self) {
        self.usage.begin_request();
        self.batch.begin_request();
        self.sizes = Sizes::default();
    }

    /// The time up to which keys have expired. Nothing expires for the operations of an import.
    pub(crate) fn expired_until(&self) -> ClusterTime {
        if self.suspends_expiry { ClusterTime(0) } else { self.entry.now() }
    }

    /// Returns the time in microseconds. Each call returns a later time than the one before.
    pub(crate) fn next_time_us(&mut self) -> u64 {
        self.time_us = (self.entry.now().0 * 1000).max(self.time_us + 1);
        self.time_us
    }

    /// Whether a database belongs to the open import.
    pub(crate) fn is_importing(&self, database: Database) -> bool {
        self.import.is_some_and(|scope| scope.contains(database))
    }

    /// Whether nothing is refused or evicted for now: an import must copy its source exactly, and
    /// sizes are too high right after a split.
    pub(crate) fn is_quota_suspended(&self, database: Database) -> Result<bool, StoreError> {
        Ok(self.is_importing(database) || self.databases.are_recounting(self)?)
    }

    /// Prepares the batch for this many more records.
    pub(crate) fn reserve(&mut self, records: usize) {
        self.batch.reserve(records);
    }

    pub(crate) fn len(&self) -> usize {
        self.batch.len()
    }

    pub(crate) fn finish(mut self) -> (WriteBatch, Vec<Message>) {
        assert!(self.savepoints.is_empty(), "a savepoint is still open");
        for (database, counts) in self.ledger.changed(0) {
            let change =
                if counts == Counts::default() { Change::Deleted } else { Change::Replaced(counts.encode()) };
            self.batch.put(self.arena.copy(&Counts::key(database)), change);
        }
        (self.batch.finish(), self.outbox.finish())
    }

    /// Begins a command and opens its savepoint. Savepoints nest: each is closed or undone before
    /// the one around it.
    pub(crate) fn open_savepoint(&mut self) -> Savepoint {
        self.savepoints.push(self.batch.mark());
        self.entry.begin_command();
        Savepoint {
            cleanup: self.cleanup.mark(),
            expired: self.expired.mark(),
            databases: self.undo_databases.len(),
            indexes: self.indexes.mark(),
            touches: self.touches.list.len(),
            traced: self.tracer.notes.len(),
            audits: self.audits.list.len(),
            outbox: self.outbox.mark(),
            import: self.import,
        }
    }

    /// Keeps the changes since the innermost savepoint.
    pub(crate) fn close_savepoint(&mut self) {
        self.ledger.keep(self.savepoints.len());
        self.savepoints.pop();
        if self.savepoints.is_empty() {
            if self.tracer.is_on {
                self.batch.copy_changes(&mut self.tracer.records);
            }
            self.batch.keep();
            self.undo_databases.clear();
        }
    }

    /// Undoes all changes since this savepoint, and closes it. Only the innermost savepoint can be
    /// undone.
    pub(crate) fn undo(&mut self, savepoint: Savepoint) {
        self.batch.undo(*self.savepoints.last().expect("a savepoint is open"));
        for (database, before) in self.undo_databases.drain(savepoint.databases..).rev() {
            self.databases[database] = before;
        }
        self.indexes.undo(savepoint.indexes);
        self.touches.list.truncate(savepoint.touches);
        self.tracer.notes.truncate(savepoint.traced);
        self.audits.list.truncate(savepoint.audits);
        self.ledger.undo(self.savepoints.len());
        self.cleanup.undo(savepoint.cleanup);
        self.expired.undo(savepoint.expired);
        self.outbox.undo(savepoint.outbox);
        self.import = savepoint.import;
        self.close_savepoint();
    }

    /// Writes a record, or deletes it if `record` is `None`.
    pub(crate) fn put(&mut self, key: Bytes, record: Option<Bytes>) {
        let bytes = key.len() + record.as_ref().map_or(0, Bytes::len);
        self.sizes.add_record(&key, bytes);
        let is_own = self.batch.put(key, record.map_or(Change::Deleted, Change::Replaced));
        self.usage.add_record(bytes, is_own);
    }

    /// Replaces a part of a record in place, and returns the record's new length.
    pub(crate) fn splice(
        &mut self,
        key: &[u8],
        range: Range<usize>,
        bytes: &[u8],
    ) -> Result<usize, StoreError> {
        let len = self.batch.splice(self.store, &mut self.usage, key, range, bytes)?;
        self.sizes.add_record(key, key.len() + len);
        Ok(len)
    }

    #[inline]
    pub(crate) fn trace(&mut self, database: Database, key: &[u8], effect: Effect) {
        if self.tracer.is_on {
            self.tracer.add(database, key, Note::Effect(effect));
        }
    }

    pub(crate) fn empty(&mut self, database: Database) {
        let emptied = Emptied::at(self.entry.revision());
        let before = mem::replace(&mut self.databases[database], emptied);
        self.undo_databases.push((database, before));
        self.touches.add_all();
        self.trace(database, b"", Effect::Flush);
        self.drop_indexes(database);
        self.put(database_key(database), Some(emptied.encode()));
        self.ledger.set(database, self.savepoints.len(), Counts::default());
    }

    /// Writes bytes at offsets of a user key whose current record is `old`. Zeros fill a gap
    /// after the value's end. Writes only the head record and the chunks that change.
    ///
    /// The key must get a new revision, because [cached strings](crate::LongString) depend on it.
    pub(crate) fn patch(
        &mut self,
        store_key: Bytes,
        user_key: &[u8],
        old: Option<&Head>,
        parts: &[(u64, Bytes)],
    ) -> Result<(), StoreError> {
        let mut value = match old.map(|old| &old.value) {
            None => Stored::Inline(Bytes::new()),
            Some(Value::String(old)) => old.clone(),
            Some(Value::Collection(_)) => panic!("only a string is patched"),
        };
        for (offset, bytes) in parts {
            value = match value {
                Stored::Inline(old) if old.is_empty() && *offset == 0 => self.store_value(bytes),
                Stored::Inline(old) => self.store_value(&patched(&old, *offset as usize, bytes)),
                Stored::Chunked(old) => Stored::Chunked(self.patch_chunks(old, *offset, bytes)?),
                Stored::Sparse(_) => panic!("a sparse string has no chunks to patch"),
            };
        }
        self.put_value(store_key, user_key, old, Value::String(value), old.and_then(|old| old.expiry))
    }

    /// Stores bytes as chunks under a new id.
    pub(crate) fn store_chunks(&mut self, bytes: &Bytes) -> Chunked {
        let id = self.entry.new_value_id();
        for (number, start) in (0..).zip((0..bytes.len()).step_by(CHUNK_BYTES)) {
            self.put_chunk(id, number, bytes.slice(start..bytes.len().min(start + CHUNK_BYTES)));
            self.cleanup.count_chunk();
        }
        Chunked::new(id, bytes.len() as u64)
    }

    /// Leaves all chunks of a value to the reaper.
    pub(crate) fn discard_chunks(&mut self, chunked: &Chunked) {
        self.cleanup.add_orphan(Orphan { id: chunked.id, next: 0, end: chunked.count() });
    }

    /// Leaves the pages 1 to `pages` of a collection to the reaper.
    pub(crate) fn discard_pages(&mut self, id: ValueId, pages: u32) {
        self.cleanup.add_orphan(Orphan { id, next: 1, end: pages.saturating_add(1) });
    }

    /// Removes a chunk. Only the reaper calls this, between commands.
    pub(crate) fn remove_chunk(&mut self, id: ValueId, number: u32) {
        assert!(self.savepoints.is_empty(), "chunks are removed for good");
        // The store has no chunks of values that the batch has created.
        let change = if id.index() > self.base { Change::None } else { Change::Deleted };
        self.batch.put(Bytes::copy_from_slice(&chunk_key(id, number)), change);
    }

    /// Leaves the chunks or pages of a key's value to the reaper.
    pub(crate) fn discard(&mut self, old: Option<&Head>) {
        if let Some((id, numbers)) = old.and_then(Head::chunks) {
            self.cleanup.add_orphan(Orphan { id, next: numbers.start, end: numbers.end });
        }
    }

    pub(crate) fn store_value(&mut self, value: &Bytes) -> Stored {
        if value.len() <= CHUNK_BYTES {
            Stored::Inline(value.clone())
        } else {
            Stored::Chunked(self.store_chunks(value))
        }
    }

    fn patch_chunks(&mut self, old: Chunked, offset: u64, bytes: &Bytes) -> Result<Chunked, StoreError> {
        const CHUNK: u64 = CHUNK_BYTES as u64;
        let end = offset + bytes.len() as u64;
        let new = Chunked::new(old.id, old.len.max(end));
        for number in offset.min(old.len) / CHUNK..end.div_ceil(CHUNK) {
            let start = number * CHUNK;
            let len = (new.len - start).min(CHUNK) as usize;
            let exists = start < old.len;
            // The part of the new bytes that falls into this chunk. There is none in a gap.
            let first = start.max(offset);
            let last = (start + CHUNK).min(end).max(first);
            let part = bytes.slice((first - offset) as usize..(last - offset) as usize);
            let chunk = if part.len() == len {
                part
            } else {
                let mut chunk = Vec::with_capacity(len);
                if exists {
                    chunk.extend_from_slice(&old.chunk(self, number as u32)?);
                }
                chunk.resize(len, 0);
                if !part.is_empty() {
                    let at = (first - start) as usize;
                    chunk[at..at + part.len()].copy_from_slice(&part);
                }
                chunk.into()
            };
            self.put_chunk(old.id, number as u32, chunk);
            if !exists {
                self.cleanup.count_chunk();
            }
        }
        Ok(new)
    }

    /// Writes a chunk of a value, or a page of a collection.
    pub(crate) fn put_chunk(&mut self, id: ValueId, number: u32, chunk: Bytes) {
        let key = self.arena.copy(&chunk_key(id, number));
        self.put(key, Some(chunk));
    }
}

/// A value after bytes were written into it at an offset.
fn patched(value: &[u8], offset: usize, bytes: &[u8]) -> Bytes {
    let mut patched = Vec::with_capacity(value.len().max(offset + bytes.len()));
    patched.extend_from_slice(value);
    patched.resize(value.len().max(offset + bytes.len()), 0);
    patched[offset..offset + bytes.len()].copy_from_slice(bytes);
    patched.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, Limits, MemStore, exec::call::Budget, machine::execute};

    #[test]
    fn a_value_that_was_read_does_not_retain_its_batch() {
        let store = MemStore::new();
        let mut arena = Arena::default();
        let mut batch = |value: &'static str| {
            let mut overlay = Overlay::new(&store, Index(0), Databases::default(), &mut arena);
            let key = overlay.head_key(Database::FIRST, b"k");
            let start = key.as_ptr();
            overlay.begin(Index(1), ClusterTime(0));
            overlay.set(key.clone(), b"k", None, &value.into(), None).unwrap();
            (start, overlay.head(&key, b"k").unwrap().unwrap().value)
        };
        let (start, read) = batch("old");
        assert_eq!(batch("new").0, start);
        assert_eq!(read, Value::String(Stored::Inline("old".into())));
    }

    #[test]
    fn a_reply_from_a_root_page_does_not_retain_its_batch() {
        let store = MemStore::new();
        let mut arena = Arena::default();
        let mut batch = || {
            let mut overlay = Overlay::new(&store, Index(0), Databases::default(), &mut arena);
            let start = overlay.head_key(Database::FIRST, b"k").as_ptr();
            overlay.begin(Index(1), ClusterTime(0));
            let lines = ["HSET h f v", "HGETALL h", "HGET h f", "ZADD z 1 m", "ZRANGE z 0 0", "ZPOPMIN z"];
            let replies = lines.map(|line| {
                let words: Vec<_> = line.split(' ').map(Bytes::from).collect();
                let command = Command::parse(Database::FIRST, &words).unwrap();
                execute(&mut overlay, &command, &Limits::default(), &mut Budget::new(1 << 20, true)).unwrap()
            });
            (start, replies)
        };
        let (start, replies) = batch();
        assert_eq!(batch(), (start, replies));
    }
}
