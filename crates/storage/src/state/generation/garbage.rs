//! Garbage: records in the tree that later ones have replaced or removed.
//!
//! The tree's own compactions go by the sizes of its levels, so they may never reach the garbage.
//! A tree with few live records is rewritten as a whole. Any other gets its garbage removed range
//! by range (module `ranges`), which needs little free space.

use std::sync::atomic::Ordering;

use lsm_tree::{AbstractTree, Guard, SeqNo};

use super::{Generation, estimates::Estimates};
use crate::{disk, state::records::NEWEST};

/// Share of garbage, in percent, from which a tree or a range is worth copying.
const GARBAGE_PERCENT: u64 = 40;
/// The lower share that's enough while the disk is full. It's also enough as a share of removed
/// records, which slow scans.
const URGENT_GARBAGE_PERCENT: u64 = 25;
/// Maximum number of removed keys that a scan should have to step over. That takes about ten
/// milliseconds.
const TOMBSTONES_MAX: u64 = 50_000;
/// A tree below this size, and below that of a memtable, is quick to rewrite, but takes too little
/// space for that to matter.
const SMALL_TREE_BYTES: u64 = 48 << 20;
/// Maximum size of a tree after a rewrite, in tables. Other compactions wait for the rewrite.
const REWRITTEN_TABLES_MAX: u64 = 32;
/// Minimum garbage that is worth removing while the disk has space, in sizes of a small tree. The
/// compactions of the first level remove less than that by themselves.
const GARBAGE_SMALL_TREES_MIN: u64 = 4;
/// Approximate space that a record takes in a table, in addition to its key and its value.
const RECORD_OVERHEAD_BYTES: u64 = 16;
/// Size of the blocks in a table, with records or with a part of the index.
const BLOCK_BYTES: u64 = 4096;
/// Maximum number of a key's copies in a table: the record, and both levels of the index.
const KEY_COPIES_MAX: u64 = 3;

/// Approximate space that records take in tables.
#[derive(Default, Clone, Copy)]
pub(super) struct TableBytes {
    /// Space of the records themselves. The tree's own size counts only this.
    pub(super) records: u64,
    indexes: u64,
}

impl TableBytes {
    /// Adds a record. Each level of a table's index repeats the last key of each block below it.
    pub(super) fn add(&mut self, key: &[u8], value: &[u8]) {
        let key_bytes = key.len() as u64;
        let record = key_bytes + value.len() as u64 + RECORD_OVERHEAD_BYTES;
        let index = key_bytes * record.min(BLOCK_BYTES) / BLOCK_BYTES;
        let top_index = index * key_bytes.min(BLOCK_BYTES) / BLOCK_BYTES;
        self.records += record;
        self.indexes += index + top_index;
    }

    pub(super) fn total(self) -> u64 {
        self.records + self.indexes
    }
}

impl Generation {
    /// Whether this many removed records are worth a rewrite of the tree.
    pub(super) fn is_much_removed(&self, removed: u64) -> bool {
        let records = self.tree_records.load(Ordering::Relaxed).max(1);
        let live_bytes = self.disk_bytes() / records * records.saturating_sub(removed);
        !self.is_small()
            && removed * 100 >= records * URGENT_GARBAGE_PERCENT
            && live_bytes <= self.rewritten_bytes_max()
    }

    /// Whether this many removed keys slow scans so much that a rewrite is worthwhile. Always false
    /// for large trees.
    pub(super) fn slows_scans(&self, gone: u64) -> bool {
        gone >= TOMBSTONES_MAX && self.is_small()
    }

    /// Rewrites the tree without removed records, if there are many.
    pub(in crate::state) fn remove_tombstones(&self) -> lsm_tree::Result<()> {
        let tombstones = self.tree.tombstone_count();
        if (self.is_much_removed(tombstones) || self.slows_scans(tombstones)) && !self.has_old_view() {
            self.rewrite(&self.estimates()?)?;
        }
        let (removed, gone) = {
            let memtables = self.memtables.lock();
            (memtables.removed(), memtables.tombstones())
        };
        if self.is_much_removed(removed) || self.slows_scans(gone) {
            self.request_flush();
        }
        Ok(())
    }

    /// Removes garbage if there's much of it, and returns true if it has removed any. Flushes the
    /// newest writes if they may make enough garbage, so that the next call finds it.
    pub(in crate::state) fn reclaim_space(&self, is_disk_full: bool) -> lsm_tree::Result<bool> {
        let tree_bytes = self.disk_bytes();
        let quarter = tree_bytes * URGENT_GARBAGE_PERCENT / 100;
        let (percent, garbage_min) = match is_disk_full {
            true => (URGENT_GARBAGE_PERCENT, quarter.min(self.table_bytes)),
            false => (GARBAGE_PERCENT, quarter.max(GARBAGE_SMALL_TREES_MIN * self.small_tree_bytes())),
        };
        if tree_bytes <= garbage_min || self.has_old_view() {
            return Ok(false);
        }
        let estimates = self.estimates()?;
        let garbage = estimates.garbage_bytes();
        let missing = garbage_min.saturating_sub(garbage).max(garbage_min / 4);
        let shrinkage = self.memtables.lock().shrinkage();
        if shrinkage > missing {
            self.request_flush();
        }
        if garbage < garbage_min {
            return Ok(false);
        }
        if garbage * 100 >= tree_bytes * percent && self.rewrite(&estimates)? {
            return Ok(true);
        }
        let mut has_removed = false;
        for range in estimates.ranges_with_garbage(percent) {
            if self.signals.is_stopping() || self.has_old_view() {
                break;
            }
            has_removed |= self.compact_range(&range, percent)?;
        }
        // No range has the newest files, and a full disk gets no writes that would compact them.
        let is_stuck = is_disk_full && !has_removed && garbage * 100 < tree_bytes * percent;
        Ok(has_removed || is_stuck && !self.has_old_view() && self.rewrite(&estimates)?)
    }

    /// Rewrites the tree without its garbage. Returns false, and does nothing, if the live records
    /// are too many, or don't fit on the disk.
    fn rewrite(&self, estimates: &Estimates) -> lsm_tree::Result<bool> {
        if estimates.live_bytes() > self.rewritten_bytes_max() {
            return Ok(false);
        }
        if !self.live_records_fit(estimates)? {
            tracing::info!("deleted data stays on the disk: removing all of it needs more free space");
            return Ok(false);
        }
        self.tree.major_compact(self.table_bytes, self.gc_watermark())?;
        self.update_tree_size();
        Ok(true)
    }

    /// Whether a copy of the live records fits on the disk.
    fn live_records_fit(&self, estimates: &Estimates) -> lsm_tree::Result<bool> {
        let room = self.room_bytes()?;
        if KEY_COPIES_MAX * self.disk_bytes() <= room {
            return Ok(true);
        }
        // An estimate only saves the measurement. One that is too low must not start a rewrite.
        if estimates.live_bytes() > room {
            return Ok(false);
        }
        let mut bytes = TableBytes::default();
        for pair in self.tree.iter(SeqNo::MAX, None) {
            let (key, value) = pair.into_inner()?;
            bytes.add(&key, &value);
            if bytes.total() > room || self.signals.is_stopping() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the space that a copy may take. One that fills the disk would stop the server, and
    /// begin again after each restart.
    pub(super) fn room_bytes(&self) -> lsm_tree::Result<u64> {
        Ok(disk::free_bytes(&self.path)? / 3 * 2)
    }

    /// Whether a view keeps an older version of the tree. Then a copy would free nothing yet.
    fn has_old_view(&self) -> bool {
        self.records.oldest_held_or(|| NEWEST) < self.durable()
    }

    fn is_small(&self) -> bool {
        self.disk_bytes() < self.small_tree_bytes()
    }

    fn small_tree_bytes(&self) -> u64 {
        self.memtable_bytes.min(SMALL_TREE_BYTES)
    }

    fn rewritten_bytes_max(&self) -> u64 {
        REWRITTEN_TABLES_MAX * self.table_bytes
    }
}
