//! Seeded random numbers for tests, so that failures are reproducible.

use std::{ops::Range, time::SystemTime, vec};

use rand_xoshiro::{
    Xoshiro256StarStar,
    rand_core::{Rng as _, SeedableRng},
};

/// A generator of pseudorandom numbers.
#[derive(Debug, Clone)]
pub struct Rng {
    state: Xoshiro256StarStar,
    /// Bytes from a fuzzer, which are consumed before any numbers from `state`.
    choices: vec::IntoIter<u8>,
}

impl Rng {
    /// Creates a generator. The same seed always gives the same numbers.
    pub fn new(seed: u64) -> Rng {
        Rng { state: Xoshiro256StarStar::seed_from_u64(seed), choices: vec::IntoIter::default() }
    }

    /// Creates a generator that a fuzzer steers: each number is made of the next two bytes, so a
    /// changed byte changes one decision. After the last byte, the numbers are pseudorandom.
    pub fn with_choices(choices: &[u8]) -> Rng {
        Rng { choices: Vec::from(choices).into_iter(), ..Rng::new(0) }
    }

    /// Whether any bytes of [`Rng::with_choices`] are left.
    pub fn has_choices(&self) -> bool {
        self.choices.len() > 0
    }

    /// Creates a generator for one part of a run. However many numbers this part draws, the other
    /// parts' numbers stay the same.
    pub fn fork(&mut self) -> Rng {
        Rng::new(self.next())
    }

    #[expect(clippy::should_implement_trait, reason = "an endless generator needs no iterator's methods")]
    pub fn next(&mut self) -> u64 {
        let Some(high) = self.choices.next() else { return self.state.next_u64() };
        let low = self.choices.next().unwrap_or(0);
        u64::from_be_bytes([high, low, high, low, high, low, high, low])
    }

    pub fn below(&mut self, n: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(n)) >> 64) as u64
    }

    /// Draws a number below `n`, like [`Rng::below`].
    pub fn index(&mut self, n: usize) -> usize {
        self.below(n as u64) as usize
    }

    /// Draws a number with a random number of bits, so that small numbers are common.
    pub fn magnitude(&mut self) -> u64 {
        let bits = self.below(64);
        self.next() >> bits
    }

    /// Draws a number from `low` to `high`, inclusive.
    pub fn within(&mut self, (low, high): (u64, u64)) -> u64 {
        low + self.below(high - low + 1)
    }

    pub fn chance(&mut self, probability: f64) -> bool {
        ((self.next() >> 11) as f64) < probability * (1u64 << 53) as f64
    }

    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        (0..count).map(|_| self.next() as u8).collect()
    }

    /// Draws an element.
    ///
    /// # Panics
    ///
    /// If there are no elements.
    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.index(from.len())]
    }

    pub fn shuffle<T>(&mut self, elements: &mut [T]) {
        for at in (1..elements.len()).rev() {
            elements.swap(at, self.index(at + 1));
        }
    }
}

/// Runs a test for each seed, and prints the seed of a failure. If `PONTOON_SEED` is set, runs only
/// that seed.
#[expect(clippy::print_stdout, reason = "a failed test names its seed")]
pub fn for_seeds(seeds: Range<u64>, test: impl Fn(u64)) {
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
        test(seed);
    }
}

/// Chooses the size of a test: `long` with `PONTOON_LONG=1`, as in a release, or else `short`.
pub fn short_or_long<T>(short: T, long: T) -> T {
    if setting("PONTOON_LONG") == Some(1) { long } else { short }
}

/// Scales a number of seeds, or of the events that they must reach: the short form has a fifth,
/// rounded up.
pub fn scaled(long: u64) -> u64 {
    long.div_ceil(short_or_long(5, 1))
}

/// Returns `PONTOON_SEED`, or else a seed from the clock, which differs in each run.
pub fn fresh_seed() -> u64 {
    let now = || SystemTime::UNIX_EPOCH.elapsed().expect("the clock is after 1970").as_nanos() as u64;
    setting("PONTOON_SEED").unwrap_or_else(now)
}

/// Returns the number in an environment variable, and panics if it holds something else.
pub fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}
