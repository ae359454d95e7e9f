//! The [`Replica`] type and its entry points. The submodules contain the input handlers.

mod announcements;
mod batching;
mod bootstrap;
mod cleanup;
mod consistency;
mod flow_control;
mod gossip;
mod idle;
mod inputs;
mod membership;
mod monitoring;
mod mutants;
mod proposals;
mod ready;
mod service;
mod splitting;
mod standbys;
mod succession;
mod suspects;
mod time;
mod undecided_reads;
mod withdrawals;

use std::{collections::BTreeMap, sync::Arc};

use pontoon_kv::{
    ConfState, DiskSpace, Index, Members, NodeId, Principal, Seq, SessionId, Term,
    mutants::{Mutant, planted},
};
use raft::{GetEntriesContext, RawNode, StateRole, eraftpb};

use self::{bootstrap::BootstrapVotes, membership::MembershipChanges};
use crate::{
    ApplyState, Config, Message, MessageKind, Restored, Role, Status,
    apply_batch::ApplyBatch,
    apply_lag::ApplyLag,
    clock::ClusterClock,
    commit_notifier::CommitNotifier,
    disk_space::ClusterSpace,
    empty_entries::EmptyEntries,
    expiry_pace::ExpiryPace,
    follower_commit::Announcements,
    health::{LAG_ELECTIONS, Monitor},
    io::{Answer, Input, Output, Read, Ticket},
    leadership::{Leadership, SLOW_VOTE_FACTOR},
    log::{DiskProgress, LogWindow, SnapshotViews, Trim, WriteQueue},
    read_index::{Horizon, ReadIndex},
    requests::Requests,
    sharding::Sharding,
    split::NewServer,
    standby::Standby,
};

/// A member of a Raft group. See the [crate] for how to drive it.
pub struct Replica {
    config: Config,
    raft: RawNode<LogWindow>,
    /// Ticks since the start.
    now: u64,
    /// The tick of the latest input that an [idle] member doesn't get.
    active_at: u64,
    clock: ClusterClock,
    leadership: Leadership,
    bootstrap_votes: BootstrapVotes,
    monitor: Monitor,
    disk_space: ClusterSpace,
    /// If a quorum has outvoted this member: the tick until which it sends its clients away.
    outvoted_until: Option<u64>,
    /// Whether a later recovery or restore has replaced this shard.
    is_superseded: bool,
    is_check_overdue: bool,
    /// The members that haven't been heard since their ports closed, each with the last term in
    /// which this member withdrew their subscriber counts.
    stopped: BTreeMap<NodeId, Option<Term>>,

    requests: Requests,
    /// The tick of the latest request that used the data.
    requested_at: Option<u64>,
    read_index: ReadIndex,
    /// The undecided reads whose barriers are pending in `requests`, under the same tickets.
    undecided_reads: BTreeMap<Ticket, Read>,
    commit_notifier: CommitNotifier,
    announcements: Announcements,
    /// Only for a planted bug: this member's term and last entry when it left a parent shard.
    parents_log: (Term, Index),

    writes: WriteQueue,
    trim: Trim,
    views: SnapshotViews,
    /// The sender of the snapshot that is being installed.
    snapshot_sender: Option<NodeId>,
    applied: Index,
    apply_batch: ApplyBatch,
    apply_lag: ApplyLag,
    empty_entries: EmptyEntries,
    expiry_pace: ExpiryPace,

    members: Arc<Members>,
    /// The membership that raft-rs uses now, for elections and majorities.
    membership: Arc<ConfState>,
    membership_changes: MembershipChanges,
    /// Empty unless this member leads.
    standbys: BTreeMap<NodeId, Standby>,
    sharding: Sharding,
    new_server: NewServer,

    messages: Vec<Message>,
    answers: Vec<(Ticket, Answer)>,
    outputs: Vec<Output>,
}

impl Replica {
    /// Creates a member from the contents of its disk, after [`Restored::replay_split`].
    ///
    /// # Panics
    ///
    /// If the log doesn't match the state, or if the configuration is invalid (the election timeout
    /// must be longer than the heartbeat interval). Check both before you call this function.
    pub fn new(config: Config, restored: Restored) -> Replica {
        let applied = restored.applied.index;
        let durable = restored.durable;
        // A new leader's first entry has no clock.
        let clock = restored.entries.iter().map(|entry| entry.clock).fold(restored.applied.clock, Ord::max).0;
        let raft = raw_node(&config, restored);
        let writes = WriteQueue::new(DiskProgress::new(raft.store().last()));
        let mut replica = Replica {
            trim: Trim::new(config.node, config.log_bytes_max, durable),
            commit_notifier: CommitNotifier::default(),
            announcements: Announcements::default(),
            parents_log: (Term(0), Index(0)),
            monitor: Monitor::new(&config),
            leadership: Leadership::new(&config, raft.raft.term),
            requests: Requests::new(&config),
            config,
            raft,
            now: 0,
            active_at: 0,
            clock: ClusterClock::new(clock, applied),
            applied,
            requested_at: None,
            apply_batch: ApplyBatch::default(),
            apply_lag: ApplyLag::default(),
            empty_entries: EmptyEntries::default(),
            expiry_pace: ExpiryPace::default(),
            disk_space: ClusterSpace::default(),
            read_index: ReadIndex::default(),
            undecided_reads: BTreeMap::new(),
            writes,
            outvoted_until: None,
            is_superseded: false,
            is_check_overdue: false,
            stopped: BTreeMap::new(),
            snapshot_sender: None,
            views: SnapshotViews::default(),
            members: Arc::default(),
            membership: Arc::default(),
            membership_changes: MembershipChanges::default(),
            bootstrap_votes: BootstrapVotes::default(),
            standbys: BTreeMap::new(),
            sharding: Sharding::default(),
            new_server: NewServer::default(),
            messages: Vec::new(),
            answers: Vec::new(),
            outputs: Vec::new(),
        };
        replica.update_membership();
        replica.set_election_timeout();
        replica
    }

    /// Processes an event. [`Replica::outputs`] returns the actions that follow from it.
    ///
    /// Step all available inputs before you call `outputs`, so that they share one disk write, one
    /// message per follower and one [`Output::Apply`].
    pub fn step(&mut self, input: Input) {
        self.note_activity(&input);
        match input {
            Input::Clock { unix_ms, uptime_us } => self.on_clock(unix_ms, uptime_us),
            Input::Tick => self.on_tick(),
            Input::Message(message) | Input::SnapshotReceived(message) => self.on_message(message),
            Input::Receiving { from, bytes } => self.monitor.on_receiving(from, bytes),
            Input::StateDisk { delay_us } => self.monitor.on_state_disk(delay_us),
            Input::LongWrite => self.apply_lag.on_long_write(self.now),
            Input::Listening(listens) => self.commit_notifier.set_own_listening(listens),
            // A request only joins a queue, so raft-rs keeps its election timeout.
            Input::Request(ticket, sender, request) => return self.on_request(ticket, sender, request),
            Input::ClientLeft(ticket) => self.requests.set_needs_outcome(ticket, false),
            Input::Persisted(number) => self.on_persisted(number),
            Input::DeferredWrites(writes) => self.read_index.reads.on_deferred_writes(&writes),
            Input::CostlyFailures(failures) => self.requests.on_costly_failures(failures, self.now),
            Input::Applied { index, outcomes, next_work, has_overdue_keys, slow_steps } => {
                self.on_applied(index, outcomes);
                self.requests.set_slow_steps(slow_steps);
                self.empty_entries.on_applied(index, next_work, self.clock.uptime_ms());
                self.expiry_pace.on_applied(index, has_overdue_keys);
            }
            Input::ReadsBegun(reads) => self.read_index.reads.begin(reads),
            Input::ReadsDone(answers) => self.answers.extend(self.read_index.reads.finish(answers)),
            Input::ReadsUndecided(reads) => self.on_reads_undecided(reads),
            Input::Members(members) => self.on_members(members),
            Input::Propose(change) => self.requests.propose_change(change),
            Input::Gossip(gossip) => self.on_gossip(&gossip),
            Input::Meet(addresses) => self.sharding.meet(addresses),
            Input::Transfer(to) => self.on_transfer(to),
            Input::DiskSpace(space) => self.disk_space.set_own(space),
            Input::LogRead(read) => self.on_log_read(read),
            Input::StateDurable(index) => self.trim.on_durable(index),
            Input::SnapshotBuilt { to, meta } => self.on_snapshot_built(to, meta),
            Input::SnapshotSent { to, ok } => self.on_snapshot_sent(to, ok),
            Input::SnapshotInstalled(meta) => self.on_snapshot_installed(&meta),
            Input::Unreachable(member) => self.on_unreachable(member),
            Input::PortClosed(member) => self.on_port_closed(member),
            Input::Reconnected(member) => self.on_reconnected(member),
            Input::Stop => self.on_stop(),
            Input::Removed => self.on_removed(),
            Input::Superseded => self.on_superseded(),
            Input::Abandon => self.on_abandon(),
        }
        // raft-rs draws a random election timeout whenever its role or term changes. A timeout from
        // the seed replaces it, so that the simulator can replay a run.
        self.set_election_timeout();
    }

    /// Returns the actions to perform now. Call this after each batch of steps.
    pub fn outputs(&mut self) -> Vec<Output> {
        self.apply_batch_if_due();
        self.advance_new_server();
        self.repeat_undecided_reads();
        if !self.new_server.has_left() {
            self.take_part();
        }
        self.monitor.observe_log(self.writes.disk().oldest_pending());
        if !self.messages.is_empty() {
            self.report_own_state();
            self.outputs.push(Output::Send(std::mem::take(&mut self.messages)));
        }
        self.answers.retain(|(ticket, _)| {
            // A barrier that fails, for example at its deadline, ends its read.
            self.undecided_reads.remove(ticket);
            *ticket != Ticket::RESERVED
        });
        if !self.answers.is_empty() {
            self.outputs.push(Output::Answer(std::mem::take(&mut self.answers)));
        }
        self.set_election_timeout();
        std::mem::take(&mut self.outputs)
    }

    /// Performs one round of Raft work: proposing, reading, replicating and trimming.
    fn take_part(&mut self) {
        self.run_ready_loop();
        self.maintain_server_session();
        self.reconcile();
        self.withdraw_counts();
        self.requests.repeat_dropped(self.applied, self.now);
        self.propose();
        self.start_read_round();
        self.run_ready_loop();
        self.notify_commits();
        self.announce_synced();
        self.trim_log();
        self.collect_storage_requests();
        for (ticket, index, time) in self.read_index.reads.take_index_only(self.applied) {
            self.answers.push((ticket, Answer::ReadIndex { index, time, slots: self.members.slots }));
        }
        let reached = Horizon { own_writes: self.requests.command_numbers().start, applied: self.applied };
        self.read_index.on_progress(reached, &self.raft);
        let reads = self.read_index.reads.take_ready(self.applied);
        if !reads.is_empty() {
            self.outputs.push(Output::Read(reads));
        }
    }

    /// Returns the session in which this server proposes its clients' writes, or `None` if none is
    /// open. Pass it to [`Machine::apply_for`](pontoon_kv::Machine::apply_for).
    pub fn session(&self) -> Option<SessionId> {
        self.requests.session()
    }

    /// Returns the user who sent a write in this server's [session](Replica::session). Call this
    /// before [`Input::Applied`] delivers the write's outcome.
    pub fn user_of_write(&self, session: SessionId, seq: Seq) -> Option<Principal> {
        self.requests.user_of_write(session, seq)
    }

    /// Returns the member's current role, log positions and queue sizes.
    pub fn status(&self) -> Status {
        let raft = &self.raft.raft;
        Status {
            role: match raft.state {
                StateRole::Leader => Role::Leader,
                StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
                StateRole::Follower if !raft.promotable() => Role::Learner,
                StateRole::Follower => Role::Follower,
            },
            term: Term(raft.term),
            leader: self.leader(),
            commit: Index(raft.raft_log.committed),
            applied: self.applied,
            last: self.raft.store().last(),
            persisted: self.writes.disk().written(),
            trimmed: self.raft.store().trimmed(),
            log_bytes: self.raft.store().bytes(),
            window_bytes: self.raft.store().window_bytes(),
            membership: self.membership.clone(),
            disk_full: self.is_cluster_full(),
            clock_ahead_ms: if self.leads() { self.clock.ahead_ms(self.clock_state()) } else { 0 },
            apply_state: self.apply_state(),
            is_check_overdue: self.is_check_overdue,
            waiting: self.waiting() as u64,
            local_reads: self.read_index.reads.local_reads(),
            is_stopping: self.requests.is_stopping(),
            is_removed: self.is_removed(),
            resignation: self.leadership.recent_resignation(),
        }
    }

    fn apply_state(&self) -> ApplyState {
        let stall_ticks = LAG_ELECTIONS * u64::from(self.config.election_ticks);
        match () {
            () if !self.apply_lag.is_behind(self.now) => ApplyState::Current,
            () if self.apply_lag.had_long_write_within(stall_ticks, self.now) => ApplyState::LongWrite,
            () if self.applied < self.writes.disk().written() => ApplyState::Behind,
            () => ApplyState::Current,
        }
    }

    fn leads(&self) -> bool {
        self.raft.raft.state == StateRole::Leader
    }

    fn leader(&self) -> Option<NodeId> {
        let leader = Some(NodeId(self.raft.raft.leader_id)).filter(|leader| leader.0 != raft::INVALID_ID)?;
        // A learner calls no election, so raft-rs would keep its last leader forever.
        // (This would hide a planted bug: a removed server could no longer keep its session alive.)
        let keeps_leader = self.raft.raft.promotable() || planted(Mutant::RemovedMemberHeard);
        (keeps_leader || self.leadership.is_responsive(leader, self.now)).then_some(leader)
    }

    fn unapplied_entries(&self) -> Vec<eraftpb::Entry> {
        let log = &self.raft.raft.raft_log;
        let first = (self.applied.0 + 1).max(log.first_index());
        log.entries(first, None, GetEntriesContext::empty(false)).expect("unapplied entries are in memory")
    }

    fn is_cluster_full(&self) -> bool {
        self.cluster_space() != DiskSpace::Enough
    }

    fn cluster_space(&self) -> DiskSpace {
        let answers = |node| self.leadership.is_responsive(node, self.now);
        let stores = |node| answers(node) && self.membership_changes.stores_entries(node);
        self.disk_space.of_cluster(self.leads(), self.config.node, &self.membership, stores)
    }

    /// Whether this server drops new log entries, because its disk is full and the other members
    /// can commit without it.
    fn drops_entries(&self) -> bool {
        self.disk_space.is_own_exhausted() && !self.is_cluster_full()
    }

    /// Sets the fields of outgoing messages that report this server's clock, disk space and last
    /// synced entry, and whether its clients wait for other clients' writes.
    fn report_own_state(&mut self) {
        let cluster_space = self.cluster_space();
        let synced = self.synced_index();
        for message in &mut self.messages {
            if matches!(message.kind, MessageKind::HeartbeatResponse | MessageKind::ReadIndex) {
                message.index = synced;
                message.log_term = Term(self.raft.raft.raft_log.term(synced.0).unwrap_or(0));
            }
            message.listens =
                self.commit_notifier.is_own_listening() && message.kind == MessageKind::HeartbeatResponse;
            message.disk_space = match message.kind {
                MessageKind::HeartbeatResponse => self.disk_space.own(),
                MessageKind::Heartbeat => cluster_space,
                _ => DiskSpace::Enough,
            };
            self.clock.fill_in(message);
        }
    }

    fn waiting(&self) -> usize {
        self.requests.len() + self.read_index.reads.len() + self.sharding.waiting()
    }

    fn set_election_timeout(&mut self) {
        self.leadership.set_election_timeout(&mut self.raft.raft);
    }
}

fn raw_node(config: &Config, restored: Restored) -> RawNode<LogWindow> {
    let raft_config = raft::Config {
        id: config.node.0,
        election_tick: config.election_ticks as usize,
        max_election_tick: (SLOW_VOTE_FACTOR as usize + 1) * config.election_ticks as usize,
        heartbeat_tick: idle::idle_heartbeat_ticks(config) as usize,
        applied: restored.applied.index.0,
        max_size_per_msg: config.append_bytes_max,
        max_inflight_msgs: config.append_inflight_max,
        check_quorum: true,
        pre_vote: true,
        max_uncommitted_size: config.uncommitted_bytes_max,
        max_committed_size_per_ready: 16 << 20,
        skip_bcast_commit: true,
        ..raft::Config::default()
    };
    let log = LogWindow::new(restored, config.log_bytes_max.map_or(1 << 20, |max| (max / 64).max(1)));
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    RawNode::new(&raft_config, log, &logger).expect("the configuration and the restored state are valid")
}
