//! Random numbers from a seed, so that a failure can be repeated.

use std::ops::Range;

/// A pseudorandom number generator (splitmix64). Equal seeds give equal numbers.
#[derive(Debug)]
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(seed)
    }

    pub fn number(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A random number with a random number of bits, so that small numbers are common.
    pub fn magnitude(&mut self) -> u64 {
        let bits = self.below(64);
        self.number() >> bits
    }

    pub fn below(&mut self, bound: usize) -> usize {
        (self.number() % bound as u64) as usize
    }

    /// True with a probability of 1 in `n`.
    pub fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len())]
    }

    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        (0..count).map(|_| self.number() as u8).collect()
    }
}

/// Runs a test for each seed, and prints the seed of a failure. If `PONTOON_SEED` is set, runs only
/// that seed.
#[expect(clippy::print_stdout, reason = "a failed test names its seed")]
pub fn for_seeds(seeds: Range<u64>, test: impl Fn(&mut Random)) {
    struct SeedOnPanic(u64);
    impl Drop for SeedOnPanic {
        fn drop(&mut self) {
            if std::thread::panicking() {
                println!("failed with PONTOON_SEED={}", self.0);
            }
        }
    }
    for seed in setting("PONTOON_SEED").map_or(seeds, |seed| seed..seed + 1) {
        let _seed = SeedOnPanic(seed);
        test(&mut Random::new(seed));
    }
}

pub(crate) fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}
