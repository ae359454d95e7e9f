//! The vector cache, which holds 8-bit sketches and borrows its memory from the record cache.
//!
//! The record cache doesn't suit vectors. A repeated scan that doesn't fit would never hit under
//! CLOCK, and would evict every other record. A record's reference count would also push the usual
//! vector sizes into the allocator's next size class, which wastes up to a quarter.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Instant,
};

use parking_lot::RwLock;
use pontoon_kv::{Sketch, layout::ValueId};

use super::records::Records;

const _: () =
    assert!(2 * size_of::<(ValueId, Entry)>() <= Sketch::OVERHEAD_BYTES, "tree nodes are half full");

/// A vector isn't displaced by others for this long after a use. This exceeds the duration of a
/// query, so a scan that doesn't fit keeps hitting the part that does.
const PROTECTED_SECONDS: u64 = 30;
/// A vector that is unused for this long returns its memory to the record cache. Deleted vectors
/// leave this way too, so writes never touch this cache.
const IDLE_SECONDS_MAX: u64 = 15 * 60;
/// Number of entries that an insertion examines to make room.
const EVICTION_SCAN_MAX: usize = 16;
/// Memory is borrowed in this many increments, because each one locks all of the record cache.
const LOAN_STEPS: usize = 256;
/// How many vectors ahead a search prefetches.
const PREFETCH_DISTANCE: usize = 4;

/// A generation's recently searched vectors, by their immutable ids. Times are from [`Self::now`].
///
/// Only views and the flush thread use the cache, so a query never holds a lock that a write needs
/// while it computes distances. Lock order: `table`, then the locks of [`Records`].
pub(super) struct Vectors {
    table: RwLock<Table>,
    created: Instant,
}

#[derive(Default)]
struct Table {
    /// Queries ask for roughly ascending ids, so a tree has better locality than a hash table.
    entries: BTreeMap<ValueId, Entry>,
    bytes: usize,
    /// The memory that vectors and cached records share.
    shared_bytes: usize,
    /// The id at which the next eviction scan starts.
    hand: ValueId,
}

struct Entry {
    sketch: Sketch,
    used_at: AtomicU64,
}

impl Vectors {
    /// Creates a cache that may borrow three quarters of a record cache of this size.
    pub(super) fn new(records_bytes: u64) -> Vectors {
        let table = Table { shared_bytes: records_bytes as usize, ..Table::default() };
        Vectors { table: RwLock::new(table), created: Instant::now() }
    }

    /// Seconds since the cache was created.
    pub(super) fn now(&self) -> u64 {
        self.created.elapsed().as_secs()
    }

    /// Visits sketches of this length up to the first one that isn't cached.
    pub(super) fn visit(&self, ids: &[ValueId], bytes: usize, now: u64, mut visit: impl FnMut(&Sketch)) {
        let table = self.table.read();
        let mut cursor = table.entries.range(..);
        let find = |id: &ValueId| {
            let is_wanted = |(other, entry): &(&ValueId, &Entry)| {
                *other == id && entry.sketch.components().len() == bytes
            };
            // In a full scan, the next entry is usually the right one.
            let (_, entry) = cursor.next().filter(is_wanted).or_else(|| {
                cursor = table.entries.range(*id..);
                cursor.next().filter(is_wanted)
            })?;
            entry.used_at.store(now, Ordering::Relaxed);
            Some(&entry.sketch)
        };
        let mut found = Vec::with_capacity(ids.len());
        found.extend(ids.iter().map_while(find));
        for (at, sketch) in found.iter().enumerate() {
            if let Some(later) = found.get(at + PREFETCH_DISTANCE) {
                pontoon_os::prefetch(later.components());
            }
            visit(sketch);
        }
    }

    /// Caches a vector, unless the cache is full of recently used ones.
    pub(super) fn insert(&self, id: ValueId, sketch: Sketch, now: u64, records: &Records) {
        let entry = Entry { sketch, used_at: now.into() };
        let mut table = self.table.write();
        if !table.has_room(&entry) {
            table.evict_some(now.saturating_sub(PROTECTED_SECONDS));
        }
        if table.has_room(&entry) && !table.entries.contains_key(&id) {
            table.bytes += entry.bytes();
            table.entries.insert(id, entry);
        }
        let has_shrunk = records.set_bytes_max(table.bytes_for_records());
        drop(table);
        if has_shrunk {
            records.evict_excess();
        }
    }

    /// Evicts the vectors that have been unused for [`IDLE_SECONDS_MAX`].
    pub(super) fn evict_idle(&self, now: u64, records: &Records) {
        // A flush doesn't wait for a query. The next flush tries again.
        let Some(mut table) = self.table.try_write() else { return };
        let used_before = now.saturating_sub(IDLE_SECONDS_MAX);
        let evicted = table.entries.extract_if(.., |_, entry| *entry.used_at.get_mut() < used_before);
        let freed_bytes: usize = evicted.map(|(_, entry)| entry.bytes()).sum();
        table.bytes -= freed_bytes;
        records.set_bytes_max(table.bytes_for_records());
    }

    /// Evicts all vectors and disables further caching.
    pub(super) fn stop_caching(&self) {
        *self.table.write() = Table::default();
    }
}

/// The most memory that vectors may borrow from a record cache of this size.
pub(super) fn bytes_max(records_bytes: usize) -> usize {
    records_bytes / 4 * 3
}

impl Table {
    fn has_room(&self, entry: &Entry) -> bool {
        self.bytes + entry.bytes() <= bytes_max(self.shared_bytes)
    }

    fn bytes_for_records(&self) -> usize {
        self.shared_bytes.saturating_sub(self.bytes.next_multiple_of(self.shared_bytes / LOAN_STEPS + 1))
    }

    /// Advances the hand, and evicts the vectors on its way that were last used before this time.
    fn evict_some(&mut self, used_before: u64) {
        let next = self.entries.range(self.hand..).nth(EVICTION_SCAN_MAX).map(|(id, _)| *id);
        let range = self.hand..next.unwrap_or(ValueId(u64::MAX));
        for (_, entry) in self.entries.extract_if(range, |_, entry| *entry.used_at.get_mut() < used_before) {
            self.bytes -= entry.bytes();
        }
        self.hand = next.unwrap_or_default();
    }
}

impl Entry {
    fn bytes(&self) -> usize {
        Sketch::OVERHEAD_BYTES + self.sketch.components().len()
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use pontoon_kv::{Index, VectorFormat};

    use super::*;
    use crate::state::records::NEWEST;

    const BYTES: usize = 3072;
    /// Leaves room for 300 vectors.
    const SHARED_BYTES: u64 = 400 * (BYTES + Sketch::OVERHEAD_BYTES) as u64;

    struct Caches(Vectors, Records);

    impl Caches {
        fn new() -> Caches {
            Caches(Vectors::new(SHARED_BYTES), Records::new(SHARED_BYTES, Index(0)))
        }

        /// Reads these vectors, and returns the number of hits.
        fn scan(&self, ids: Range<u64>, now: u64) -> usize {
            let sketch = Sketch::new(VectorFormat::of_bytes(BYTES), &[0; BYTES]);
            let mut hits = 0;
            for id in ids.map(ValueId) {
                let before = hits;
                self.0.visit(&[id], BYTES, now, |_| hits += 1);
                if hits == before {
                    self.0.insert(id, sketch.clone(), now, &self.1);
                }
            }
            hits
        }

        fn fill_records(&self) {
            for key in 0..2_000_u32 {
                self.1.insert_clean(&key.to_be_bytes(), Some([0; BYTES].into()), Index(0));
            }
        }

        fn records(&self) -> usize {
            (0..2_000_u32).filter(|key| self.1.peek(&key.to_be_bytes(), NEWEST).is_some()).count()
        }
    }

    #[test]
    fn a_scan_that_does_not_fit_evicts_no_vector_in_use() {
        let caches = Caches::new();
        assert_eq!([caches.scan(5_000..5_100, 0), caches.scan(0..1_000, 0)], [0, 0]);
        for now in [20, 40, 60] {
            assert_eq!([caches.scan(0..1_000, now), caches.scan(5_000..5_100, now)], [200, 100]);
        }
    }

    #[test]
    fn unused_vectors_make_room_for_others() {
        let caches = Caches::new();
        caches.scan(0..300, 0);
        caches.scan(300..600, PROTECTED_SECONDS + 1);
        assert_eq!(caches.scan(300..600, PROTECTED_SECONDS + 1), 300);
    }

    #[test]
    fn vectors_borrow_record_cache_memory_until_they_are_idle() {
        let caches = Caches::new();
        caches.fill_records();
        let alone = caches.records();
        caches.scan(0..1_000, 0);
        assert!(alone > 380 && (80..=100).contains(&caches.records()), "{alone}, {}", caches.records());
        caches.0.evict_idle(IDLE_SECONDS_MAX + 1, &caches.1);
        caches.fill_records();
        assert_eq!((caches.records(), caches.scan(0..1_000, IDLE_SECONDS_MAX + 1)), (alone, 0));
    }
}
