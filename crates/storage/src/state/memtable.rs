//! Memtables, which track the keys written since the last flush.
//!
//! A memtable holds only the keys from a run of consecutive batches; the records themselves are in
//! the `records` hash table. Writes go to the **active** memtable. Once full, it is **sealed** and
//! takes a [`Hold`] on its records, so that the flush sees a consistent state even if later batches
//! overwrite some of them.

mod keys;

use std::{mem, sync::Arc};

use bytes::Bytes;
use pontoon_kv::Index;

pub(super) use self::keys::{Keys, Range};
use super::records::{ENTRY_BYTES, Hold, Record, Records, Replaced};

/// A memtable is also sealed when it has this many keys, because a scan may have to sort them all.
const KEYS_MAX: u64 = 500_000;

/// A record shorter than this may be the stub of a freed page.
const STUB_BYTES: usize = 16;
/// Length of a chunk. Few records are longer.
const CHUNK_BYTES: usize = 4096;

/// Estimates how many bytes a write frees. If the old record isn't in memory, a deletion is assumed
/// to free one chunk.
fn shrinkage(key: &[u8], len: Option<usize>, replaced: Option<&Replaced>) -> u64 {
    let unknown = Some(len.filter(|len| *len >= STUB_BYTES).unwrap_or(CHUNK_BYTES));
    let bytes = |len: Option<usize>| len.map_or(0, |len| (key.len() + len) as u64);
    bytes(replaced.map_or(unknown, |replaced| replaced.len)).saturating_sub(bytes(len))
}

struct Active {
    keys: Arc<Keys>,
    bytes: u64,
    key_count: u64,
    /// Number of removed records that may still be in the tree.
    removed: u64,
    /// Number of keys without a record. Scans step over them until the flush.
    tombstones: u64,
    /// Estimated number of bytes that the writes have freed.
    shrinkage: u64,
    /// Index of the last batch before this memtable.
    base: Index,
    last: Index,
}

impl Active {
    fn new(base: Index) -> Active {
        Active {
            keys: Keys::new(),
            bytes: 0,
            key_count: 0,
            removed: 0,
            tombstones: 0,
            shrinkage: 0,
            base,
            last: base,
        }
    }
}

/// An immutable memtable that is waiting to be flushed.
#[derive(Clone)]
pub(super) struct Sealed {
    pub(super) keys: Arc<Keys>,
    pub(super) hold: Arc<Hold>,
    /// Approximate memory of the records when the memtable was sealed.
    pub(super) bytes: u64,
}

impl Sealed {
    /// Returns the record of one of the memtable's keys.
    pub(super) fn record(&self, records: &Records, key: &[u8]) -> Option<Record> {
        let record = records.peek(key, self.hold.last).or_else(|| self.hold.get(key));
        record.expect("an unflushed record is the newest of its key, or is held")
    }
}

/// The memtables of a state: the active one, and the sealed ones that wait for their flush.
pub(super) struct Memtables {
    active: Active,
    /// Oldest first.
    sealed: Vec<Sealed>,
}

impl Memtables {
    /// Creates an empty memtable. All batches up to `base` are in the tree.
    pub(super) fn new(base: Index) -> Memtables {
        Memtables { active: Active::new(base), sealed: Vec::new() }
    }

    /// Writes a batch. Returns true if the memtable was full and is sealed now.
    pub(super) fn write(
        &mut self,
        records: &Records,
        index: Index,
        batch: impl Iterator<Item = (Bytes, Option<Bytes>)>,
        bytes_max: u64,
    ) -> bool {
        let active = &mut self.active;
        records.put(index, batch, |key, len, replaced| {
            let entry_bytes = (ENTRY_BYTES + key.len()) as u64;
            let record_bytes = len.unwrap_or(0) as u64;
            active.shrinkage += shrinkage(key, len, replaced.as_ref());
            active.bytes += record_bytes;
            active.tombstones += u64::from(len.is_none());
            if let Some(replaced) = replaced.filter(|replaced| replaced.written > active.base) {
                active.bytes -= replaced.len.unwrap_or(0) as u64;
                active.tombstones -= u64::from(replaced.len.is_none());
            } else {
                active.bytes += entry_bytes;
                active.removed += u64::from(len.is_none());
                active.key_count += 1;
                active.keys.push(key.clone());
            }
        });
        active.last = index;
        let full = active.bytes > bytes_max || active.key_count >= KEYS_MAX;
        records.set_unflushed_bytes(self.bytes());
        full && self.seal(records)
    }

    /// Returns the approximate memory of the records in all memtables.
    pub(super) fn bytes(&self) -> u64 {
        self.active.bytes + self.sealed.iter().map(|sealed| sealed.bytes).sum::<u64>()
    }

    /// Seals the active memtable and starts a new one. Returns false, and does nothing, if the
    /// active one is empty.
    pub(super) fn seal(&mut self, records: &Records) -> bool {
        let Active { base, last, .. } = self.active;
        if last == base {
            return false;
        }
        let Active { keys, bytes, .. } = mem::replace(&mut self.active, Active::new(last));
        self.sealed.push(Sealed { keys, hold: records.hold(base, last), bytes });
        true
    }

    /// Returns the maximum number of records that the active memtable removes from the tree.
    pub(super) fn removed(&self) -> u64 {
        self.active.removed
    }

    /// Returns the number of keys in the active memtable that have no record.
    pub(super) fn tombstones(&self) -> u64 {
        self.active.tombstones
    }

    /// Estimates the garbage that a flush of the active memtable leaves in the tree, in bytes.
    pub(super) fn shrinkage(&self) -> u64 {
        self.active.shrinkage
    }

    pub(super) fn sealed_count(&self) -> usize {
        self.sealed.len()
    }

    pub(super) fn oldest_sealed(&self) -> Option<Sealed> {
        self.sealed.first().cloned()
    }

    /// Removes the oldest sealed memtable, which is in the tree now.
    pub(super) fn remove_flushed(&mut self, records: &Records) {
        let flushed = self.sealed.remove(0);
        records.set_flushed(flushed.hold.last);
        records.release(&flushed.hold);
        records.set_unflushed_bytes(self.bytes());
    }

    /// Returns the keys of each memtable. Later batches add keys to the active one.
    pub(super) fn keys(&self) -> Vec<Arc<Keys>> {
        self.sealed.iter().map(|sealed| &sealed.keys).chain([&self.active.keys]).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;

    use lsm_tree::Slice;

    use super::*;
    use crate::state::records::{NEWEST, Pair};

    const BYTES_MAX: u64 = 10_000;

    struct State {
        records: Records,
        memtables: Memtables,
    }

    impl State {
        fn new() -> State {
            State { records: Records::new(1 << 20, Index(0)), memtables: Memtables::new(Index(0)) }
        }

        fn write(&mut self, index: u64, batch: &[(&str, Option<&str>)]) -> bool {
            let batch = batch.iter().map(|(key, record)| {
                (Bytes::from(key.to_string()), record.map(|record| Bytes::from(record.to_owned())))
            });
            self.memtables.write(&self.records, Index(index), batch, BYTES_MAX)
        }

        fn seal(&mut self) -> bool {
            self.memtables.seal(&self.records)
        }

        /// Newest records in the first part of a range, and the start of the next part.
        fn part(&self, range: Range<'_>, max: usize) -> (String, Option<Slice>) {
            let (keys, end) = Keys::gather(&self.memtables.keys(), range, max);
            let pair = |key: Slice| (key.clone(), self.records.peek(&key, NEWEST).expect("it's unflushed"));
            (text(keys.into_iter().map(pair)), end)
        }

        /// Newest records that aren't in the tree.
        fn newest(&self, from: &str, to: &str) -> String {
            self.part((Bound::Included(from.as_bytes()), Bound::Excluded(to.as_bytes())), 100).0
        }

        /// Flushes the oldest memtable and returns its records.
        fn flush(&mut self) -> String {
            let oldest = self.memtables.oldest_sealed().expect("a sealed memtable");
            let flushed = records_of(&oldest, &self.records);
            self.memtables.remove_flushed(&self.records);
            flushed
        }
    }

    fn records_of(sealed: &Sealed, records: &Records) -> String {
        text(sealed.keys.all().into_iter().map(|key| (key.clone(), sealed.record(records, &key))))
    }

    /// Formats records as `key=record`, and removed ones as `key`.
    fn text(pairs: impl Iterator<Item = Pair>) -> String {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
        let pairs = pairs.map(|(key, record)| match record {
            Some(record) => format!("{}={}", text(&key), text(&record)),
            None => text(&key),
        });
        pairs.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_newest_record_of_a_key_is_visible() {
        let mut state = State::new();
        state.write(1, &[("a", Some("1")), ("b", Some("1")), ("c", Some("1"))]);
        assert!(state.seal());
        state.write(2, &[("b", None), ("d", Some("2"))]);
        assert!(state.seal());
        state.write(3, &[("c", Some("3"))]);
        assert_eq!(state.newest("a", "z"), "a=1 b c=3 d=2");
        assert_eq!(state.newest("b", "d"), "b c=3");
    }

    /// Regression: scans that needed only a few records gathered all records of their range.
    #[test]
    fn a_range_is_returned_in_parts() {
        let mut state = State::new();
        state.write(1, &[("a", Some("1")), ("c", Some("1")), ("e", Some("1")), ("g", Some("1"))]);
        assert!(state.seal());
        state.write(2, &[("b", Some("2")), ("c", None), ("d", Some("2")), ("f", Some("2"))]);
        let mut parts = Vec::new();
        let mut from = Some(Slice::from("a"));
        while let Some(start) = from {
            let range = (Bound::Included(&start[..]), Bound::Unbounded);
            let (part, end) = state.part(range, 2);
            parts.push(part);
            from = end;
        }
        assert_eq!(parts, ["a=1 b=2 c", "d=2 e=1 f=2 g=1"]);
    }

    #[test]
    fn unflushed_records_raise_the_cache_limit() {
        let mut state = State::new();
        state.records = Records::new(0, Index(0));
        let cached = |state: &State| {
            for number in 0..40_u8 {
                state.records.insert_clean(&[number], None, state.records.flushed());
            }
            (0..40_u8).filter(|number| state.records.peek(&[*number], NEWEST).is_some()).count()
        };
        assert_eq!(cached(&state), 0);
        state.write(1, &[("a", Some(&"v".repeat(9_000)))]);
        assert!(cached(&state) > 20, "{}", cached(&state));
    }

    #[test]
    fn flushed_records_count_towards_the_limit() {
        let mut state = State::new();
        state.records = Records::new(0, Index(0));
        state.write(1, &[("a", Some("1")), ("b", Some("1"))]);
        state.seal();
        state.records.evict_excess();
        assert_eq!(state.newest("a", "z"), "a=1 b=1");
        state.flush();
        state.records.evict_excess();
        assert_eq!(["a", "b"].map(|key| state.records.peek(key.as_bytes(), NEWEST)), [None, None]);
    }

    #[test]
    fn later_batches_do_not_change_a_sealed_memtable() {
        for sorted_before in [false, true] {
            let mut state = State::new();
            state.write(1, &[("a", Some("1")), ("b", Some("1")), ("c", None)]);
            state.seal();
            if sorted_before {
                assert_eq!(state.newest("a", "z"), "a=1 b=1 c");
            }
            state.write(2, &[("a", Some("2")), ("c", Some("2"))]);
            state.seal();
            state.write(3, &[("a", None), ("b", Some("3"))]);
            assert_eq!(state.newest("a", "z"), "a b=3 c=2");
            assert_eq!(state.flush(), "a=1 b=1 c");
            assert_eq!(state.flush(), "a=2 c=2");
            state.seal();
            assert_eq!(state.flush(), "a b=3");
            assert_eq!(state.newest("a", "z"), "", "all is in the tree");
        }
    }

    #[test]
    fn a_memtable_can_be_read_while_its_keys_are_overwritten() {
        let mut state = State::new();
        for round in 0..50 {
            let (old, new) = (format!("{round} old"), format!("{round} new"));
            let keys: Vec<_> = (100..400).map(|key| key.to_string()).collect();
            let batch: Vec<_> = keys.iter().map(|key| (&**key, Some(&*old))).collect();
            assert!(state.write(round * 2 + 1, &batch), "it is more than a memtable takes");
            let sealed: Vec<_> = state.memtables.sealed.clone();
            let State { records, memtables } = &mut state;
            let sorted = std::thread::scope(|scope| {
                let newest = sealed.last().expect("one was sealed");
                let sorter = scope.spawn(|| records_of(newest, records));
                let batch =
                    keys.iter().map(|key| (Bytes::from(key.to_string()), Some(Bytes::from(new.clone()))));
                memtables.write(records, Index(round * 2 + 2), batch, BYTES_MAX);
                sorter.join().expect("the sorter ends")
            });
            let expected: Vec<_> = keys.iter().map(|key| format!("{key}={old}")).collect();
            assert_eq!(sorted, expected.join(" "));
            state.flush();
            state.flush();
        }
    }

    #[test]
    fn memtables_are_sealed_by_size_and_flushed_in_order() {
        let mut state = State::new();
        let long = "v".repeat(1000 - ENTRY_BYTES - 3);
        let overwritten = (1..=90).filter(|index| state.write(*index, &[("abc", Some(&long))]));
        assert_eq!(overwritten.count(), 0, "one record of 1,000 bytes, again and again");
        let sealed: Vec<u64> =
            (101..=122).filter(|index| state.write(*index, &[(&index.to_string(), Some(&long))])).collect();
        assert_eq!(sealed, [110, 121], "eleven records of 1,000 bytes each, one of them from before");
        for last in sealed {
            assert_eq!(state.memtables.oldest_sealed().expect("a sealed memtable").hold.last, Index(last));
            state.flush();
        }
        assert!(state.memtables.oldest_sealed().is_none());
        assert_eq!(state.newest("", "z"), format!("122={long}"), "the others are in the tree");
        assert!(state.seal());
        assert!(!state.seal(), "no batch came since");
    }
}
