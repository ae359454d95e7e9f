//! Limits the share of the time that a write can take by failing again and again.
//!
//! A job queue whose backlog exceeds the budget spends the whole budget on every poll, and makes no
//! progress. After its second costly failure, such a request is *suspended* for [`REST_FACTOR`]
//! times as long as it ran. Meanwhile it gets trials with a small budget, which are paced in the
//! same way, so it works again soon after its backlog is gone.
//!
//! The table is replicated. A local one would miss the copies that are already in the log, and
//! couldn't tell a retry of an executed write from a new request.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{
    ClusterTime, Command, CommandError, DecodeError, FeatureLevel, Limit, Limits, Outcome, Reader,
    StoreError,
    codec::{Decoder, Encoding, put_list, put_varint},
    data::overlay::Overlay,
    exec::{
        call::Budget,
        spec::{ADMIN, INTERNAL, RUNS_SCRIPT},
    },
    store::layout::{PENALTIES, SYSTEM, corrupt, system_key},
};

/// Microseconds of rest per wasted step. Attempts and trials thus take about 3% of the time each.
const REST_FACTOR: u64 = 32;
/// A trial gets this fraction of `write-steps-max`, up to [`TRIAL_STEPS_MAX`]. Only a failure that
/// takes longer than a trial is costly.
const TRIAL_DIVISOR: u64 = 64;
const TRIAL_STEPS_MAX: u64 = 1 << 16;
/// The budget between trials if only other keys have failed, so that healthy queues keep working.
const BYSTANDER_STEPS: u64 = 1 << 10;
/// Once a script or command is failing on this many keys, its further keys share one penalty.
const KEYS_MAX: usize = 8;
const PENALTIES_MAX: usize = 64;
/// Stands for all keys that have no penalty of their own.
const OTHER_KEYS: u64 = 0;

/// The requests that have recently had a costly failure, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Penalties(Vec<Penalty>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Penalty {
    pattern: Pattern,
    /// The limit that the request has exceeded, if that is why it failed.
    limit: Option<Limit>,
    next_trial: ClusterTime,
    /// The end of the suspension. A first failure causes none.
    next_attempt: ClusterTime,
    expiry: ClusterTime,
}

/// Recognizes a repeated request. Other arguments don't count, because a poll contains the time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Pattern {
    /// A hash of the databases, command names and scripts.
    commands: u64,
    /// A hash of the first key, or [`OTHER_KEYS`].
    key: u64,
}

impl Penalties {
    pub(super) fn load(reader: &dyn Reader) -> Result<Penalties, StoreError> {
        let Some(record) = reader.get(&[SYSTEM, PENALTIES])? else { return Ok(Penalties::default()) };
        Penalties::decode(record).map_err(|error| corrupt("the penalty table", error))
    }

    /// Runs a request through `execute`, unless it is suspended.
    #[inline]
    pub(super) fn run<'s>(
        &mut self,
        command: &Command,
        limits: &Limits,
        state: &mut Overlay<'s>,
        budget: &mut Budget,
        execute: impl FnOnce(&mut Overlay<'s>, &mut Budget) -> Result<Outcome, StoreError>,
    ) -> Result<Outcome, StoreError> {
        if !self.0.is_empty()
            && let Some(at) = self.find(Pattern::of(command))
            && state.entry.now() < self.0[at].next_attempt
        {
            return self.run_trial(at, limits, state, budget, execute);
        }
        let start = state.usage.steps;
        let outcome = execute(state, budget);
        if state.usage.steps - start > trial_steps(limits) {
            self.on_costly(command, state.usage.steps - start, limits, state, budget);
        }
        outcome
    }

    /// Forgets the requests that have stopped failing.
    #[inline]
    pub(super) fn expire(&mut self, state: &mut Overlay<'_>) {
        let now = state.entry.now();
        if self.0.iter().any(|penalty| penalty.expiry <= now) {
            self.0.retain(|penalty| penalty.expiry > now);
            self.save(state);
        }
    }

    /// Lifts all penalties, because new limits may let the requests succeed.
    pub(super) fn clear(&mut self, state: &mut Overlay<'_>) {
        if !self.0.is_empty() {
            self.0.clear();
            self.save(state);
        }
    }

    #[cold]
    fn run_trial<'s>(
        &mut self,
        at: usize,
        limits: &Limits,
        state: &mut Overlay<'s>,
        budget: &mut Budget,
        execute: impl FnOnce(&mut Overlay<'s>, &mut Budget) -> Result<Outcome, StoreError>,
    ) -> Result<Outcome, StoreError> {
        let (penalty, now) = (self.0[at], state.entry.now());
        let is_due = penalty.next_trial <= now;
        if is_due || penalty.pattern.key == OTHER_KEYS {
            let steps_max = if is_due { trial_steps(limits) } else { BYSTANDER_STEPS };
            let (steps_end, savepoint, unused) =
                (state.usage.steps + steps_max, state.open_savepoint(), *budget);
            budget.trial_steps = Some(steps_max);
            let outcome = execute(state, budget)?;
            if state.usage.steps <= steps_end {
                state.close_savepoint();
                return Ok(outcome);
            }
            state.undo(savepoint);
            // A command counts its work before it does the work.
            state.usage.steps = steps_end;
            *budget = unused;
        }
        if is_due {
            self.0[at].next_trial = ClusterTime(now.0 + rest_ms(trial_steps(limits), self.suspended(now)));
            self.save(state);
        }
        budget.refused_by = penalty.limit;
        Ok(Outcome::Reply(CommandError::SUSPENDED.into()))
    }

    /// Updates the table after a request has taken longer than a trial.
    #[cold]
    fn on_costly(
        &mut self,
        command: &Command,
        steps: u64,
        limits: &Limits,
        state: &mut Overlay<'_>,
        budget: &Budget,
    ) {
        let is_exempt = command.parts().iter().all(|part| part.spec().has(ADMIN | INTERNAL));
        if limits.level < FeatureLevel::SEARCH || is_exempt || budget.trial_steps.is_some() {
            return;
        }
        // A transaction continues after one of its scripts has exceeded a budget.
        let has_failed = budget.is_undone
            || matches!(budget.refused_by, Some(Limit::WriteSteps | Limit::WriteMemory | Limit::ReplyBytes));
        if !has_failed {
            return;
        }
        let mut pattern = Pattern::of(command);
        let earlier = self.find(pattern).map(|at| self.0.remove(at));
        if let Some(earlier) = earlier {
            pattern = earlier.pattern;
        } else if self.0.iter().filter(|other| other.pattern.commands == pattern.commands).count() >= KEYS_MAX
        {
            pattern.key = OTHER_KEYS;
        }
        if self.0.len() == PENALTIES_MAX {
            self.0.remove(0);
        }
        let now = state.entry.now();
        let rest_ms = rest_ms(steps.min(limits.write_steps_max.into()), self.suspended(now) + 1);
        let next_attempt = if earlier.is_some() { ClusterTime(now.0 + rest_ms) } else { now };
        let expiry = ClusterTime(next_attempt.0 + rest_ms);
        self.0.push(Penalty { pattern, limit: budget.refused_by, next_trial: now, next_attempt, expiry });
        self.save(state);
    }

    fn suspended(&self, now: ClusterTime) -> usize {
        self.0.iter().filter(|penalty| now < penalty.next_attempt).count()
    }

    fn find(&self, pattern: Pattern) -> Option<usize> {
        self.position(pattern).or_else(|| self.position(Pattern { key: OTHER_KEYS, ..pattern }))
    }

    fn position(&self, pattern: Pattern) -> Option<usize> {
        self.0.iter().position(|penalty| penalty.pattern == pattern)
    }

    fn save(&self, state: &mut Overlay<'_>) {
        state.put(system_key(PENALTIES, b""), (!self.0.is_empty()).then(|| self.encode()));
    }
}

impl Pattern {
    fn of(command: &Command) -> Pattern {
        let mut kinds: Vec<u64> = command.parts().iter().map(Pattern::kind).collect();
        // A transaction that moves a backlog grows with it.
        kinds.sort_unstable();
        kinds.dedup();
        let key = command.parts().iter().find_map(|part| part.spec().named_keys(part.args()).next());
        Pattern {
            commands: kinds.into_iter().fold(0, u64::wrapping_add),
            key: xxh3_64(key.map_or(&[], |key| key)) | 1,
        }
    }

    fn kind(part: &Command) -> u64 {
        let name = xxh3_64_with_seed(part.spec().name.as_bytes(), part.database().number().into());
        match part.args().first() {
            Some(script) if part.spec().has(RUNS_SCRIPT) => xxh3_64_with_seed(script, name),
            _ => name,
        }
    }
}

fn trial_steps(limits: &Limits) -> u64 {
    (u64::from(limits.write_steps_max) / TRIAL_DIVISOR).min(TRIAL_STEPS_MAX)
}

/// The time that makes up for wasted steps, if this many requests share the allowance.
fn rest_ms(steps: u64, requests: usize) -> u64 {
    (steps * REST_FACTOR * requests as u64).div_ceil(1000)
}

impl Encoding for Penalties {
    const NAME: &'static str = "penalty table";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_list(out, &self.0, |out, penalty| {
            let Penalty { pattern, limit, next_trial, next_attempt, expiry } = *penalty;
            out.push(limit.map_or(0, |limit| limit as u8 + 1));
            for number in [pattern.commands, pattern.key, next_trial.0, next_attempt.0, expiry.0] {
                put_varint(out, number);
            }
        });
    }

    fn read(from: &mut Decoder) -> Result<Penalties, DecodeError> {
        let penalty = |from: &mut Decoder| {
            Ok(Penalty {
                limit: match from.byte()? {
                    0 => None,
                    tag => Some(
                        *Limit::ALL
                            .get(usize::from(tag - 1))
                            .ok_or(DecodeError::Tag { what: "limit", tag })?,
                    ),
                },
                pattern: Pattern { commands: from.varint()?, key: from.varint()? },
                next_trial: ClusterTime(from.varint()?),
                next_attempt: ClusterTime(from.varint()?),
                expiry: ClusterTime(from.varint()?),
            })
        };
        from.list(6, penalty).map(Penalties)
    }
}
