//! Handlers for inputs other than requests.

use pontoon_kv::{
    Index, NodeId, Term,
    mutants::{Mutant, planted},
};
use raft::{SnapshotStatus, StateRole, eraftpb::EntryType};

use super::Replica;
use crate::{
    Message, MessageKind, SnapshotMeta, convert,
    io::{Answer, LogRead, NotExecuted, Outage, Output},
    requests::GiveUp,
};

impl Replica {
    pub(super) fn on_tick(&mut self) {
        let is_idle = self.is_idle();
        self.now += 1;
        if !self.is_installing_snapshot() && !self.would_lead_too_early() && !self.is_election_on_hold() {
            self.raft.tick();
            self.send_extra_heartbeats(is_idle);
        }
        self.read_index.on_tick(&mut self.raft, self.now);
        let committed = self.new_server.pause().unwrap_or(Index(self.raft.raft.raft_log.committed));
        self.apply_batch.on_tick();
        self.apply_lag.on_tick(self.now, committed, self.applied);
        self.check_health(is_idle);
        self.leave_again();
        self.tick_cleanup();
        self.check_members();
        self.check_standbys();
        self.tick_split();
        self.gossip_if_due();
        // Only forwarded proposals can be lost, because a leader's are in its own log. During a
        // long write, a missing outcome doesn't indicate a loss.
        if !self.leads() && !self.apply_lag.is_in_long_write() {
            self.requests.retry(self.now);
        }
        self.leadership.on_tick(self.leads(), self.leader(), self.now);
        self.requests.step_limits.on_tick(self.now);
        self.time_out();
        self.release_old_views();
    }

    /// Answers the requests whose deadline has come.
    pub(super) fn time_out(&mut self) {
        let first = self.answers.len();
        let now = self.last_due_deadline();
        // The requests behind a long write get a whole request timeout after it, because the state
        // machine may skip them, and then they have to be proposed again.
        self.give_up(
            match self.apply_lag.had_long_write_within(self.config.request_timeout_ticks, self.now) {
                true => GiveUp::LongWrite { now, proposed: self.apply_lag.last_exhausted_deadline() },
                false => GiveUp::TimedOut { now },
            },
        );
        if self.leader().is_none() {
            return;
        }
        // There is a leader, so the lack of a quorum isn't why these requests timed out.
        let cause = if self.apply_lag.is_stalled(self.now) {
            NotExecuted::Busy(self.apply_lag.overload())
        } else {
            NotExecuted::TimedOut
        };
        for (_, answer) in &mut self.answers[first..] {
            if *answer == Answer::NotExecuted(NotExecuted::NoMajority) {
                *answer = Answer::NotExecuted(cause.clone());
            }
        }
    }

    /// Hands leadership over again if this server is stopping and still leads: the successor may
    /// have failed.
    fn leave_again(&mut self) {
        if self.requests.is_stopping()
            && self.leads()
            && self.now.is_multiple_of(self.config.election_ticks.into())
        {
            self.hand_over();
        }
    }

    fn release_old_views(&mut self) {
        for to in self.views.take_old(self.now) {
            self.raft.mut_store().snapshot_done(to);
            self.outputs.push(Output::ReleaseSnapshot { to });
        }
    }

    pub(super) fn on_unreachable(&mut self, member: NodeId) {
        self.raft.report_unreachable(member.0);
        self.read_index.release_withheld(&mut self.raft);
    }

    /// Resends forwarded proposals after reconnecting to the leader. Heartbeats use a separate
    /// connection, so this member may have learned of its leader before it could send proposals.
    pub(super) fn on_reconnected(&mut self, member: NodeId) {
        if self.leader() == Some(member) {
            self.requests.on_leader_reconnected(self.applied);
        }
    }

    /// Passes a message to its handler, mostly raft-rs. Raft tolerates lost messages, so a message
    /// that can't be handled now is dropped, and its sender repeats it.
    pub(super) fn on_message(&mut self, message: Message) {
        let is_other = message.to != self.config.node || message.kind == MessageKind::ClientQuery;
        if is_other || self.new_server.drops(message.kind) {
            return;
        }
        self.stopped.remove(&message.from);
        if message.kind.is_bulk() {
            self.monitor.on_bulk(&message);
        }
        match message.kind {
            MessageKind::Probe => self.on_probe(&message),
            MessageKind::ProbeResponse => self.monitor.on_response(message),
            _ => self.on_raft_message(message),
        }
    }

    fn on_raft_message(&mut self, message: Message) {
        // In a `TransferLeader`, `from` is the member that should lead, not the sender.
        if message.kind != MessageKind::TransferLeader {
            self.leadership.on_heard(message.from, self.now);
        }
        let is_own_term = matches!(self.raft.raft.state, StateRole::Candidate | StateRole::Leader);
        self.clock.on_message(&message, is_own_term.then_some(Term(self.raft.raft.term)));
        match message.kind {
            // A member that is installing a snapshot must not campaign.
            MessageKind::TimeoutNow if self.is_installing_snapshot() || self.would_lead_too_early() => return,
            MessageKind::Snapshot if self.writes.is_installing() => return,
            MessageKind::Snapshot => {
                self.snapshot_sender = Some(message.from);
                self.step_raft(message);
            }
            // The disk is too far behind.
            MessageKind::Append if self.writes.disk().pending_bytes() > self.config.unwritten_bytes_max => {
                return;
            }
            // The others can commit without this disk.
            MessageKind::Append if self.drops_entries() => return,
            // The sender believes that this member leads. It will ask the next leader.
            MessageKind::Propose | MessageKind::ReadIndex | MessageKind::TransferLeader if !self.leads() => {
                return;
            }
            // Forwarded proposals wait for the leader's next append.
            MessageKind::Propose => {
                self.read_index.on_forwarded_writes(&message, &self.raft);
                let from = message.from;
                let mut entries = convert::message_to_raft(message).entries;
                // Only the leader itself proposes a membership.
                entries.retain(|entry| entry.entry_type == EntryType::EntryNormal);
                return self.requests.push_forwarded(from, entries);
            }
            // The leader had no room. A single retry covers all such messages so far.
            MessageKind::ProposalsDropped => return self.requests.on_dropped(message.index),
            // A follower asks for a read index.
            MessageKind::ReadIndex => {
                self.on_synced_report(&message);
                let answer = self.read_index.on_read_index_request(
                    message,
                    self.clock.now(),
                    self.floor(),
                    &self.raft,
                    &mut self.commit_notifier,
                );
                return self.send_read_indexes(answer);
            }
            MessageKind::ReadIndexResponse => {
                if message.read_floor > Index(0) {
                    self.announcements.on_received(message.term, message.read_floor);
                }
                self.read_index.on_read_index_response(&message);
                self.step_raft(message);
            }
            // The leader's disk has the log up to this index.
            MessageKind::Synced => return self.announcements.on_received(message.term, message.index),
            // Another initial member confirms that it has no data either.
            MessageKind::RequestPreVoteResponse if !message.reject && self.is_bootstrapping() => {
                return self.on_first_pre_vote(message);
            }
            MessageKind::Heartbeat => {
                self.disk_space.on_heartbeat(message.disk_space);
                self.step_raft(message);
            }
            MessageKind::HeartbeatResponse => {
                self.on_synced_report(&message);
                self.read_index.on_heartbeat_response(&message);
                self.commit_notifier.set_listening(message.from, message.listens);
                self.disk_space.on_response(message.from, message.disk_space);
                self.step_heartbeat_response(message);
            }
            MessageKind::AppendResponse => self.step_append_response(message),
            _ => self.step_raft(message),
        }
        if planted(Mutant::CountsOlderTerms) {
            self.commit_older_terms();
        }
        if planted(Mutant::NewVotersCommit) {
            self.commit_with_new_voters();
        }
    }

    /// Whether a received snapshot is being installed, or the log that continues it isn't durable
    /// yet. Until then, this member must not campaign: raft-rs would look for entries that are
    /// gone, and panic.
    fn is_installing_snapshot(&self) -> bool {
        self.raft.raft.raft_log.applied < self.raft.store().trimmed().0
    }

    /// Whether this member could elect itself before its own log is durable, which would make
    /// raft-rs panic. That's possible when all other voters have just been removed, and this
    /// member's disk is slow.
    pub(super) fn would_lead_too_early(&self) -> bool {
        let raft = &self.raft.raft;
        !self.leads() && raft.prs().is_singleton() && raft.raft_log.last_index() > raft.raft_log.persisted
    }

    /// Whether this member has no leader and a log write is pending. The election timer pauses
    /// meanwhile, or a slow disk would use up a campaign's time before any vote request was sent.
    fn is_election_on_hold(&self) -> bool {
        self.leader().is_none() && self.writes.disk().oldest_pending().is_some()
    }

    pub(super) fn on_persisted(&mut self, number: u64) {
        let released = self.writes.on_persisted(number);
        if !self.new_server.has_left() {
            self.release(released);
        }
    }

    /// Tells raft-rs which entries are applied. After a snapshot, this must wait until the log that
    /// continues the snapshot is durable.
    pub(super) fn advance_applied(&mut self) {
        let log = &self.raft.raft.raft_log;
        if log.applied < self.applied.0 && self.applied.0 <= log.committed.min(log.persisted) {
            self.raft.advance_apply_to(self.applied.0);
        }
    }

    pub(super) fn on_log_read(&mut self, read: LogRead) {
        if let Some(context) = self.raft.mut_store().fetched(read.low, read.entries) {
            self.raft.on_entries_fetched(context);
            self.raft.mut_store().drop_fetched();
        }
    }

    pub(super) fn on_snapshot_built(&mut self, to: NodeId, meta: SnapshotMeta) {
        self.raft.mut_store().snapshot_built(to, meta);
        self.views.on_pinned(to, self.now);
        if self.leads() && self.raft.raft.prs().get(to.0).is_some() {
            self.raft.raft.send_append(to.0);
        }
    }

    pub(super) fn on_snapshot_sent(&mut self, to: NodeId, ok: bool) {
        self.raft.mut_store().snapshot_done(to);
        let status = if ok { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raft.report_snapshot(to.0, status);
        if let Some(standby) = self.standbys.get_mut(&to) {
            standby.on_snapshot_ended(self.clock.uptime_ms());
        }
    }

    pub(super) fn on_snapshot_installed(&mut self, meta: &SnapshotMeta) {
        self.applied = meta.index;
        self.trim.on_durable(meta.index);
        for persist in self.writes.on_installed() {
            self.outputs.push(Output::Persist(persist));
        }
        self.requests.on_snapshot_installed(self.now);
        self.report_copy();
    }

    pub(super) fn on_stop(&mut self) {
        self.requests.stop();
        if self.leads() {
            self.hand_over();
        }
    }

    pub(super) fn on_transfer(&mut self, to: Option<NodeId>) {
        match to {
            Some(to) => self.raft.transfer_leader(to.0),
            None if self.leads() => self.hand_over(),
            None => {}
        }
    }

    /// Transfers leadership to the responsive voter with the longest log, preferring voters that
    /// are storing entries, have disk space, aren't suspects and are healthy. Outgoing voters
    /// aren't considered.
    pub(super) fn hand_over(&mut self) {
        let raft = &self.raft.raft;
        let voters = &self.membership.voters;
        let can_lead = |id: NodeId| {
            let is_responsive = self.leadership.is_responsive(id, self.now);
            id.0 != raft.id && is_responsive && voters.contains(&id)
        };
        let voters = raft.prs().iter().filter(|(id, _)| can_lead(NodeId(**id)));
        let group_view = self.group_view();
        let rank = |id: u64, matched| {
            let stores_entries = self.membership_changes.stores_entries(NodeId(id));
            let node = NodeId(id);
            let has_space = self.disk_space.has_space(node);
            (stores_entries, has_space, self.credibility(node), group_view.rank(node), matched, id)
        };
        if let Some((to, _)) = voters.max_by_key(|(id, progress)| rank(**id, progress.matched)) {
            let to = *to;
            self.raft.transfer_leader(to);
        }
    }

    pub(super) fn on_removed(&mut self) {
        self.leadership.on_removal_claimed(self.now);
        if self.is_removed() {
            self.give_up(GiveUp::OutOfService(Outage::Removed));
        }
    }

    /// Whether another member recently claimed that this server was removed, and no leader is
    /// contradicting it. The claim expires, so an impostor has no lasting effect.
    pub(super) fn is_removed(&self) -> bool {
        self.leadership.is_removal_claimed(self.now)
            && !self.leads()
            && self.leader().is_none_or(|leader| !self.leadership.is_responsive(leader, self.now))
    }

    pub(super) fn on_abandon(&mut self) {
        self.requests.stop();
        self.give_up(GiveUp::Stopping);
    }

    pub(super) fn give_up(&mut self, why: GiveUp) {
        self.requests.give_up(why, &mut self.answers);
        self.sharding.give_up(why, &self.members, &mut self.answers);
        self.read_index.reads.give_up(why, &mut self.answers);
    }
}
