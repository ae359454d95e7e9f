//! The server's own session, in which it proposes the writes of all its clients.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
};

use pontoon_kv::{
    CallId, Command, Guard, Outcome, Principal, Proposal, Refusal, Seq, SessionId, SessionKind, WriteId,
};

use super::{
    Answers, GiveUp, RetryTimeout, Waiter,
    step_limits::{Origin, StepLimits},
};
use crate::{
    Config,
    io::{Sender, Ticket},
};

/// Maximum number of timed-out writes whose origins are remembered.
const ABANDONED_MAX: usize = 4_096;

/// Writes that wait for their outcomes, in order of arrival.
///
/// The state machine executes a server's session strictly in order
/// ([`SessionKind::Server`](pontoon_kv::SessionKind::Server)). If a proposal is lost, the state
/// machine refuses the later proposals because of the gap. Then the session starts another
/// *attempt*: it proposes all waiting writes again.
///
/// The state machine also skips the rest of an entry whose replies are too large. If each attempt
/// then had all writes, the log would grow with the square of their number. So there's a congestion
/// window, as in TCP (RFC 5681): a gap or a reconnect halves the writes in flight, and each outcome
/// adds one.
///
/// A client's retry counts as a separate write here. The state machine deduplicates it by its
/// [`WriteId`], just as if the retry had gone to another server.
///
/// - In `writes`, numbered writes come first, in ascending order.
/// - The present attempt has proposed the first `proposed` writes.
pub(crate) struct ServerSession {
    id: Option<SessionId>,
    /// The pending call that opens the session or keeps it alive.
    call: Option<CallId>,
    called_at: u64,
    writes: VecDeque<Write>,
    proposed: usize,
    /// The congestion window: the limit for `proposed`.
    proposed_max: usize,
    next_seq: u64,
    next_arrival: u64,
    attempt: u32,
    /// Whether the state machine has skipped the oldest write since it was last proposed.
    has_priority: bool,
    bytes: u64,
    /// The tick of the last outcome or proposal.
    active_at: u64,
    retry_timeout: RetryTimeout,
    /// Number of attempts that timed out since the last outcome.
    retries: u32,
    request_timeout_ticks: u64,
    /// The latest writes that have timed out in the log, by number. Under overload, most writes do,
    /// and their senders must still be charged if they fail.
    abandoned: BTreeMap<u64, Origin>,
}

struct Write {
    /// The write's number in the session. 0: none yet.
    seq: u64,
    /// The write's number in order of arrival. Unlike `seq`, it outlasts the session.
    arrival: u64,
    sender: Sender,
    write_id: Option<WriteId>,
    guard: Guard,
    command: Command,
    waiter: Waiter,
}

impl Write {
    fn origin(&self, request_timeout_ticks: u64) -> Option<Origin> {
        let arrived_at = self.waiter.arrived_at(request_timeout_ticks);
        Origin::of(self.sender, &self.command, self.write_id.is_some(), arrived_at)
    }
}

impl ServerSession {
    pub(crate) fn new(config: &Config) -> ServerSession {
        ServerSession {
            id: None,
            call: None,
            called_at: 0,
            writes: VecDeque::new(),
            proposed: 0,
            proposed_max: usize::MAX,
            next_seq: 1,
            next_arrival: 0,
            attempt: 0,
            has_priority: false,
            bytes: 0,
            active_at: 0,
            retry_timeout: RetryTimeout::new(config),
            retries: 0,
            request_timeout_ticks: config.request_timeout_ticks,
            abandoned: BTreeMap::new(),
        }
    }

    pub(crate) fn id(&self) -> Option<SessionId> {
        self.id
    }

    pub(crate) fn len(&self) -> usize {
        self.writes.len()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn arrivals(&self) -> Range<u64> {
        self.writes.front().map_or(self.next_arrival, |write| write.arrival)..self.next_arrival
    }

    pub(crate) fn newest(&self, arrival: u64) -> Option<&Command> {
        self.writes.back().filter(|write| write.arrival == arrival).map(|write| &write.command)
    }

    /// Whether the session should be opened, or kept alive because it has been idle.
    pub(crate) fn needs_call(&self, now: u64, idle_ticks_max: u64) -> bool {
        let idle = now >= self.active_at.max(self.called_at) + idle_ticks_max;
        self.call.is_none() && (self.id.is_none() || idle)
    }

    /// Returns the proposal that opens the session or keeps it alive. `random` becomes part of the
    /// session's id.
    pub(crate) fn start_call(&mut self, call: CallId, random: u64, now: u64) -> Proposal {
        self.call = Some(call);
        self.called_at = now;
        let kind = SessionKind::Server;
        match self.id {
            None => Proposal::Open { call, kind, random },
            Some(session) => Proposal::KeepAlive { call, kind, session },
        }
    }

    pub(crate) fn is_pending_call(&self, call: CallId) -> bool {
        self.call == Some(call)
    }

    pub(crate) fn on_call_outcome(&mut self, outcome: &Outcome, now: u64, answers: &mut Answers) {
        self.call = None;
        match outcome {
            Outcome::Opened(session) => {
                self.id = Some(*session);
                self.next_seq = 1;
                self.abandoned.clear();
                self.attempt = 0;
                self.proposed = 0;
                self.active_at = now;
            }
            Outcome::Refused(Refusal::SessionUnknown) => self.on_session_lost(answers),
            _ => {}
        }
    }

    pub(crate) fn push(
        &mut self,
        ticket: Ticket,
        sender: Sender,
        write_id: Option<WriteId>,
        guard: Guard,
        command: Command,
        deadline: u64,
    ) {
        let bytes = command.bytes();
        self.bytes += bytes;
        self.writes.push_back(Write {
            seq: 0,
            arrival: self.next_arrival,
            sender,
            write_id,
            guard,
            command,
            waiter: Waiter::new(ticket, bytes, deadline),
        });
        self.next_arrival += 1;
    }

    /// Sets whether a write waits for its outcome beyond its deadline, once it's proposed.
    pub(crate) fn set_needs_outcome(&mut self, ticket: Ticket, needs_outcome: bool) {
        if let Some(write) = self.writes.iter_mut().rfind(|write| write.waiter.ticket() == ticket) {
            write.waiter.set_needs_outcome(needs_outcome);
        }
    }

    /// Whether the next proposals go into a priority entry.
    pub(crate) fn has_priority(&self) -> bool {
        self.has_priority
    }

    /// Returns the next proposals of the present attempt, in order and with their users. There are
    /// none without a session.
    pub(crate) fn unproposed(
        &mut self,
        step_limits: &StepLimits,
        now: u64,
    ) -> impl Iterator<Item = (Proposal, Principal)> {
        let session = self.id;
        let from = if session.is_some() { self.proposed } else { self.writes.len() };
        let due = from..self.writes.len().min(self.proposed_max).max(from);
        for write in self.writes.range_mut(due.clone()).filter(|write| write.seq == 0) {
            write.seq = self.next_seq;
            self.next_seq += 1;
        }
        let ack = Seq(self.writes.front().map_or(0, |write| write.seq));
        let attempt = self.attempt;
        self.writes.range(due).map(move |write| {
            let proposal = Proposal::Server {
                session: session.expect("without a session, there are no proposals"),
                seq: Seq(write.seq),
                ack,
                attempt,
                guard: write.guard,
                step_limit: step_limits.choose(write.sender, &write.command, now),
                write_id: write.write_id,
                command: write.command.clone(),
            };
            (proposal, write.sender.user)
        })
    }

    pub(crate) fn mark_proposed(&mut self, count: usize, now: u64) {
        for write in self.writes.range_mut(self.proposed..self.proposed + count) {
            write.waiter.on_proposed(now);
        }
        self.proposed += count;
        if count > 0 {
            self.active_at = now;
            self.has_priority = false;
        }
    }

    /// Starts another attempt, because the leader changed or a proposal was lost.
    pub(crate) fn propose_again(&mut self, now: u64) {
        if self.proposed > 0 {
            self.attempt += 1;
            self.proposed = 0;
            self.active_at = now;
        }
    }

    /// Shrinks the window for the attempt that follows a reconnect. That attempt ignores the gaps
    /// in the present one, so a flapping link would otherwise log all writes again each time.
    pub(crate) fn on_leader_reconnected(&mut self) {
        if self.proposed > 0 {
            self.proposed_max = self.halved_window();
        }
    }

    fn halved_window(&self) -> usize {
        self.proposed.div_ceil(2).max(1)
    }

    /// Starts another attempt if there has been no outcome for too long.
    pub(crate) fn retry(&mut self, now: u64) {
        if self.proposed > 0 && now >= self.active_at + self.retry_timeout.ticks(self.retries) {
            self.retries += 1;
            self.propose_again(now);
        }
    }

    pub(crate) fn on_outcome(&mut self, seq: Seq, outcome: Outcome, now: u64, answers: &mut Answers) {
        let Some(at) = self.position(seq) else { return };
        match outcome {
            Outcome::Reply(reply) => answers.push(self.finish(at, now).executed(reply)),
            // An earlier write is missing, or this one was skipped. A gap in an older attempt says
            // nothing about the present attempt.
            Outcome::Refused(Refusal::Gap { attempt }) => {
                if attempt == self.attempt {
                    self.has_priority = at == 0;
                    self.proposed_max = self.halved_window();
                    self.propose_again(now);
                }
            }
            Outcome::Refused(Refusal::SessionUnknown) => self.on_session_lost(answers),
            // An earlier copy of the write was executed. The outcome hasn't arrived, so a snapshot
            // must have replaced the log entry.
            Outcome::Refused(Refusal::Stale) => answers.push(self.finish(at, now).missed()),
            Outcome::Refused(refusal) => answers.push(self.finish(at, now).refused(refusal)),
            // This session has accepted the write only now, so no earlier copy has run unseen.
            Outcome::IdRefused(refusal) => answers.push(self.finish(at, now).not_executed(refusal)),
            Outcome::Opened(_) | Outcome::Done => {
                panic!("a write has a reply or a refusal, not {outcome:?}")
            }
        }
    }

    /// Returns the origin of a proposed write, and its waiter unless it has timed out.
    pub(crate) fn origin(&self, session: SessionId, seq: Seq) -> Option<(Origin, Option<Waiter>)> {
        if self.id != Some(session) {
            return None;
        }
        match self.position(seq).map(|at| &self.writes[at]) {
            Some(write) => Some((write.origin(self.request_timeout_ticks)?, Some(write.waiter))),
            None => Some((*self.abandoned.get(&seq.0)?, None)),
        }
    }

    /// Returns the user who sent a proposed write, even if the write has timed out.
    pub(crate) fn user(&self, session: SessionId, seq: Seq) -> Option<Principal> {
        if self.id != Some(session) {
            return None;
        }
        match self.position(seq) {
            Some(at) => Some(self.writes[at].sender.user),
            None => self.abandoned.get(&seq.0).map(Origin::user),
        }
    }

    pub(crate) fn sender(&self, seq: Seq) -> Option<Sender> {
        Some(self.writes[self.position(seq)?].sender)
    }

    fn position(&self, seq: Seq) -> Option<usize> {
        // The numbers are consecutive, unless a write has ended out of order.
        let distance = seq.0.wrapping_sub(self.writes.front()?.seq) as usize;
        let at = match self.writes.get(distance) {
            Some(write) if write.seq == seq.0 => distance,
            _ => self.writes.partition_point(|write| write.seq != 0 && write.seq < seq.0),
        };
        self.writes.get(at).filter(|write| write.seq == seq.0).map(|_| at)
    }

    fn finish(&mut self, at: usize, now: u64) -> Waiter {
        let waiter = self.remove(at);
        self.active_at = now;
        self.retries = 0;
        self.proposed_max = self.proposed_max.saturating_add(1);
        self.retry_timeout.on_outcome(waiter.latency(now));
        waiter
    }

    fn remove(&mut self, at: usize) -> Waiter {
        let write = self.writes.remove(at).expect("the caller found a write there");
        self.bytes -= write.waiter.bytes();
        self.proposed -= usize::from(at < self.proposed);
        write.waiter
    }

    /// Handles the loss of an expired session. The waiting writes continue in the next session,
    /// except for those that may have been executed already.
    fn on_session_lost(&mut self, answers: &mut Answers) {
        self.id = None;
        self.proposed = 0;
        for mut write in std::mem::take(&mut self.writes) {
            if let Some(answer) = write.waiter.on_session_lost() {
                self.bytes -= write.waiter.bytes();
                answers.push(answer);
            } else {
                self.writes.push_back(Write { seq: 0, ..write });
            }
        }
    }

    /// Proposes all writes again, because a snapshot may have replaced the entries that contain
    /// them.
    pub(crate) fn on_snapshot_installed(&mut self, now: u64) {
        self.writes.iter_mut().for_each(|write| write.waiter.on_snapshot_installed());
        self.propose_again(now);
    }

    /// Leaves the session, because this member has moved to another log. The old log may still
    /// execute the proposed writes, so their outcomes are unknown.
    pub(crate) fn start_over(&mut self, answers: &mut Answers) {
        self.writes.iter_mut().for_each(|write| write.waiter.on_snapshot_installed());
        self.on_session_lost(answers);
    }

    /// Answers the writes that can't wait any longer. Later proposals acknowledge the numbers of
    /// these writes, so the state machine accepts the gap, and never executes these writes later.
    ///
    /// Deadlines aren't in order, because a read from `Input::ReadsUndecided` keeps its original
    /// deadline.
    pub(crate) fn give_up(&mut self, why: GiveUp, answers: &mut Answers) {
        let mut proposed = std::mem::take(&mut self.proposed);
        self.writes.retain(|write @ Write { waiter, .. }| {
            let ends = waiter.must_end(why);
            let was_proposed = proposed > 0;
            proposed = proposed.saturating_sub(1);
            if ends {
                self.bytes -= waiter.bytes();
                answers.push(waiter.give_up(why));
                if waiter.may_be_in_log()
                    && let Some(origin) = write.origin(self.request_timeout_ticks)
                {
                    self.abandoned.insert(write.seq, origin);
                }
            }
            self.proposed += usize::from(was_proposed && !ends);
            !ends
        });
        while self.abandoned.len() > ABANDONED_MAX {
            self.abandoned.pop_first();
        }
    }
}

#[cfg(test)]
mod tests;
