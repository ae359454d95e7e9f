//! Runs a fuzz target on its corpus and on mutated inputs.

use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    time::{Duration, Instant},
};

use pontoon_random::{Rng, setting};

use crate::{corpus, cpu::Cpu, memory, mutation::mutate};

/// A fuzz target, and the memory that it may use.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// Name of the target in `fuzz/`, and of its directory in `fuzz/corpus`.
    pub name: &'static str,
    /// Entry point. Panics if the parser violates an invariant.
    pub check: fn(&[u8]),
    /// Memory that `check` may hold, in bytes, in addition to 128 bytes per byte of the input.
    pub held_bytes_max: usize,
}

/// Memory that a check may hold for each byte of its input: enough to decode the input twice, to
/// encode it again, and to compare the results as text.
const HELD_PER_BYTE: usize = 128;

/// Bounds on the number of mutated inputs, for very fast and very slow machines.
const INPUTS_MAX: u64 = 1_000_000;
const INPUTS_MIN: u64 = 100;

impl Target {
    /// Checks the corpus, then mutated inputs for a second.
    ///
    /// A failure names the seed of its input. `PONTOON_SEED` sets the first seed, to repeat a
    /// failure at once. `PONTOON_FUZZ_SECONDS` sets the duration.
    ///
    /// # Panics
    ///
    /// If a check panics, takes too long or holds too much memory.
    #[expect(clippy::print_stdout, reason = "a failed test names its input")]
    pub fn run(&self, examples: &[Vec<u8>]) {
        let first = setting("PONTOON_SEED").unwrap_or(0);
        let seconds = setting("PONTOON_FUZZ_SECONDS").unwrap_or(1);
        println!("{}: seeds from {first}, for {seconds} s", self.name);
        let inputs = corpus::load(self.name, examples);
        assert!(!inputs.is_empty(), "the corpus is empty");
        let mut cpu = Cpu::new();
        for (number, input) in inputs.iter().enumerate() {
            self.check(input, &mut cpu, format_args!("input {number} of the corpus"));
        }
        let start = Instant::now();
        let mut count = 0;
        while count < INPUTS_MIN || start.elapsed() < Duration::from_secs(seconds) && count < INPUTS_MAX {
            let seed = first.wrapping_add(count);
            let input = mutate(&inputs, &mut Rng::new(seed));
            self.check(&input, &mut cpu, format_args!("PONTOON_SEED={seed}"));
            count += 1;
        }
        println!("{}: {count} mutated inputs passed", self.name);
    }

    #[expect(clippy::print_stdout, reason = "a failed test names its input")]
    fn check(&self, input: &[u8], cpu: &mut Cpu, name: std::fmt::Arguments<'_>) {
        let mut result = Ok(());
        let held = memory::peak_bytes(|| {
            result = catch_unwind(AssertUnwindSafe(|| (self.check)(input)));
        });
        if let Err(panic) = result {
            println!("{} failed with {name}: b\"{}\"", self.name, input.escape_ascii());
            resume_unwind(panic);
        }
        let name_of_input = || format!("{name}: b\"{}\"", input.escape_ascii());
        assert!(!cpu.is_exceeded(), "{} took more than ten seconds with {}", self.name, name_of_input());
        let max = self.held_bytes_max + HELD_PER_BYTE * input.len();
        assert!(
            held <= max,
            "{} held {held} bytes for an input of {} (at most {max} are allowed), with {}",
            self.name,
            input.len(),
            name_of_input()
        );
    }
}
