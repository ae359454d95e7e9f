//! The raft-rs ready loop, which collects messages to send, entries to store and entries to apply.

use pontoon_kv::{
    Entry, Index, NodeId, Term,
    mutants::{Mutant, planted},
};
use raft::{ProgressState, eraftpb};

use super::Replica;
use crate::{
    HardState, Message, MessageKind, convert,
    io::{Output, Persist},
    log::{Follower, Released},
};

impl Replica {
    /// Handles everything that raft-rs has ready, and reacts to a change of leadership.
    pub(super) fn run_ready_loop(&mut self) {
        self.commit_announced();
        self.release_committed();
        while self.raft.has_ready() {
            self.handle_ready();
            self.release_committed();
        }
        let answers = self.read_index.end_rounds(&self.raft, self.now);
        self.send_read_indexes(answers);
        let changed = self.leadership.observe(&self.raft.raft);
        if changed {
            self.requests.propose_again(self.now);
            self.read_index.on_leader_changed(self.now);
        }
        if changed && self.leads() {
            self.begin_clock();
            self.expiry_pace.on_leading();
            self.raise_initial_level();
            self.membership_changes.on_leading(self.now);
        }
        if !self.leads() {
            // The members that sent these requests ask the next leader.
            self.requests.drop_forwarded();
            self.commit_notifier.clear();
            self.read_index.reads.clear_requests();
        }
        let settled = self.applied.min(self.writes.disk().written());
        self.raft.mut_store().shrink_window(settled.0, self.config.window_bytes_max);
    }

    /// Makes raft-rs hand out committed entries before they are on this member's own disk. The
    /// disks of a majority have them, and this one may hang.
    ///
    /// raft-rs 0.7 hands out entries up to `persisted`, so this function raises `persisted`. (Later
    /// versions have `max_apply_unpersisted_log_limit`.) The raised `persisted` doesn't count as an
    /// acknowledgement by this disk, because raft-rs uses `matched` for that. While a snapshot
    /// isn't durable yet, `persisted` stays, because no entry after the snapshot may be applied.
    fn release_committed(&mut self) {
        let trimmed = self.raft.store().trimmed().0;
        let log = &mut self.raft.raft.r.raft_log;
        let snapshot_pending = log.unstable.snapshot.is_some() || log.persisted < trimmed;
        if !snapshot_pending {
            log.persisted = log.persisted.max(log.committed.min(log.unstable.offset - 1));
        }
    }

    fn handle_ready(&mut self) {
        let mut ready = self.raft.ready();
        let number = ready.number();
        let sync = ready.must_sync();
        // raft-rs lets a leader send before it writes, because its term was durable before it asked
        // for votes. But a sole voter asks for none. After a crash, it would lead the same term
        // again, and its learners would mistake the entries that they have for its new ones.
        let mut withheld = ready.take_messages();
        if self.writes.is_term_durable(Term(self.raft.raft.term)) {
            for message in withheld.drain(..) {
                self.send(convert::message_from_raft(message));
            }
        }
        for state in ready.take_read_states() {
            self.read_index.on_confirmed(&state.request_ctx, Index(state.index), self.now);
        }
        let committed: Vec<_> =
            ready.take_committed_entries().into_iter().map(convert::entry_from_raft).collect();
        // A commit index usually waits for the next write, which an idle cluster never makes. But a
        // member that forgot this one would restart with the old voters, and might need them.
        let commits_membership = committed.iter().any(Entry::is_membership);
        let mut hard_state = (ready.hs().is_some() || commits_membership)
            .then(|| convert::hard_state_from_raft(&self.raft.raft.hard_state()));
        if planted(Mutant::CommitNotPersisted) {
            hard_state.iter_mut().for_each(|state| state.commit = Index(0));
        }
        let snapshot =
            Some(ready.snapshot()).filter(|snapshot| !snapshot.is_empty()).map(convert::snapshot_from_raft);
        let entries = ready.take_entries();
        withheld.extend(ready.take_persisted_messages());
        let reset_to = snapshot.as_ref().map(|meta| (meta.index, meta.term));
        if let Some(position) = reset_to {
            self.raft.mut_store().reset(position);
        }
        // From now on raft-rs reads these entries from the window, before the disk has them.
        self.raft.mut_store().append(entries.clone());
        self.raft.advance_append_async(ready);

        if let Some(meta) = snapshot {
            self.clock.on_stamp(meta.clock.0);
            self.membership_changes.on_snapshot(meta.index);
            self.update_membership();
            self.writes.install();
            self.flush_apply_batch();
            self.outputs.push(Output::InstallSnapshot(meta));
        }
        let has_write = sync || commits_membership || reset_to.is_some() || !entries.is_empty();
        if has_write {
            self.persist(reset_to, hard_state, entries);
        } else if let Some(hard_state) = hard_state {
            self.writes.note_hard_state(hard_state);
        }
        let withheld = self.send_unconditional(withheld);
        if let Some(released) = self.writes.hold(number, withheld, has_write) {
            self.release(released);
        }
        if let Some(last) = committed.last() {
            self.expiry_pace.on_committed(last.index);
            self.apply(committed);
        }
    }

    /// Hands committed entries to the state machine, withholding any that follow a `Cut` at which
    /// this server may have to stop.
    pub(super) fn apply(&mut self, mut entries: Vec<Entry>) {
        if !self.raft.raft.promotable() || self.new_server.pause().is_some() {
            self.new_server.withhold(&mut entries);
        }
        if !entries.is_empty() {
            self.membership_changes.on_committed(&entries);
            self.apply_batch.push(entries);
            self.apply_batch_if_due();
        }
    }

    fn persist(
        &mut self,
        reset_to: Option<(Index, Term)>,
        hard_state: Option<HardState>,
        entries: Vec<eraftpb::Entry>,
    ) {
        let entries: Vec<_> = entries.into_iter().map(convert::entry_from_raft).collect();
        if !self.leads() {
            self.follow_stamps(&entries);
        }
        let persist = Persist { sync: true, reset_to, hard_state, entries, ..Persist::default() };
        if let Some(persist) = self.writes.push(persist) {
            self.outputs.push(Output::Persist(persist));
        }
    }

    /// Sends the messages that don't depend on a write to disk, and returns the others.
    ///
    /// On a follower, raft-rs withholds every message until the matching write is durable. That
    /// would delay forwarded proposals, requests for a read index and responses to heartbeats by a
    /// disk write. None of them needs the write: a forwarded proposal promises nothing, and the
    /// others promise only that this member has voted in no later term. That stays true after a
    /// restart, because a vote is durable before it's sent.
    ///
    /// The withheld messages contain a snapshot if this member stepped down before it sent the
    /// snapshot, or is a leader whose term isn't durable yet.
    fn send_unconditional(&mut self, withheld: Vec<eraftpb::Message>) -> Vec<Message> {
        let mut kept = Vec::new();
        for message in withheld.into_iter().map(convert::message_from_raft) {
            match message.kind {
                MessageKind::Propose => {
                    self.messages.push(Message { context: self.read_index.announce_writes(), ..message });
                }
                MessageKind::HeartbeatResponse => self.messages.push(message),
                MessageKind::ReadIndex => {
                    let read_floor = self.read_index.reads.stuck_floor();
                    self.messages.push(Message { term: Term(self.raft.raft.term), read_floor, ..message });
                }
                MessageKind::Snapshot => self.send(message),
                // This member's longer log would win against a better candidate.
                MessageKind::RequestPreVote if self.leadership.abstains() => {}
                _ => kept.push(message),
            }
        }
        kept
    }

    /// Acknowledges finished writes to raft-rs, and sends the messages that waited for them.
    pub(super) fn release(&mut self, released: Released) {
        if released.ready > 0 {
            self.raft.on_persist_ready(released.ready);
            self.advance_applied();
        }
        self.messages.extend(released.messages);
    }

    fn send(&mut self, message: Message) {
        if message.kind == MessageKind::Snapshot {
            self.views.on_sent(message.to);
            self.outputs.push(Output::SendSnapshot(message));
        } else {
            self.commit_notifier.on_sent(&message);
            self.messages.push(message);
        }
    }

    pub(super) fn start_read_round(&mut self) {
        if self.read_index.wants_round(&self.raft) {
            let id = self.requests.call_id();
            self.read_index.start_round(id, self.clock.now(), self.floor(), &mut self.raft, self.now);
        }
    }

    /// Sends read indexes to the followers that asked for them.
    ///
    /// The answer also tells the follower that the log is committed up to the read index. If the
    /// follower may lack entries up to there, an append follows. A floor also announces that
    /// entry, so the follower needs only its own disk to get there.
    pub(super) fn send_read_indexes(&mut self, answers: Vec<Message>) {
        for answer in answers {
            let progress = self.raft.raft.prs().get(answer.to.0);
            if progress.is_none_or(|progress| progress.matched < answer.index.0) {
                self.commit_notifier.notify_at(answer.index, answer.to);
            }
            if answer.read_floor > Index(0) {
                self.announcements.on_sent(answer.term, answer.to, answer.read_floor);
                self.commit_notifier.notify_at(answer.read_floor, answer.to);
            }
            self.messages.push(answer);
        }
    }

    /// Sends an append to the members that must hear of a commit at once.
    pub(super) fn notify_commits(&mut self) {
        self.note_follower_commits();
        let due = self.commit_notifier.take_due(Index(self.raft.raft.raft_log.committed));
        if due.is_empty() {
            return;
        }
        for NodeId(member) in due {
            if self.raft.raft.prs().get(member).is_some() {
                self.raft.raft.send_append(member);
            }
        }
        self.run_ready_loop();
    }

    pub(super) fn trim_log(&mut self) {
        if self.writes.is_installing() {
            return;
        }
        if self.trim.wants_flush(self.raft.store(), self.applied) {
            self.outputs.push(Output::FlushState);
        }
        if !self.trim.exceeds_limit(self.raft.store()) {
            return;
        }
        let followers = self.followers_in_log();
        let has_space = !self.disk_space.is_own_low();
        if let Some(position) = self.trim.position(self.raft.store(), self.applied, &followers, has_space) {
            self.raft.mut_store().trim(position);
            let persist = Persist { trim_to: Some(position), ..Persist::default() };
            if let Some(persist) = self.writes.push(persist) {
                self.outputs.push(Output::Persist(persist));
            }
        }
    }

    /// Returns the followers of this leader and the archiver, except for those that need trimmed
    /// entries.
    pub(super) fn followers_in_log(&self) -> Vec<Follower> {
        let raft = &self.raft.raft;
        let log = self.raft.store();
        let others = raft.prs().iter().filter(|(id, _)| self.leads() && **id != raft.id);
        let followers = others.map(|(id, progress)| {
            let node = NodeId(*id);
            let snapshot = log.snapshot_for(NodeId(*id));
            let last = match progress.state {
                ProgressState::Probe => Index(progress.next_idx - 1),
                ProgressState::Replicate => Index(progress.matched),
                ProgressState::Snapshot => Index(progress.pending_snapshot),
            };
            // A snapshot counts from the moment when its view is pinned.
            Follower {
                node,
                last: snapshot.filter(|_| last < log.trimmed()).unwrap_or(last),
                pins_log: snapshot.is_some()
                    || self.sharding.coordinator().awaits_stop(node, Term(raft.term)),
                is_standby: self.members.is_standby(node),
            }
        });
        // A new shard inherits its parent's position, but its archive begins with `Cut`. That entry
        // and `Bootstrap` stay on the disk until the first trim.
        let start = match self.members.origin().cut.0 {
            0 => Index(0),
            cut if log.trimmed().0 == cut + 1 => log.trimmed(),
            cut => Index(cut - 1),
        };
        let archiver =
            self.members.cluster.archive.map(|archive| Follower::archiver(archive.stored.max(start)));
        followers.chain(archiver).filter(|follower| follower.last >= log.trimmed()).collect()
    }

    /// Turns raft-rs's requests to its storage into outputs for the driver.
    pub(super) fn collect_storage_requests(&mut self) {
        let requests = self.raft.mut_store().take_requests();
        for (low, high, bytes_max) in requests.reads {
            self.outputs.push(Output::ReadLog { low: Index(low), high: Index(high), bytes_max });
        }
        for to in requests.snapshots.into_iter().map(NodeId) {
            let is_due =
                self.standbys.get(&to).is_none_or(|standby| standby.may_get_snapshot(self.clock.uptime_ms()));
            if is_due && !self.withholds_snapshot(to) && self.views.request(to, self.now) {
                self.outputs.push(Output::BuildSnapshot { to });
            }
        }
    }
}
