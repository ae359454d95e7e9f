//! Detects disks that hang or are slow.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicU64, Ordering},
    thread::{self, ThreadId},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use pontoon_os::thread_sleeps;

/// A read that sleeps and takes this long has probably waited for the disk. A read from the
/// operating system's cache takes about a tenth of this time, unless the CPUs are busy.
const SLOW_READ: Duration = Duration::from_micros(100);

/// Time after a slow read for which further ones are likely.
const COLD_TIME: Duration = Duration::from_millis(200);

/// Detects that a disk hangs, because an operation on it makes no progress for a long time. The
/// operating system reports no error for that.
#[derive(Debug, Default)]
pub struct DiskWatch {
    /// Time of the last progress of each thread's operation.
    operations: Mutex<HashMap<ThreadId, Instant>>,
    slow_reads: AtomicU64,
    last_slow_read: Mutex<Option<Instant>>,
}

impl DiskWatch {
    /// Runs an operation that may wait for the disk. Operations must not be nested.
    pub fn run<T>(&self, operation: impl FnOnce() -> T) -> T {
        let thread = thread::current().id();
        self.operations.lock().insert(thread, Instant::now());
        let outcome = operation();
        self.operations.lock().remove(&thread);
        outcome
    }

    /// Records progress of the calling thread's operation, if there is one.
    pub fn progress(&self) {
        if let Some(last) = self.operations.lock().get_mut(&thread::current().id()) {
            *last = Instant::now();
        }
    }

    /// Runs the read of a record, and counts it if it's slow. Each read counts as progress, because
    /// one operation may read a million records.
    pub fn read<T>(&self, read: impl FnOnce() -> T) -> T {
        let (started, sleeps_before) = (Instant::now(), thread_sleeps());
        let record = read();
        if started.elapsed() >= SLOW_READ
            && sleeps_before.is_none_or(|before| thread_sleeps() != Some(before))
        {
            self.slow_reads.fetch_add(1, Ordering::Relaxed);
            *self.last_slow_read.lock() = Some(Instant::now());
        }
        self.progress();
        record
    }

    /// Returns the number of reads that have waited for the disk so far.
    pub fn slow_reads(&self) -> u64 {
        self.slow_reads.load(Ordering::Relaxed)
    }

    /// Whether a read has lately waited for the disk.
    pub(crate) fn is_cold(&self) -> bool {
        self.last_slow_read.lock().is_some_and(|last| last.elapsed() < COLD_TIME)
    }

    /// Returns the longest time for which a running operation has made no progress.
    pub fn stalled_for(&self) -> Duration {
        self.operations.lock().values().min().map_or(Duration::ZERO, Instant::elapsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOMENT: Duration = Duration::from_millis(20);

    /// A server once took busy CPUs for a slow disk, and prefetched half of the time.
    #[cfg(target_os = "linux")]
    #[test]
    fn only_a_read_that_sleeps_is_slow() {
        let disk = DiskWatch::default();
        let compute = || {
            let started = Instant::now();
            while started.elapsed() < 2 * SLOW_READ {}
        };
        (0..100).for_each(|_| disk.read(compute));
        // A page fault can make any code sleep.
        let computing = disk.slow_reads();
        assert!(computing < 50, "{computing} of 100");
        disk.read(|| thread::sleep(MOMENT));
        assert_eq!(disk.slow_reads(), computing + 1);
    }

    #[test]
    fn an_operation_stalls_from_its_last_progress_to_its_end() {
        let disk = DiskWatch::default();
        disk.progress();
        assert_eq!(disk.stalled_for(), Duration::ZERO);
        disk.run(|| {
            thread::sleep(MOMENT);
            assert!(disk.stalled_for() >= MOMENT);
            let before = disk.stalled_for();
            disk.progress();
            assert!(disk.stalled_for() < before);
        });
        assert_eq!(disk.stalled_for(), Duration::ZERO);
    }
}
