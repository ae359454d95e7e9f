//! Garbage collection for the main tree, which reclaims overwritten and deleted records.
//!
//! Leveled compaction is triggered by level sizes, so it may never reach the garbage. A tree with
//! little live data is rewritten completely. Larger trees are compacted range by range (see
//! `ranges`), which needs little free space. Blobs are collected separately (see `blob_garbage`).

use std::{io, time::Instant};

use lsm_tree::{
    AbstractTree, Guard, InternalValue, SeqNo, ValueType,
    table::{Block, DataBlock, block::BlockType},
};

use super::{Generation, estimates::Estimates};
use crate::{
    disk,
    state::{
        records::NEWEST,
        trees::{BLOCK_BYTES, COMPRESSION},
    },
};

/// The garbage percentage at which a tree or range is worth rewriting.
pub(super) const GARBAGE_PERCENT: u64 = 40;
/// The lower threshold that applies when the disk is full, and to tombstones because they slow down
/// scans.
pub(super) const URGENT_GARBAGE_PERCENT: u64 = 25;
/// Maximum number of removed keys that a scan should have to step over. That takes about ten
/// milliseconds.
const TOMBSTONES_MAX: u64 = 50_000;
/// A tree counts as small below both this size and the memtable size. It is quick to rewrite, but
/// doing so frees little space.
const SMALL_TREE_BYTES: u64 = 48 << 20;
/// Maximum size of a tree after a rewrite, in tables. Other compactions wait for the rewrite.
const REWRITTEN_TABLES_MAX: u64 = 32;
/// Minimum amount of garbage to collect unless the disk is full, in multiples of the small tree
/// size. Level 0 compactions take care of smaller amounts.
const GARBAGE_SMALL_TREES_MIN: u64 = 4;
/// Approximate space of a record's sequence number, and of its bits in a filter.
const RECORD_OVERHEAD_BYTES: u64 = 6;
/// Space of a block's header.
const BLOCK_OVERHEAD_BYTES: u64 = 33;
/// Restart interval for key prefix compression, matching the lsm-tree default.
const RESTART_INTERVAL: u8 = 16;
/// Maximum number of a key's copies in a table: the record, and both levels of the index.
const KEY_COPIES_MAX: u64 = 3;

/// Measures the space that ascending records would take in tables, by compressing them.
#[derive(Default)]
pub(super) struct TableBytes {
    /// Space of the full blocks. The tree's own size counts only this.
    pub(super) blocks: u64,
    indexes: u64,
    open_block: Vec<InternalValue>,
    open_bytes: u64,
}

impl TableBytes {
    /// Adds a record. Each level of a table's index repeats the last key of each block below it.
    pub(super) fn add(&mut self, record: InternalValue) -> lsm_tree::Result<()> {
        let key_bytes = record.key.user_key.len() as u64;
        self.indexes += RECORD_OVERHEAD_BYTES;
        self.open_bytes += key_bytes + record.value.len() as u64;
        self.open_block.push(record);
        if self.open_bytes >= BLOCK_BYTES {
            let block = DataBlock::encode_into_vec(&self.open_block, RESTART_INTERVAL, 0.0)?;
            let header = Block::write_into(&mut io::sink(), &block, BlockType::Data, COMPRESSION)?;
            self.blocks += BLOCK_OVERHEAD_BYTES + u64::from(header.data_length);
            self.indexes += key_bytes + key_bytes * key_bytes.min(BLOCK_BYTES) / BLOCK_BYTES;
            self.open_block.clear();
            self.open_bytes = 0;
        }
        Ok(())
    }

    pub(super) fn total(&self) -> u64 {
        self.blocks + self.open_bytes + self.indexes
    }
}

impl Generation {
    /// Whether this many removed records are worth a rewrite of the tree.
    pub(super) fn is_much_removed(&self, removed: u64) -> bool {
        let records = self.sizes.tree_records().max(1);
        let live_bytes = self.sizes.tree_bytes() / records * records.saturating_sub(removed);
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
        if (self.is_much_removed(tombstones) || self.slows_scans(tombstones))
            && !self.has_old_view()
            && !self.maintenance.is_rewrite_paused()
        {
            self.rewrite(&self.estimates.get(&self.tree, &self.signals)?)?;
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
        let tree_bytes = self.sizes.tree_bytes();
        let quarter = tree_bytes * URGENT_GARBAGE_PERCENT / 100;
        let (percent, garbage_min) = match is_disk_full {
            true => (URGENT_GARBAGE_PERCENT, quarter.min(self.table_bytes)),
            false => (
                GARBAGE_PERCENT,
                quarter.max(self.sizes.compressed(GARBAGE_SMALL_TREES_MIN * self.small_tree_bytes()))
                    + self.due_bytes(),
            ),
        };
        if tree_bytes <= garbage_min
            || self.has_old_view()
            || !is_disk_full && self.maintenance.is_rewrite_paused()
        {
            return Ok(false);
        }
        let estimates = self.estimates.get(&self.tree, &self.signals)?;
        let garbage = estimates.garbage_bytes();
        let missing = garbage_min.saturating_sub(garbage).max(garbage_min / 4);
        let shrinkage = self.memtables.lock().shrinkage();
        if self.sizes.compressed(shrinkage) > missing {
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
        let _rewriting = self.maintenance.lock_for_rewrite();
        if !self.live_records_fit(estimates)? {
            tracing::info!("deleted data stays on the disk: removing all of it needs more free space");
            return Ok(false);
        }
        let started = Instant::now();
        let replaced = self.tree.current_version();
        self.tree.major_compact(self.table_target_bytes(), self.gc_watermark())?;
        self.maintenance.on_rewritten(started);
        self.drop_old_versions()?;
        self.update_tree_size();
        // Deletes the tables outside of the tree's lock.
        drop(replaced);
        Ok(true)
    }

    /// Whether a copy of the live records fits on the disk.
    fn live_records_fit(&self, estimates: &Estimates) -> lsm_tree::Result<bool> {
        let room = self.room_bytes()?.saturating_sub(self.blob_copy_bytes_max());
        if KEY_COPIES_MAX * self.sizes.tree_bytes() <= room {
            return Ok(true);
        }
        // An estimate only saves the measurement. One that is too low must not start a rewrite.
        if estimates.live_bytes() > room {
            return Ok(false);
        }
        let mut bytes = TableBytes::default();
        for pair in self.tree.iter(SeqNo::MAX, None) {
            let (key, value) = pair.into_inner()?;
            bytes.add(InternalValue::from_components(key, value, 0, ValueType::Value))?;
            if bytes.total() > room || self.signals.is_stopping() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the disk space that a rewrite may use. Filling the disk would stop the server, and
    /// the rewrite would do so again after every restart.
    pub(super) fn room_bytes(&self) -> lsm_tree::Result<u64> {
        Ok(disk::free_bytes(&self.path)? / 3 * 2)
    }

    /// Whether a view is pinning an older version of the tree, in which case a rewrite wouldn't
    /// free space yet.
    pub(super) fn has_old_view(&self) -> bool {
        self.records.oldest_held_or(|| NEWEST) < self.durable()
    }

    /// Estimates the garbage that the next level 0 compaction will remove anyway: the size of level
    /// 0 if the writer is busy, and otherwise 0.
    fn due_bytes(&self) -> u64 {
        if self.maintenance.has_flushed_recently() { self.tree.current_version().l0().size() } else { 0 }
    }

    fn is_small(&self) -> bool {
        self.sizes.uncompressed_bytes() < self.small_tree_bytes()
    }

    pub(super) fn small_tree_bytes(&self) -> u64 {
        self.memtable_bytes.min(SMALL_TREE_BYTES)
    }

    fn rewritten_bytes_max(&self) -> u64 {
        self.sizes.compressed(REWRITTEN_TABLES_MAX * self.table_bytes)
    }
}
