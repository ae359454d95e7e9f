//! Admission control that keeps slow writes from piling up in the log.
//!
//! A server stops proposing while its state machine is busy with a slow write, but several slow
//! writes can reach the log before any server notices the first. The state therefore keeps a
//! running total of slow work, and each payload carries the total that its [`Proposer`] had seen.
//! The difference is the slow work queued ahead of the payload. If it is too large, the payload is
//! *late* and its slow requests are skipped. Their server re-proposes them unless they have timed
//! out.
//!
//! Two mechanisms keep a follower from losing this race forever. On-time slow writes earn an
//! *allowance* that moderately slow late writes may spend, and a server whose oldest request was
//! skipped proposes a [priority entry](Proposer::with_priority), for which only its own slow work
//! counts. Exempting every skipped request would let a pipeline of slow writes fill the log on its
//! second attempt.

use super::{execute, step_limit::run_within};
use crate::{
    Command, DecodeError, Limits, Proposer, Reader, StoreError,
    codec::{Decoder, Encoding, put_varint},
    data::overlay::Overlay,
    exec::call::Budget,
    store::layout::{SLOW_STEPS, SYSTEM, corrupt, system_key},
};

/// Steps of a write that never count as slow, in addition to one step for each byte of its
/// arguments. The limits on waiting bytes already bound work that grows with the request's size.
const ORDINARY_STEPS: u64 = 256;

/// Steps that a late write may take, in addition to one step for each byte of its arguments.
const DRY_RUN_STEPS: u64 = 4 * ORDINARY_STEPS;

/// Maximum number of slow steps that a request may wait for in the log: about 0.3 s.
const WAITED_STEPS_MAX: u64 = 1 << 18;

/// A write that is on time adds this fraction of its slow steps to the allowance.
const ALLOWANCE_DIVISOR: u64 = 4;
const ALLOWANCE_MAX: u64 = 1 << 17;
/// The part of the allowance that one write may spend. A failed dry run wastes as much.
const WRITE_ALLOWANCE_MAX: u64 = 1 << 15;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct SlowSteps {
    /// Number of steps by which writes have exceeded the work of an ordinary write.
    pub(crate) total: u64,
    /// Slow steps that late writes may still take.
    allowance: u64,
}

impl SlowSteps {
    pub(crate) fn load(reader: &dyn Reader) -> Result<SlowSteps, StoreError> {
        let Some(record) = reader.get(&[SYSTEM, SLOW_STEPS])? else { return Ok(SlowSteps::default()) };
        SlowSteps::decode(record).map_err(|error| corrupt("the count of slow steps", error))
    }

    /// Counts a command that has taken this many steps.
    pub(crate) fn count(&mut self, command: &Command, steps: u64, is_late: bool, state: &mut Overlay<'_>) {
        if steps > ORDINARY_STEPS && steps - ORDINARY_STEPS > command.bytes() {
            let slow = steps - ORDINARY_STEPS - command.bytes();
            self.total = self.total.saturating_add(slow);
            self.allowance = match is_late {
                true => self.allowance.saturating_sub(slow),
                false => self.allowance.saturating_add(slow / ALLOWANCE_DIVISOR).min(ALLOWANCE_MAX),
            };
            state.put(system_key(SLOW_STEPS, b""), Some(self.encode()));
        }
    }

    /// Returns the baseline from which a payload's waiting time is measured. `self` is the count at
    /// the start of the payload.
    pub(crate) fn seen_by(self, proposer: Proposer) -> u64 {
        self.total.min(proposer.slow_steps)
    }

    /// Whether a request has waited for too much slow work since the total `seen`.
    pub(crate) fn is_late(self, seen: u64) -> bool {
        self.total - seen > WAITED_STEPS_MAX
    }
}

/// Whether a late command is too slow to be executed. Tries it with few steps, and undoes it.
///
/// Skipping every late request would starve the clients of followers, whose proposals arrive behind
/// the next slow write each time.
pub(crate) fn is_slow(
    command: &Command,
    step_limit: Option<u32>,
    slow_steps: SlowSteps,
    limits: &Limits,
    state: &mut Overlay<'_>,
) -> Result<bool, StoreError> {
    let steps_max = DRY_RUN_STEPS + command.bytes() + slow_steps.allowance.min(WRITE_ALLOWANCE_MAX);
    if step_limit.is_some_and(|limit| u64::from(limit) <= steps_max) {
        return Ok(false);
    }
    let savepoint = state.open_savepoint();
    let mut budget = Budget::new(limits.write_reply_bytes_max(), false);
    let reply =
        run_within(steps_max, state, &mut budget, |state, budget| execute(state, command, limits, budget));
    state.undo(savepoint);
    Ok(reply?.is_none())
}

impl Encoding for SlowSteps {
    const NAME: &'static str = "count of slow steps";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.total);
        if self.allowance > 0 {
            put_varint(out, self.allowance);
        }
    }

    fn read(from: &mut Decoder) -> Result<SlowSteps, DecodeError> {
        let total = from.varint()?;
        if from.remaining() == 0 {
            return Ok(SlowSteps { total, allowance: 0 });
        }
        match from.varint()? {
            0 => Err(DecodeError::Invalid("an allowance of 0 must be omitted")),
            allowance => Ok(SlowSteps { total, allowance }),
        }
    }
}
