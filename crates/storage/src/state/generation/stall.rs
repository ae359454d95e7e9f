//! Slowdowns and stalls of a writer that is faster than the disk.
//!
//! While flushes or compactions fall behind, the writer pauses after each batch, in proportion to
//! the batch's size. So many writes wait a little, instead of a few for a whole compaction. Only at
//! the limits of the memory and of the tree's first level does the writer stall.

use std::{
    sync::atomic::Ordering,
    thread,
    time::{Duration, Instant},
};

use pontoon_kv::StoreError;

use super::Generation;
use crate::disk;

/// Number of unflushed memtables at which the writer stalls, even if they are small.
const SEALED_MEMTABLES_MAX: usize = 8;
/// Number of runs in the tree's first level at which the writer stalls.
const LEVEL0_RUNS_MAX: usize = 40;
/// Number of runs in the first level from which the writer slows down.
pub(super) const LEVEL0_RUNS_SLOW: usize = 20;
/// Speed of the writer at that number of runs.
const SLOW_BYTES_PER_SECOND: f64 = 128e6;
/// Share of its speed that the writer keeps with each further run.
const SPEED_PER_RUN: f64 = 0.8;
/// Longest pause after a batch.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Interval at which a stalled writer checks the limits, even if nothing wakes it.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which a stalled writer tests the disk with a small write. The test distinguishes a
/// disk that hangs from a slow one: a compaction may take minutes.
const DISK_TEST_INTERVAL: Duration = Duration::from_secs(1);

/// The state of the writer's pauses.
#[derive(Default)]
pub(super) struct Slowdown {
    /// Duration of the last flush.
    pub(super) flush_time: Duration,
    /// End of the pause after the last batch.
    until: Option<Instant>,
}

/// Returns the pause that compactions need after a batch of this size.
fn pause_for_compactions(level0_runs: usize, bytes: u64) -> Duration {
    let Some(excess) = level0_runs.min(LEVEL0_RUNS_MAX).checked_sub(LEVEL0_RUNS_SLOW) else {
        return Duration::ZERO;
    };
    Duration::from_secs_f64(bytes as f64 / (SLOW_BYTES_PER_SECOND * SPEED_PER_RUN.powi(excess as i32)))
}

impl Generation {
    /// Plans the pause after a batch, from the size of the unflushed records before and after it.
    pub(super) fn slow_down(&self, bytes_before: u64, bytes_after: u64) {
        let (mut slowdown, bytes) = (self.slowdown.lock(), bytes_after.saturating_sub(bytes_before));
        let mut pause = pause_for_compactions(self.level0_runs.load(Ordering::Relaxed), bytes);
        // The last quarter of the room lasts for as long as a flush takes.
        let quarter = self.unflushed_bytes_max() / 4;
        if bytes_before > 3 * quarter {
            pause = pause.max(slowdown.flush_time.mul_f64(bytes.min(quarter) as f64 / quarter.max(1) as f64));
        }
        slowdown.until = (!pause.is_zero()).then(|| Instant::now() + pause.min(PAUSE_MAX));
    }

    /// Waits for the end of the pause, and until flushes and compactions are within their limits.
    pub(in crate::state) fn wait_while_stalled(&self) -> Result<(), StoreError> {
        let until = self.slowdown.lock().until.take();
        if let Some(until) = until {
            thread::sleep(until.saturating_duration_since(Instant::now()));
        }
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pontoon_kv::{GroupId, Index};

    use super::*;
    use crate::state::{Resources, StateOptions, folder};

    #[test]
    fn the_pauses_outlast_a_compaction_of_a_minute() {
        let memtable_bytes = StateOptions::default().memtable_bytes;
        let times: Vec<_> =
            (0..LEVEL0_RUNS_MAX).map(|runs| pause_for_compactions(runs, memtable_bytes)).collect();
        assert!(times.is_sorted() && times.iter().sum::<Duration>() > Duration::from_secs(60));
    }

    #[test]
    fn a_writer_pauses_long_before_it_stalls() {
        let (path, resources) = (tempfile::tempdir().unwrap(), Resources::new(StateOptions::default()));
        folder::create_first_generation(path.path(), GroupId(1), &resources).unwrap();
        // Without its threads, the generation compacts nothing.
        let first = folder::generation_path(path.path(), 1);
        let generation = Generation::open(first, GroupId(1), &resources, Arc::new(drop)).unwrap();
        for runs in 0..LEVEL0_RUNS_MAX {
            generation.write(Index(runs as u64 + 1), vec![("key".into(), Some("record".into()))]).unwrap();
            assert_eq!(generation.slowdown.lock().until.is_some(), runs >= LEVEL0_RUNS_SLOW, "{runs} runs");
            generation.request_flush();
            generation.flush_oldest().unwrap();
        }
    }
}
