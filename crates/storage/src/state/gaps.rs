//! Caches *gaps*: empty key ranges that are slow to scan because they are full of tombstones.
//!
//! Tombstones differ between replicas, so they can't be charged to a command's step budget. Without
//! this cache, a script could scan the same gap thousands of times and block all writes for
//! minutes.

use std::{
    collections::BTreeMap,
    ops::Bound,
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_kv::StoreError;

use super::keys::POSITION_KEY;

/// A gap is cached if crossing it takes at least this long. Seeking past it takes a tenth of the
/// time.
const CROSSING_TIME_MIN: Duration = Duration::from_micros(200);
/// Maximum size of the keys of all gaps.
const KEY_BYTES_MAX: usize = 1 << 20;

/// A callback that gets each key and its value. It returns false to end the scan.
pub(super) type Visit<'a> = &'a mut dyn FnMut(Bytes, Bytes) -> bool;

/// The gaps that scans have found since the last batch.
#[derive(Default)]
pub(super) struct Gaps(Mutex<Known>);

#[derive(Default)]
struct Known {
    /// Maps the inclusive start of each gap to its exclusive end.
    ends: BTreeMap<Bytes, Bytes>,
    key_bytes: usize,
}

impl Gaps {
    /// Invalidates all gaps. Must be called before every write.
    pub(super) fn clear(&self) {
        *self.0.lock() = Known::default();
    }

    /// Visits the records with `from <= key < to`, by calling `scan` for each part of that range
    /// between known gaps. An empty `to` means no upper bound.
    pub(super) fn scan_around(
        &self,
        from: &[u8],
        to: &[u8],
        scan: impl Fn(&[u8], &[u8], Visit<'_>) -> Result<(), StoreError>,
        visit: Visit<'_>,
    ) -> Result<(), StoreError> {
        let to = if to.is_empty() { POSITION_KEY } else { to };
        let mut next = Some(Bytes::copy_from_slice(from));
        while let Some(from) = next {
            let (start, next_gap) = self.0.lock().part_from(from);
            next = next_gap.filter(|gap| **gap < *to);
            let end = next.as_deref().unwrap_or(to);
            let mut last_key = None;
            let mut since = Instant::now();
            let mut go_on = true;
            scan(&start, end, &mut |key, record| {
                self.on_crossed(since, &start, last_key.as_ref(), &key);
                last_key = Some(key.clone());
                go_on = visit(key, record);
                since = Instant::now();
                go_on
            })?;
            if !go_on {
                break;
            }
            self.on_crossed(since, &start, last_key.as_ref(), end);
        }
        Ok(())
    }

    /// Notes that a scan from `start` has found nothing between its last key and `end`.
    fn on_crossed(&self, since: Instant, start: &Bytes, last_key: Option<&Bytes>, end: &[u8]) {
        if since.elapsed() < CROSSING_TIME_MIN {
            return;
        }
        let first = last_key.map_or_else(|| start.clone(), |key| [key, &[0][..]].concat().into());
        let mut known = self.0.lock();
        if *first < *end && known.key_bytes < KEY_BYTES_MAX {
            known.key_bytes += first.len() + end.len();
            known.ends.insert(first, Bytes::copy_from_slice(end));
        }
    }
}

impl Known {
    /// Returns the first key from `start` on that is in no gap, and the start of the next gap.
    fn part_from(&self, mut start: Bytes) -> (Bytes, Option<Bytes>) {
        while let Some((_, end)) =
            self.ends.range(..=start.clone()).next_back().filter(|(_, end)| start < **end)
        {
            start = end.clone();
        }
        let next = self.ends.range::<[u8], _>((Bound::Excluded(&start[..]), Bound::Unbounded)).next();
        (start, next.map(|(first, _)| first.clone()))
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, thread};

    use super::*;

    const LIVE: [u8; 5] = [2, 3, 10, 11, 20];
    const REMOVED: [u8; 4] = [1, 5, 7, 30];

    /// Returns up to `count` keys of a range, and the number of removed keys that the scan crossed.
    fn scan(gaps: &Gaps, from: u8, to: u8, count: usize) -> (Vec<u8>, usize) {
        let mut found = Vec::new();
        let crossed = Cell::new(0);
        let scan = |from: &[u8], to: &[u8], visit: Visit<'_>| {
            for key in (0..40).filter(|key| (from..to).contains(&&[*key][..])) {
                if REMOVED.contains(&key) {
                    crossed.set(crossed.get() + 1);
                    thread::sleep(CROSSING_TIME_MIN);
                } else if LIVE.contains(&key) && !visit(vec![key].into(), Bytes::new()) {
                    break;
                }
            }
            Ok(())
        };
        let visit = &mut |key: Bytes, _| {
            found.push(key[0]);
            found.len() < count
        };
        gaps.scan_around(&[from], &[to], scan, visit).expect("the scan works");
        (found, crossed.get())
    }

    #[test]
    fn scans_find_all_records_and_cross_each_gap_once() {
        let gaps = Gaps::default();
        let mut crossed = 0;
        for from in (0..35).rev() {
            for (to, count) in (0..35).flat_map(|to| [(to, 1), (to, 2), (to, 9)]) {
                let expected = LIVE.into_iter().filter(|key| (from..to).contains(key)).take(count);
                let (found, crossed_now) = scan(&gaps, from, to, count);
                assert_eq!(found, expected.collect::<Vec<_>>(), "{count} of {from}..{to}");
                crossed += crossed_now;
            }
        }
        assert_eq!(crossed, REMOVED.len());
        gaps.clear();
        assert_eq!(scan(&gaps, 0, 40, 9).1, REMOVED.len());
    }
}
