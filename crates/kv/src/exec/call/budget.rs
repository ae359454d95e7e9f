//! Limits on a command's work and reply.
//!
//! Work is counted in steps, so that all replicas end a command at the same point. The functions
//! that load records, search trees and hash keys count their own work.
//!
//! A command must count any other loop whose length isn't bounded by its own arguments. It must
//! count before anything can fail: a script may repeat a failing command thousands of times.
//! `testing/swarm/tests/work.rs` measures the time of a step for every command.
//!
//! Steps bound memory, too: a write pays one for each [`BYTES_PER_STEP`] that it keeps, unless they
//! are a part of its reply. `docs/operations/memory.md` rests on that.

use super::{Call, SlotUse, State};
use crate::{
    CommandError, Database, Failure, Limit, Lookups, Reply, data::overlay::BYTES_PER_STEP,
    redis::slot::ScanPosition,
};

/// Number of elements that a command can look at in one step.
const ELEMENTS_PER_STEP: u64 = 32;
/// Number of bytes of a key or member that a command can hash in one step.
const HASHED_BYTES_PER_STEP: usize = 4096;
/// Total size of the records of which a reply may contain slices. It gets copies of later ones.
const SHARED_BYTES_MAX: usize = 4 << 20;
/// Number of steps between two calls of [`Reader::on_progress`](crate::Reader::on_progress).
const STEPS_PER_REPORT: u64 = 256;

/// Remaining limits on a command's reply and work.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Budget {
    /// Bytes that the rest of the reply may take.
    pub(crate) left: u64,
    /// Bytes of the values in the reply so far.
    pub(crate) value_bytes: u64,
    /// Whether a client of this server waits for the reply. If not, a command that changes no
    /// data counts long values toward the limits, but doesn't read them.
    pub(super) wanted: bool,
    /// Limit on the command's work: it fails once `Overlay::steps` exceeds this value.
    pub(super) steps_end: u64,
    /// Number of steps, if the command is only tried with fewer than usual.
    pub(crate) trial_steps: Option<u64>,
    /// Steps since the command last reported its progress.
    unreported_steps: u64,
    /// Elements that the command has looked at, and that don't make a whole step yet.
    uncounted_elements: u64,
    /// Size of the records of which the command may have kept slices.
    shared_bytes: usize,
    /// Position at which the command's last scan was stopped.
    pub(super) scanned: Option<(Database, ScanPosition)>,
    /// Number of random seeds that a read has used so far.
    pub(super) seeds: u64,
    /// Whether the read ended with [`Failure::Undecided`], so that its reply doesn't count.
    pub(crate) is_undecided: bool,
    pub(crate) slots: SlotUse,
    pub(crate) lookups: Lookups,
    /// The last limit that has refused the request, or a command in its script or transaction.
    pub(crate) refused_by: Option<Limit>,
}

impl Budget {
    pub(crate) fn new(bytes_max: u64, wanted: bool) -> Budget {
        Budget {
            left: bytes_max,
            value_bytes: 0,
            wanted,
            steps_end: 0,
            trial_steps: None,
            unreported_steps: 0,
            uncounted_elements: 0,
            shared_bytes: 0,
            scanned: None,
            seeds: 0,
            is_undecided: false,
            slots: SlotUse::None,
            lookups: Lookups::default(),
            refused_by: None,
        }
    }

    /// Whether the command may keep slices of a record of this size, instead of copies.
    pub(super) fn may_share(&mut self, record_bytes: usize) -> bool {
        self.shared_bytes += record_bytes;
        self.shared_bytes <= SHARED_BYTES_MAX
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
    pub(crate) fn spend(&mut self, steps: u64) -> Result<(), Failure> {
        // Only earlier steps cause a report, so that a read isn't given up right after its script
        // has finished.
        if self.budget.unreported_steps >= STEPS_PER_REPORT {
            self.budget.unreported_steps = 0;
            self.reader().on_progress()?;
        }
        self.budget.unreported_steps += steps;
        if let State::Log(state) = &mut self.state {
            state.steps += steps;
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

    /// Counts the work of keeping a copy of long data. So the limit on steps bounds this memory.
    pub(crate) fn spend_on_copy(&mut self, bytes: usize) -> Result<(), Failure> {
        self.spend(bytes as u64 / BYTES_PER_STEP)
    }

    /// Like [`Call::spend_on_copy`], for many small pieces of memory that add up.
    pub(crate) fn spend_on_memory(&mut self, bytes: u64) -> Result<(), Failure> {
        self.spend_on_elements(bytes.div_ceil(BYTES_PER_STEP / ELEMENTS_PER_STEP))
    }

    /// Returns the maximum number of steps of a write, and the lower number of a trial.
    pub(crate) fn steps_max(&self) -> (u64, Option<u64>) {
        (self.limits.write_steps_max.into(), self.budget.trial_steps)
    }

    /// Fails if the command needs more memory for its work than its reply may take.
    pub(crate) fn check_memory(&self, bytes: usize) -> Result<(), CommandError> {
        if bytes as u64 > self.budget.left { Err(CommandError::REPLY_TOO_LARGE) } else { Ok(()) }
    }

    pub(super) fn check_steps(&self) -> Result<(), Failure> {
        match &self.state {
            State::Log(state) if state.steps > self.budget.steps_end => {
                Err(CommandError::TOO_MANY_STEPS.into())
            }
            // The last quarter is a margin: a command checks only after each of its writes.
            State::Log(state) if state.used_id_quarters() >= 3 => Err(CommandError::TOO_MANY_CHANGES.into()),
            _ => Ok(()),
        }
    }
}
