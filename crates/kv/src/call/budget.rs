//! Limits on a command's work and reply.
//!
//! Work is counted in steps, so that all replicas end a command at the same point. The functions
//! that load records, search trees and hash keys count their own work.

use super::{Call, Failure, State};
use crate::{CommandError, Reply};

/// Number of elements that a command can look at in one step.
const ELEMENTS_PER_STEP: u64 = 64;
/// Number of bytes of a key or member that a command can hash in one step.
const HASHED_BYTES_PER_STEP: usize = 1024;
/// A read outside of the log has a time limit instead of a limit on steps. It checks the time after
/// this many steps.
const STEPS_PER_TIME_CHECK: u64 = 256;

/// Remaining limits on a command's reply and work.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Budget {
    /// Bytes that the rest of the reply may take.
    pub(super) left: u64,
    /// Bytes of the values in the reply so far.
    pub(crate) value_bytes: u64,
    /// Whether a client of this server waits for the reply. If not, long values count toward the
    /// limits, but aren't read.
    pub(super) wanted: bool,
    /// Limit on the command's work: it fails once [`Overlay::steps`] exceeds this value.
    pub(super) steps_end: u64,
    /// Steps of a read since it last checked its time.
    unchecked_steps: u64,
    /// Elements that the command has looked at, and that don't make a whole step yet.
    uncounted_elements: u64,
    /// Number of random seeds that a read has used so far.
    pub(super) seeds: u64,
    /// Whether the read ended with [`Failure::Undecided`], so that its reply doesn't count.
    pub(crate) is_undecided: bool,
}

impl Budget {
    pub(crate) fn new(bytes_max: u64, wanted: bool) -> Budget {
        Budget {
            left: bytes_max,
            value_bytes: 0,
            wanted,
            steps_end: 0,
            unchecked_steps: 0,
            uncounted_elements: 0,
            seeds: 0,
            is_undecided: false,
        }
    }

    /// Reserves room for this many replies, with values of this total length.
    pub(super) fn take(&mut self, value_bytes: u64, replies: usize) -> Result<(), CommandError> {
        let bytes = value_bytes.saturating_add((replies as u64).saturating_mul(Reply::PART_BYTES));
        self.left = self.left.checked_sub(bytes).ok_or(CommandError::REPLY_TOO_LARGE)?;
        self.value_bytes += value_bytes;
        Ok(())
    }
}

impl Call<'_, '_> {
    /// Counts work other than reading and writing records. Fails if the command has no steps left,
    /// or if a read has no time left.
    pub fn spend(&mut self, steps: u64) -> Result<(), Failure> {
        match &mut self.state {
            State::Log(state) => state.steps += steps,
            State::View(view, _) => {
                // Only earlier steps cause a check, so that a finished script isn't given up.
                if self.budget.unchecked_steps >= STEPS_PER_TIME_CHECK {
                    self.budget.unchecked_steps = 0;
                    view.check_time()?;
                }
                self.budget.unchecked_steps += steps;
            }
            State::Record(..) => {}
        }
        self.check_steps()
    }

    /// Counts the work of looking at elements that are in memory.
    pub(crate) fn spend_on_elements(&mut self, elements: u64) -> Result<(), Failure> {
        let elements = self.budget.uncounted_elements + elements;
        self.budget.uncounted_elements = elements % ELEMENTS_PER_STEP;
        if elements < ELEMENTS_PER_STEP { Ok(()) } else { self.spend(elements / ELEMENTS_PER_STEP) }
    }

    /// Counts the work of hashing a key or a member. A command may hash a long one many times.
    pub(crate) fn spend_on_hash(&mut self, hashed: &[u8]) -> Result<(), Failure> {
        if hashed.len() < HASHED_BYTES_PER_STEP {
            Ok(())
        } else {
            self.spend((hashed.len() / HASHED_BYTES_PER_STEP) as u64)
        }
    }

    pub(super) fn check_steps(&self) -> Result<(), Failure> {
        match &self.state {
            State::Log(state) if state.steps > self.budget.steps_end => {
                Err(CommandError::TOO_MANY_STEPS.into())
            }
            _ => Ok(()),
        }
    }
}
