//! Accounting for time and memory.

use crate::Result;

/// The budget of a command. All methods fail with [`Interrupted`](crate::Error::Interrupted) once
/// it's exhausted. All replicas are charged the same amounts, so they stop at the same point.
pub trait Meter {
    /// Counts work. An element stands for about 30 ns.
    fn spend(&mut self, elements: u64) -> Result<()>;

    /// Counts memory that the command holds until it ends, and the work of filling it.
    fn hold(&mut self, bytes: usize) -> Result<()>;

    /// Counts the work of parsing the floating-point numbers in a text. Call this before parsing.
    #[inline]
    fn spend_on_floats(&mut self, text: &[u8]) -> Result<()> {
        const ELEMENTS_PER_STEP: u64 = 32;
        match pontoon_resp::rounding_steps(text) {
            0 => Ok(()),
            steps => self.spend(steps * ELEMENTS_PER_STEP),
        }
    }
}

/// An unlimited budget, for offline checks and tests.
#[derive(Debug, Clone, Copy)]
pub struct Unmetered;

impl Meter for Unmetered {
    fn spend(&mut self, _: u64) -> Result<()> {
        Ok(())
    }

    fn hold(&mut self, _: usize) -> Result<()> {
        Ok(())
    }
}
