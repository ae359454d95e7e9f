//! The path of a client's request: it waits, becomes a proposal in the leader's log, and gets its
//! answer once the state machine has executed it.

use pontoon_kv::{
    CallId, Change, ClusterId, Command, Guard, Index, Outcome, Proposal, Proposer, Refusal, SessionKind,
    WaitKey, WriteKind,
};
use raft::eraftpb;

use super::{Replica, mix};
use crate::{
    Message, MessageKind, convert, empty_entries,
    io::{Answer, NotExecuted, Outage, Read, Request, Ticket},
    requests::Payloads,
};

impl Replica {
    /// Whether the replica has room for this request. If not, it would answer the request as not
    /// executed.
    pub fn has_room(&self, request: &Request) -> bool {
        let bytes = request.command().map_or(0, Command::bytes);
        let waiting_bytes = self.server_session.bytes();
        let bytes_max = self.config.waiting_bytes_max;
        // `value-bytes-max` may permit a request that is larger than this limit.
        self.waiting() < self.config.waiting_max && waiting_bytes + bytes.min(bytes_max / 2) <= bytes_max
    }

    /// Whether a new request would probably time out, because the state machine is behind. Requests
    /// that have timed out stay in the log. If clients could repeat them now, the state machine
    /// might never catch up.
    fn applies_late(&self) -> bool {
        self.apply_lag.ticks(self.now) > self.config.request_timeout_ticks / 2
    }

    pub(super) fn on_request(&mut self, ticket: Ticket, request: Request) {
        self.monitor.on_request();
        if self.stopping {
            self.answers.push((ticket, Answer::NotExecuted(NotExecuted::Stopping)));
            return;
        }
        // A member that is cut off may find a leader before the request's deadline.
        if let Some(outage @ (Outage::Removed | Outage::DiskFull)) = self.outage() {
            self.answers.push((ticket, Answer::NotExecuted(NotExecuted::OutOfService(outage))));
            return;
        }
        if self.members.metadata.is_rejoining && uses_metadata(&request) {
            self.answers.push((ticket, Answer::NotExecuted(NotExecuted::Rejoining)));
            return;
        }
        if !self.has_room(&request) || self.applies_late() {
            self.answers.push((ticket, Answer::NotExecuted(NotExecuted::Busy)));
            return;
        }
        let bytes = request.command().map_or(0, Command::bytes);
        let deadline = self.now + self.config.request_timeout_ticks;
        let proposal = match request {
            Request::Plain(command) if command.is_read() => {
                return self.read_index.reads.push(ticket, command, deadline);
            }
            Request::WithId(write_id, command)
                if write_id.kind == WriteKind::Unordered && command.is_read() =>
            {
                return self.read_index.reads.push(ticket, command, deadline);
            }
            Request::LocalRead(command) if self.leader().is_some() => {
                let committed = Index(self.raft.raft.raft_log.committed);
                return self.read_index.reads.push_at(committed, Read { ticket, command, deadline });
            }
            Request::LocalRead(command) => return self.read_index.reads.push(ticket, command, deadline),
            Request::Plain(command) | Request::LoggedRead(command) => {
                return self.server_session.push(ticket, None, Guard::None, command, bytes, deadline);
            }
            Request::Guarded(guard, command) => {
                return self.server_session.push(ticket, None, guard, command, bytes, deadline);
            }
            Request::WithId(write_id, command) => {
                let guard = if command.is_read() { Guard::Trial } else { Guard::None };
                return self.server_session.push(ticket, Some(*write_id), guard, command, bytes, deadline);
            }
            // A removed member gets no more entries, so it wouldn't learn the outcome.
            Request::Take(_) if self.may_miss_entries() => {
                let refusal = NotExecuted::OutOfService(Outage::Removed);
                return self.answers.push((ticket, Answer::NotExecuted(refusal)));
            }
            Request::Take(command) => {
                self.server_session.push(ticket, None, Guard::None, command, bytes, deadline);
                return self.server_session.set_needs_outcome(ticket, true);
            }
            Request::OpenSession { random, owner } => {
                Proposal::Open { call: self.call_id(), kind: SessionKind::Client(owner), random }
            }
            Request::KeepAliveSession(session, user) => {
                Proposal::KeepAlive { call: self.call_id(), kind: SessionKind::Client(user.into()), session }
            }
            Request::CloseSession(session, user) => {
                Proposal::Close { call: self.call_id(), kind: SessionKind::Client(user.into()), session }
            }
            Request::Change(change) => Proposal::Admin { call: self.call_id(), change },
            Request::AwaitShards { patience_ms } => return self.await_shards(ticket, patience_ms),
        };
        self.calls.push(ticket, proposal, deadline);
    }

    /// Proposes reads in the log, so that the clock of their log entry decides which keys have
    /// expired.
    pub(super) fn on_reads_undecided(&mut self, reads: Vec<(Ticket, Command)>) {
        for (ticket, command) in reads {
            if let Some(deadline) = self.read_index.reads.take_executing(ticket) {
                let bytes = command.bytes();
                self.server_session.push(ticket, None, Guard::None, command, bytes, deadline);
            }
        }
    }

    /// Opens the server's session as soon as there is a leader, and keeps it alive while it's idle.
    pub(super) fn maintain_server_session(&mut self) {
        if self.stopping || self.leader().is_none() {
            return;
        }
        let idle_ticks_max = self.members.limits.session_ttl_ms / 3 / self.config.tick_ms.max(1);
        if self.server_session.needs_call(self.now, idle_ticks_max) {
            let call = self.call_id();
            let random = self.random(call);
            let proposal = self.server_session.start_call(call, random, self.now);
            self.calls.push_own(proposal);
        }
    }

    /// Proposes all waiting requests, in messages of about
    /// [`append_bytes_max`](crate::Config::append_bytes_max).
    ///
    /// While a leader's disk is writing, new requests wait and share the next append. They lose no
    /// time, because the disk is busy anyway, and a batch costs little more than one request (group
    /// commit: DeWitt et al., SIGMOD 1984). If the disks of a majority are faster, the leader
    /// doesn't wait for its own disk, unless too many bytes are pending there.
    pub(super) fn propose(&mut self) {
        let disk_is_behind = self.writes.disk().pending_bytes() > self.config.uncommitted_bytes_max;
        if self.leader().is_none() || self.leads() && (self.append_in_flight() || disk_is_behind) {
            return;
        }
        // A stopped server keeps its requests, because they may be meant for the child.
        if self.new_server.pause().is_some() || self.leads() && !self.correct_clock() {
            return;
        }
        self.propose_split_step();
        while !self.is_throttled() && self.propose_batch() {}
    }

    /// Whether the log has entries that are neither durable here nor committed.
    pub(super) fn append_in_flight(&self) -> bool {
        let log = &self.raft.raft.raft_log;
        log.last_index() > log.persisted.max(log.committed)
    }

    /// Proposes one batch. Returns false if no request is left, or if raft-rs accepts none now.
    fn propose_batch(&mut self) -> bool {
        let proposer = Proposer { slow_steps: self.slow_steps, disks_full: self.is_cluster_full() };
        let mut payloads =
            Payloads::new(self.config.payload_bytes_max, self.config.append_bytes_max as usize, proposer);
        let limits = self.limits_due();
        limits.iter().for_each(|proposal| assert!(payloads.push(proposal), "there is room for the first"));
        // While the state machine is stalled, requests wait outside of the log, where they can time
        // out as not executed. Each member decides that for its own clients, so a leader never
        // holds back forwarded proposals.
        let is_stalled = self.apply_lag.is_stalled(self.now);
        let (mut calls, mut writes) = (0, 0);
        if !is_stalled {
            calls = self.calls.unproposed().take_while(|proposal| payloads.push(proposal)).count();
        }
        // While a split holds writes, the state machine would only refuse them.
        if !is_stalled && self.members.cut().is_none() {
            if self.server_session.has_priority() {
                payloads.begin_priority_entry();
            }
            writes = self.server_session.unproposed().take_while(|proposal| payloads.push(proposal)).count();
        }
        if limits.is_none() && calls + writes + self.forwarded.entries().len() == 0 {
            return false;
        }
        let mut entries = payloads.finish();
        entries.extend_from_slice(self.forwarded.entries());
        let accepted = self.hand_to_raft(entries);
        if accepted {
            if limits.is_some() {
                self.limits_term = self.raft.raft.term;
            }
            self.calls.mark_proposed(calls, self.now);
            self.server_session.mark_proposed(writes, self.now);
            self.on_forwarded_appended();
        }
        accepted
    }

    fn on_forwarded_appended(&mut self) {
        let index = Index(self.raft.raft.raft_log.last_index());
        for member in self.forwarded.members() {
            self.commit_notifier.notify_at(index, member);
        }
        for member in self.forwarded.turned_away() {
            let message = Message::new(MessageKind::ProposalsDropped, self.config.node, member);
            self.messages.push(Message { index, ..message });
        }
        self.forwarded.clear();
    }

    /// Proposes the requests that the leader has dropped again, as soon as the accepted ones have
    /// their outcomes. Earlier, copies of those would take the leader's room again. After a
    /// [timeout](crate::requests::RetryTimeout), each full queue would cost a second or more.
    pub(super) fn repeat_dropped(&mut self) {
        if self.repeat_at.take_if(|index| *index <= self.applied).is_some() {
            self.server_session.propose_again(self.now);
            self.calls.propose_again();
        }
    }

    /// Proposes entries to raft-rs. Returns false if raft-rs drops them, because leadership is
    /// being handed over or too many bytes are uncommitted.
    pub(super) fn hand_to_raft(&mut self, mut entries: Vec<eraftpb::Entry>) -> bool {
        if self.leads() {
            self.stamp(&mut entries);
        }
        let message = eraftpb::Message {
            msg_type: eraftpb::MessageType::MsgPropose,
            from: self.config.node.0,
            entries: entries.into(),
            ..eraftpb::Message::default()
        };
        self.raft.step(message).is_ok()
    }

    pub(super) fn on_applied(&mut self, index: Index, outcomes: Vec<(WaitKey, Outcome)>) {
        for (key, outcome) in outcomes {
            self.on_outcome(key, outcome);
        }
        self.applied = self.applied.max(index);
        let was_long_write = self.apply_lag.is_in_long_write();
        self.apply_lag.on_progress(self.now, self.applied);
        if was_long_write {
            // A skipped write that can't wait any longer must end before it's proposed again.
            self.time_out();
        }
        if !self.new_server.has_left() {
            self.apply_memberships();
            self.advance_applied();
        }
    }

    fn on_outcome(&mut self, key: WaitKey, outcome: Outcome) {
        match key {
            // A write of another server, or of a session that this server has lost.
            WaitKey::Server(session, _) if Some(session) != self.server_session.id() => {}
            // A write of this server's client.
            WaitKey::Server(_, seq) => {
                self.server_session.on_outcome(seq, outcome, self.now, &mut self.answers);
            }
            // This server's session was opened or kept alive.
            WaitKey::Call(call) if self.server_session.is_pending_call(call) => {
                self.calls.on_outcome(call, &outcome, self.now, &mut self.answers);
                self.server_session.on_call_outcome(&outcome, self.now, &mut self.answers);
            }
            // A split holds the call. The split may have ended in the same batch of entries.
            WaitKey::Call(call) if outcome == Outcome::Refused(Refusal::Held) => {
                if self.members.cut().is_none() && self.has_proposed(call) {
                    self.calls.propose_again();
                }
            }
            // Any other call, of this server or another one.
            WaitKey::Call(call) => {
                let waited = self.calls.on_outcome(call, &outcome, self.now, &mut self.answers);
                if let Outcome::Opened(session) = outcome
                    && !waited
                    && self.has_proposed(call)
                {
                    // This session isn't needed: the client has timed out, or uses the session that
                    // an earlier copy of the call has opened.
                    let call = self.call_id();
                    self.calls.push_own(Proposal::Close { call, kind: SessionKind::Server, session });
                }
            }
        }
    }

    /// On a leader, appends an [empty entry](empty_entries) if one is due at this tick.
    pub(super) fn append_empty_entry(&mut self) {
        let (last, uptime_ms) = (Index(self.raft.raft.raft_log.last_index()), self.clock.uptime_ms());
        let is_turn = self.now.is_multiple_of((empty_entries::INTERVAL_MS / self.config.tick_ms).max(1));
        // Under a quota, the log may be at rest although proposals wait.
        let is_idle = self.leads() && self.applied == last && !self.is_throttled();
        let appends = is_turn && is_idle && self.empty_entries.is_due(self.clock.now(), uptime_ms);
        if appends && self.hand_to_raft(vec![eraftpb::Entry::default()]) {
            self.empty_entries.on_appended(Index(last.0 + 1), uptime_ms);
        }
    }

    /// Returns the first proposal of a leader of a new cluster, which gives the cluster its id and
    /// first settings. The state machine ignores it if an earlier leader's proposal is in the log.
    fn limits_due(&mut self) -> Option<Proposal> {
        if !self.leads() || self.limits_term == self.raft.raft.term || self.members.cluster.id.is_some() {
            return None;
        }
        let call = self.call_id();
        let change =
            Change::Initialize { id: ClusterId(self.random(call)), settings: self.config.limits.settings() };
        Some(Proposal::Admin { call, change })
    }

    /// Returns random bits for an id. The seed is secret, so clients can't guess them.
    fn random(&self, call: CallId) -> u64 {
        mix(self.config.seed ^ mix(call.nonce))
    }

    /// Writes the cluster clock into entries. Only a leader does that, when it appends them.
    pub(super) fn stamp(&self, entries: &mut [eraftpb::Entry]) {
        let clock = convert::clock_bytes(self.clock.now());
        for entry in entries {
            entry.context = clock.clone();
        }
    }
}

/// Whether a request relies on the users, functions or settings. Servers must be able to join and
/// to pass their probes without them.
#[cold]
fn uses_metadata(request: &Request) -> bool {
    request.defines() || request.command().is_some_and(|command| *command != Command::barrier())
}
