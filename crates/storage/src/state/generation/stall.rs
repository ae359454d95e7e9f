//! Stalls a writer that is outpacing the disk.
//!
//! When flushes or compactions fall behind, the writer first pauses after each batch in proportion
//! to its size (see `throttle`), which spreads the delay over many writes. It stalls completely
//! only at the memory limit or the level 0 limit.
//!
//! Every stall ends: at the memory limit a flush has always been requested, and at the level 0
//! limit a compaction is always available (see `levels`).

use std::time::{Duration, Instant};

use pontoon_kv::StoreError;

use super::{Generation, levels::LEVEL0_TABLES_MAX};
use crate::{
    disk,
    state::{Stall, memtable::Memtables},
};

/// Number of unflushed memtables at which the writer stalls, even if they are small.
const SEALED_MEMTABLES_MAX: usize = 8;
/// Number of runs in the tree's first level at which the writer stalls.
pub(super) const LEVEL0_RUNS_MAX: usize = 40;
/// Number of runs in the first level from which the writer slows down.
pub(super) const LEVEL0_RUNS_SLOW: usize = 20;
/// Interval at which a stalled writer checks the limits, even if nothing wakes it.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which a stalled writer tests the disk with a small write. The test distinguishes a
/// disk that hangs from a slow one: a compaction may take minutes.
const DISK_TEST_INTERVAL: Duration = Duration::from_secs(1);
/// A stall is logged once it has lasted this long, and again whenever its duration doubles.
const LOGGED_STALL_MIN: Duration = Duration::from_secs(2);

// The writer must wait only for a first level whose compaction is guaranteed.
const _: () = assert!(LEVEL0_TABLES_MAX as usize <= LEVEL0_RUNS_SLOW && LEVEL0_RUNS_SLOW <= LEVEL0_RUNS_MAX);

impl Generation {
    /// Waits for the end of the pause, and until flushes and compactions are within their limits.
    pub(in crate::state) fn wait_while_stalled(&self) -> Result<(), StoreError> {
        self.throttle.pause();
        let outcome = self.wait_for_limits();
        self.throttle.report(None);
        outcome
    }

    fn wait_for_limits(&self) -> Result<(), StoreError> {
        let mut started = None;
        let mut tested = None;
        let mut waited = Duration::ZERO;
        let mut log_after = LOGGED_STALL_MIN;
        loop {
            if let Some(failure) = self.failure() {
                return Err(failure);
            }
            let mut memtables = self.memtables.lock();
            let Some(cause) = self.stall(&memtables) else { break };
            self.throttle.report(Some(cause));
            waited = started.get_or_insert_with(Instant::now).elapsed();
            if waited >= log_after {
                log_after = 2 * waited;
                tracing::warn!(
                    seconds = waited.as_secs(),
                    unflushed_bytes = memtables.bytes(),
                    level0_runs = self.sizes.level0_runs(),
                    "writes are stalled, waiting for {cause}"
                );
            }
            self.throttle.wait(&mut memtables, STALL_POLL_INTERVAL);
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
        if self.sizes.level0_runs() >= LEVEL0_RUNS_MAX {
            return Some(self.maintenance.root_cause(Stall::Compaction));
        }
        let is_full = memtables.bytes() >= self.throttle.unflushed_bytes_max()
            || memtables.sealed_count() >= SEALED_MEMTABLES_MAX;
        is_full.then(|| self.maintenance.root_cause(Stall::Flush))
    }

    pub(super) fn wake_stalled_writer(&self) {
        self.throttle.wake(&self.memtables);
    }
}

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::Arc, thread};

    use pontoon_kv::{GroupId, Index};

    use super::*;
    use crate::state::{Resources, StateOptions, directory};

    /// Opens a generation that flushes and compacts only when the test says so.
    fn open_without_threads(path: &Path) -> Generation {
        let resources = Resources::new(StateOptions::default());
        directory::create_first_generation(path, GroupId(1), &resources).unwrap();
        Generation::open(directory::generation_path(path, 1), GroupId(1), &resources, Arc::new(drop)).unwrap()
    }

    #[test]
    fn a_stalled_writer_names_the_work_that_ends_its_stall() {
        let path = tempfile::tempdir().unwrap();
        let _watchdog = pontoon_watchdog::Watchdog::start();
        let generation = open_without_threads(path.path());
        let seal = || {
            generation.write(Index(generation.applied().0 + 1), vec![("key".into(), None)]).unwrap();
            generation.request_flush();
        };
        let await_cause = |cause| {
            while generation.throttle.reported() != Some(cause) {
                thread::sleep(STALL_POLL_INTERVAL);
            }
        };
        let expect_stall = |cause, work: fn(&Generation) -> lsm_tree::Result<bool>| {
            thread::scope(|scope| {
                scope.spawn(|| generation.wait_while_stalled().unwrap());
                await_cause(cause);
                let _blocking = generation.maintenance.blame_garbage_collection(cause);
                await_cause(Stall::GarbageCollection);
                while work(&generation).unwrap() {}
            });
            assert_eq!(generation.throttle.reported(), None);
        };
        (0..SEALED_MEMTABLES_MAX).for_each(|_| seal());
        expect_stall(Stall::Flush, Generation::flush_oldest);
        for _ in SEALED_MEMTABLES_MAX..LEVEL0_RUNS_MAX {
            seal();
            generation.flush_oldest().unwrap();
        }
        expect_stall(Stall::Compaction, Generation::compact);
    }

    #[test]
    fn a_writer_pauses_long_before_it_stalls() {
        let path = tempfile::tempdir().unwrap();
        let generation = open_without_threads(path.path());
        for runs in 0..LEVEL0_RUNS_MAX {
            generation.write(Index(runs as u64 + 1), vec![("key".into(), Some("record".into()))]).unwrap();
            assert_eq!(generation.throttle.has_planned_pause(), runs >= LEVEL0_RUNS_SLOW, "{runs} runs");
            generation.request_flush();
            generation.flush_oldest().unwrap();
        }
    }
}
