//! Limits on a command's time, memory and reply size. See `docs/internals/design/budgets.md` for an
//! overview.
//!
//! Time is measured in steps, so that all replicas abort a command at the same point. The functions
//! that load records, search trees and hash keys charge for their own work.
//!
//! A command must charge for any other loop that isn't bounded by its arguments, and must do so
//! before anything can fail, because a script may repeat a failing command thousands of times.
//! `testing/swarm/tests/work.rs` measures the time per step for every command.
//!
//! Changed records count toward a write's memory automatically. A command must [hold](Call::hold)
//! any other memory that grows with the data, except for its reply. The guarantees in
//! `docs/operations/memory.md` depend on this.

use std::mem;

use super::{Call, SlotUse, SpaceUse, State};
use crate::{
    CommandError, Database, Failure, Limit, Lookups, Prices, Reply,
    data::usage::{BYTES_PER_ELEMENT, ELEMENTS_PER_STEP},
    redis::slot::ScanPosition,
};

/// Total size of the records that a reply may reference as slices. Beyond this, it copies.
const SHARED_BYTES_MAX: usize = 4 << 20;
/// Number of steps between two calls of [`Reader::on_progress`](crate::Reader::on_progress).
const STEPS_PER_REPORT: u64 = 256;

/// Remaining limits on a command's reply, time and memory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Budget {
    /// Bytes that the rest of the reply may take.
    pub(crate) left: u64,
    /// Bytes of the values in the reply so far.
    pub(crate) value_bytes: u64,
    /// The limit that `left` comes from.
    room: Room,
    /// Room in the reply that published messages have taken, in bytes.
    pub(super) message_bytes: u64,
    /// Whether a client of this server waits for the reply. If not, a command that changes no
    /// data counts long values toward the limits, but doesn't read them.
    pub(super) wanted: bool,
    /// Limit on the command's work: it fails once `Usage::steps` exceeds this value.
    pub(super) steps_end: u64,
    /// Limit on the sum of `Usage::kept_bytes` and `working_bytes`.
    pub(super) memory_end: u64,
    /// Memory that the running commands free when they end, including a script's heap.
    pub(super) working_bytes: u64,
    /// The reduced step limit, for a dry run, a trial read or a proposal that has one.
    pub(crate) step_limit: Option<u64>,
    /// Whether the request has exceeded its proposal's step limit.
    pub(crate) is_throttled: bool,
    /// Steps since the command last reported its progress.
    unreported_steps: u64,
    /// Elements that the command has looked at, and that don't make a whole step yet.
    uncounted_elements: u64,
    /// Size of the records of which the command may have kept slices.
    shared_bytes: usize,
    /// Estimated memory of the JSON values that the request has converted to the nested layout.
    pub(super) converted_bytes: u64,
    /// Position at which the command's last scan was stopped.
    pub(super) scanned: Option<(Database, ScanPosition)>,
    /// Number of random seeds that a read has used so far.
    pub(super) seeds: u64,
    /// See [`Call::extra_deliveries`].
    extra_deliveries: u64,
    /// Whether the read ended with [`Failure::Undecided`], so that its reply doesn't count.
    pub(crate) is_undecided: bool,
    /// Whether the command that ended last has failed, and was rolled back.
    pub(crate) is_undone: bool,
    pub(crate) slots: SlotUse,
    pub(crate) space: SpaceUse,
    pub(crate) lookups: Lookups,
    /// The last limit that has refused the request, or a command in its script or transaction.
    pub(crate) refused_by: Option<Limit>,
}

/// The memory into which a command's results go.
#[derive(Debug, Clone, Copy)]
enum Room {
    Reply,
    /// See [`Call::in_working_memory`].
    WorkingMemory,
}

impl Budget {
    pub(crate) fn new(bytes_max: u64, wanted: bool) -> Budget {
        Budget {
            left: bytes_max,
            value_bytes: 0,
            room: Room::Reply,
            message_bytes: 0,
            wanted,
            steps_end: 0,
            memory_end: 0,
            working_bytes: 0,
            step_limit: None,
            is_throttled: false,
            unreported_steps: 0,
            uncounted_elements: 0,
            shared_bytes: 0,
            converted_bytes: 0,
            scanned: None,
            seeds: 0,
            extra_deliveries: 0,
            is_undecided: false,
            is_undone: false,
            slots: SlotUse::None,
            space: SpaceUse::default(),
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
        self.left = self.left.checked_sub(bytes).ok_or_else(|| self.out_of_room())?;
        self.value_bytes += value_bytes;
        Ok(())
    }

    fn out_of_room(&self) -> CommandError {
        match self.room {
            Room::Reply => CommandError::REPLY_TOO_LARGE,
            Room::WorkingMemory => CommandError::TOO_MUCH_MEMORY,
        }
    }
}

impl Call<'_, '_> {
    /// Counts work other than reading and writing records. Fails if the command has no steps left,
    /// or if a read has no time left.
    pub(crate) fn spend(&mut self, steps: u64) -> Result<(), Failure> {
        self.report_progress(steps)?;
        if let State::Log(state) = &mut self.state {
            state.usage.steps += steps;
        }
        self.check_budget()
    }

    /// What the command's work costs. Only in the log does that depend on the feature level.
    #[inline]
    pub(crate) fn prices(&self) -> &'static Prices {
        if self.is_in_log() { &self.rules().prices } else { Prices::NEWEST }
    }

    /// Returns steps that the command has [spent](Call::spend) to a write's budget.
    pub(crate) fn refund(&mut self, steps: u64) {
        if let State::Log(state) = &mut self.state {
            state.usage.steps -= steps;
        }
    }

    /// The scripts that the current log entry has run, or `None` outside the log.
    pub(crate) fn sources(&mut self) -> Option<&mut crate::data::usage::Sources> {
        if let State::Log(state) = &mut self.state { Some(&mut state.usage.sources) } else { None }
    }

    /// Periodically tells the reader that the command is still making progress.
    #[inline]
    pub(super) fn report_progress(&mut self, steps: u64) -> Result<(), Failure> {
        // Only earlier steps cause a report, so that a read isn't given up right after its script
        // has finished.
        if self.budget.unreported_steps >= STEPS_PER_REPORT {
            self.budget.unreported_steps = 0;
            self.reader().on_progress()?;
        }
        self.budget.unreported_steps += steps;
        Ok(())
    }

    /// Counts the work of looking at elements that are in memory.
    pub(crate) fn spend_on_elements(&mut self, elements: u64) -> Result<(), Failure> {
        let elements = self.budget.uncounted_elements + elements;
        self.budget.uncounted_elements = elements % ELEMENTS_PER_STEP;
        if elements < ELEMENTS_PER_STEP { Ok(()) } else { self.spend(elements / ELEMENTS_PER_STEP) }
    }

    /// Counts the work of hashing a key or a member. A command may hash a long one many times.
    pub(crate) fn spend_on_hash(&mut self, hashed: &[u8]) -> Result<(), Failure> {
        // Most keys are short, and no level hashes fewer bytes per step than the newest.
        if hashed.len() < Prices::NEWEST.hashed_bytes_per_step {
            return Ok(());
        }
        match hashed.len() / self.prices().hashed_bytes_per_step {
            0 => Ok(()),
            steps => self.spend(steps as u64),
        }
    }

    /// Counts the work of parsing the floating-point numbers in a text. Call this before parsing.
    #[inline]
    pub(crate) fn spend_on_floats(&mut self, text: &[u8]) -> Result<(), Failure> {
        match pontoon_resp::rounding_steps(text) {
            steps @ 1.. if self.prices().charges_floats => self.spend(steps),
            _ => Ok(()),
        }
    }

    /// Like [`Call::spend_on_floats`], for arguments of which any may be a number.
    pub(crate) fn spend_on_float_args(&mut self, args: &[bytes::Bytes]) -> Result<(), Failure> {
        args.iter().try_for_each(|arg| self.spend_on_floats(arg))
    }

    /// Counts working memory that the command holds until it ends, and the work of filling it.
    pub(crate) fn hold(&mut self, bytes: usize) -> Result<(), Failure> {
        self.budget.working_bytes += bytes as u64;
        self.spend_on_elements((bytes as u64).div_ceil(BYTES_PER_ELEMENT))
    }

    /// Sets the working memory of a script to the size of its heap. The next check enforces it.
    pub(crate) fn set_heap_bytes(&mut self, bytes: usize) {
        self.budget.working_bytes = bytes as u64;
    }

    /// Runs `work` whose results are stored or passed to a script instead of sent to the client.
    /// The space that it reserves is charged as working memory, not against the reply limit.
    #[inline]
    pub(crate) fn in_working_memory<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let Budget { left, value_bytes, room, message_bytes, .. } = *self.budget;
        let bytes_max = self.buffer_bytes_max();
        self.budget.left = bytes_max;
        if self.is_in_log() {
            self.budget.room = Room::WorkingMemory;
        }
        let result = work(self);
        let used_bytes = bytes_max - mem::replace(&mut self.budget.left, left);
        self.budget.value_bytes = value_bytes;
        self.budget.room = room;
        if result.is_ok() {
            // Messages outlive the command that has published them.
            self.budget.take(self.budget.message_bytes - message_bytes, 0)?;
            self.hold(used_bytes as usize)?;
        }
        result
    }

    /// Whether all replicas execute the command, within the limits of a write.
    pub(crate) fn is_in_log(&self) -> bool {
        matches!(self.state, State::Log(_))
    }

    /// The value of `write-memory-max`, in bytes.
    pub(crate) fn memory_bytes_max(&self) -> usize {
        self.limits.write_memory_max as usize
    }

    /// Returns the maximum number of steps of a write, and the lower step limit, if any.
    pub(crate) fn steps_max(&self) -> (u64, Option<u64>) {
        (self.limits.write_steps_max.into(), self.budget.step_limit)
    }

    /// The number of stream entries that the request's reads have delivered beyond their shares.
    pub(crate) fn extra_deliveries(&mut self) -> &mut u64 {
        &mut self.budget.extra_deliveries
    }

    /// Maximum size of a temporary buffer. A write may use half of its remaining memory, which
    /// leaves room for a copy. A read may use as much as its reply.
    pub(crate) fn buffer_bytes_max(&self) -> u64 {
        match &self.state {
            State::Log(state) => {
                self.budget.memory_end.saturating_sub(state.usage.kept_bytes + self.budget.working_bytes) / 2
            }
            State::View(..) | State::Record(..) => self.budget.left,
        }
    }

    /// Fails if the command has no room for a temporary buffer of this size.
    pub(crate) fn check_memory(&self, bytes: usize) -> Result<(), CommandError> {
        match bytes as u64 <= self.buffer_bytes_max() {
            true => Ok(()),
            false if self.is_in_log() => Err(CommandError::TOO_MUCH_MEMORY),
            false => Err(CommandError::REPLY_TOO_LARGE),
        }
    }

    /// Fails if the reply has no room for this many bytes. Reserves nothing.
    pub(crate) fn check_reply_room(&self, bytes: usize) -> Result<(), CommandError> {
        if bytes as u64 > self.budget.left { Err(self.budget.out_of_room()) } else { Ok(()) }
    }

    /// Tells a read's server that more memory might have given a better result.
    pub(crate) fn report_lack_of_room(&self) {
        if let State::View(view, _) = self.state {
            view.on_refusal(Limit::ReplyBytes);
        }
    }

    pub(super) fn check_budget(&self) -> Result<(), Failure> {
        match &self.state {
            State::Log(state) if state.usage.steps > self.budget.steps_end => {
                Err(CommandError::TOO_MANY_STEPS.into())
            }
            State::Log(state)
                if state.usage.kept_bytes + self.budget.working_bytes >= self.budget.memory_end =>
            {
                Err(CommandError::TOO_MUCH_MEMORY.into())
            }
            // The last quarter is a margin: a command checks only after each of its writes. Work
            // that has no limits must not fail, and needs few ids.
            State::Log(state) if state.entry.used_id_quarters() >= 3 && self.budget.steps_end < u64::MAX => {
                Err(CommandError::TOO_MANY_CHANGES.into())
            }
            _ => Ok(()),
        }
    }
}
