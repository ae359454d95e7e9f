//! Detects slow and unresponsive disks.

use std::{
    cell::Cell,
    collections::HashMap,
    mem,
    sync::atomic::{AtomicU64, Ordering},
    thread::{self, ThreadId},
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use pontoon_os::{ThreadClock, thread_sleeps};

/// A read that sleeps and takes this long has probably waited for the disk. A read from the
/// operating system's cache takes about a tenth of this time, unless the CPUs are busy.
const SLOW_READ: Duration = Duration::from_micros(100);

/// Interval at which the CPU clock of an operation that reports no progress is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// A thread is computing if it runs for at least this fraction of the time. The threshold isn't
/// zero, because the kernel periodically wakes some threads that are blocked on a disk.
const CPU_SHARE_DIVISOR: u32 = 200;

thread_local! {
    static WAITS: Cell<Waits> = const { Cell::new(Waits { count: 0, time: Duration::ZERO }) };
    static SLEEPS: Cell<Sleeps> = const { Cell::new(Sleeps::NoOperation) };
}

/// What a thread knows about how often it has slept.
///
/// Asking the kernel takes longer than finding that a key doesn't exist. An operation sleeps for
/// little else than the disk, so all of its reads share a count until one of them is slow.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sleeps {
    /// The thread may have slept for any reason since its last read.
    NoOperation,
    /// The running operation hasn't read yet.
    Unknown,
    /// The count at the running operation's last check, if the platform tells.
    Known(Option<i64>),
}

impl Sleeps {
    /// Returns the count from which the calling thread's next read is judged.
    fn before_read() -> Option<i64> {
        match SLEEPS.get() {
            Sleeps::Known(count) => count,
            Sleeps::NoOperation | Sleeps::Unknown => Sleeps::check(),
        }
    }

    fn check() -> Option<i64> {
        let count = thread_sleeps();
        if SLEEPS.get() != Sleeps::NoOperation {
            SLEEPS.set(Sleeps::Known(count));
        }
        count
    }
}

/// The slow reads that one thread has waited for.
#[derive(Clone, Copy)]
struct Waits {
    count: u32,
    time: Duration,
}

impl Waits {
    fn and_one(self, time: Duration) -> Waits {
        Waits { count: self.count.wrapping_add(1), time: self.time + time }
    }
}

/// Implements [`Reader::waits`](pontoon_kv::Reader::waits).
pub(crate) fn waits() -> u32 {
    WAITS.get().count
}

/// Detects an unresponsive disk by tracking the progress of operations on it, since the operating
/// system reports no error for a hang.
///
/// A thread that is blocked on I/O uses no CPU time, so an advancing CPU clock counts as progress.
/// This covers code that can't report progress itself, such as a sort or a destructor. The clocks
/// are sampled by the query methods, so call one of them several times a second.
#[derive(Debug, Default)]
pub struct DiskWatch {
    operations: Mutex<HashMap<ThreadId, Operation>>,
    slow_reads: AtomicU64,
}

#[derive(Debug)]
struct Operation {
    /// The thread's CPU clock, or `None` if the operation is pure I/O.
    clock: Option<ThreadClock>,
    /// Whether other operations may be waiting for a lock that this one holds.
    blocks_others: bool,
    progress_at: Instant,
    /// The time and value of the latest clock reading since the operation last reported progress.
    sample: Option<(Instant, Duration)>,
    /// CPU time since the operation last reported progress.
    unreported_cpu: Duration,
    /// Time that the thread had spent on slow reads before the operation, and has spent within it.
    waited_before: Duration,
    waited: Duration,
}

impl Operation {
    /// Samples the CPU clock if that's due. Returns whether the sample shows progress.
    fn sample(&mut self, now: Instant) -> bool {
        if now < self.sample.map_or(self.progress_at, |(at, _)| at) + SAMPLE_INTERVAL {
            return false;
        }
        let Some(cpu) = self.clock.and_then(ThreadClock::read) else { return false };
        let Some((sampled_at, cpu_before)) = self.sample.replace((now, cpu)) else { return false };
        let used = cpu.saturating_sub(cpu_before);
        self.unreported_cpu += used;
        used >= (now - sampled_at) / CPU_SHARE_DIVISOR
    }
}

/// Counts the slow ones among consecutive reads. A fast read costs no system call and no lock.
pub(crate) struct ReadTimer<'a> {
    disk: Option<&'a DiskWatch>,
    /// How often the thread had slept at the last check, if the platform tells.
    sleeps: Option<i64>,
}

impl ReadTimer<'_> {
    /// A timer that only runs the reads.
    pub(crate) const OFF: Self = ReadTimer { disk: None, sleeps: None };

    pub(crate) fn time<T>(&mut self, read: impl FnOnce() -> T) -> T {
        let Some(disk) = self.disk else { return read() };
        let started = Instant::now();
        let result = read();
        let time = started.elapsed();
        if time >= SLOW_READ && self.has_slept() {
            disk.slow_reads.fetch_add(1, Ordering::Relaxed);
            WAITS.set(WAITS.get().and_one(time));
            disk.progress();
        }
        result
    }

    fn has_slept(&mut self) -> bool {
        let before = mem::replace(&mut self.sleeps, Sleeps::check());
        before.is_none() || before != self.sleeps
    }
}

impl DiskWatch {
    /// Runs an operation that may both compute and wait for the disk. Operations must not be
    /// nested.
    pub fn run<T>(&self, operation: impl FnOnce() -> T) -> T {
        self.run_with(ThreadClock::current(), operation)
    }

    /// Runs an operation that only does I/O. Its CPU time doesn't count as progress, so a hang is
    /// detected even if the kernel spins.
    pub fn run_io<T>(&self, operation: impl FnOnce() -> T) -> T {
        self.run_with(None, operation)
    }

    fn run_with<T>(&self, clock: Option<ThreadClock>, operation: impl FnOnce() -> T) -> T {
        let thread = thread::current().id();
        let watched = Operation {
            clock,
            blocks_others: false,
            progress_at: Instant::now(),
            sample: None,
            unreported_cpu: Duration::ZERO,
            waited_before: WAITS.get().time,
            waited: Duration::ZERO,
        };
        self.operations.lock().insert(thread, watched);
        SLEEPS.set(Sleeps::Unknown);
        let outcome = operation();
        SLEEPS.set(Sleeps::NoOperation);
        self.operations.lock().remove(&thread);
        outcome
    }

    /// Records progress of the calling thread's operation, if there is one.
    pub fn progress(&self) {
        if let Some(operation) = self.operations.lock().get_mut(&thread::current().id()) {
            operation.progress_at = Instant::now();
            operation.sample = None;
            operation.unreported_cpu = Duration::ZERO;
            operation.waited = WAITS.get().time - operation.waited_before;
        }
    }

    /// Declares that the rest of the calling thread's operation holds a lock that others need. For
    /// as long as it computes, they are waiting for that lock rather than for the disk.
    pub(crate) fn block_others(&self) {
        if let Some(operation) = self.operations.lock().get_mut(&thread::current().id()) {
            operation.blocks_others = true;
        }
    }

    /// Runs a record read and counts it if it was slow. Every read counts as progress, because a
    /// single operation may read millions of records.
    pub fn read<T>(&self, read: impl FnOnce() -> T) -> T {
        let record = self.timer().time(read);
        self.progress();
        record
    }

    /// Starts timing a series of reads, such as the steps of a scan.
    pub(crate) fn timer(&self) -> ReadTimer<'_> {
        ReadTimer { disk: Some(self), sleeps: Sleeps::before_read() }
    }

    /// Runs concurrent [reads](Self::read), some of them on other threads. If any read is slow
    /// meanwhile, the whole time counts as one wait of the calling thread.
    pub(crate) fn read_together(&self, reads: impl FnOnce()) {
        let started = Instant::now();
        let waits_before = WAITS.get();
        let slow_reads_before = self.slow_reads();
        reads();
        // Waiting for the other threads was a sleep, too.
        if SLEEPS.get() != Sleeps::NoOperation {
            SLEEPS.set(Sleeps::Unknown);
        }
        if self.slow_reads() != slow_reads_before {
            WAITS.set(waits_before.and_one(started.elapsed()));
        }
        self.progress();
    }

    /// Returns the number of reads that have waited for the disk so far.
    pub fn slow_reads(&self) -> u64 {
        self.slow_reads.load(Ordering::Relaxed)
    }

    /// Returns how long the thread's operation has waited for reads, or `None` if it's idle.
    pub fn thread_waited(&self, thread: ThreadId) -> Option<Duration> {
        Some(self.operations.lock().get(&thread)?.waited)
    }

    /// Returns the longest time for which a running operation has made no progress.
    pub fn stalled_for(&self) -> Duration {
        self.sampled().values().map(|operation| operation.progress_at.elapsed()).max().unwrap_or_default()
    }

    /// Returns the time since the thread's operation last made progress, or `None` if the thread is
    /// idle.
    pub fn thread_stalled_for(&self, thread: ThreadId) -> Option<Duration> {
        Some(self.sampled().get(&thread)?.progress_at.elapsed())
    }

    /// Returns the most CPU time that a running operation has used since it last reported
    /// [progress](Self::progress). Only an endless loop makes this grow without bound.
    pub fn unreported_cpu(&self) -> Duration {
        self.sampled().values().map(|operation| operation.unreported_cpu).max().unwrap_or_default()
    }

    fn sampled(&self) -> MutexGuard<'_, HashMap<ThreadId, Operation>> {
        let mut operations = self.operations.lock();
        let now = Instant::now();
        let mut are_others_blocked = false;
        for operation in operations.values_mut() {
            if operation.sample(now) {
                operation.progress_at = now;
                are_others_blocked |= operation.blocks_others;
            }
        }
        if are_others_blocked {
            for operation in operations.values_mut().filter(|operation| operation.clock.is_some()) {
                operation.progress_at = now;
            }
        }
        operations
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOMENT: Duration = Duration::from_millis(20);

    #[cfg(target_os = "linux")]
    fn compute() {
        let started = Instant::now();
        while started.elapsed() < 2 * SLOW_READ {}
    }

    /// Regression test: CPU contention used to be mistaken for a slow disk, which triggered
    /// reading ahead.
    #[cfg(target_os = "linux")]
    #[test]
    fn only_a_read_that_sleeps_counts_as_slow() {
        let disk = DiskWatch::default();
        (0..100).for_each(|_| disk.read(compute));
        // A page fault can make any code sleep.
        let computing = disk.slow_reads();
        assert!(computing < 50, "{computing} of 100");
        disk.read(|| thread::sleep(MOMENT));
        assert_eq!(disk.slow_reads(), computing + 1);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_sleep_between_operations_makes_no_read_slow() {
        let disk = DiskWatch::default();
        for _ in 0..100 {
            thread::sleep(SLOW_READ);
            disk.run(|| [disk.read(compute), disk.read(compute)]);
        }
        let computing = disk.slow_reads();
        assert!(computing < 50, "{computing} of 200");
        disk.run(|| [disk.read(|| ()), disk.read(|| thread::sleep(MOMENT))]);
        assert_eq!(disk.slow_reads(), computing + 1);
    }

    #[test]
    fn a_thread_waits_for_its_own_reads_and_for_those_on_its_behalf() {
        let disk = DiskWatch::default();
        let read_elsewhere =
            || thread::scope(|scope| drop(scope.spawn(|| disk.read(|| thread::sleep(MOMENT)))));
        let waited = || disk.thread_waited(thread::current().id());
        disk.read(|| thread::sleep(MOMENT));
        disk.run(|| {
            read_elsewhere();
            disk.progress();
            assert_eq!((waits(), waited()), (1, Some(Duration::ZERO)));
            disk.read_together(read_elsewhere);
            assert!(waits() == 2 && waited() >= Some(MOMENT));
        });
    }

    /// Spins for three sample intervals of CPU time. Returns whether all operations made progress.
    #[cfg(target_os = "linux")]
    fn progresses_while_spinning(disk: &DiskWatch) -> bool {
        let cpu = || ThreadClock::current().and_then(ThreadClock::read).expect("Linux has the clock");
        let started = Instant::now();
        let cpu_end = cpu() + 3 * SAMPLE_INTERVAL;
        while cpu() < cpu_end {
            disk.stalled_for();
        }
        disk.sampled().values().all(|operation| operation.progress_at > started)
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn cpu_time_counts_as_progress_except_for_pure_io() {
        let disk = DiskWatch::default();
        assert!(disk.run(|| progresses_while_spinning(&disk)));
        assert!(!disk.run_io(|| progresses_while_spinning(&disk)));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn cpu_work_excuses_other_threads_only_while_it_blocks_them() {
        let disk = DiskWatch::default();
        let barrier = std::sync::Barrier::new(2);
        let excused = thread::scope(|scope| {
            scope.spawn(|| disk.run(|| [barrier.wait(), barrier.wait()]));
            barrier.wait();
            let excused = disk.run(|| {
                let without_lock = progresses_while_spinning(&disk);
                disk.block_others();
                [without_lock, progresses_while_spinning(&disk)]
            });
            barrier.wait();
            excused
        });
        assert_eq!(excused, [false, true]);
    }

    #[test]
    fn a_stall_lasts_from_the_last_progress_until_completion() {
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
