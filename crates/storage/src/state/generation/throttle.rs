//! Backpressure on the writer: pauses between batches, and wakeups after a stall.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{
    maintenance::Maintenance,
    sizes::TreeSizes,
    stall::{LEVEL0_RUNS_MAX, LEVEL0_RUNS_SLOW},
};
use crate::state::{Stall, StallWatch, memtable::Memtables};

/// Write rate at [`LEVEL0_RUNS_SLOW`] runs.
const SLOW_BYTES_PER_SECOND: f64 = 128e6;
/// Factor applied to the write rate for each additional run.
const SPEED_PER_RUN: f64 = 0.8;
/// Longest pause after a batch.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Delays the writer while flushes or compactions are falling behind, and publishes the reason.
///
/// Invariants:
///
/// - Each batch plans at most one pause, of at most [`PAUSE_MAX`], which is taken only once.
/// - The writer holds no lock while it sleeps.
/// - `unstalled` is always paired with the memtables lock, so no wakeup is lost.
///
/// Lock order: the memtables, then `slowdown`. No lock is taken under `slowdown`.
pub(super) struct Throttle {
    unflushed_bytes_max: u64,
    slowdown: Mutex<Slowdown>,
    unstalled: Condvar,
    stalls: Arc<StallWatch>,
}

#[derive(Default)]
struct Slowdown {
    /// Duration of the last flush.
    flush_time: Duration,
    /// End of the pause after the last batch, and its cause.
    until: Option<(Instant, Stall)>,
}

impl Throttle {
    pub(super) fn new(memtable_bytes: u64, stalls: Arc<StallWatch>) -> Throttle {
        Throttle {
            unflushed_bytes_max: 2 * memtable_bytes,
            slowdown: Mutex::default(),
            unstalled: Condvar::new(),
            stalls,
        }
    }

    /// Returns the amount of unflushed data at which the writer stalls.
    pub(super) fn unflushed_bytes_max(&self) -> u64 {
        self.unflushed_bytes_max
    }

    pub(super) fn on_flushed(&self, flush_time: Duration) {
        self.slowdown.lock().flush_time = flush_time;
    }

    /// Plans the pause after a batch, given the amount of unflushed data before and after it.
    pub(super) fn plan_pause(
        &self,
        bytes_before: u64,
        bytes_after: u64,
        sizes: &TreeSizes,
        maintenance: &Maintenance,
    ) {
        let mut slowdown = self.slowdown.lock();
        let bytes = bytes_after.saturating_sub(bytes_before);
        let for_compactions = pause_for_compactions(sizes.level0_runs(), bytes);
        // The last quarter of the room lasts for as long as a flush takes.
        let quarter = self.unflushed_bytes_max / 4;
        let mut for_flush = Duration::ZERO;
        if bytes_before > 3 * quarter {
            for_flush = slowdown.flush_time.mul_f64(bytes.min(quarter) as f64 / quarter.max(1) as f64);
        }
        let pause = for_flush.max(for_compactions).min(PAUSE_MAX);
        let cause = if for_flush > for_compactions { Stall::Flush } else { Stall::Compaction };
        slowdown.until = (!pause.is_zero()).then(|| (Instant::now() + pause, maintenance.root_cause(cause)));
    }

    /// Sleeps until the planned pause, if any, is over.
    pub(super) fn pause(&self) {
        let until = self.slowdown.lock().until.take();
        if let Some((until, cause)) = until {
            self.stalls.set(Some(cause));
            thread::sleep(until.saturating_duration_since(Instant::now()));
        }
    }

    /// Publishes why the writer is waiting, or `None` once it has resumed.
    pub(super) fn report(&self, stall: Option<Stall>) {
        self.stalls.set(stall);
    }

    /// Releases the memtables until [`Throttle::wake`] is called or the timeout elapses.
    pub(super) fn wait(&self, memtables: &mut MutexGuard<'_, Memtables>, timeout: Duration) {
        self.unstalled.wait_for(memtables, timeout);
    }

    /// Makes a stalled writer recheck its limits. The caller must not hold the memtables lock.
    pub(super) fn wake(&self, memtables: &Mutex<Memtables>) {
        // Taking the lock ensures that a writer that has just checked the limits is waiting by now.
        drop(memtables.lock());
        self.unstalled.notify_all();
    }

    #[cfg(test)]
    pub(super) fn reported(&self) -> Option<Stall> {
        self.stalls.current()
    }

    #[cfg(test)]
    pub(super) fn has_planned_pause(&self) -> bool {
        self.slowdown.lock().until.is_some()
    }
}

/// Returns the pause that compactions need after a batch of this size.
fn pause_for_compactions(level0_runs: usize, bytes: u64) -> Duration {
    let Some(excess) = level0_runs.min(LEVEL0_RUNS_MAX).checked_sub(LEVEL0_RUNS_SLOW) else {
        return Duration::ZERO;
    };
    Duration::from_secs_f64(bytes as f64 / (SLOW_BYTES_PER_SECOND * SPEED_PER_RUN.powi(excess as i32)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::StateOptions;

    #[test]
    fn the_pauses_outlast_a_one_minute_compaction() {
        let memtable_bytes = StateOptions::default().memtable_bytes;
        let times: Vec<_> =
            (0..LEVEL0_RUNS_MAX).map(|runs| pause_for_compactions(runs, memtable_bytes)).collect();
        assert!(times.is_sorted() && times.iter().sum::<Duration>() > Duration::from_secs(60));
    }
}
