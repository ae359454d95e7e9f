//! Holds, which let a view or a flush read the records of an earlier batch.

use std::collections::BTreeMap;

use lsm_tree::Slice;
use parking_lot::Mutex;
use pontoon_kv::Index;

use super::{Record, shard::Entry};

/// A copy-on-write snapshot of the records written by a range of batches.
///
/// A hold starts out empty and receives a record only when that record is overwritten or evicted
/// from the table. It is therefore cheap to take, and never grows beyond the data that was
/// unflushed at the time.
pub(in crate::state) struct Hold {
    /// The last batch before the range.
    pub(in crate::state) base: Index,
    pub(in crate::state) last: Index,
    /// `None`: the hold has ended.
    kept: Mutex<Option<BTreeMap<Slice, Option<Record>>>>,
}

impl Hold {
    pub(super) fn new(base: Index, last: Index) -> Hold {
        Hold { base, last, kept: Mutex::new(Some(BTreeMap::new())) }
    }

    /// Keeps a record that is about to leave the table, if a batch of the range wrote it.
    pub(super) fn keep(&self, entry: &Entry) {
        let is_held = !entry.is_from_tree && self.base < entry.written && entry.written <= self.last;
        if is_held && let Some(kept) = &mut *self.kept.lock() {
            kept.insert(entry.key.clone(), entry.record.clone());
        }
    }

    /// Drops the kept records, and keeps no more. Call this once the hold's view finds all of them
    /// in the tree.
    pub(super) fn end(&self) {
        *self.kept.lock() = None;
    }

    /// Looks up a record that has left the table. Look into the table first: a record may move from
    /// there to here at any time.
    pub(in crate::state) fn get(&self, key: &[u8]) -> Option<Option<Record>> {
        self.kept.lock().as_ref()?.get(key).cloned()
    }
}
