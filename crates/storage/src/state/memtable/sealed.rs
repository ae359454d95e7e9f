//! Sealed memtables. Later batches don't change them.

use std::{
    cmp::Ordering,
    iter::Peekable,
    mem,
    ops::Bound,
    slice,
    sync::{Arc, OnceLock},
};

use lsm_tree::Slice;
use parking_lot::Mutex;
use pontoon_kv::Index;

use super::{Keys, Range};
use crate::state::records::{MemtableId, PRELOAD_MAX, Pair, Record, Records};

/// A sealed memtable.
///
/// At first, the memtable has only keys, and their records are in [`Records`]. When a later batch
/// replaces one of these records, the memtable keeps the old one. [`Sealed::pairs`] collects all
/// records in a sorted list.
pub(in crate::state) struct Sealed {
    pub(super) id: MemtableId,
    /// All records, ordered by key, after the first call of [`Sealed::pairs`].
    sorted: OnceLock<Vec<Pair>>,
    /// All keys. Emptied after the records are sorted.
    keys: Mutex<Keys>,
    /// Records that later batches replaced. Unused after all records are sorted.
    replaced: Mutex<Vec<Pair>>,
    /// Approximate memory of the records when the memtable was sealed.
    pub(super) bytes: u64,
    last: Index,
}

impl Sealed {
    pub(super) fn new(id: MemtableId, keys: Keys, bytes: u64, last: Index) -> Sealed {
        let (sorted, keys, replaced) = (OnceLock::new(), Mutex::new(keys), Mutex::default());
        Sealed { id, sorted, keys, replaced, bytes, last }
    }

    pub(in crate::state) fn last(&self) -> Index {
        self.last
    }

    /// Returns all records, ordered by key. The first call sorts them, which takes long for a large
    /// memtable.
    pub(in crate::state) fn pairs(&self, records: &Records) -> &[Pair] {
        let mut is_first = false;
        let pairs = self.sorted.get_or_init(|| {
            is_first = true;
            let keys: Vec<_> = self.keys.lock().all().cloned().collect();
            let count = keys.len();
            let present = |key: &Slice| records.get_from(key, self.id).map(|record| (key.clone(), record));
            let mut pairs = Vec::with_capacity(count);
            for keys in keys.chunks(PRELOAD_MAX) {
                records.preload(keys.iter().map(|key| &key[..]));
                pairs.extend(keys.iter().filter_map(present));
            }
            pairs.sort_unstable_by(by_key);
            // Adds the replaced records. Some were replaced only after they were found above, so
            // they are in both lists.
            let mut replaced = mem::take(&mut *self.replaced.lock());
            replaced.sort_unstable_by(by_key);
            pairs.append(&mut replaced);
            pairs.sort_by(by_key);
            pairs.dedup_by(|(a, _), (b, _)| a == b);
            assert_eq!(pairs.len(), count, "each record is the newest or was kept");
            pairs
        });
        if is_first {
            let keys = mem::take(&mut *self.keys.lock());
            drop(keys);
        }
        pairs
    }

    pub(super) fn is_sorted(&self) -> bool {
        self.sorted.get().is_some()
    }

    /// Keeps a record that a later batch replaces.
    pub(super) fn keep_replaced(&self, key: Slice, record: Option<Record>) {
        if !self.is_sorted() {
            self.replaced.lock().push((key, record));
        }
    }

    fn get(&self, records: &Records, key: &[u8]) -> Option<Option<Record>> {
        records.get_from(key, self.id).or_else(|| {
            let pairs = self.pairs(records);
            let position = pairs.binary_search_by(|(other, _)| (**other).cmp(key)).ok()?;
            Some(pairs[position].1.clone())
        })
    }

    /// Returns the first `max` keys in a range. Doesn't sort the records.
    pub(super) fn keys(&self, records: &Records, range: Range<'_>, max: usize) -> Vec<Slice> {
        let mut keys = self.keys.lock();
        // Checked under the lock, because the keys are removed after the records are sorted.
        match self.sorted.get() {
            None => keys.range(range, max),
            Some(_) => self.range(records, range).iter().take(max).map(|(key, _)| key.clone()).collect(),
        }
    }

    fn range(&self, records: &Records, (from, to): Range<'_>) -> &[Pair] {
        let pairs = self.pairs(records);
        let start = pairs.partition_point(|(key, _)| match from {
            Bound::Included(from) => **key < *from,
            Bound::Excluded(from) => **key <= *from,
            Bound::Unbounded => false,
        });
        let end = pairs.partition_point(|(key, _)| match to {
            Bound::Included(to) => **key <= *to,
            Bound::Excluded(to) => **key < *to,
            Bound::Unbounded => true,
        });
        &pairs[start..end.max(start)]
    }
}

/// The sealed memtables that a view reads, newest first.
#[derive(Default)]
pub(in crate::state) struct ViewMemtables(Vec<Arc<Sealed>>);

impl ViewMemtables {
    pub(super) fn new(oldest_first: &[Arc<Sealed>]) -> ViewMemtables {
        ViewMemtables(oldest_first.iter().rev().cloned().collect())
    }

    /// Looks up the newest record of a key. Returns `None` if no memtable has the key, and
    /// `Some(None)` if the key was removed.
    pub(in crate::state) fn get(&self, records: &Records, key: &[u8]) -> Option<Option<Record>> {
        self.0.iter().find_map(|sealed| sealed.get(records, key))
    }

    /// Newest records in a range, ordered by key.
    pub(in crate::state) fn range(&self, records: &Records, range: Range<'_>) -> MergedRange<'_> {
        let ranges = self.0.iter().map(|sealed| sealed.range(records, range).iter().peekable());
        MergedRange { newest_first: ranges.collect() }
    }
}

fn by_key((a, _): &Pair, (b, _): &Pair) -> Ordering {
    a.cmp(b)
}

pub(in crate::state) struct MergedRange<'a> {
    newest_first: Vec<Peekable<slice::Iter<'a, Pair>>>,
}

impl<'a> Iterator for MergedRange<'a> {
    type Item = &'a Pair;

    fn next(&mut self) -> Option<Self::Item> {
        let first_key = self.newest_first.iter_mut().filter_map(Peekable::peek).map(|(key, _)| key).min()?;
        let mut newest = None;
        for range in &mut self.newest_first {
            if let Some(pair) = range.next_if(|(key, _)| key == first_key) {
                newest.get_or_insert(pair);
            }
        }
        newest
    }
}
