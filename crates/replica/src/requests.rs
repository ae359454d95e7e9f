//! Writes that are waiting to be proposed or waiting for their outcome.
//!
//! A client's request waits as a [`Waiter`] in one of two places:
//!
//! - [`ServerSession`] has all commands for the log, strictly in order.
//! - [`Calls`] has the calls that open, keep alive and close sessions, and changes of the cluster's
//!   members and settings.
//!
//! [`Forwarded`] has the proposals of other members until this leader appends them.

mod calls;
mod delayed_errors;
mod forwarded;
mod payloads;
mod retry_timeout;
mod server_session;
#[expect(clippy::disallowed_types, reason = "`DefaultHasher`'s hashes never leave this process")]
mod step_limits;
mod waiter;

use std::ops::Range;

use bytes::Bytes;
use pontoon_kv::{
    CallId, Change, ClusterId, Command, CostlyFailure, DiskSpace, Guard, Index, Members, NodeId, Outcome,
    Principal, Proposal, Proposals, Proposer, Refusal, Seq, SessionId, SessionKind, WaitKey, WriteId,
};
use raft::eraftpb;

pub(crate) use self::waiter::GiveUp;
use self::{
    calls::Calls, delayed_errors::DelayedErrors, forwarded::Forwarded, payloads::Payloads,
    retry_timeout::RetryTimeout, server_session::ServerSession, step_limits::StepLimits, waiter::Waiter,
};
use crate::{
    Config,
    gate::{Gate, command_level, needed_level},
    io::{Answer, Sender, Ticket},
    seed::CallIds,
};

pub(crate) type Answers = Vec<(Ticket, Answer)>;

/// Everything that this member has yet to propose, or whose outcome it's waiting for.
///
/// - Each ticket is held by `session`, `calls` or `delayed`, and is answered exactly once.
/// - Every command and change has passed `gate`, except for a new cluster's initial settings.
/// - Every call has an id from `ids`. The call that maintains `session` is queued in `calls`.
/// - Nothing counts as proposed until raft-rs has accepted its [`Batch`].
/// - The cluster's initialization is proposed at most once per term.
/// - Once set, `is_stopping` stays set.
pub(crate) struct Requests {
    pub(crate) gate: Gate,
    session: ServerSession,
    calls: Calls,
    delayed: DelayedErrors,
    pub(crate) step_limits: StepLimits,
    forwarded: Forwarded,
    ids: CallIds,
    /// Set if proposals were dropped. They are proposed again once this index has been applied.
    repeat_at: Option<Index>,
    /// The state machine's count of slow work. After a restart or a snapshot, it's too low until
    /// the next entry is applied, which costs a request at most one extra proposal.
    slow_steps: u64,
    /// The last term in which this member proposed to initialize the cluster.
    initialized_term: u64,
    /// Whether the cluster's disks were full at the session's last call.
    reported_full: bool,
    /// Whether the server is shutting down and must refuse new requests.
    is_stopping: bool,
}

/// Which of this member's own requests may go into a batch. Forwarded proposals always may.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Eligible {
    Nothing,
    Calls,
    CallsAndWrites,
}

/// A receipt for the requests in a batch of entries, to pass to [`Requests::on_accepted`].
pub(crate) struct Batch {
    initialized_term: Option<u64>,
    calls: usize,
    writes: usize,
}

impl Requests {
    pub(crate) fn new(config: &Config) -> Requests {
        Requests {
            gate: Gate::default(),
            session: ServerSession::new(config),
            calls: Calls::new(RetryTimeout::new(config)),
            delayed: DelayedErrors::default(),
            step_limits: StepLimits::new(config),
            forwarded: Forwarded::new(config.uncommitted_bytes_max),
            ids: CallIds::new(config),
            repeat_at: None,
            slow_steps: 0,
            initialized_term: 0,
            reported_full: false,
            is_stopping: false,
        }
    }

    /// Returns the number of client requests that are waiting for an answer.
    pub(crate) fn len(&self) -> usize {
        self.session.len() + self.calls.len() + self.delayed.len()
    }

    /// Whether nothing is waiting for an outcome, not even the replica's own proposals.
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0 && self.calls.is_empty()
    }

    /// Returns the total size of the waiting commands.
    pub(crate) fn bytes(&self) -> u64 {
        self.session.bytes()
    }

    pub(crate) fn session(&self) -> Option<SessionId> {
        self.session.id()
    }

    pub(crate) fn user_of_write(&self, session: SessionId, seq: Seq) -> Option<Principal> {
        self.session.user(session, seq)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    pub(crate) fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Returns a fresh id.
    pub(crate) fn call_id(&mut self) -> CallId {
        self.ids.issue()
    }

    /// Queues a client's command in the server's session, unless the gate refuses it.
    #[inline]
    pub(crate) fn push_command(
        &mut self,
        ticket: Ticket,
        sender: Sender,
        write_id: Option<WriteId>,
        guard: Guard,
        command: Command,
        deadline: u64,
    ) -> Result<(), Refusal> {
        self.gate.admit(command_level(&command))?;
        self.session.push(ticket, sender, write_id, guard, command, deadline);
        Ok(())
    }

    /// Returns the arrival numbers from that of the oldest waiting command to that of the next one.
    pub(crate) fn command_numbers(&self) -> Range<u64> {
        self.session.arrivals()
    }

    /// Returns the most recently queued command, if it has this arrival number.
    pub(crate) fn newest_command(&self, number: u64) -> Option<&Command> {
        self.session.newest(number)
    }

    /// Returns who is waiting for this outcome, if it's that of one of this server's commands.
    pub(crate) fn sender_of(&self, key: WaitKey) -> Option<Sender> {
        match key {
            WaitKey::Server(session, seq) if Some(session) == self.session.id() => self.session.sender(seq),
            _ => None,
        }
    }

    /// Sets whether a command, once proposed, keeps waiting for its outcome past its deadline.
    pub(crate) fn set_needs_outcome(&mut self, ticket: Ticket, needs_outcome: bool) {
        self.session.set_needs_outcome(ticket, needs_outcome);
    }

    /// Queues a client's session call or cluster change, unless the gate refuses it.
    pub(crate) fn push_call(
        &mut self,
        ticket: Ticket,
        deadline: u64,
        proposal: impl FnOnce(CallId) -> Proposal,
    ) -> Result<(), Refusal> {
        let proposal = proposal(self.call_id());
        self.gate.admit(needed_level(&proposal))?;
        self.calls.push(ticket, proposal, deadline);
        Ok(())
    }

    /// Queues a change that no client is waiting for, unless an identical change is already
    /// pending or the gate refuses it.
    pub(crate) fn propose_change(&mut self, change: Change) {
        if self.calls.has_change(|pending| *pending == change) {
            return;
        }
        if let Change::Announce { node, .. } = change {
            // A retry of an older announcement would bring back the member's old addresses.
            self.calls.withdraw_changes(
                |older| matches!(older, Change::Announce { node: member, .. } if *member == node),
            );
        }
        let proposal = Proposal::Admin { call: self.call_id(), change };
        if self.gate.admit(needed_level(&proposal)).is_ok() {
            self.calls.push_own(proposal);
        }
    }

    /// Queues the initial settings that a new cluster can have only once its level is raised.
    ///
    /// These settings bypass the gate, because they follow the raise in the cluster's first entry.
    /// If the raise fails, every version can decode them, and refuses them as unknown.
    pub(crate) fn propose_initial_settings(&mut self, settings: Vec<(Bytes, Bytes)>) {
        let proposal = Proposal::Admin { call: self.call_id(), change: Change::Set { settings } };
        self.calls.push_own(proposal);
    }

    /// Encodes a change for an entry of its own, which a leader appends without queuing it. Returns
    /// `None` if the gate refuses the change.
    pub(crate) fn sole_payload(&mut self, change: Change) -> Option<Bytes> {
        let proposal = Proposal::Admin { call: self.call_id(), change };
        self.gate.admit(needed_level(&proposal)).ok()?;
        Some(Proposals::encode(&[proposal]))
    }

    /// Whether a matching change is waiting for its outcome.
    pub(crate) fn has_change(&self, wanted: impl Fn(&Change) -> bool) -> bool {
        self.calls.has_change(wanted)
    }

    /// Returns the number of changes that clients are waiting for.
    pub(crate) fn awaited_changes(&self) -> usize {
        self.calls.awaited_changes()
    }

    /// Stops proposing obsolete changes, unless a client is waiting for them.
    pub(crate) fn withdraw_changes(&mut self, is_obsolete: impl Fn(&Change) -> bool) {
        self.calls.withdraw_changes(is_obsolete);
    }

    /// Queues another member's proposals for this leader's next batch.
    pub(crate) fn push_forwarded(&mut self, from: NodeId, entries: impl IntoIterator<Item = eraftpb::Entry>) {
        self.forwarded.push(from, entries);
    }

    pub(crate) fn forwarded(&self) -> &Forwarded {
        &self.forwarded
    }

    pub(crate) fn drop_forwarded(&mut self) {
        self.forwarded.clear();
    }

    /// Opens the server's session if there is none, or keeps it alive if it has been idle. A change
    /// of `disks_full` also causes a keepalive, whose payload pauses or resumes index backfills.
    #[inline]
    pub(crate) fn maintain_session(&mut self, now: u64, idle_ticks_max: u64, disks_full: bool) {
        if self.session.needs_call(now, if disks_full == self.reported_full { idle_ticks_max } else { 0 }) {
            self.reported_full = disks_full;
            let call = self.call_id();
            let proposal = self.session.start_call(call, self.ids.random(call), now);
            self.calls.push_own(proposal);
        }
    }

    /// Packs waiting requests into entries, or returns `None` if there's nothing to propose.
    /// `bootstrap_term` is the current term if this member leads a cluster that has no id yet.
    #[inline]
    pub(crate) fn next_batch(
        &mut self,
        config: &Config,
        eligible: Eligible,
        disk_space: DiskSpace,
        bootstrap_term: Option<u64>,
        now: u64,
    ) -> Option<(Vec<eraftpb::Entry>, Batch)> {
        let proposer = Proposer { slow_steps: self.slow_steps, disk_space };
        let mut payloads =
            Payloads::new(config.payload_bytes_max, config.append_bytes_max as usize, proposer);
        let initialized_term = bootstrap_term.filter(|term| *term != self.initialized_term);
        if initialized_term.is_some() {
            assert!(payloads.push(&self.initialization(config), None), "there is room for the first");
        }
        let mut calls = 0;
        let mut writes = 0;
        if eligible != Eligible::Nothing {
            calls = self.calls.unproposed().take_while(|proposal| payloads.push(proposal, None)).count();
        }
        if eligible == Eligible::CallsAndWrites {
            if self.session.has_priority() {
                payloads.begin_priority_entry();
            }
            let records_users = self.gate.level.rules().records_users;
            writes = self
                .session
                .unproposed(&self.step_limits, now)
                .take_while(|(proposal, user)| payloads.push(proposal, records_users.then_some(*user)))
                .count();
        }
        if initialized_term.is_none() && calls + writes + self.forwarded.entries().len() == 0 {
            return None;
        }
        let mut entries = payloads.finish();
        entries.extend_from_slice(self.forwarded.entries());
        Some((entries, Batch { initialized_term, calls, writes }))
    }

    /// Returns the proposal that gives a new cluster its id and initial settings. The state machine
    /// ignores it if an earlier leader's proposal is already in the log.
    fn initialization(&mut self, config: &Config) -> Proposal {
        let call = self.call_id();
        let id = ClusterId(self.ids.random(call));
        Proposal::Admin { call, change: Change::Initialize { id, settings: config.limits.settings() } }
    }

    /// Marks a batch as proposed. No request may have been added or answered since it was built.
    #[inline]
    pub(crate) fn on_accepted(&mut self, batch: Batch, now: u64) {
        if let Some(term) = batch.initialized_term {
            self.initialized_term = term;
        }
        self.calls.mark_proposed(batch.calls, now);
        self.session.mark_proposed(batch.writes, now);
        self.forwarded.clear();
    }

    /// Delivers the outcome of an applied proposal to the request that is waiting for it, if any.
    #[inline]
    pub(crate) fn on_outcome(
        &mut self,
        key: WaitKey,
        outcome: Outcome,
        members: &Members,
        now: u64,
        answers: &mut Answers,
    ) {
        match key {
            // A write of another server, or of a session that this server has lost.
            WaitKey::Server(session, _) if Some(session) != self.session.id() => {}
            // A write of this server's client.
            WaitKey::Server(_, seq) => {
                self.session.on_outcome(seq, outcome, now, answers);
            }
            // This server's session was opened or kept alive.
            WaitKey::Call(call) if self.session.is_pending_call(call) => {
                self.calls.on_outcome(call, &outcome, now, answers);
                self.session.on_call_outcome(&outcome, now, answers);
            }
            // A split holds the call. The split may have ended in the same batch of entries.
            WaitKey::Call(call) if outcome == Outcome::Refused(Refusal::Held) => {
                if members.cut().is_none() && self.ids.has_issued(call) {
                    self.calls.propose_again();
                }
            }
            // Any other call, of this server or another one.
            WaitKey::Call(call) => {
                let waited = self.calls.on_outcome(call, &outcome, now, answers);
                if let Outcome::Opened(session) = outcome
                    && !waited
                    && self.ids.has_issued(call)
                {
                    // This session isn't needed: the client has timed out, or uses the session that
                    // an earlier copy of the call has opened.
                    let call = self.call_id();
                    self.calls.push_own(Proposal::Close { call, kind: SessionKind::Server, session });
                }
            }
        }
    }

    /// Charges failed writes to their senders. Their outcomes haven't been delivered yet.
    pub(crate) fn on_costly_failures(&mut self, failures: Vec<CostlyFailure>, now: u64) {
        for failure in failures {
            let Some((origin, waiter)) = self.session.origin(failure.session, failure.seq) else { continue };
            let until = self.step_limits.on_failure(origin, failure, now);
            if until > now
                && let Some(waiter) = waiter
            {
                self.delayed.expect(waiter.ticket(), waiter.bytes(), until);
            }
        }
    }

    /// Holds back the errors that [`Requests::on_costly_failures`] has decided to delay.
    pub(crate) fn hold_errors(&mut self, answers: &mut Answers) {
        self.delayed.hold(answers);
    }

    pub(crate) fn set_slow_steps(&mut self, slow_steps: u64) {
        self.slow_steps = slow_steps;
    }

    /// Requeues everything in flight, because the leader changed or proposals were lost.
    pub(crate) fn propose_again(&mut self, now: u64) {
        self.session.propose_again(now);
        self.calls.propose_again();
    }

    /// Requeues the proposals that have gone too long without an outcome.
    pub(crate) fn retry(&mut self, now: u64) {
        self.session.retry(now);
        self.calls.retry(now);
    }

    /// Requeues the calls that the state machine may have refused while a split was holding writes.
    pub(crate) fn on_cut_ended(&mut self) {
        self.calls.propose_again();
    }

    /// Schedules a retry because the leader had no room for some proposals. The proposals that it
    /// accepted are in its log up to `index`.
    pub(crate) fn on_dropped(&mut self, index: Index) {
        self.repeat_at = Some(self.repeat_at.map_or(index, |earlier| earlier.min(index)));
    }

    /// Schedules an immediate retry, because proposals may have been lost on the old connection.
    pub(crate) fn on_leader_reconnected(&mut self, applied: Index) {
        self.session.on_leader_reconnected();
        self.repeat_at = Some(applied);
    }

    /// Requeues dropped proposals as soon as the accepted proposals have their outcomes. Any
    /// earlier, and duplicates would fill the leader's queue again. Waiting for the
    /// [`RetryTimeout`] instead would cost a second or more each time the queue fills.
    #[inline]
    pub(crate) fn repeat_dropped(&mut self, applied: Index, now: u64) {
        if self.repeat_at.take_if(|index| *index <= applied).is_some() {
            self.propose_again(now);
        }
    }

    /// Requeues everything in flight. A snapshot may contain a request's effects but never its
    /// outcome, so only the state machine can tell whether the request was executed.
    pub(crate) fn on_snapshot_installed(&mut self, now: u64) {
        self.session.on_snapshot_installed(now);
        self.calls.on_snapshot_installed();
    }

    /// Answers the clients that can't wait any longer.
    pub(crate) fn give_up(&mut self, why: GiveUp, answers: &mut Answers) {
        self.session.give_up(why, answers);
        self.calls.give_up(why, answers);
        self.delayed.release(|until| why.ends(until), answers);
    }

    /// Abandons the old log, because a split has moved this member into a new shard.
    pub(crate) fn start_over(&mut self, answers: &mut Answers) {
        self.repeat_at = None;
        self.session.start_over(answers);
        self.calls.withdraw_changes(|_| true);
    }
}
