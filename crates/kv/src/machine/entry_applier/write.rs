//! Executes one write, at most once if it has an id.

use super::{DEFERRED, EntryApplier};
use crate::{
    Command, CostlyFailure, Guard, Limits, Outcome, Refusal, Reply, Seq, SessionId, StoreError, WriteId,
    WriteKind,
    data::overlay::Overlay,
    exec::call::{Budget, Call, SlotUse},
    machine::{
        guard::{on_full_disks, try_read},
        space, step_limit,
    },
};

pub(crate) fn execute(
    state: &mut Overlay<'_>,
    command: &Command,
    limits: &Limits,
    budget: &mut Budget,
) -> Result<Reply, StoreError> {
    state.touches.add_request(|| command.fingerprint());
    state.audits.begin_request();
    if limits.quotas.has_limit() || state.entry.disks_full() {
        return space::execute_within(state, command, limits, budget);
    }
    Call::in_log(command, limits, budget, state).run()
}

impl EntryApplier<'_, '_> {
    /// Executes a write that its server's session has accepted.
    #[inline]
    pub(super) fn write(
        &mut self,
        request: (SessionId, Seq),
        command: &Command,
        guard: Guard,
        step_limit: Option<u32>,
        write_id: Option<WriteId>,
        wanted: bool,
    ) -> Result<Outcome, StoreError> {
        let limits = &self.members.limits;
        let now = self.applied.session_time;
        let moved = |slot| Outcome::IdRefused(Refusal::Moved(slot));
        // All replicas record the reply to a write with an id.
        let mut budget = Budget::new(limits.write_reply_bytes_max(), wanted || write_id.is_some());
        let has_room = match write_id {
            Some(write_id) if self.state.entry.disks_full() => {
                Some(self.sessions.has_room_on_full_disks(write_id))
            }
            _ => None,
        };
        let mut execute = |state: &mut Overlay<'_>| {
            let run = |state: &mut Overlay<'_>, budget: &mut Budget| {
                Ok(if let Some(has_room) = has_room {
                    on_full_disks(state, command, has_room, limits, budget)?.map_or(DEFERRED, Outcome::Reply)
                } else if guard != Guard::None && command.is_read() {
                    try_read(state, command, limits, budget)?.map_or(DEFERRED, Outcome::Reply)
                } else {
                    Outcome::Reply(execute(state, command, limits, budget)?)
                })
            };
            let steps_before = state.usage.steps;
            let outcome = match step_limit {
                Some(steps) => step_limit::enforce(steps, state, &mut budget, run)?,
                None => run(state, &mut budget)?,
            };
            if wanted
                && let Some(failure) =
                    CostlyFailure::of(request, state.usage.steps - steps_before, &budget, limits)
            {
                self.reports.costly_failures.push(failure);
            }
            Ok(if let SlotUse::Unowned(slot) = budget.slots { moved(slot) } else { outcome })
        };
        let outcome = match write_id {
            Some(write_id) if write_id.kind == WriteKind::Requeue => return self.requeue(write_id, command),
            Some(write_id) => self.sessions.with_id(write_id, command, now, self.state, execute)?,
            None => execute(self.state)?,
        };
        match &outcome {
            Outcome::Reply(Reply::Integer(keys)) if command.is_eviction() => {
                self.totals.evicted_keys[usize::from(command.database().number())] += *keys as u64;
            }
            Outcome::Reply(reply) => self.room.count_reply(&budget, write_id.map(|_| reply), limits),
            Outcome::IdRefused(Refusal::SessionUnknown)
                if write_id.is_some_and(|id| id.kind == WriteKind::Unordered) =>
            {
                let unowned = command
                    .slots(self.members.pins, self.members.limits.level)
                    .next()
                    .filter(|slot| !self.members.slots.contains(*slot));
                return Ok(unowned.map_or(outcome, moved));
            }
            _ => {}
        }
        if wanted {
            self.reports.on_write(command, &outcome, &budget, &self.members.pins);
        }
        Ok(outcome)
    }

    /// Executes a [`WriteKind::Requeue`]. It only restores data that was stored a moment ago, so
    /// the cluster's limits don't apply.
    #[cold]
    fn requeue(&mut self, write_id: WriteId, command: &Command) -> Result<Outcome, StoreError> {
        let popped = self.sessions.pop_before(write_id, self.state)?;
        let Limits { key_bytes_max, value_bytes_max, write_steps_max, write_memory_max, .. } =
            Limits::LARGEST;
        let limits = Limits {
            key_bytes_max,
            value_bytes_max,
            write_steps_max,
            write_memory_max,
            quotas: Limits::DEFAULT.quotas,
            ..self.members.limits
        };
        self.sessions.with_id(write_id, command, self.applied.session_time, self.state, |state| {
            let Some((push, count)) = popped.and_then(|(pop, reply)| pop.inverse(reply)) else {
                return Ok(Outcome::Reply(Reply::Integer(0)));
            };
            let mut budget = Budget::new(limits.write_reply_bytes_max(), true);
            Ok(match (execute(state, &push, &limits, &mut budget)?, budget.slots) {
                (_, SlotUse::Unowned(slot)) => Outcome::IdRefused(Refusal::Moved(slot)),
                (error @ Reply::Error(_), _) => Outcome::Reply(Reply::Array(vec![error])),
                _ => Outcome::Reply(Reply::length(count as u64)),
            })
        })
    }
}
