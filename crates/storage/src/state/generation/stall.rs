//! Slowdowns and stalls of a writer that is faster than the disk.
//!
//! While flushes or compactions fall behind, the writer pauses after each batch, in proportion to
//! the batch's size. So many writes wait a little, instead of a few for a whole compaction. Only at
//! the limits of the memory and of the tree's first level does the writer stall.
//!
//! Every stall ends. At the memory limit there's always a sealed memtable, whose flush has been
//! requested. At the limit of the first level there's always a compaction (module `levels`).

use std::{
    sync::atomic::Ordering,
    thread,
    time::{Duration, Instant},
};

use pontoon_kv::StoreError;

use super::{Generation, levels::LEVEL0_TABLES_MAX};
use crate::{
    disk,
    state::{Stall, memtable::Memtables},
};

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
/// Duration from which a stall is logged. It's logged again each time its duration has doubled.
const LOGGED_STALL_MIN: Duration = Duration::from_secs(2);

// The writer must wait only for a first level whose compaction is guaranteed.
const _: () = assert!(LEVEL0_TABLES_MAX as usize <= LEVEL0_RUNS_SLOW && LEVEL0_RUNS_SLOW <= LEVEL0_RUNS_MAX);

/// The state of the writer's pauses.
#[derive(Default)]
pub(super) struct Slowdown {
    /// Duration of the last flush.
    pub(super) flush_time: Duration,
    /// End of the pause after the last batch, and its cause.
    until: Option<(Instant, Stall)>,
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
        let for_compactions = pause_for_compactions(self.level0_runs.load(Ordering::Relaxed), bytes);
        // The last quarter of the room lasts for as long as a flush takes.
        let quarter = self.unflushed_bytes_max() / 4;
        let mut for_flush = Duration::ZERO;
        if bytes_before > 3 * quarter {
            for_flush = slowdown.flush_time.mul_f64(bytes.min(quarter) as f64 / quarter.max(1) as f64);
        }
        let pause = for_flush.max(for_compactions).min(PAUSE_MAX);
        let cause = if for_flush > for_compactions { Stall::Flush } else { Stall::Compaction };
        slowdown.until = (!pause.is_zero()).then(|| (Instant::now() + pause, self.root_cause(cause)));
    }

    /// Waits for the end of the pause, and until flushes and compactions are within their limits.
    pub(in crate::state) fn wait_while_stalled(&self) -> Result<(), StoreError> {
        let until = self.slowdown.lock().until.take();
        if let Some((until, cause)) = until {
            self.stalls.set(Some(cause));
            thread::sleep(until.saturating_duration_since(Instant::now()));
        }
        let outcome = self.wait_for_limits();
        self.stalls.set(None);
        outcome
    }

    fn wait_for_limits(&self) -> Result<(), StoreError> {
        let (mut started, mut tested) = (None, None);
        let (mut waited, mut log_after) = (Duration::ZERO, LOGGED_STALL_MIN);
        loop {
            if let Some(failure) = self.failure() {
                return Err(failure);
            }
            let mut memtables = self.memtables.lock();
            let Some(cause) = self.stall(&memtables) else { break };
            self.stalls.set(Some(cause));
            waited = started.get_or_insert_with(Instant::now).elapsed();
            if waited >= log_after {
                log_after = 2 * waited;
                tracing::warn!(
                    seconds = waited.as_secs(),
                    unflushed_bytes = memtables.bytes(),
                    level0_runs = self.level0_runs.load(Ordering::Relaxed),
                    "writes are stalled, waiting for {cause}"
                );
            }
            self.unstalled.wait_for(&mut memtables, STALL_POLL_INTERVAL);
            drop(memtables);
            if tested.get_or_insert_with(Instant::now).elapsed() >= DISK_TEST_INTERVAL {
                disk::touch_directory(&self.path).map_err(|error| StoreError::Failed(error.to_string()))?;
                self.disk.progress();
                tested = Some(Instant::now());
            }
        }
        if waited >= LOGGED_STALL_MIN {
            tracing::info!(seconds = waited.as_secs(), "writes have resumed");
        }
        Ok(())
    }

    /// Returns the work that has to finish before the next batch, if any.
    fn stall(&self, memtables: &Memtables) -> Option<Stall> {
        if self.level0_runs.load(Ordering::Relaxed) >= LEVEL0_RUNS_MAX {
            return Some(self.root_cause(Stall::Compaction));
        }
        let is_full = memtables.bytes() >= self.unflushed_bytes_max()
            || memtables.sealed_count() >= SEALED_MEMTABLES_MAX;
        is_full.then(|| self.root_cause(Stall::Flush))
    }

    /// Blames garbage collection if it's holding up the awaited work.
    fn root_cause(&self, awaited: Stall) -> Stall {
        match awaited {
            Stall::Flush if self.garbage_blocks_flushes.is_locked() => Stall::GarbageCollection,
            Stall::Compaction if self.garbage_blocks_compactions.is_locked() => Stall::GarbageCollection,
            _ => awaited,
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
    use std::{path::Path, sync::Arc};

    use parking_lot::Mutex;
    use pontoon_kv::{GroupId, Index};

    use super::*;
    use crate::state::{Resources, StateOptions, directory};

    #[test]
    fn the_pauses_outlast_a_compaction_of_a_minute() {
        let memtable_bytes = StateOptions::default().memtable_bytes;
        let times: Vec<_> =
            (0..LEVEL0_RUNS_MAX).map(|runs| pause_for_compactions(runs, memtable_bytes)).collect();
        assert!(times.is_sorted() && times.iter().sum::<Duration>() > Duration::from_secs(60));
    }

    /// Opens a generation that flushes and compacts only when the test says so.
    fn open_without_threads(path: &Path) -> Generation {
        let resources = Resources::new(StateOptions::default());
        directory::create_first_generation(path, GroupId(1), &resources).unwrap();
        Generation::open(directory::generation_path(path, 1), GroupId(1), &resources, Arc::new(drop)).unwrap()
    }

    #[test]
    fn a_stalled_writer_names_the_work_that_ends_its_stall() {
        let (path, _watchdog) = (tempfile::tempdir().unwrap(), pontoon_watchdog::Watchdog::start());
        let generation = open_without_threads(path.path());
        let seal = || {
            generation.write(Index(generation.applied().0 + 1), vec![("key".into(), None)]).unwrap();
            generation.request_flush();
        };
        let await_cause = |cause| {
            while generation.stalls.current() != Some(cause) {
                thread::sleep(STALL_POLL_INTERVAL);
            }
        };
        let expect_stall = |cause, garbage: &Mutex<()>, work: fn(&Generation) -> lsm_tree::Result<bool>| {
            thread::scope(|scope| {
                scope.spawn(|| generation.wait_while_stalled().unwrap());
                await_cause(cause);
                let _blocking = garbage.lock();
                await_cause(Stall::GarbageCollection);
                while work(&generation).unwrap() {}
            });
            assert_eq!(generation.stalls.current(), None);
        };
        (0..SEALED_MEMTABLES_MAX).for_each(|_| seal());
        expect_stall(Stall::Flush, &generation.garbage_blocks_flushes, Generation::flush_oldest);
        for _ in SEALED_MEMTABLES_MAX..LEVEL0_RUNS_MAX {
            seal();
            generation.flush_oldest().unwrap();
        }
        expect_stall(Stall::Compaction, &generation.garbage_blocks_compactions, Generation::compact);
    }

    #[test]
    fn a_writer_pauses_long_before_it_stalls() {
        let path = tempfile::tempdir().unwrap();
        let generation = open_without_threads(path.path());
        for runs in 0..LEVEL0_RUNS_MAX {
            generation.write(Index(runs as u64 + 1), vec![("key".into(), Some("record".into()))]).unwrap();
            assert_eq!(generation.slowdown.lock().until.is_some(), runs >= LEVEL0_RUNS_SLOW, "{runs} runs");
            generation.request_flush();
            generation.flush_oldest().unwrap();
        }
    }
}
