//! The life of a client request: it's queued, proposed to the leader's log, and answered once the
//! state machine has executed it.

use pontoon_kv::{Command, Guard, Index, Outcome, Proposal, Refusal, SessionKind, WaitKey, WriteKind};
use raft::eraftpb;

use super::{Replica, withdrawals::is_report};
use crate::{
    Message, MessageKind, Overload, convert,
    io::{Answer, NotExecuted, Outage, Read, Request, Sender, Ticket},
    requests::Eligible,
};

/// Number of changes to members, users or settings that may wait even on an overloaded server, so
/// that an operator's remedy gets through.
const RESERVED_CHANGES: usize = 16;

impl Replica {
    /// Whether the replica has room for this request. If not, it would answer the request as not
    /// executed.
    pub fn has_room(&self, request: &Request) -> bool {
        let bytes = request.command().map_or(0, Command::bytes);
        let waiting_bytes = self.requests.bytes();
        let bytes_max = self.config.waiting_bytes_max;
        // `value-bytes-max` may permit a request that is larger than this limit.
        self.waiting() < self.config.waiting_max && waiting_bytes + bytes.min(bytes_max / 2) <= bytes_max
            || self.has_reserve_for(request)
    }

    #[cold]
    fn has_reserve_for(&self, request: &Request) -> bool {
        matches!(request, Request::Change(_)) && self.requests.awaited_changes() < RESERVED_CHANGES
    }

    /// Whether a new request would probably time out, because the state machine is behind. Requests
    /// that have timed out stay in the log. If clients could repeat them now, the state machine
    /// might never catch up.
    fn applies_late(&self) -> bool {
        self.apply_lag.ticks(self.now) > self.config.request_timeout_ticks / 2
    }

    pub(super) fn on_request(&mut self, ticket: Ticket, sender: Sender, request: Request) {
        self.monitor.on_request();
        if self.requested_at != Some(self.now) && uses_data(&request) {
            self.requested_at = Some(self.now);
        }
        if self.requests.is_stopping() && !is_report(&request) {
            self.answers.push((ticket, Answer::NotExecuted(NotExecuted::Stopping)));
            return;
        }
        let prevents = |outage: &Outage| match outage {
            // The member may find a leader before the request's deadline.
            Outage::CutOff => false,
            Outage::Outvoted => uses_data(&request),
            Outage::Removed | Outage::DiskFull | Outage::Superseded => true,
        };
        if let Some(outage) = self.outage().filter(prevents) {
            self.answers.push((ticket, Answer::NotExecuted(NotExecuted::OutOfService(outage))));
            return;
        }
        if self.members.metadata.is_rejoining && uses_metadata(&request) {
            self.answers.push((ticket, Answer::NotExecuted(NotExecuted::Rejoining)));
            return;
        }
        if !self.has_room(&request) {
            self.answers.push((ticket, Answer::NotExecuted(NotExecuted::Busy(Overload::PendingRequests))));
            return;
        }
        if self.applies_late() && !self.has_reserve_for(&request) {
            self.answers.push((ticket, Answer::NotExecuted(NotExecuted::Busy(self.apply_lag.overload()))));
            return;
        }
        if !self.requests.forwarded().entries().is_empty() {
            self.append_before(&request);
        }
        if let Err(refusal) = self.queue_request(ticket, sender, request) {
            self.answers.push((ticket, Answer::NotExecuted(NotExecuted::Refused(refusal))));
        }
    }

    /// An append begins with the leader's own requests, so a logged read would overtake the
    /// forwarded writes that are waiting for it. Those of the read's keys get an earlier append.
    fn append_before(&mut self, request: &Request) {
        let (read, eligible) = match request {
            Request::LoggedRead(command) | Request::Guarded(Guard::Trial, command) => {
                (command, Eligible::CallsAndWrites)
            }
            Request::WithId(_, command) if command.is_read() && !request.is_once() => {
                (command, Eligible::CallsAndWrites)
            }
            // The start of the chain must wait for the rest, to share its entry.
            Request::Guarded(Guard::Chained, command) if command.is_read() => (command, Eligible::Calls),
            _ => return,
        };
        if !self.new_server.has_left() && self.read_index.follows_forwarded_write(read, &self.raft) {
            self.propose_now(eligible);
        }
    }

    #[inline]
    fn queue_request(&mut self, ticket: Ticket, sender: Sender, request: Request) -> Result<(), Refusal> {
        let deadline = self.now + self.config.request_timeout_ticks;
        let may_overtake = matches!(request, Request::UnorderedRead { .. });
        let connection = sender.connection;
        let read = |command| Read { may_overtake, connection, ..Read::new(ticket, command, deadline) };
        let number = self.requests.command_numbers().end;
        let committed = Index(self.raft.raft.raft_log.committed);
        match request {
            Request::Plain(command) if command.is_read() => self.read_index.push_behind_writes(read(command)),
            Request::WithId(write_id, command)
                if write_id.kind == WriteKind::Unordered && command.is_read() =>
            {
                self.read_index.push_behind_writes(read(command));
            }
            Request::UnorderedRead { command, is_recent: false } => {
                self.read_index.push_behind_writes(read(command));
            }
            Request::ReadIndex => self.read_index.reads.push_index_only(read(Command::barrier())),
            Request::LocalRead(command) if self.leader().is_some() => {
                self.read_index.reads.push_at(committed, read(command));
            }
            Request::LocalRead(command) | Request::BlockedRead(command) => {
                self.read_index.reads.push(read(command));
            }
            Request::RecentRead(command) | Request::UnorderedRead { command, is_recent: true } => {
                self.read_index.reads.push_recent(committed, read(command));
            }
            Request::Plain(command) | Request::LoggedRead(command) => {
                self.requests.push_command(ticket, sender, None, Guard::None, command, deadline)?;
            }
            Request::Guarded(guard, command) => {
                self.requests.push_command(ticket, sender, None, guard, command, deadline)?;
            }
            Request::WithId(write_id, command) => {
                let guard = if command.is_read() { Guard::Trial } else { Guard::None };
                self.requests.push_command(ticket, sender, Some(*write_id), guard, command, deadline)?;
            }
            // A removed member gets no more entries, so it wouldn't learn the outcome.
            Request::Take(_) if self.may_miss_entries() => {
                let refusal = NotExecuted::OutOfService(Outage::Removed);
                self.answers.push((ticket, Answer::NotExecuted(refusal)));
            }
            Request::Take(command) => {
                self.requests.push_command(ticket, sender, None, Guard::None, command, deadline)?;
                self.requests.set_needs_outcome(ticket, true);
            }
            Request::OpenSession { random, owner } => {
                let kind = SessionKind::Client(owner);
                self.requests.push_call(ticket, deadline, |call| Proposal::Open { call, kind, random })?;
            }
            Request::KeepAliveSession(session, user) => {
                let kind = SessionKind::Client(user.into());
                self.requests.push_call(ticket, deadline, |call| Proposal::KeepAlive {
                    call,
                    kind,
                    session,
                })?;
            }
            Request::CloseSession(session, user) => {
                let kind = SessionKind::Client(user.into());
                self.requests.push_call(ticket, deadline, |call| Proposal::Close { call, kind, session })?;
            }
            Request::Change(change) => {
                self.requests.push_call(ticket, deadline, |call| Proposal::Admin { call, change })?;
            }
            Request::AwaitShards { patience_ms } => self.await_shards(ticket, patience_ms),
        }
        if let Some(command) = self.requests.newest_command(number) {
            self.read_index.on_own_write(number, command, &self.raft);
        }
        Ok(())
    }

    /// Opens the server's session as soon as there is a leader, and keeps it alive while it's idle.
    pub(super) fn maintain_server_session(&mut self) {
        if self.requests.is_stopping() || self.leader().is_none() {
            return;
        }
        let idle_ticks_max = self.members.limits.session_ttl_ms / 3 / self.config.tick_ms.max(1);
        let disks_full = self.members.limits.level.rules().search && self.is_cluster_full();
        self.requests.maintain_session(self.now, idle_ticks_max, disks_full);
    }

    /// Proposes all waiting requests, in messages of about
    /// [`append_bytes_max`](crate::Config::append_bytes_max).
    ///
    /// While a leader's disk is writing, new requests wait and share the next append. They lose no
    /// time, because the disk is busy anyway, and a batch costs little more than one request (group
    /// commit: DeWitt et al., SIGMOD 1984). If the disks of a majority are faster, the leader
    /// doesn't wait for its own disk, unless too many bytes are pending there.
    pub(super) fn propose(&mut self) {
        if !(self.leads() && self.append_in_flight()) {
            self.propose_now(Eligible::CallsAndWrites);
        }
    }

    fn propose_now(&mut self, wanted: Eligible) {
        let disk_is_behind = self.writes.disk().pending_bytes() > self.config.uncommitted_bytes_max;
        if self.leader().is_none() || self.leads() && disk_is_behind {
            return;
        }
        // A stopped server keeps its requests, because they may be meant for the child.
        if self.new_server.pause().is_some() || self.leads() && !self.correct_clock() {
            return;
        }
        self.propose_split_step();
        let before = self.last_index();
        while !self.is_throttled() && self.propose_batch(wanted) {}
        self.append_expiry_slice(before);
    }

    /// Whether the log has entries that are neither durable here nor committed.
    pub(super) fn append_in_flight(&self) -> bool {
        let log = &self.raft.raft.raft_log;
        log.last_index() > log.persisted.max(log.committed)
    }

    /// Proposes one batch. Returns false if no request is left, or if raft-rs accepts none now.
    fn propose_batch(&mut self, wanted: Eligible) -> bool {
        let eligible = if self.apply_lag.is_stalled(self.now) {
            // Requests wait outside the log, where they can time out as not executed. Each member
            // decides this for its own clients, so a leader never holds back forwarded proposals.
            if self.requests.awaited_changes() > 0 { Eligible::Calls } else { Eligible::Nothing }
        } else if self.members.cut().is_some() {
            // While a split holds writes, the state machine would only refuse them.
            Eligible::Calls
        } else {
            wanted
        };
        let bootstrap_term =
            (self.leads() && self.members.cluster.id.is_none()).then_some(self.raft.raft.term);
        let disk_space = self.cluster_space();
        let next = self.requests.next_batch(&self.config, eligible, disk_space, bootstrap_term, self.now);
        let Some((entries, batch)) = next else { return false };
        let accepted = self.hand_to_raft(entries);
        if accepted {
            self.on_forwarded_appended();
            self.requests.on_accepted(batch, self.now);
        }
        accepted
    }

    fn on_forwarded_appended(&mut self) {
        let index = Index(self.raft.raft.raft_log.last_index());
        for member in self.requests.forwarded().members() {
            self.commit_notifier.notify_at(index, member);
        }
        for member in self.requests.forwarded().turned_away() {
            let message = Message::new(MessageKind::ProposalsDropped, self.config.node, member);
            self.messages.push(Message { index, ..message });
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
            if matches!(outcome, Outcome::IdRefused(Refusal::Deferred))
                && let Some(sender) = self.requests.sender_of(key)
            {
                self.read_index.reads.on_deferred(sender.connection);
            }
            self.requests.on_outcome(key, outcome, &self.members, self.now, &mut self.answers);
        }
        self.requests.hold_errors(&mut self.answers);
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

    /// Writes the cluster clock into entries. Only a leader does that, when it appends them.
    pub(super) fn stamp(&self, entries: &mut [eraftpb::Entry]) {
        let clock = convert::clock_bytes(self.clock.now());
        for entry in entries {
            entry.context = clock.clone();
        }
    }
}

/// Whether a request depends on the cluster metadata. Servers must be able to join and pass their
/// probes without it.
#[cold]
fn uses_metadata(request: &Request) -> bool {
    request.changes_metadata() || uses_data(request)
}

/// Whether the request depends on the data, instead of only waiting for this member to catch up. A
/// read index does, because it begins a subscription.
pub(super) fn uses_data(request: &Request) -> bool {
    matches!(request, Request::ReadIndex)
        || request.command().is_some_and(|command| *command != Command::barrier())
}
