//! Changes to keys: their head records, and the records that are derived from them.
//!
//! Each function gets the key's current head record as `old`, and ends in [`Overlay::change_key`].
//! That keeps the per-database counts and the indexes exact, whichever command makes the change.

use bytes::Bytes;

use super::{Overlay, Savepoint, batch::Change};
use crate::{
    ClusterTime, Database, Encoding, StoreError, Touch,
    data::{
        counts::{Counts, key_bytes},
        expiry,
        index::ChangeKind,
        record::{Head, Revision, Value},
        removals::Removal,
        tracer::{Fate, Note},
    },
    store::{
        arena::Arena,
        layout::{database_of, expiry_key},
    },
};

/// Size of a collection's roots from which freeing old versions is worth an allocation for each.
const REWRITTEN_BYTES_MIN: usize = 128;
/// Size of a head record without its key and value: a byte, and up to four varints.
const HEADER_BYTES_MAX: usize = 41;

impl Overlay<'_> {
    /// Sets a user key to a string, and discards its old value.
    pub(crate) fn set(
        &mut self,
        store_key: Bytes,
        user_key: &[u8],
        old: Option<&Head>,
        value: &Bytes,
        expiry: Option<ClusterTime>,
    ) -> Result<(), StoreError> {
        self.discard(old);
        let value = Value::String(self.store_value(value));
        self.put_value(store_key, user_key, old, value, expiry)
    }

    /// Sets a user key to a value that is already stored. Keeps the chunks of the old value.
    pub(crate) fn put_value(
        &mut self,
        store_key: Bytes,
        user_key: &[u8],
        old: Option<&Head>,
        value: Value,
        expiry: Option<ClusterTime>,
    ) -> Result<(), StoreError> {
        if expiry.is_some() && old.is_none_or(|old| old.expiry != expiry) {
            self.cleanup.count_expiry();
        }
        // A later expiry keeps the expiry record, because many keys get one with each request.
        let due = self.due(expiry, &value);
        let wake = match old.and_then(|old| old.wake.filter(|_| !old.is_corrupt)) {
            Some(wake) if Some(wake) <= due => Some(wake),
            _ => self.move_expiry(&store_key, old, due),
        };
        let head = Head { revision: self.entry.revision(), expiry, wake, value, is_corrupt: false };
        self.touches.add_key(self.touch_of(old), user_key);
        self.change_key(store_key, user_key, old, Some(&head))
    }

    /// Changes only the expiry of a key, which spares its indexes from reading the value.
    pub(crate) fn set_expiry(
        &mut self,
        store_key: Bytes,
        user_key: &[u8],
        old: &Head,
        expiry: Option<ClusterTime>,
    ) -> Result<(), StoreError> {
        let first = self.indexes.changes.len();
        self.put_value(store_key, user_key, Some(old), old.value.clone(), expiry)?;
        for change in &mut self.indexes.changes[first..] {
            change.kind = ChangeKind::Expiry;
        }
        Ok(())
    }

    /// Writes or deletes a head record. Every change to a key passes through this function, except
    /// for [`Overlay::empty`], which drops all keys of a database at once.
    ///
    /// `old` is the head record that the database's counts include, if any. Call this directly only
    /// if the key keeps its wake time. If it also keeps its revision, `WATCH` notices no change.
    #[inline]
    pub(crate) fn change_key(
        &mut self,
        store_key: Bytes,
        user_key: &[u8],
        old: Option<&Head>,
        new: Option<&Head>,
    ) -> Result<(), StoreError> {
        self.entry.count_key_change();
        if self.tracer.is_on {
            self.trace_change(database_of(&store_key), user_key, old, new);
        }
        self.note_change(&store_key, user_key, old, new);
        self.recount(database_of(&store_key), user_key, old, new)?;
        if old.is_none() && new.is_some() {
            self.sizes.new_key_bytes = self.sizes.new_key_bytes.max(user_key.len());
        }
        match new {
            Some(head) => {
                expiry::stream::note_head(self, &store_key, user_key, old, head);
                self.put_head(store_key, user_key, head);
            }
            None => self.put(store_key, None),
        }
        Ok(())
    }

    #[cold]
    fn trace_change(&mut self, database: Database, key: &[u8], old: Option<&Head>, new: Option<&Head>) {
        // Removing the record of an expired or flushed key changes nothing.
        let has_existed = old.is_some_and(|old| old.end().is_none_or(|end| end > self.expired_until()));
        if has_existed || new.is_some() {
            let old_end = old.and_then(|old| old.end());
            let new_end = new.and_then(|new| new.end());
            let fate = match new_end {
                _ if new.is_none() => Fate::Removed,
                Some(end) if old_end.is_none_or(|old_end| end < old_end) => Fate::EndsSooner,
                _ => Fate::Kept,
            };
            self.tracer.add(database, key, Note::Head(fate));
        }
    }

    fn put_head(&mut self, store_key: Bytes, user_key: &[u8], head: &Head) {
        // A script that pushes 100,000 jobs one by one would otherwise keep as many root pages.
        if self.savepoints.len() > 1
            && let Value::Collection(collection) = &head.value
            && collection.root.len() + collection.rest.len() >= REWRITTEN_BYTES_MIN
            && let (_, true) = self.batch.get_own(&store_key)
        {
            let bytes_max = HEADER_BYTES_MAX + user_key.len() + collection.encoded_bytes();
            let record = head.encode(user_key, &mut Arena::for_record(bytes_max));
            self.sizes.add_record(&store_key, store_key.len() + record.len());
            self.usage.add_record(store_key.len() + record.len(), true);
            self.usage.kept_bytes -= self.batch.rewrite(&store_key, record, &self.savepoints) as u64;
            return;
        }
        let record = head.encode(user_key, self.arena);
        self.put(store_key, Some(record));
    }

    /// Time at which the reaper must look at a key with this expiry and value. Leftovers, and
    /// fields that have already expired, get their turn in the next millisecond.
    pub(crate) fn due(&self, expiry: Option<ClusterTime>, value: &Value) -> Option<ClusterTime> {
        let of_parts = value.reaped_from().map(|first| first.max(ClusterTime(self.expired_until().0 + 1)));
        expiry.into_iter().chain(of_parts).min()
    }

    /// Writes a head record that has a new wake time, and moves the key's expiry record there.
    pub(crate) fn reschedule(
        &mut self,
        store_key: Bytes,
        user_key: &[u8],
        old: &Head,
        new: &Head,
    ) -> Result<(), StoreError> {
        self.move_expiry(&store_key, Some(old), new.wake);
        if old.is_corrupt { Ok(()) } else { self.change_key(store_key, user_key, Some(old), Some(new)) }
    }

    /// Removes a user key, and discards its value.
    pub(crate) fn remove(&mut self, store_key: Bytes, user_key: &[u8], old: &Head) -> Result<(), StoreError> {
        self.discard(Some(old));
        self.unlink(store_key, user_key, old)
    }

    /// Removes a user key, but keeps the chunks of its value.
    pub(crate) fn unlink(&mut self, store_key: Bytes, user_key: &[u8], old: &Head) -> Result<(), StoreError> {
        let is_counted = old.revision >= self.databases[database_of(&store_key)].at;
        if is_counted {
            self.touches.add_key(self.touch_of(Some(old)), user_key);
        }
        let revision = match old.revision {
            Revision::UNKNOWN => self.entry.revision(),
            _ if old.has_expired_fields(self.expired_until()) => self.entry.current_revision(),
            revision => revision,
        };
        self.usage.add_counter();
        if Removal::load(self, &store_key)?.0 < revision {
            let key = self.arena.copy(&Removal::key(&store_key));
            self.batch.put(key, Change::Replaced(Removal(revision).encode()));
        }
        self.move_expiry(&store_key, Some(old), None);
        self.change_key(store_key, user_key, is_counted.then_some(old), None)
    }

    /// Removes a key of another shard. Unlike [`Overlay::remove`], this leaves no trace.
    pub(crate) fn remove_unowned(
        &mut self,
        store_key: Bytes,
        user_key: &[u8],
        old: &Head,
    ) -> Result<(), StoreError> {
        self.discard(Some(old));
        self.move_expiry(&store_key, Some(old), None);
        self.change_key(store_key, user_key, None, None)
    }

    /// Counts the head record `new` in place of `old`.
    fn recount(
        &mut self,
        database: Database,
        key: &[u8],
        old: Option<&Head>,
        new: Option<&Head>,
    ) -> Result<(), StoreError> {
        let has_fields = |head: &Head| head.value.field_expiries().is_some();
        match (old, new) {
            (None, None) => Ok(()),
            (Some(old), Some(new)) if old.expiry == new.expiry && has_fields(old) == has_fields(new) => {
                match key_bytes(key, &new.value).wrapping_sub(key_bytes(key, &old.value)) as i64 {
                    0 => Ok(()),
                    growth => self.count(database, |counts| counts.grow(growth, new)),
                }
            }
            _ => {
                self.usage.add_counter();
                self.count(database, |counts| {
                    if let Some(old) = old {
                        counts.add(-1, key, old);
                    }
                    if let Some(new) = new {
                        counts.add(1, key, new);
                    }
                })
            }
        }
    }

    /// The touch of a change. Even a client that ignores its own writes must learn of an expiry.
    fn touch_of(&self, old: Option<&Head>) -> fn(Bytes) -> Touch {
        let has_expired = |old: &Head| {
            old.end().is_some_and(|end| end <= self.entry.now()) || old.has_expired_fields(self.entry.now())
        };
        if old.is_some_and(has_expired) { Touch::Expiry } else { Touch::Write }
    }

    /// Changes the counts of a database.
    pub(crate) fn count(
        &mut self,
        database: Database,
        change: impl FnOnce(&mut Counts),
    ) -> Result<(), StoreError> {
        let mut counts = self.counts(database)?;
        change(&mut counts);
        if !self.level.rules().counts_unevictable_bytes {
            counts.persistent_bytes = 0;
        }
        // An empty database has no record, so it also forgets any bytes of corrupt keys. Indexes
        // subtract their bytes only after the last key is gone, and a new one may come first.
        if counts.keys == 0 && !self.indexes.has_index_in(database) {
            counts = Counts::default();
        }
        self.ledger.set(database, self.savepoints.len(), counts);
        Ok(())
    }

    /// The current counts of a database. Their record is only written when the batch ends.
    #[inline]
    pub(crate) fn counts(&self, database: Database) -> Result<Counts, StoreError> {
        self.ledger.get(self.store, database, self.savepoints.len())
    }

    /// The counts of a database without the changes of the running request.
    pub(crate) fn counts_before_request(&self, database: Database) -> Result<Counts, StoreError> {
        self.ledger.get(self.store, database, 0)
    }

    /// Finds a database that has grown since the innermost savepoint, although it was full then.
    /// An expired key that is about to be recorded makes no room, or rewriting expired keys could
    /// grow the expiry stream forever.
    pub(crate) fn grown_while(
        &self,
        savepoint: &Savepoint,
        is_full: impl Fn(Database, &Counts) -> bool,
    ) -> Result<Option<Database>, StoreError> {
        let depth = self.savepoints.len();
        for (database, counts) in self.ledger.changed(depth) {
            let before = self.ledger.get(self.store, database, depth - 1)?;
            let bytes = counts.bytes.saturating_add(self.expired.bytes_since(savepoint.expired, database));
            if bytes > before.bytes && is_full(database, &before) {
                return Ok(Some(database));
            }
        }
        Ok(None)
    }

    /// Replaces the expiry record of a key by one for this wake time, and returns that time.
    fn move_expiry(
        &mut self,
        store_key: &[u8],
        old: Option<&Head>,
        wake: Option<ClusterTime>,
    ) -> Option<ClusterTime> {
        if let Some(old_wake) = old.and_then(|old| old.wake) {
            self.put(expiry_key(old_wake.0, store_key), None);
        }
        if let Some(wake) = wake {
            assert!(wake > self.expired_until(), "a key was written after its expiry");
            self.cleanup.add_wake(database_of(store_key), wake.0);
            self.put(expiry_key(wake.0, store_key), Some(Bytes::new()));
        }
        wake
    }
}
