//! Write stalls: a writer that is faster than the disk waits for flushes and compactions.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use lsm_tree::AbstractTree;
use pontoon_kv::StoreError;

use super::Generation;
use crate::disk;

/// Number of unflushed memtables at which the writer stalls, even if they are small.
const SEALED_MEMTABLES_MAX: usize = 8;
/// Number of runs in the tree's first level at which the writer stalls.
pub(super) const LEVEL0_RUNS_MAX: usize = 20;
/// Interval at which a stalled writer checks the limits, even if nothing wakes it.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which a stalled writer tests the disk with a small write. The test distinguishes a
/// disk that hangs from a slow one: a compaction may take minutes.
const DISK_TEST_INTERVAL: Duration = Duration::from_secs(1);

impl Generation {
    /// Waits until the flushes and compactions have caught up.
    pub(in crate::state) fn wait_while_stalled(&self) -> Result<(), StoreError> {
        let mut tested = None;
        loop {
            if let Some(failure) = self.failure() {
                return Err(failure);
            }
            let mut memtables = self.memtables.lock();
            if memtables.bytes() < self.unflushed_bytes_max()
                && memtables.sealed_count() < SEALED_MEMTABLES_MAX
                && self.level0_runs.load(Ordering::Relaxed) < LEVEL0_RUNS_MAX
            {
                return Ok(());
            }
            self.unstalled.wait_for(&mut memtables, STALL_POLL_INTERVAL);
            drop(memtables);
            if tested.get_or_insert_with(Instant::now).elapsed() >= DISK_TEST_INTERVAL {
                disk::touch_folder(&self.path).map_err(|error| StoreError::Failed(error.to_string()))?;
                self.disk.progress();
                tested = Some(Instant::now());
            }
            // Asks the tree again: if two workers updated the cached number at once, the older
            // value may have been stored last.
            self.level0_runs.store(self.tree.l0_run_count(), Ordering::Relaxed);
        }
    }

    /// Memory of the unflushed records at which the writer stalls.
    pub(super) fn unflushed_bytes_max(&self) -> u64 {
        2 * self.memtable_bytes
    }

    pub(super) fn wake_stalled_writer(&self) {
        // Taking the lock ensures that a writer that has just checked the limits is waiting by now.
        drop(self.memtables.lock());
        self.unstalled.notify_all();
    }
}
