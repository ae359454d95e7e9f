//! Runs requests with fewer steps than `write-steps-max`, and reports the work of failed writes.
//!
//! The log only enforces a proposal's step limit. Its server chooses the limit from the reported
//! [`CostlyFailure`], so that policy can change without a new feature level.

use crate::{
    Command, CommandError, Limit, Limits, Outcome, Seq, SessionId, StoreError,
    data::overlay::Overlay,
    exec::{
        call::Budget,
        spec::{ADMIN, INTERNAL},
    },
};

/// A failure is worth reporting if it took more than this fraction of `write-steps-max`, or more
/// than [`HARMLESS_STEPS_MAX`].
const HARMLESS_DIVISOR: u64 = 64;
const HARMLESS_STEPS_MAX: u64 = 1 << 16;

/// A request that has failed after a lot of work, or has exceeded its proposal's step limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CostlyFailure {
    /// The proposing server's session.
    pub session: SessionId,
    /// The request's sequence number in that session.
    pub seq: Seq,
    /// The steps that the request took, up to its limit.
    pub steps: u64,
    /// Why the request failed.
    pub cause: FailureCause,
}

/// The reason for a [`CostlyFailure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCause {
    /// The request has exceeded its proposal's step limit, and might succeed without it.
    Throttled,
    /// The request has failed by itself, possibly because of this limit.
    Failed(Option<Limit>),
}

impl CostlyFailure {
    /// Describes a request that has just ended, unless it has succeeded or was cheap.
    #[inline]
    pub(super) fn of(
        (session, seq): (SessionId, Seq),
        steps: u64,
        budget: &Budget,
        limits: &Limits,
    ) -> Option<CostlyFailure> {
        let steps_max = u64::from(limits.write_steps_max);
        let cause = if budget.is_throttled {
            FailureCause::Throttled
        } else if (budget.is_undone || budget.refused_by.is_some())
            && steps > (steps_max / HARMLESS_DIVISOR).min(HARMLESS_STEPS_MAX)
        {
            FailureCause::Failed(budget.refused_by)
        } else {
            return None;
        };
        Some(CostlyFailure { session, seq, steps: steps.min(steps_max), cause })
    }
}

impl Command {
    /// Whether a server may give this command a step limit. Reads, imports and the server's own
    /// commands are exempt.
    pub fn may_be_throttled(&self) -> bool {
        !self.is_read() && !self.parts().iter().all(|part| part.spec().has(ADMIN | INTERNAL))
    }
}

/// Runs `request` until it has taken `steps_max`. Returns `None` if it needs more, in which case
/// the caller must undo its changes.
pub(super) fn run_within<'s, T>(
    steps_max: u64,
    state: &mut Overlay<'s>,
    budget: &mut Budget,
    request: impl FnOnce(&mut Overlay<'s>, &mut Budget) -> Result<T, StoreError>,
) -> Result<Option<T>, StoreError> {
    let steps_end = state.usage.steps + steps_max;
    budget.step_limit = Some(steps_max);
    let result = request(state, budget)?;
    let fits = state.usage.steps <= steps_end;
    // A command counts its work before it does the work.
    state.usage.steps = state.usage.steps.min(steps_end);
    Ok(fits.then_some(result))
}

/// Runs `request` under a proposal's step limit. It either has the same result as without the
/// limit, or is undone as a whole.
#[cold]
pub(super) fn enforce<'s>(
    step_limit: u32,
    state: &mut Overlay<'s>,
    budget: &mut Budget,
    request: impl FnOnce(&mut Overlay<'s>, &mut Budget) -> Result<Outcome, StoreError>,
) -> Result<Outcome, StoreError> {
    let savepoint = state.open_savepoint();
    let unused = *budget;
    let steps_end = state.usage.steps + u64::from(step_limit);
    match run_within(step_limit.into(), state, budget, request)? {
        // A refund can bring a script back under the limit that has stopped it.
        Some(outcome) if budget.refused_by != Some(Limit::WriteSteps) => {
            state.close_savepoint();
            Ok(outcome)
        }
        _ => {
            state.undo(savepoint);
            state.usage.steps = steps_end;
            *budget = unused;
            budget.is_throttled = true;
            Ok(Outcome::Reply(CommandError::THROTTLED.into()))
        }
    }
}
