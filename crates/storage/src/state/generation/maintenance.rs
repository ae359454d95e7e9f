//! Flushes and compactions, which run on a generation's own threads.

use std::sync::{Arc, atomic::Ordering};

use lsm_tree::{AbstractTree, AnyTree, Guard, InternalValue, SeqNo, Slice, ValueType};

use super::{Generation, read_seqno, seqno_of};
use crate::{
    disk,
    state::{
        Notice,
        keys::{self, POSITION_KEY},
        memtable::Sealed,
        records::{NEWEST, PRELOAD_MAX},
    },
};

/// Number of flushed memtables that are compacted into the next level together. The tree's default
/// is 4. With a higher number, records that are overwritten often are written to disk less often,
/// but reads check more filters.
const LEVEL0_TABLES: u8 = 8;
/// Approximate size of a table. The first level has up to [`LEVEL0_TABLES`] times this size (256
/// MiB), and a compaction may have to read all of it.
const TABLE_BYTES: u64 = 32 << 20;

/// The tree is rewritten when one in this many of its records was removed. So for each removed
/// record, at most a few others are written again. While the disk is full, the same share of its
/// bytes is enough.
const GARBAGE_SHARE: u64 = 4;
/// Maximum number of removed keys that a scan should have to step over. That takes about ten
/// milliseconds.
const TOMBSTONES_MAX: u64 = 50_000;
/// A tree below this size, and below that of a memtable, is quick to rewrite, but takes too little
/// space for that to matter.
const SMALL_TREE_BYTES: u64 = 48 << 20;
/// Maximum size of a tree after a rewrite. Other compactions wait for the rewrite.
const REWRITTEN_BYTES_MAX: u64 = 1 << 30;
/// Minimum garbage that is worth a rewrite while the disk has space, in sizes of a small tree. The
/// compactions of the first level remove less than that by themselves.
const GARBAGE_SMALL_TREES_MIN: u64 = 4;
/// Approximate space that a record takes in a table, in addition to its key and its value.
const RECORD_OVERHEAD_BYTES: u64 = 16;
/// Size of the blocks in a table, with records or with a part of the index.
const BLOCK_BYTES: u64 = 4096;
/// Maximum number of a key's copies in a table: the record, and both levels of the index.
const KEY_COPIES_MAX: u64 = 3;

/// The size of a tree without its garbage: removed and overwritten records. It's 0 until it's
/// measured.
#[derive(Default)]
pub(super) struct LiveSize {
    /// The flushed shrinkage of the data at the time of the measurement.
    shrinkage: u64,
    bytes: TableBytes,
}

impl LiveSize {
    fn fits(&self, record_bytes_max: u64, room_bytes: u64) -> bool {
        self.bytes.records <= record_bytes_max.min(REWRITTEN_BYTES_MAX) && self.bytes.total() <= room_bytes
    }

    /// Whether the live records may fit into `bytes_max` by now, when the shrinkage has this value.
    fn may_fit(&self, shrinkage: u64, bytes_max: u64) -> bool {
        self.bytes.records.saturating_sub(shrinkage - self.shrinkage) <= bytes_max.min(REWRITTEN_BYTES_MAX)
    }
}

/// Approximate space that records take in tables.
#[derive(Default, Clone, Copy)]
struct TableBytes {
    /// Space of the records themselves. The tree's own size counts only this.
    records: u64,
    indexes: u64,
}

impl TableBytes {
    /// Adds a record. Each level of a table's index repeats the last key of each block below it.
    fn add(&mut self, key_bytes: u64, value_bytes: u64) {
        let record = key_bytes + value_bytes + RECORD_OVERHEAD_BYTES;
        let index = key_bytes * record.min(BLOCK_BYTES) / BLOCK_BYTES;
        let top_index = index * key_bytes.min(BLOCK_BYTES) / BLOCK_BYTES;
        self.records += record;
        self.indexes += index + top_index;
    }

    fn total(self) -> u64 {
        self.records + self.indexes
    }
}

/// Returns the approximate number of records in all levels, without tombstones.
pub(super) fn record_count(tree: &AnyTree) -> u64 {
    (tree.approximate_len() as u64).saturating_sub(tree.tombstone_count())
}

impl Generation {
    /// Flushes the oldest sealed memtable. Returns false if there is none.
    pub(in crate::state) fn flush_oldest(&self) -> lsm_tree::Result<bool> {
        self.disk.run(|| {
            let Some(memtable) = self.memtables.lock().oldest_sealed() else { return Ok(false) };
            let flushed = self.tree.flush_to_tables(self.values_of(&memtable, &memtable.keys.all()))?;
            let (tables, blobs) = flushed.expect("a flush writes at least the position");
            self.tree.register_tables(&tables, blobs.as_deref(), None, &[], self.gc_watermark())?;
            self.memtables.lock().remove_flushed(&self.records);
            self.durable.store(memtable.hold.last.0, Ordering::Release);
            self.update_tree_size();
            self.announce_durable();
            self.records.evict_excess();
            Ok(true)
        })
    }

    pub(in crate::state) fn announce_durable(&self) {
        (self.notify)(Notice::Durable(self.durable()));
    }

    /// Returns the memtable's records, and the position record, as a flush writes them.
    fn values_of(
        &self,
        memtable: &Sealed,
        sorted_keys: &[Slice],
    ) -> impl Iterator<Item = lsm_tree::Result<InternalValue>> {
        let seqno = seqno_of(memtable.hold.last);
        let position = Slice::from(keys::encode_position(self.group, memtable.hold.last));
        let preloaded = sorted_keys.chunks(PRELOAD_MAX).flat_map(|keys| {
            self.disk.progress();
            self.records.preload(keys.iter().map(|key| &key[..]));
            keys
        });
        let records = preloaded
            .map(|key| (key.clone(), memtable.record(&self.records, key).as_deref().map(Slice::from)));
        let records = records.chain([(Slice::from(POSITION_KEY), Some(position))]);
        records.map(move |(key, record)| {
            Ok(match record {
                Some(value) => InternalValue::from_components(key, value, seqno, ValueType::Value),
                None => InternalValue::new_tombstone(key, seqno),
            })
        })
    }

    /// Compacts until there's nothing left to compact, or the threads must end.
    pub(in crate::state) fn compact(&self) -> lsm_tree::Result<()> {
        let leveled = lsm_tree::compaction::Leveled::default();
        let strategy = Arc::new(leveled.with_l0_threshold(LEVEL0_TABLES).with_table_target_size(TABLE_BYTES));
        while !self.signals.is_stopping() {
            let before = self.tree.current_version().id();
            self.tree.compact(strategy.clone(), self.gc_watermark())?;
            // The tree doesn't report whether it compacted anything, but each compaction changes
            // its version.
            if self.tree.current_version().id() == before {
                break;
            }
            self.update_tree_size();
        }
        self.remove_garbage()
    }

    /// Whether this many removed records are worth a rewrite of the tree. Without a rewrite, their
    /// space is freed only if a compaction happens to reach their level.
    pub(super) fn is_much_garbage(&self, removed: u64) -> bool {
        let records = self.tree_records.load(Ordering::Relaxed);
        !self.is_small() && is_worth_rewrite(removed, records, self.disk_bytes())
    }

    /// Whether this many removed keys slow scans so much that a rewrite is worthwhile. Always false
    /// for large trees.
    pub(super) fn slows_scans(&self, gone: u64) -> bool {
        gone >= TOMBSTONES_MAX && self.is_small()
    }

    fn is_small(&self) -> bool {
        self.disk_bytes() < self.small_tree_bytes()
    }

    fn small_tree_bytes(&self) -> u64 {
        self.memtable_bytes.min(SMALL_TREE_BYTES)
    }

    /// Rewrites the tree without removed records, if there are many.
    fn remove_garbage(&self) -> lsm_tree::Result<()> {
        let tombstones = self.tree.tombstone_count();
        if self.is_much_garbage(tombstones) || self.slows_scans(tombstones) {
            self.rewrite(u64::MAX)?;
        }
        let (removed, gone) = {
            let memtables = self.memtables.lock();
            (memtables.removed(), memtables.tombstones())
        };
        if self.is_much_garbage(removed) || self.slows_scans(gone) {
            self.request_flush();
        }
        Ok(())
    }

    /// Rewrites the tree if half of its bytes are garbage, or a quarter while the disk is full.
    /// Flushes the newest writes if they may make enough garbage, so that the next call finds it.
    pub(in crate::state) fn reclaim_space(&self, is_disk_full: bool) -> lsm_tree::Result<()> {
        let garbage_min = match is_disk_full {
            true => self.disk_bytes() / GARBAGE_SHARE,
            false => (self.disk_bytes() / 2).max(GARBAGE_SMALL_TREES_MIN * self.small_tree_bytes()),
        };
        let bytes_max = self.disk_bytes().saturating_sub(garbage_min);
        if bytes_max == 0 || self.rewrite(bytes_max)? {
            return Ok(());
        }
        let shrinkage = self.memtables.lock().shrinkage;
        if shrinkage.written > shrinkage.flushed
            && self.live_size.lock().may_fit(shrinkage.written, bytes_max)
        {
            self.request_flush();
        }
        Ok(())
    }

    /// Rewrites the tree without its garbage. Returns false, and does nothing, if a view needs the
    /// garbage, if the live records exceed `bytes_max`, or if they don't fit on the disk. (A
    /// rewrite that fills the disk would stop the server, and begin again after each restart.)
    fn rewrite(&self, bytes_max: u64) -> lsm_tree::Result<bool> {
        let has_view = self.records.oldest_held_or(|| NEWEST) < self.durable();
        let shrinkage = self.memtables.lock().shrinkage.flushed;
        if has_view || !self.live_records_fit(shrinkage, bytes_max)? {
            return Ok(false);
        }
        self.tree.major_compact(TABLE_BYTES, self.gc_watermark())?;
        self.update_tree_size();
        *self.live_size.lock() =
            LiveSize { shrinkage, bytes: TableBytes { records: self.disk_bytes(), indexes: 0 } };
        Ok(true)
    }

    /// Whether a copy of the live records fits into `bytes_max`, and on the disk.
    fn live_records_fit(&self, shrinkage: u64, bytes_max: u64) -> lsm_tree::Result<bool> {
        let room = || disk::free_bytes(&self.path).map(|free_bytes| free_bytes / 3 * 2);
        if self.disk_bytes() <= bytes_max && KEY_COPIES_MAX * self.disk_bytes() <= room()? {
            return Ok(true);
        }
        // Estimates only save measurements. One that is too low must not start a rewrite.
        let mut measured = self.live_size.lock();
        let is_current = measured.shrinkage == shrinkage;
        if !measured.may_fit(shrinkage, bytes_max) || is_current && !measured.fits(bytes_max, room()?) {
            return Ok(false);
        }
        *measured = LiveSize { shrinkage, bytes: self.measure_live_bytes()? };
        let fits = measured.fits(bytes_max, room()?);
        if !fits && measured.fits(bytes_max, u64::MAX) {
            tracing::info!("deleted data stays on the disk: removing it needs more free space");
        }
        Ok(fits && !self.signals.is_stopping())
    }

    /// Reads the live records, and returns their size in tables. Ends early if the threads must
    /// end, or well above [`REWRITTEN_BYTES_MAX`]: then the next measurement is only needed after
    /// the data has shrunk by the difference.
    fn measure_live_bytes(&self) -> lsm_tree::Result<TableBytes> {
        let mut bytes = TableBytes::default();
        for pair in self.tree.iter(SeqNo::MAX, None) {
            let (key, value) = pair.into_inner()?;
            bytes.add(key.len() as u64, value.len() as u64);
            if bytes.records > REWRITTEN_BYTES_MAX / 4 * 5 || self.signals.is_stopping() {
                break;
            }
        }
        Ok(bytes)
    }

    /// Drops versions of the tree, and their files, that no view needs. Otherwise they would stay
    /// until the next flush.
    pub(in crate::state) fn drop_old_versions(&self) -> lsm_tree::Result<()> {
        self.tree.get_version_history_lock().maintenance(&self.path, self.gc_watermark())
    }

    pub(in crate::state) fn has_old_versions(&self) -> bool {
        self.tree.version_free_list_len() > 0
    }

    /// Returns the sequence number of the oldest view or sealed memtable, or else of the current
    /// state. Below it, the tree needs only the newest record of each key, and only the newest
    /// version of itself. (A view keeps reading the version of the tree that it started with, even
    /// if that version's tables are compacted.)
    fn gc_watermark(&self) -> SeqNo {
        read_seqno(self.records.oldest_held_or(|| self.applied()))
    }

    /// Updates the cached size of the tree after a change, which may end a write stall.
    fn update_tree_size(&self) {
        self.disk_bytes.store(self.tree.disk_space(), Ordering::Relaxed);
        self.level0_runs.store(self.tree.l0_run_count(), Ordering::Relaxed);
        self.tree_records.store(record_count(&self.tree), Ordering::Relaxed);
        self.wake_stalled_writer();
    }
}

fn is_worth_rewrite(removed: u64, records: u64, bytes: u64) -> bool {
    removed > 0
        && removed * GARBAGE_SHARE >= records
        && rewritten_bytes(removed, records, bytes) <= REWRITTEN_BYTES_MAX
}

/// Estimates the size of a tree without its removed records.
fn rewritten_bytes(removed: u64, records: u64, bytes: u64) -> u64 {
    let records = records.max(1);
    bytes / records * records.saturating_sub(removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_tree_is_rewritten_once_little_is_left() {
        const GIB: u64 = 1 << 30;
        assert!(!is_worth_rewrite(500_000, 1_000_000, 10 * GIB));
        assert!(is_worth_rewrite(950_000, 1_000_000, 10 * GIB));
        assert!(is_worth_rewrite(1_000_000, 1_000_000, 10 * GIB));
        assert!(!is_worth_rewrite(100_000, 1_000_000, GIB), "there's little garbage");
    }
}
