//! Mutual exclusion and pacing for flushes, compactions and garbage collection.

use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use crate::state::Stall;

/// The pause after a rewrite, as a multiple of its duration. Without it, a mass expiry would cause
/// back-to-back rewrites.
const REWRITE_PAUSE_FACTOR: u32 = 20;
const REWRITE_PAUSE_MAX: Duration = Duration::from_secs(30);
/// The writer counts as busy if the last flush was more recent than this.
const BUSY_FLUSH_INTERVAL: Duration = Duration::from_secs(5);

/// Coordinates the background jobs that modify the main tree.
///
/// Invariants:
///
/// - At most one job replaces tables (`compacting`), and at most one adds tables to level 0
///   (`flushing`).
/// - Each `garbage_blocks_*` marker is held only while garbage collection holds the corresponding
///   lock, which lets a stalled writer report the real cause.
///
/// Lock order: `compacting`, `flushing`, the markers, then any other lock in the generation. No
/// lock is taken under `next_rewrite` or `last_flush`.
pub(super) struct Maintenance {
    compacting: Mutex<()>,
    flushing: Mutex<()>,
    garbage_blocks_compactions: Mutex<()>,
    garbage_blocks_flushes: Mutex<()>,
    /// Earliest time for the next rewrite of the tree, unless the disk is full.
    next_rewrite: Mutex<Instant>,
    last_flush: Mutex<Instant>,
}

/// The exclusive right to flush, or to compact.
#[must_use]
pub(super) struct JobGuard<'a>(MutexGuard<'a, ()>);

/// Blocks compactions on behalf of garbage collection. The fields are in unlock order.
#[must_use]
pub(super) struct RewriteGuard<'a> {
    _marker: MutexGuard<'a, ()>,
    _compacting: JobGuard<'a>,
}

/// Blocks compactions and flushes on behalf of garbage collection. The fields are in unlock order.
#[must_use]
pub(super) struct RangeGuard<'a> {
    markers: [MutexGuard<'a, ()>; 2],
    flushing: JobGuard<'a>,
    compacting: JobGuard<'a>,
}

impl Maintenance {
    pub(super) fn new() -> Maintenance {
        Maintenance {
            compacting: Mutex::default(),
            flushing: Mutex::default(),
            garbage_blocks_compactions: Mutex::default(),
            garbage_blocks_flushes: Mutex::default(),
            next_rewrite: Mutex::new(Instant::now()),
            last_flush: Mutex::new(Instant::now()),
        }
    }

    pub(super) fn lock_for_flush(&self) -> JobGuard<'_> {
        JobGuard(self.flushing.lock())
    }

    pub(super) fn lock_for_compaction(&self) -> JobGuard<'_> {
        JobGuard(self.compacting.lock())
    }

    pub(super) fn lock_for_rewrite(&self) -> RewriteGuard<'_> {
        let compacting = self.lock_for_compaction();
        RewriteGuard { _marker: self.garbage_blocks_compactions.lock(), _compacting: compacting }
    }

    pub(super) fn lock_for_range_compaction(&self) -> RangeGuard<'_> {
        let compacting = self.lock_for_compaction();
        // A concurrent flush would put newer records underneath the copy of the range.
        let flushing = self.lock_for_flush();
        let markers = [self.garbage_blocks_compactions.lock(), self.garbage_blocks_flushes.lock()];
        RangeGuard { markers, flushing, compacting }
    }

    /// Attributes a stall to garbage collection if that is holding up the awaited job.
    pub(super) fn root_cause(&self, awaited: Stall) -> Stall {
        match awaited {
            Stall::Flush if self.garbage_blocks_flushes.is_locked() => Stall::GarbageCollection,
            Stall::Compaction if self.garbage_blocks_compactions.is_locked() => Stall::GarbageCollection,
            _ => awaited,
        }
    }

    pub(super) fn on_flushed(&self) {
        *self.last_flush.lock() = Instant::now();
    }

    pub(super) fn has_flushed_recently(&self) -> bool {
        self.last_flush.lock().elapsed() < BUSY_FLUSH_INTERVAL
    }

    /// Postpones the next rewrite in proportion to the duration of the one that just finished.
    pub(super) fn on_rewritten(&self, started: Instant) {
        *self.next_rewrite.lock() =
            Instant::now() + (REWRITE_PAUSE_FACTOR * started.elapsed()).min(REWRITE_PAUSE_MAX);
    }

    pub(super) fn is_rewrite_paused(&self) -> bool {
        Instant::now() < *self.next_rewrite.lock()
    }

    /// Sets the marker for a job without actually blocking the job.
    #[cfg(test)]
    pub(super) fn blame_garbage_collection(&self, awaited: Stall) -> MutexGuard<'_, ()> {
        match awaited {
            Stall::Flush => self.garbage_blocks_flushes.lock(),
            _ => self.garbage_blocks_compactions.lock(),
        }
    }
}

impl JobGuard<'_> {
    /// Hands the lock directly to a waiting job, so that a busy worker can't starve it.
    pub(super) fn unlock_fair(self) {
        MutexGuard::unlock_fair(self.0);
    }
}

impl RangeGuard<'_> {
    /// Hands both locks directly to waiting jobs, which then run before the next range.
    pub(super) fn unlock_fair(self) {
        drop(self.markers);
        self.flushing.unlock_fair();
        self.compacting.unlock_fair();
    }
}
