//! The keys of a memtable, which are sorted only when a scan or a flush needs their order.

use std::{array, collections::BTreeSet, mem, ops::Bound, sync::Arc};

use lsm_tree::Slice;
use parking_lot::Mutex;

pub(in crate::state) type Range<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Keys, grouped by their first byte, which is the type of the record. So a scan of one type
/// doesn't sort the keys of other types.
pub(in crate::state) struct Keys([KeysOfType; 256]);

#[derive(Default)]
struct KeysOfType {
    /// Keys that were added since the last scan. They have a lock of their own, so that the writer
    /// can add keys while a scan sorts.
    unsorted: Mutex<Vec<Slice>>,
    /// Locked before `unsorted`.
    sorted: Mutex<BTreeSet<Slice>>,
}

impl Keys {
    pub(super) fn new() -> Arc<Keys> {
        Arc::new(Keys(array::from_fn(|_| KeysOfType::default())))
    }

    pub(super) fn push(&self, key: Slice) {
        self.0[usize::from(key[0])].unsorted.lock().push(key);
    }

    /// Returns all keys, in order.
    pub(in crate::state) fn all(&self) -> Vec<Slice> {
        let mut all = Vec::new();
        for keys in &self.0 {
            let sorted = keys.sorted.lock();
            all.extend(sorted.iter().chain(keys.unsorted.lock().iter()).cloned());
        }
        all.sort_unstable();
        all
    }

    /// Returns the first `max` keys in a range, in order.
    fn range(&self, range: Range<'_>, max: usize) -> Vec<Slice> {
        let first_byte = |bound: Bound<&[u8]>, otherwise: u8| match bound {
            Bound::Included([first, ..]) | Bound::Excluded([first, ..]) => usize::from(*first),
            _ => usize::from(otherwise),
        };
        let mut found = Vec::new();
        for keys in &self.0[first_byte(range.0, 0)..=first_byte(range.1, u8::MAX)] {
            let mut sorted = keys.sorted.lock();
            let mut added = mem::take(&mut *keys.unsorted.lock());
            // Inserting in sorted order improves cache locality.
            added.sort_unstable();
            sorted.extend(added);
            found.extend(sorted.range::<[u8], _>(range).take(max - found.len()).cloned());
        }
        found
    }

    /// Returns the keys that several memtables have in a range, in order. Takes up to `max` from
    /// each. If one has more, also returns the key at which the next part of the range begins.
    pub(in crate::state) fn gather(
        memtables: &[Arc<Keys>],
        range: Range<'_>,
        max: usize,
    ) -> (Vec<Slice>, Option<Slice>) {
        let mut keys = Vec::new();
        let mut end = None;
        for mut found in memtables.iter().map(|keys| keys.range(range, max + 1)) {
            if found.len() > max {
                end = end.into_iter().chain(found.pop()).min();
            }
            keys.append(&mut found);
        }
        keys.retain(|key| end.as_ref().is_none_or(|end| key < end));
        keys.sort();
        keys.dedup();
        (keys, end)
    }
}
