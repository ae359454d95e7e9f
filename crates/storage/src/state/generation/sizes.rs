//! Cached size statistics for a generation's trees.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use lsm_tree::{AbstractTree, AnyTree, Table};
use parking_lot::Mutex;

use crate::state::trees::BLOCK_BYTES;

/// Approximate limit on records per table. Level sizes derive from the table size, and the time to
/// merge small records, such as blob pointers, depends on their count.
const TABLE_RECORDS_MAX: u64 = 200_000;

/// The sizes of the trees at the last refresh. Querying a tree directly could block on the disk,
/// because the tree holds its lock while it syncs files.
///
/// Invariants:
///
/// - Refreshes are serialized by `measuring`, so older sizes never overwrite newer ones.
/// - Readers never block. In exchange, two values may come from different refreshes.
///
/// Lock order: `measuring`, then the trees' own locks or the memtables.
#[derive(Default)]
pub(super) struct TreeSizes {
    level0_runs: AtomicUsize,
    tree_records: AtomicU64,
    tree_bytes: AtomicU64,
    uncompressed_bytes: AtomicU64,
    blob_bytes: AtomicU64,
    measuring: Mutex<()>,
}

impl TreeSizes {
    /// Measures both trees, and calls `on_refreshed` before another refresh can start.
    pub(super) fn refresh(&self, tree: &AnyTree, blob_tree: &AnyTree, on_refreshed: impl FnOnce()) {
        let _measuring = self.measuring.lock();
        self.tree_bytes.store(tree.disk_space(), Ordering::Relaxed);
        let uncompressed = tree.current_version().iter_tables().map(uncompressed_bytes).sum();
        self.uncompressed_bytes.store(uncompressed, Ordering::Relaxed);
        self.blob_bytes.store(blob_tree.disk_space(), Ordering::Relaxed);
        self.level0_runs.store(tree.l0_run_count(), Ordering::Relaxed);
        self.tree_records.store(record_count(tree), Ordering::Relaxed);
        on_refreshed();
    }

    /// Returns the number of sorted runs in level 0 of the main tree.
    pub(super) fn level0_runs(&self) -> usize {
        self.level0_runs.load(Ordering::Relaxed)
    }

    /// Returns the approximate number of records in the main tree, excluding tombstones.
    pub(super) fn tree_records(&self) -> u64 {
        self.tree_records.load(Ordering::Relaxed)
    }

    /// Returns the on-disk size of the main tree.
    pub(super) fn tree_bytes(&self) -> u64 {
        self.tree_bytes.load(Ordering::Relaxed)
    }

    /// Returns the approximate size of the main tree before compression.
    pub(super) fn uncompressed_bytes(&self) -> u64 {
        self.uncompressed_bytes.load(Ordering::Relaxed)
    }

    /// Returns the on-disk size of the blob tree.
    pub(super) fn blob_bytes(&self) -> u64 {
        self.blob_bytes.load(Ordering::Relaxed)
    }

    /// Converts the configured, uncompressed table size to an on-disk target for compactions.
    pub(super) fn table_target_bytes(&self, table_bytes: u64) -> u64 {
        let record_bytes = (self.tree_bytes() + 1).div_ceil(self.tree_records() + 1);
        self.compressed(table_bytes).min(TABLE_RECORDS_MAX * record_bytes)
    }

    /// Scales a size by the tree's average compression ratio. Work limits are expressed in
    /// uncompressed bytes, because that size determines how long a compaction takes.
    pub(super) fn compressed(&self, bytes: u64) -> u64 {
        let ratio = (self.tree_bytes() + 1) as f64 / (self.uncompressed_bytes() + 1) as f64;
        (bytes as f64 * ratio.min(1.0)).ceil() as u64
    }
}

/// Returns the approximate number of records in all levels, without tombstones.
fn record_count(tree: &AnyTree) -> u64 {
    (tree.approximate_len() as u64).saturating_sub(tree.tombstone_count())
}

/// Returns the approximate size of a table before compression.
pub(super) fn uncompressed_bytes(table: &Table) -> u64 {
    (table.metadata.data_block_count.saturating_sub(1) * BLOCK_BYTES).max(table.metadata.file_size)
}
