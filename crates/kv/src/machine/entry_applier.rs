//! Applies a single log entry: advances the clocks, and admits and dispatches each proposal.

mod cleanup;
mod prefetch;
mod room;
mod write;

use std::sync::Arc;

use self::prefetch::Preloader;
pub(crate) use self::{room::Room, write::execute};
use super::{
    applying::{Applying, applying},
    proposal::Proposals,
    reports::{Reports, Totals},
    session::{Sessions, Use},
    slow_steps::{SlowSteps, is_slow},
    system,
};
use crate::{
    Applied, Change, ClusterTime, ConfState, DecodeError, Entry, Guard, Levels, Members, Outcome, Proposal,
    ReadAhead, Refusal, Seq, SessionId, StoreError, WaitKey, WriteCost,
    data::{expiry::ExpiryIndex, overlay::Overlay, reaper::Reaper},
    exec::{acl::Users, call::index::background},
    mutants::{self, Mutant, planted},
};

const DEFERRED: Outcome = Outcome::IdRefused(Refusal::Deferred);

/// State of the machine while it applies a log entry.
pub(crate) struct EntryApplier<'a, 's> {
    pub(crate) applied: &'a mut Applied,
    pub(crate) members: &'a mut Arc<Members>,
    pub(super) users: &'a mut Arc<Users>,
    pub(crate) sessions: &'a mut Sessions,
    pub(super) expiry: &'a mut ExpiryIndex,
    pub(super) reaper: &'a mut Reaper,
    pub(super) slow_steps: &'a mut SlowSteps,
    pub(super) totals: &'a mut Totals,
    pub(super) reports: &'a mut Reports,
    pub(crate) state: &'a mut Overlay<'s>,
    pub(super) read_ahead: &'a mut ReadAhead,
    /// Whether the caller needs the outcomes of the requests in a server's session.
    pub(super) is_served: &'a dyn Fn(SessionId) -> bool,
    pub(super) known: Levels,
    pub(super) room: Room,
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
        self.chain = None;
        self.room.begin_entry(self.state);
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
        cleanup::run(
            self.state,
            self.members,
            self.expiry,
            self.reaper,
            self.totals,
            elapsed_ms,
            entry.data.is_empty(),
        )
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
        let mut preloader = Preloader::default();
        for (position, proposal) in proposals.iter().enumerate() {
            if self.read_ahead.is_due(self.state) {
                prefetch::read_from_disk(
                    self.read_ahead,
                    self.state,
                    &self.members.limits,
                    entry,
                    &proposals,
                    position,
                    later,
                );
            }
            Applying::at(Some(position));
            preloader.prepare(self.state, &proposals, position);
            let wanted = match proposal {
                Proposal::Server { session, .. } => (self.is_served)(*session),
                _ => true,
            };
            let is_late = seen.is_some_and(|seen| self.slow_steps.is_late(seen));
            let must_wait = match proposal {
                _ if self.room.is_full(self.state, &self.members.limits) => true,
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
                self.state.tracer.end_step(Some(position), matches!(outcome, Outcome::Reply(_)));
            }
            if let Proposal::Server { session, seq, command, .. } = proposal {
                let steps = self.state.usage.steps - steps_before;
                self.slow_steps.count(command, steps, is_late, self.state);
                self.reports.deferred_writes.on_outcome(command, &outcome, self.applied.clock);
                if wanted && let Some(cost) = WriteCost::of(*session, *seq, command, steps) {
                    self.reports.write_costs.push(cost);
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
                let shard = self.members.slots.shard();
                let outcome = system::change(change, self.members, self.users, self.applied, self.state)?;
                if matches!(change, Change::Users { .. } | Change::Adopt { .. }) {
                    self.sessions.close_orphans(self.users, self.state);
                }
                let is_new_shard = self.members.slots.shard() != shard;
                if is_new_shard && self.members.limits.level.rules().prunes_inherited_sessions {
                    self.sessions.inherit(self.members, self.state);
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
