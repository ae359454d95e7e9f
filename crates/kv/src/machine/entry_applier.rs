//! Applies a single log entry.

use std::sync::Arc;

use super::{
    applying::{Applying, applying},
    guard::{on_full_disks, try_read},
    proposal::Proposals,
    session::{Sessions, Use},
    slow_steps::{SlowSteps, is_slow},
    space, step_limit, system,
};
use crate::{
    Applied, Change, ClusterTime, Command, ConfState, CostlyFailure, Database, DecodeError, Entry, Guard,
    Levels, Limit, Limits, Lookups, Members, Outcome, Proposal, ReadAhead, Refusal, Reply, Seq, SessionId,
    StoreError, WaitKey, WriteCost, WriteId, WriteKind,
    data::{
        databases::Databases,
        expiry::{self, ExpiryIndex},
        overlay::Overlay,
        reaper::{self, Reaper},
        slots,
    },
    exec::{
        acl::Users,
        call::{Budget, Call, DryRun, SlotUse, index::background},
    },
    mutants::{self, Mutant, planted},
};

/// [Weight](EntryApplier::weight) after which an entry is full. The remaining requests move to a
/// later entry. An entry is a part of one batch, so it must not have two large writes.
const ENTRY_WEIGHT_MAX: u64 = 96 << 20;

/// Number of proposals whose head records are loaded into the CPU's cache together.
const PRELOADED_PROPOSALS: usize = 32;

const DEFERRED: Outcome = Outcome::IdRefused(Refusal::Deferred);

fn only_key(proposal: &Proposal) -> Option<(Database, &[u8])> {
    let Proposal::Server { command, .. } = proposal else { return None };
    Some((command.database(), command.only_key()?))
}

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

/// State of the machine while it applies a log entry.
pub(crate) struct EntryApplier<'a, 's> {
    pub(crate) applied: &'a mut Applied,
    pub(crate) members: &'a mut Arc<Members>,
    pub(super) users: &'a mut Arc<Users>,
    pub(crate) sessions: &'a mut Sessions,
    pub(super) expiry: &'a mut ExpiryIndex,
    pub(super) expired_keys: &'a mut u64,
    pub(super) unrecorded_keys: &'a mut u64,
    pub(super) evicted_keys: &'a mut [u64; Database::COUNT as usize],
    pub(super) lookups: &'a mut Lookups,
    pub(super) cross_slot_writes: &'a mut Vec<(&'static str, Database)>,
    pub(super) refusals: &'a mut Vec<Limit>,
    pub(super) reaper: &'a mut Reaper,
    pub(super) slow_steps: &'a mut SlowSteps,
    pub(super) costly_failures: &'a mut Vec<CostlyFailure>,
    pub(super) write_costs: &'a mut Vec<WriteCost>,
    pub(crate) state: &'a mut Overlay<'s>,
    pub(super) read_ahead: &'a mut ReadAhead,
    /// Whether the caller needs the outcomes of the requests in a server's session.
    pub(super) is_served: &'a dyn Fn(SessionId) -> bool,
    pub(super) known: Levels,
    /// Total size of the values in the replies to this log entry, in bytes.
    pub(super) value_bytes: u64,
    /// Memory of the batch's replies and messages, on a replica that needs them all.
    pub(super) reply_bytes: u64,
    /// Weight of the batch at which the entry is full.
    pub(super) weight_end: u64,
    /// The request that may be [chained](Guard::Chained) to the latest executed one of this entry.
    pub(super) chain: Option<(SessionId, Seq)>,
}

impl EntryApplier<'_, '_> {
    /// Applies an entry. It may read ahead for the `later` ones.
    pub(super) fn entry(
        &mut self,
        entry: &Entry,
        later: &[Entry],
        outcomes: &mut Vec<(WaitKey, Outcome)>,
    ) -> Result<(), StoreError> {
        let _applying = Applying::begin(entry);
        self.apply(entry, later, outcomes).map_err(|error| match (error, applying()) {
            (StoreError::Corrupt(reason), Some(place)) => StoreError::Corrupt(format!("{reason}; {place}")),
            (StoreError::Failed(reason), Some(place)) => StoreError::Failed(format!("{reason}; {place}")),
            (error, _) => error,
        })
    }

    fn apply(
        &mut self,
        entry: &Entry,
        later: &[Entry],
        outcomes: &mut Vec<(WaitKey, Outcome)>,
    ) -> Result<(), StoreError> {
        let next = self.applied.index.0 + 1;
        assert_eq!(entry.index.0, next, "entry {} came to be applied where {next} is next", entry.index);
        assert!(
            entry.term >= self.applied.term,
            "entry {next} is of term {}, older than the one before",
            entry.term
        );
        self.applied.index = entry.index;
        self.applied.term = entry.term;
        let before = self.applied.clock;
        self.applied.clock = before.max(entry.clock);
        let elapsed_ms = self.applied.clock.0 - before.0;
        self.state.begin(entry.index, self.applied.clock);
        self.value_bytes = 0;
        self.chain = None;
        self.weight_end = self.weight() + ENTRY_WEIGHT_MAX;
        // An outage counts as at most half of the sessions' time to live, because clients can't
        // keep a session alive while the cluster is down.
        self.applied.session_time.0 += elapsed_ms.min(self.members.limits.session_ttl_ms / 2);
        let mut now = self.applied.session_time;
        if planted(Mutant::OwnClockExpires) {
            now = ClusterTime(now.0 + mutants::clock_ahead_ms());
        }
        self.sessions.expire(now, self.members.limits.session_ttl_ms, self.state);
        match entry.membership() {
            Some(membership) => self.membership(membership.map_err(|error| unreadable(entry, error))?),
            None if entry.data.is_empty() => {}
            None => self.payload(entry, later, outcomes)?,
        }
        let share = reaper::share(elapsed_ms, &self.members.limits);
        let keys_max = match self.state.cleanup.expiry_pace.take() {
            Some(keys) => keys.into(),
            None => expiry::share(elapsed_ms, entry.data.is_empty(), &self.members.limits),
        };
        // The child of a split would report the same keys as expired again.
        if self.members.cut().is_none() {
            *self.expired_keys += self.expiry.reap(self.state, keys_max, elapsed_ms)?;
        }
        *self.unrecorded_keys += expiry::stream::record(self.state)?;
        Databases::reap(self.state, share)?;
        slots::reap(self.state, share, entry.data.is_empty(), &self.members.limits)?;
        let weight = background::share(elapsed_ms, entry.data.is_empty(), &self.members.limits);
        background::after_entry(self.state, weight, &self.members.limits)?;
        self.reaper.run(share, self.state)
    }

    fn membership(&mut self, membership: ConfState) {
        Arc::make_mut(self.members).on_membership(&membership, self.applied.clock, self.state);
        self.applied.conf_state = membership;
    }

    fn payload(
        &mut self,
        entry: &Entry,
        later: &[Entry],
        outcomes: &mut Vec<(WaitKey, Outcome)>,
    ) -> Result<(), StoreError> {
        let (proposer, proposals) =
            Proposals::decode_with_proposer(entry.data.clone()).map_err(|error| unreadable(entry, error))?;
        if let Some(proposer) = proposer {
            self.state.entry.set_disk_space(proposer.disk_space);
            self.state.update_backfill_pause();
        }
        let seen = proposer.map(|proposer| self.slow_steps.seen_by(proposer));
        self.state.usage.sources = Default::default();
        outcomes.reserve(proposals.len());
        self.state.reserve(proposals.len());
        let mut store_keys = Vec::new();
        for (position, proposal) in proposals.iter().enumerate() {
            if self.read_ahead.is_due(self.state) {
                self.read_proposals_ahead(entry, &proposals, position, later);
            }
            Applying::at(Some(position));
            if position % PRELOADED_PROPOSALS == 0 && position + 1 < proposals.len() {
                let next = proposals[position..].iter().take(PRELOADED_PROPOSALS);
                store_keys = self.state.preload_heads(next.map(only_key));
            }
            self.state.expected_key =
                store_keys.get_mut(position % PRELOADED_PROPOSALS).and_then(Option::take);
            let wanted = match proposal {
                Proposal::Server { session, .. } => (self.is_served)(*session),
                _ => true,
            };
            let is_late = seen.is_some_and(|seen| self.slow_steps.is_late(seen));
            let must_wait = match proposal {
                _ if self.is_full() => true,
                // A write that its session refuses anyway isn't worth a dry run.
                Proposal::Server { session, seq, ack, step_limit, command, .. } if is_late => {
                    self.sessions.is_next(*session, *seq, *ack)
                        && is_slow(command, *step_limit, *self.slow_steps, &self.members.limits, self.state)?
                }
                _ => false,
            };
            let steps_before = self.state.usage.steps;
            self.state.usage.sources.saved_steps = 0;
            let outcome = self.proposal(position, proposal, wanted, must_wait, proposer.is_some())?;
            let usage = &mut self.state.usage;
            usage.steps -= usage.sources.saved_steps.min(usage.steps - steps_before);
            if !self.state.indexes.debts.is_empty() {
                background::after_request(self.state, &self.members.limits)?;
            }
            if self.state.tracer.is_on {
                self.state.tracer.end_step(Some(position));
            }
            if let Proposal::Server { session, seq, command, .. } = proposal {
                let steps = self.state.usage.steps - steps_before;
                self.slow_steps.count(command, steps, is_late, self.state);
                if wanted && let Some(cost) = WriteCost::of(*session, *seq, command, steps) {
                    self.write_costs.push(cost);
                }
            }
            if wanted {
                outcomes.push((proposal.wait_key(), outcome));
            }
        }
        Applying::at(None);
        if self.state.entry.has_new_metadata() {
            Arc::make_mut(self.members).raise_version(self.state)?;
        }
        Ok(())
    }

    /// Reads ahead for the proposals of an entry from position `first` on, and of later entries.
    #[cold]
    fn read_proposals_ahead(&mut self, entry: &Entry, proposals: &[Proposal], first: usize, later: &[Entry]) {
        let own = (first..proposals.len()).map(|position| (entry, position, proposals[position].clone()));
        let of_later = later.iter().flat_map(|entry| {
            let proposals = Proposals::decode(entry.data.clone()).unwrap_or_default();
            proposals.into_iter().enumerate().map(move |(position, proposal)| (entry, position, proposal))
        });
        let dry_run = DryRun::in_log(self.state, &self.members.limits);
        self.read_ahead.read_window(self.state, own.chain(of_later), |probe, (entry, position, proposal)| {
            if let Proposal::Server { command, .. } = proposal {
                // A command that panics does so in its dry run first.
                Applying::move_to(entry, Some(position));
                dry_run.request(probe, &command);
            }
        });
        Applying::move_to(entry, None);
    }

    /// The [weight](crate::data::usage::Usage::weight) of the batch so far, including its replies.
    pub(super) fn weight(&self) -> u64 {
        self.state.usage.weight() + self.reply_bytes
    }

    /// Accounts for a reply's size. A recorded reply takes memory even for a duplicate request,
    /// which used no budget.
    fn count_reply(&mut self, budget: &Budget, recorded: Option<&Reply>) {
        let used = self.members.limits.write_reply_bytes_max() - budget.left;
        self.value_bytes += recorded.map_or(0, Reply::value_bytes).max(budget.value_bytes);
        self.reply_bytes += recorded.map_or(0, Reply::bytes).max(used);
    }

    /// Whether the entry's remaining requests must move to a later entry.
    fn is_full(&self) -> bool {
        self.value_bytes > u64::from(self.members.limits.reply_bytes_max)
            || self.weight() > self.weight_end
            || self.state.entry.used_id_quarters() > 0
    }

    /// Executes a write that its server's session has accepted.
    #[inline]
    fn write(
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
                self.costly_failures.push(failure);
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
                self.evicted_keys[usize::from(command.database().number())] += *keys as u64;
            }
            Outcome::Reply(reply) => self.count_reply(&budget, write_id.map(|_| reply)),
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
        if wanted && matches!(outcome, Outcome::Reply(_)) {
            *self.lookups += budget.lookups;
            if let Some(limit) = budget.refused_by {
                self.refusals.push(limit);
            }
        }
        if wanted && let Some(blamed) = budget.slots.unnamed_in(command, &self.members.pins) {
            self.cross_slot_writes.push(blamed);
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

    fn proposal(
        &mut self,
        position: usize,
        proposal: &Proposal,
        wanted: bool,
        must_wait: bool,
        has_proposer: bool,
    ) -> Result<Outcome, StoreError> {
        let now = self.applied.session_time;
        let is_held = self.members.cut().is_some() && proposal.is_held_by_cut();
        match *proposal {
            // Refuse the request as if an earlier one were missing, so that the server proposes it
            // again.
            Proposal::Server { attempt, .. } if must_wait || is_held => {
                Ok(Outcome::Refused(Refusal::Gap { attempt }))
            }
            _ if is_held => Ok(Outcome::Refused(Refusal::Held)),
            Proposal::Open { kind, random, .. } => {
                let session = SessionId::new(random, self.applied.index, position);
                Ok(self.sessions.open(session, kind, now, &self.members.limits))
            }
            Proposal::KeepAlive { kind, session, .. } => Ok(self.sessions.keep_alive(session, kind, now)),
            Proposal::Close { kind, session, .. } => Ok(self.sessions.close(session, kind, self.state)),
            Proposal::Server { session, seq, ack, attempt, guard, step_limit, write_id, ref command } => {
                if let Err(refusal) = self.sessions.server(Use { session, seq, ack, now }, attempt) {
                    return Ok(Outcome::Refused(refusal));
                }
                if guard == Guard::Chained && self.chain != Some((session, seq)) {
                    return Ok(DEFERRED);
                }
                let outcome = self.write((session, seq), command, guard, step_limit, write_id, wanted);
                if guard != Guard::None && matches!(outcome, Ok(Outcome::Reply(_))) {
                    self.chain = Some((session, Seq(seq.0 + 1)));
                }
                outcome
            }
            // Only a server's queue repeats calls, and its payloads have a proposer.
            Proposal::Admin { call, ref change }
                if has_proposer && !system::calls::admit(call, change, self.state)? =>
            {
                Ok(Outcome::Refused(Refusal::Overtaken))
            }
            Proposal::Admin { ref change, .. } => {
                let outcome = system::change(change, self.members, self.users, self.applied, self.state)?;
                if matches!(change, Change::Users { .. } | Change::Adopt { .. }) {
                    self.sessions.close_orphans(self.users, self.state);
                }
                self.state.outbox.select_events(self.members.limits.event_flags());
                self.state.expired.databases = self.members.limits.recording_databases;
                self.applied.level = self.members.limits.level;
                self.state.level = self.applied.level;
                self.known.check(self.applied.level).map(|()| outcome).map_err(StoreError::from)
            }
        }
    }
}

/// Error for an entry that this replica can't decode. The replica must stop, not skip the entry,
/// because other replicas may be able to decode it.
pub(super) fn unreadable(entry: &Entry, error: DecodeError) -> StoreError {
    let text = format!("log entry {} cannot be read: {error}", entry.index);
    match error {
        DecodeError::EarlierBuild(_) => StoreError::Unsupported(text),
        _ => StoreError::Failed(text),
    }
}
