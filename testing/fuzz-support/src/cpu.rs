//! Detects inputs that take too long. Only CPU time counts, so other programs on a busy
//! machine make no difference.

use std::{
    fs,
    time::{Duration, Instant},
};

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
        Cpu { sampled_at: Instant::now(), used: used() }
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

/// Time that this thread has spent on a CPU. Zero if the kernel doesn't report it.
fn used() -> Duration {
    let text = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanoseconds = text.split_whitespace().next().and_then(|number| number.parse().ok());
    Duration::from_nanos(nanoseconds.unwrap_or(0))
}
