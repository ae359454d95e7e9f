//! One iteration of the core loop: passes events to the replica, and performs its outputs.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, Sender};
use pontoon_connection::reply;
use pontoon_kv::{Entry, GroupId, Index, Members, WriteCost};
use pontoon_replica::{
    Answer, Input, Message, MessageKind, NotExecuted, Outage, Output, Overload, Persist, Read, Replica, Role,
    SnapshotMeta, StepDownReason, Ticket,
};
use pontoon_resp::cluster::ShardId;
use pontoon_storage::state::StateHandle;
use tokio::sync::mpsc::UnboundedSender;

use super::{
    ApplyJob, ApplyWatch, DiskDelay, LogReadJob, PinnedViews, QueuedBytes, ReadJob,
    apply_thread::entry_bytes,
    apply_watch::Activity,
    counted_source::CountedSource,
    reads::{ReadBatch, ReadScheduler},
};
use crate::{
    core::{CommittedEntries, CoreHandle, CoreLoop, Event, InTransit, Turn, handle::unix_ms},
    peer::Peers,
    stats::{ledger::Executor, trace::Position},
};

/// Maximum number of clock ticks per iteration of the core loop. After a pause of this process or
/// machine, the replica gets only this many of the overdue ticks. Otherwise it would mistake its
/// own pause for a silent leader.
const TICKS_MAX: u32 = 2;

/// This many unpipelined requests count as one event, so that one iteration can take the requests
/// of all streams that a transport has woken.
const REQUESTS_PER_EVENT: usize = 16;

/// The replica of one group, with handles on the threads and connections that perform its outputs.
pub(crate) struct Core {
    pub(crate) group: GroupId,
    /// `None`: this server has no state yet.
    pub(crate) shard: Option<ShardId>,
    pub(crate) replica: Replica,
    /// The machine's uptime when the server started.
    pub(crate) started: Duration,
    pub(crate) tick: Duration,
    pub(crate) next_tick: Instant,
    /// The first tick that the replica needs on time. That's `next_tick`, unless it's idle.
    pub(crate) wake_at: Instant,
    pub(crate) events: Receiver<Event>,
    pub(crate) handle: CoreHandle,
    /// The messages of [`Event::Send`], which follow the replica's. One may say that a write is no
    /// longer queued, and the leader must have the write before the reads that this releases.
    pub(crate) outgoing: Vec<Message>,
    pub(crate) disk_threads: DiskThreads,
    pub(crate) read_scheduler: ReadScheduler,
    /// Size of the outcomes that the current iteration has taken from the apply thread.
    pub(crate) outcome_bytes: u64,
    /// Counts the replies that the current iteration has taken from the read threads.
    pub(crate) read_replies: Vec<InTransit>,
    /// Received snapshots that the core has announced to the replica in the current iteration.
    pub(crate) received: Vec<SnapshotMeta>,
    pub(crate) peers: Arc<Peers>,
    /// The last value that the core has published in its [`Notice`](crate::core::Notice).
    pub(crate) outage: Option<Outage>,
}

/// Job queues of the threads that do disk work for the core.
///
/// The threads end after the core drops these senders. Errors from sending can be ignored: they
/// mean that a thread has failed and has reported that, so the server is stopping.
pub(crate) struct DiskThreads {
    pub(crate) log: UnboundedSender<(GroupId, Persist)>,
    pub(crate) log_reader: Sender<LogReadJob>,
    pub(crate) apply: UnboundedSender<ApplyJob>,
    /// Indexed by [`Turn::thread`].
    pub(crate) long_reads: [UnboundedSender<(Turn, ReadBatch)>; 2],
    pub(crate) reads: UnboundedSender<ReadJob>,
    pub(crate) state: StateHandle,
    pub(crate) apply_watch: Arc<ApplyWatch>,
    pub(crate) state_delay: Arc<DiskDelay>,
    /// Counts the bytes of committed entries that aren't applied yet.
    pub(crate) queued_entries: Arc<QueuedBytes>,
    /// Counts the bytes of outcomes that the core hasn't taken yet.
    pub(crate) queued_outcomes: Arc<QueuedBytes>,
    pub(crate) pinned: Arc<PinnedViews>,
    /// Dropping this ends the thread that checks the free disk space.
    pub(crate) _runs: Sender<!>,
}

impl CoreLoop for Core {
    fn run_once(&mut self, events_max: usize) -> Instant {
        self.read_clocks();
        self.step_deferred_ticks();
        self.replica.step(Input::Listening(self.handle.has_listeners()));
        let mut work = 0;
        while work < events_max * REQUESTS_PER_EVENT
            && let Ok(event) = self.events.try_recv()
        {
            work += match &event {
                Event::Requests(_, requests) => requests.len().min(REQUESTS_PER_EVENT),
                _ => REQUESTS_PER_EVENT,
            };
            self.on_event(event);
        }
        self.tick_if_due();
        // A connection must know this before it gets the answers that follow from it.
        self.publish_service();
        for output in self.replica.outputs() {
            self.perform(output);
        }
        if !self.outgoing.is_empty() {
            let messages = std::mem::take(&mut self.outgoing);
            self.send(messages);
        }
        self.discard_unwanted_snapshots();
        self.wake_at = self.next_tick + self.tick * self.replica.deferrable_ticks();
        self.publish_status();
        // The outcomes no longer count as queued: the replica has turned them into answers,
        // which are on their way to the connections.
        self.disk_threads.queued_outcomes.remove(std::mem::take(&mut self.outcome_bytes));
        self.read_replies.clear();
        self.wake_at
    }
}

impl Drop for Core {
    /// Releases the apply thread, which may be waiting for the core to take outcomes.
    fn drop(&mut self) {
        self.disk_threads.queued_outcomes.close();
    }
}

impl Core {
    fn read_clocks(&mut self) {
        let uptime_us = pontoon_os::uptime().saturating_sub(self.started).as_micros() as u64;
        self.replica.step(Input::Clock { unix_ms: unix_ms(), uptime_us });
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Requests(sender, requests) => {
                let mut requests = requests.into_iter();
                for (ticket, request) in requests.by_ref() {
                    let has_room = self.replica.has_room(&request);
                    self.replica.step(Input::Request(ticket, sender, request));
                    if !has_room {
                        break;
                    }
                }
                // Refuse the later requests of this connection, too. Some clients retry a whole
                // pipeline if one request is refused, and would execute the later ones twice.
                const BUSY: Answer = Answer::NotExecuted(NotExecuted::Busy(Overload::PendingRequests));
                let refused: Vec<_> = requests.map(|(ticket, _)| (ticket, BUSY)).collect();
                if !refused.is_empty() {
                    self.handle.answer(refused);
                }
            }
            Event::Messages(shard, _) if self.is_other(shard) => {}
            Event::Messages(_, messages) => {
                // The messages may be newer than this iteration, if the thread was paused. An
                // earlier time would falsify the reports of clocks that they ask for or give.
                self.read_clocks();
                for message in messages {
                    match message.kind {
                        MessageKind::ClientQuery => self.handle.deliver_about_clients(message),
                        _ => self.replica.step(Input::Message(message)),
                    }
                }
            }
            Event::Snapshot(shard, message) => self.on_snapshot(shard, *message),
            Event::Gossip(gossip, answer) => {
                let _ = answer.send(self.replica.answer_to(&gossip));
                self.replica.step(Input::Gossip(gossip));
            }
            Event::Send(messages) => self.outgoing.extend(messages),
            Event::Applied {
                index,
                outcomes,
                next_work,
                has_overdue_keys,
                slow_steps,
                costs,
                step_ns,
                bytes,
            } => {
                self.charge_writes(&costs, step_ns);
                self.outcome_bytes += bytes;
                // A connection may get its answer before this iteration ends.
                self.handle.metrics().trace.update(|position| position.applied = index.0);
                self.replica.step(Input::Applied {
                    index,
                    outcomes,
                    next_work,
                    has_overdue_keys,
                    slow_steps,
                });
            }
            Event::ReadsDone(answers, in_transit) => {
                self.read_replies.extend(in_transit);
                let next = self.read_scheduler.on_done(answers.iter().map(|(ticket, _)| *ticket));
                self.submit_reads(next);
                self.replica.step(Input::ReadsDone(answers));
            }
            Event::ReadsLeft(reads, since) => self.on_reads_left(reads, since),
            Event::TurnEnded(turn, left) => self.on_turn_ended(&turn, left),
            Event::ReadCommitted { low, bytes_max, answer } => {
                let status = self.replica.status();
                let high = Index(status.committed_on_disk().0 + 1);
                // A new shard's archive begins with `Cut` and `Bootstrap`, which only its disk has.
                let cut = self.handle.members().origin().cut;
                let is_of_split = low >= cut && status.trimmed.0 == cut.0 + 1;
                if low <= status.trimmed && !is_of_split {
                    drop(answer.send(CommittedEntries::Trimmed));
                } else if low >= high {
                    drop(answer.send(CommittedEntries::Found(Vec::new())));
                } else {
                    let job = LogReadJob::ReadCommitted { low, high, bytes_max, answer };
                    drop(self.disk_threads.log_reader.send(job));
                }
            }
            Event::Input(input) => {
                match &*input {
                    Input::Members(members) => self.on_members(members),
                    Input::ReadsUndecided(reads) => {
                        let next = self.read_scheduler.on_done(reads.iter().map(|(ticket, _)| *ticket));
                        self.submit_reads(next);
                    }
                    _ => {}
                }
                self.replica.step(*input);
            }
        }
    }

    /// Charges the apply thread's time to the users who sent the writes. The log can't tell,
    /// because a direct client's write doesn't name its user there.
    fn charge_writes(&self, costs: &[WriteCost], step_ns: u64) {
        let times = costs.iter().filter_map(|cost| {
            let user = self.replica.user_of_write(cost.session, cost.seq)?;
            Some((user, cost.database, Duration::from_nanos(cost.steps * step_ns)))
        });
        self.handle.metrics().execution.charge(Executor::Apply, times);
    }

    fn is_other(&self, shard: Option<ShardId>) -> bool {
        shard.zip(self.shard).is_some_and(|(theirs, own)| theirs != own)
    }

    fn on_snapshot(&mut self, shard: Option<ShardId>, message: Message) {
        self.received.extend(message.snapshot.clone());
        if !self.is_other(shard) {
            self.replica.step(Input::SnapshotReceived(message));
        }
    }

    fn on_members(&mut self, members: &Arc<Members>) {
        let before = self.handle.members();
        if before.split != members.split {
            let slots = members.slots;
            let phase = members.split_phase();
            tracing::info!(%slots, phase, "split phase changed");
        }
        self.shard = pontoon_wire::handshake::Place::of(members).shard;
        self.peers.set_members(members);
        self.handle.publish_members(members.clone());
    }

    /// Catches up on the ticks that an idle replica has slept through.
    fn step_deferred_ticks(&mut self) {
        while self.next_tick < self.wake_at && self.next_tick <= Instant::now() {
            self.next_tick += self.tick;
            self.replica.step(Input::Tick);
        }
    }

    fn tick_if_due(&mut self) {
        let now = Instant::now();
        if self.next_tick <= now {
            self.handle.metrics().core_late.record(now - self.next_tick);
            self.handle.metrics().trace.on_tick(self.next_tick, now);
            let activity = self.disk_threads.apply_watch.inspect(&self.handle.limits());
            let waits_for_disk = activity == Activity::WaitingForDisk;
            self.handle.metrics().trace.update(|position| position.waits_for_disk = waits_for_disk);
            let is_long = self.disk_threads.apply_watch.is_in_long_write();
            self.handle.update_status(|status| {
                status.has_runaway_write = activity == Activity::Runaway;
                status.has_cold_write = waits_for_disk && is_long;
            });
            if is_long {
                self.replica.step(Input::LongWrite);
            }
        }
        let mut ticks = 0;
        while self.next_tick <= now {
            self.next_tick += self.tick;
            ticks += 1;
            if ticks <= TICKS_MAX {
                self.replica.step(Input::Tick);
            }
        }
        if ticks > 0 {
            self.replica.step(Input::StateDisk { delay_us: self.disk_threads.state_delay.micros() });
            self.handle.publish_health(self.replica.health());
            let condition = self.replica.condition();
            let connected = self.peers.connected();
            let masters = self.replica.topology().masters;
            self.handle.update_status(|status| {
                status.connected = connected;
                status.masters = masters;
                status.condition = condition;
            });
        }
    }

    fn perform(&mut self, output: Output) {
        match output {
            Output::Send(messages) => self.send(messages),
            Output::Persist(persist) => drop(self.disk_threads.log.send((self.group, persist))),
            Output::Apply(entries) => self.apply(entries),
            Output::Read(reads) => self.read(reads),
            Output::Answer(answers) => self.answer(answers),
            Output::ReadLog { low, high, bytes_max } => {
                drop(self.disk_threads.log_reader.send(LogReadJob::Read { low, high, bytes_max }));
            }
            Output::BuildSnapshot { to } => self.submit(ApplyJob::Pin(to)),
            Output::ReleaseSnapshot { to } => self.submit(ApplyJob::Unpin(to)),
            Output::SendSnapshot(message) => self.send_snapshot(message),
            Output::CancelSnapshot { to } => self.peers.cancel_snapshot(self.group, to),
            Output::InstallSnapshot(meta) => {
                if let Some(at) = self.received.iter().position(|received| *received == meta) {
                    self.received.remove(at);
                }
                self.submit(ApplyJob::Install(meta));
            }
            Output::Gossip { to, gossip } => self.peers.send_gossip(to, &gossip),
            Output::FlushState => self.submit(ApplyJob::Flush),
        }
    }

    fn send(&self, messages: Vec<Message>) {
        self.peers.send(self.group, messages);
    }

    fn submit(&self, job: ApplyJob) {
        let _ = self.disk_threads.apply.send(job);
    }

    fn apply(&mut self, entries: Vec<Entry>) {
        self.handle.subscribers().on_committed(&entries);
        self.disk_threads.queued_entries.add(entry_bytes(&entries));
        self.submit(ApplyJob::Apply { entries, session: self.replica.session() });
    }

    /// Answers reads of a single record in memory, and submits the others to the read thread.
    fn read(&mut self, reads: Vec<Read>) {
        self.handle.set_read_time(self.replica.read_time());
        let context = self.handle.read_context();
        let cached = self.disk_threads.state.cached();
        // Without room, long strings are left to a thread that can wait for clients to read.
        let has_room = self.handle.memory().has_room_for_replies(&context.limits);
        let strings = |string| if has_room { cached.long_string(string) } else { None };
        let scheduled =
            self.read_scheduler.schedule(reads, |keys| cached.get(keys, context.index), &strings, context);
        drop(cached);
        if !scheduled.answers.is_empty() {
            *self.handle.metrics().lookups.lock() += scheduled.lookups;
            self.handle.answer(scheduled.answers);
        }
        if !scheduled.deadlines.is_empty() {
            self.replica.step(Input::ReadsBegun(scheduled.deadlines));
        }
        self.submit_reads(scheduled.submit);
    }

    fn answer(&mut self, mut answers: Vec<(Ticket, Answer)>) {
        let disk_delay = || Duration::from_micros(self.disk_threads.state_delay.micros());
        if let Some(since) = self.read_scheduler.on_answers(&mut answers, disk_delay) {
            self.handle.metrics().trace.on_read(since, Instant::now());
            self.begin_turns();
        }
        self.handle.answer(answers);
    }

    fn on_reads_left(&mut self, reads: ReadBatch, since: Instant) {
        let next = self.read_scheduler.on_left(reads, since);
        self.submit_reads(next);
        self.begin_turns();
    }

    fn on_turn_ended(&mut self, turn: &Turn, left: ReadBatch) {
        let next = self.read_scheduler.end_turn(turn, left, Instant::now());
        self.submit_reads(next);
        self.begin_turns();
    }

    fn begin_turns(&mut self) {
        while let Some((turn, reads)) = self.read_scheduler.begin_turn(Instant::now()) {
            let _ = self.disk_threads.long_reads[turn.thread as usize].send((turn, reads));
        }
    }

    fn submit_reads(&self, reads: ReadBatch) {
        if !reads.is_empty() {
            let _ = self.disk_threads.reads.send(ReadJob { reads, since: Instant::now() });
        }
    }

    fn send_snapshot(&mut self, message: Message) {
        let to = message.to;
        let source = message.snapshot.as_ref().and_then(|meta| self.disk_threads.pinned.take(to, meta.index));
        match source {
            Some(source) => {
                let bytes = self.handle.metrics().transfers.begin(to.0);
                self.peers.send_snapshot(self.group, message, Box::new(CountedSource { source, bytes }));
            }
            None => self.replica.step(Input::SnapshotSent { to, ok: false }),
        }
    }

    /// Discards the received snapshots that the replica hasn't asked to install. The replica asks
    /// in the same iteration, or never. If this server still lacks entries, the leader sends
    /// another snapshot.
    fn discard_unwanted_snapshots(&mut self) {
        for unwanted in std::mem::take(&mut self.received) {
            self.submit(ApplyJob::Discard(unwanted));
        }
    }

    fn publish_service(&mut self) {
        let outage = self.replica.outage();
        if std::mem::replace(&mut self.outage, outage) == outage {
            return;
        }
        self.handle.update_notice(|notice| notice.outage = outage);
        match outage {
            Some(cause) => {
                tracing::warn!(reason = reply::outage(cause), "out of service; disconnecting clients")
            }
            None => tracing::info!("serving clients again"),
        }
    }

    fn publish_status(&self) {
        let now = self.replica.status();
        self.handle.publish_disk_full(now.disk_full);
        self.handle.metrics().trace.update(|position| {
            *position = Position {
                last: now.last.0,
                persisted: now.persisted.0,
                commit: now.commit.0,
                applied: now.applied.0,
                has_leader: now.leader.is_some(),
                is_leader: now.role == Role::Leader,
                waits_for_disk: position.waits_for_disk && position.applied == now.applied.0,
            };
        });
        self.peers.set_progress(now.persisted, now.applied.min(now.persisted));
        let before = self.handle.update_status(|status| {
            status.core_due = Some(self.wake_at);
            std::mem::replace(&mut status.replica, now.clone())
        });
        if now.resignation != before.resignation
            && let Some((_, step_down_reason)) = now.resignation
        {
            let reason = match step_down_reason {
                StepDownReason::NoQuorum => "can't replicate to a quorum",
                StepDownReason::StalledDisk => "the log or the state store has stalled",
                StepDownReason::Slow => "several times slower than the other servers",
            };
            tracing::warn!(reason, "stepping down as leader");
        }
        if (before.role, before.term, before.leader) != (now.role, now.term, now.leader) {
            self.peers.set_term(now.term);
            let leader = now.leader.map_or(0, |leader| leader.0);
            let role = now.role.name();
            let last = now.last.0;
            if now.leader.is_some() && now.leader != before.leader {
                self.handle.metrics().leader_changes.add(1);
                self.handle.leader_news().notify_one();
            }
            tracing::info!(role, term = now.term.0, leader, last, commit = now.commit.0, "role changed");
        }
        assert!(now.role != Role::Leader || now.leader.is_some(), "a leader knows that it leads");
    }
}
