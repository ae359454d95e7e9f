//! Holds, which let a view or a flush read the records of an earlier batch.

use std::collections::BTreeMap;

use lsm_tree::Slice;
use parking_lot::Mutex;
use pontoon_kv::Index;

use super::{Record, shard::Entry};

/// Keeps the records that a range of batches wrote, as they were after the last of these batches.
///
/// A hold starts empty, because these records are in the table. It gets a record only when a later
/// batch replaces it, or when it's evicted. So a hold is cheap to take, and never has more than
/// what was unflushed at that time.
pub(in crate::state) struct Hold {
    /// The last batch before the range.
    pub(in crate::state) base: Index,
    pub(in crate::state) last: Index,
    kept: Mutex<BTreeMap<Slice, Option<Record>>>,
}

impl Hold {
    pub(super) fn new(base: Index, last: Index) -> Hold {
        Hold { base, last, kept: Mutex::default() }
    }

    /// Keeps a record that is about to leave the table, if a batch of the range wrote it.
    pub(super) fn keep(&self, entry: &Entry) {
        if !entry.is_from_tree && self.base < entry.written && entry.written <= self.last {
            self.kept.lock().insert(entry.key.clone(), entry.record.clone());
        }
    }

    /// Looks up a record that has left the table. Look into the table first: a record may move from
    /// there to here at any time.
    pub(in crate::state) fn get(&self, key: &[u8]) -> Option<Option<Record>> {
        self.kept.lock().get(key).cloned()
    }
}
