//! Estimates the garbage in each table of the main tree and picks the key ranges to compact.

use std::sync::Arc;

use lsm_tree::{AbstractTree, AnyTree, KeyRange, SeqNo, Table};
use parking_lot::Mutex;

use super::sampling::garbage_bytes;
use crate::state::{keys::POSITION_KEY, signals::Signals};

/// A range that spans at least this many tables counts as wide.
const WIDE_TABLES: usize = 8;

/// Garbage estimates for one version of the tree. Holding them doesn't pin any files.
#[derive(Clone, Default)]
pub(super) struct Estimates {
    version: u64,
    tables: Arc<[Estimate]>,
}

struct Estimate {
    keys: KeyRange,
    bytes: u64,
    garbage_bytes: u64,
}

impl Estimates {
    pub(super) fn garbage_bytes(&self) -> u64 {
        self.tables.iter().map(|table| table.garbage_bytes).sum()
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.tables.iter().map(|table| table.bytes - table.garbage_bytes).sum()
    }

    /// Returns the key ranges of tables with at least this share of garbage, the highest share
    /// first. The share includes all other tables inside of the range. No range has
    /// [`POSITION_KEY`].
    ///
    /// Wide ranges, such as those of tombstones, come after the ranges inside of them. Flushes wait
    /// while a range is read, and by then its dead tables are gone.
    pub(super) fn ranges_with_garbage(&self, percent_min: u64) -> Vec<KeyRange> {
        let candidates = self.tables.iter().filter(|table| {
            table.garbage_bytes * 100 >= table.bytes * percent_min && !table.keys.contains_key(POSITION_KEY)
        });
        let with_rank = |range: &KeyRange| {
            let inside = || self.tables.iter().filter(|table| range.contains_range(&table.keys));
            let (garbage, bytes) = inside()
                .fold((0, 0), |(garbage, bytes), table| (garbage + table.garbage_bytes, bytes + table.bytes));
            let percent = garbage * 100 / bytes.max(1);
            (percent >= percent_min).then(|| ((inside().count() / WIDE_TABLES, 100 - percent), range.clone()))
        };
        let mut ranges: Vec<_> = candidates.filter_map(|table| with_rank(&table.keys)).collect();
        ranges.sort_by_key(|(rank, _)| *rank);
        ranges.into_iter().map(|(_, range)| range).collect()
    }
}

/// The most recent [`Estimates`], which are valid for exactly one version of the tree.
///
/// The lock is held during sampling, so that concurrent callers share the work. Only the locks of
/// the tree and of [`Signals`] are taken under it.
#[derive(Default)]
pub(super) struct EstimateCache(Mutex<Estimates>);

impl EstimateCache {
    /// Returns the estimates of the current tree. Reads nothing if the tree hasn't changed since
    /// the last call.
    pub(super) fn get(&self, tree: &AnyTree, signals: &Signals) -> lsm_tree::Result<Estimates> {
        let version = tree.current_version();
        let mut last = self.0.lock();
        if last.version != version.id() {
            let tables = version.iter_tables().take_while(|_| !signals.is_stopping());
            let tables: lsm_tree::Result<_> = tables.map(|table| estimate(tree, table)).collect();
            *last = Estimates { version: version.id(), tables: tables? };
        }
        Ok(if signals.is_stopping() { Estimates::default() } else { last.clone() })
    }
}

fn estimate(tree: &AnyTree, table: &Table) -> lsm_tree::Result<Estimate> {
    let garbage_bytes = garbage_bytes(table, |key, seqno| {
        Ok(tree.get_internal_entry(key, SeqNo::MAX)?.is_some_and(|newest| newest.key.seqno == seqno))
    })?;
    Ok(Estimate { keys: table.metadata.key_range.clone(), bytes: table.metadata.file_size, garbage_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wide_range_comes_after_the_ranges_it_contains() {
        let dead = |first: u8, last: u8| Estimate {
            keys: KeyRange::new((vec![1, first].into(), vec![1, last].into())),
            bytes: 100,
            garbage_bytes: 100,
        };
        let tables = [dead(0, 50)].into_iter().chain((0..50).map(|key| dead(key, key))).collect();
        let ranges = Estimates { version: 1, tables }.ranges_with_garbage(40);
        assert_eq!((ranges.len(), ranges.last()), (51, Some(&dead(0, 50).keys)));
    }
}
