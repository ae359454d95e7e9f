//! Detects inputs that take too long. Only CPU time counts, so other programs on a busy
//! machine make no difference.

use std::time::{Duration, Instant};

/// Time limit for one input. Most inputs take less than a millisecond.
const INPUT_MAX: Duration = Duration::from_secs(10);

/// Minimum interval between readings of the CPU time. A reading takes as long as a short
/// input.
const SAMPLED_EVERY: Duration = Duration::from_millis(100);

pub(crate) struct Cpu {
    sampled_at: Instant,
    used: Duration,
}

impl Cpu {
    pub(crate) fn new() -> Cpu {
        Cpu { sampled_at: Instant::now(), used: Duration::from_nanos(thread_time_ns()) }
    }

    /// Whether the last input took too long.
    pub(crate) fn is_exceeded(&mut self) -> bool {
        if self.sampled_at.elapsed() < SAMPLED_EVERY {
            return false;
        }
        let before = self.used;
        *self = Cpu::new();
        self.used - before > INPUT_MAX
    }
}

/// Returns the time that this thread has spent on a CPU, in nanoseconds.
#[expect(unsafe_code, reason = "the standard library has no such clock")]
pub fn thread_time_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is valid for the call.
    assert_eq!(unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) }, 0);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}
