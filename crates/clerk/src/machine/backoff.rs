//! Exponential backoff with jitter.

use std::time::Duration;

use crate::ClerkOptions;

/// Chooses pauses at random, so that clerks don't retry at the same moment.
#[derive(Debug)]
pub(super) struct Backoff {
    state: u64,
}

impl Backoff {
    pub(super) fn new(seed: u64) -> Backoff {
        Backoff { state: seed }
    }

    /// Returns the next delay, chosen between half of a limit and the full limit, which doubles
    /// with each failure.
    pub(super) fn pause(&mut self, options: &ClerkOptions, failures: u32) -> Duration {
        let doubled = options.backoff_min.saturating_mul(1 << failures.min(20));
        let longest = doubled.min(options.backoff_max);
        let spread = (self.next() % 1024) as u32;
        longest / 2 + (longest / 2) * spread / 1023
    }

    /// Returns a pseudo-random number (splitmix64; Steele, Lea, Flood 2014).
    fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}
