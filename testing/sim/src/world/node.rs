//! A server and its process: start, iterations of the core loop, pause, and crash.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt, mem,
    sync::Arc,
    sync::mpsc::{self, Receiver},
};

use bytes::Bytes;
use pontoon_connection::notify::{BlockedClients, Notifier, Reporter};
use pontoon_kv::{Addresses, DirectoryId, Levels, Limits, Machine, MemStore, Members, NodeId, Store};
use pontoon_replica::{
    Config, DiskSpace, Input, Message, Output, Persist, Replica, Role, SnapshotMeta, Status, Ticket, Topology,
};
use pontoon_swarm::Rng;

use super::{
    Disk, DiskLog, Event, ProcessEvent, Setup, World,
    clients::Waiting,
    corruption::Corrupt,
    disk_faults::{DiskFault, Hang},
    groups::{Group, GroupNumber},
    label,
    observer::Tap,
    outputs::Job,
    routes::address,
};
use crate::{
    check::{ArrivalOrder, FreshReads, Violation, check_durable_membership, check_message_level},
    cluster::Server,
    time::{MS, SECOND},
    trace::trace,
};

/// A server: its disk and settings, and its process while it runs.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) id: NodeId,
    /// The server's group. A new server is in the child from the split's `Commit` on, even while
    /// its [disk](Disk::group) has the parent's log.
    pub(crate) group: GroupNumber,
    pub(crate) disk: Disk,
    /// Id of the data directory. 0 for a joining server that hasn't started yet.
    pub(crate) directory: DirectoryId,
    pub(crate) addresses: Addresses,
    /// Limits that the server gets on its command line.
    pub(crate) limits: Limits,
    pub(crate) process: Option<Process>,
    /// Number of the current process. Events of earlier processes are ignored.
    pub(crate) incarnation: u64,
    /// Events that a paused process (SIGSTOP) will see when it continues.
    pub(crate) paused: Option<Vec<Event>>,
    /// Range of the time that the disk needs for a sync, in microseconds.
    pub(crate) sync_us: (u64, u64),
    pub(crate) disk_fault: Option<DiskFault>,
    pub(crate) hang: Option<Hang>,
    pub(crate) disk_space: DiskSpace,
    /// Whether the disk is lost. The server can't start without it.
    pub(crate) is_lost: bool,
    /// Whether an operator has removed the server, or is about to.
    pub(crate) is_removed: bool,
    /// Whether the disk has the mark that keeps the server out of service.
    pub(crate) is_superseded: bool,
    /// The clock is frozen until this time.
    pub(crate) clock_stops_until: u64,
    /// Milliseconds by which the clock has jumped ahead or was set back.
    pub(crate) clock_ahead_ms: i64,
    /// The process crashes after this many outputs, and restarts after this many microseconds.
    pub(crate) crash_after: Option<(u64, u64)>,
    /// Total size of the bulk messages that others have queued for this server.
    pub(crate) bulk_bytes: u64,
    pub(crate) rng: Rng,
    /// Length of a tick, which depends on the clock's drift.
    tick_us: u64,
}

pub(crate) struct Process {
    pub(crate) replica: Replica,
    pub(crate) machine: Machine<Corrupt<MemStore>>,
    pub(super) scripts: pontoon_kv::CompiledScripts,
    /// The clients that wait for data or messages.
    pub(super) notifier: Notifier,
    /// The messages of the entries that were applied last.
    pub(super) published: Receiver<pontoon_kv::Message>,
    pub(super) reporter: Reporter,
    pub(crate) inbox: Vec<Input>,
    arrivals: ArrivalOrder,
    fresh_reads: FreshReads,
    iteration_is_due: bool,
    /// The ticks that an idle replica has slept through.
    deferred_ticks: u32,
    /// The log thread's queue.
    pub(crate) persists: VecDeque<Persist>,
    pub(crate) is_writing: bool,
    /// The apply thread's queue.
    pub(crate) jobs: VecDeque<Job>,
    pub(crate) is_applying: bool,
    /// The start of the slow write that the apply thread executes.
    pub(crate) slow_write_since: Option<u64>,
    pub(crate) pinned: BTreeMap<NodeId, (SnapshotMeta, <Corrupt<MemStore> as Store>::View)>,
    /// Snapshots that arrived and aren't installed yet.
    pub(crate) staged: Vec<(SnapshotMeta, MemStore)>,
    pub(crate) tickets: BTreeMap<Ticket, Waiting>,
    pub(crate) next_ticket: u64,
    /// The destination key of each pending `LMOVE`. Only the planted bug `MovesInTwoEntries` needs
    /// it.
    pub(crate) moves: BTreeMap<Ticket, Bytes>,
    /// The member records that the core and the routes use.
    pub(super) members: Arc<Members>,
    pub(super) routes: BTreeMap<NodeId, Addresses>,
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Process").field("status", &self.replica.status()).finish_non_exhaustive()
    }
}

impl Node {
    pub(super) fn initial_member(setup: &Setup, id: NodeId, rng: Rng) -> Node {
        let mut node = Node::new(setup, 0, id, rng);
        node.directory = DirectoryId(node.rng.next().into());
        node.addresses = address(id.0 as usize - 1);
        node
    }

    /// Creates a server that will join.
    pub(super) fn new(setup: &Setup, group: GroupNumber, id: NodeId, mut rng: Rng) -> Node {
        let percent = rng.within((100 - setup.drift_percent, 100 + setup.drift_percent));
        Node {
            id,
            group,
            disk: Disk::new(group),
            directory: DirectoryId(0),
            addresses: Addresses::default(),
            limits: setup.config.limits,
            process: None,
            incarnation: 0,
            paused: None,
            sync_us: setup.sync_us,
            disk_fault: None,
            hang: None,
            disk_space: DiskSpace::Enough,
            is_lost: false,
            is_removed: false,
            is_superseded: false,
            clock_stops_until: 0,
            clock_ahead_ms: 0,
            crash_after: None,
            bulk_bytes: 0,
            tick_us: setup.config.tick_ms * MS * percent / 100,
            rng,
        }
    }

    /// Time that the server's clock shows, in milliseconds.
    pub(super) fn clock_ms(&self, now: u64, tick_ms: u64) -> u64 {
        (super::clocks::EPOCH_MS + now * tick_ms / self.tick_us).saturating_add_signed(self.clock_ahead_ms)
    }

    pub(super) fn running(&self) -> &Process {
        self.process.as_ref().expect("the server is up")
    }

    pub(super) fn process(&mut self) -> &mut Process {
        self.process.as_mut().expect("the server is up")
    }

    /// The log as the core sees it: durable entries, pending writes, and the writes in `outputs`.
    pub(super) fn log_with(&self, outputs: &[Output]) -> DiskLog {
        let mut log = self.disk.log.clone();
        let written = self.disk.written.iter().flatten();
        let queued = self.process.iter().flat_map(|process| &process.persists);
        let new = outputs.iter().filter_map(|output| match output {
            Output::Persist(persist) => Some(persist),
            _ => None,
        });
        written.chain(queued).chain(new).for_each(|persist| log.perform(persist));
        log
    }
}

impl Process {
    fn may_defer_tick(&self) -> bool {
        !self.iteration_is_due && self.deferred_ticks < self.replica.deferrable_ticks()
    }

    /// The other shards, by the newest member records.
    pub(super) fn topology(&self) -> Topology {
        Topology { members: self.members.clone(), ..self.replica.topology() }
    }

    /// Drops the snapshots that the core got in this iteration but won't install.
    fn drop_refused(&mut self, mut offered: Vec<SnapshotMeta>, outputs: &[Output]) {
        for output in outputs {
            if let Output::InstallSnapshot(wanted) = output
                && let Some(at) = offered.iter().position(|meta| meta == wanted)
            {
                offered.remove(at);
            }
        }
        offered.iter().for_each(|refused| drop(self.take_staged(refused)));
    }

    pub(super) fn take_staged(&mut self, meta: &SnapshotMeta) -> Option<MemStore> {
        let at = self.staged.iter().position(|(staged, _)| staged == meta)?;
        Some(self.staged.remove(at).1)
    }
}

impl World {
    /// Starts a server unless it's already running or its disk is unusable.
    pub(super) fn boot(&mut self, server: Server) {
        let node = &self.nodes[server];
        let disk_works = node.disk_fault.is_none() && node.hang.is_none() && !node.is_lost;
        if node.process.is_none() && disk_works && node.directory != DirectoryId(0) {
            let initial_members =
                if server < self.setup.servers { self.setup.initial_members() } else { Vec::new() };
            self.start_with(server, initial_members);
        }
    }

    /// Starts a server with these initial members on its command line.
    pub(super) fn start_with(&mut self, server: Server, initial_members: Vec<NodeId>) {
        let (node, seed) = (&mut self.nodes[server], self.rng.next());
        let id = label(server);
        let (restored, mut machine) = match node.disk.recover(node.id, initial_members) {
            Ok(recovered) => recovered,
            Err(reason) => {
                self.counts.add("refused starts", 1);
                return trace!(self, "n{id} refuses to start: {reason}");
            }
        };
        let (term, state) = (restored.hard_state.term, restored.applied.index);
        let (trimmed, last) = (restored.trimmed.0, node.disk.log.last());
        trace!(self, "n{id} starts: term {term} state {state} log {trimmed}..{last}");
        let config = Config {
            node: node.id,
            directory: node.directory,
            addresses: node.addresses.clone(),
            seed,
            limits: node.limits,
            levels: if self.setup.upgrades && node.incarnation == 0 {
                Levels::default()
            } else {
                Levels::KNOWN
            },
            ..self.setup.config.clone()
        };
        let members = machine.members().clone();
        let blocked = BlockedClients::with_limits(self.setup.follow_limits);
        let notifier = Notifier { blocked: Arc::new(blocked), ..Notifier::default() };
        let (copies, published) = mpsc::channel();
        machine.set_observer(Box::new(Tap(notifier.clone(), copies)));
        node.incarnation += 1;
        node.paused = None;
        node.crash_after = None;
        node.process = Some(Process {
            replica: Replica::new(config, restored),
            machine,
            scripts: Default::default(),
            reporter: Reporter::new(notifier.subscribers.clone(), node.id, self.now),
            notifier,
            published,
            arrivals: ArrivalOrder::default(),
            fresh_reads: FreshReads::default(),
            inbox: Vec::new(),
            iteration_is_due: false,
            deferred_ticks: 0,
            persists: VecDeque::new(),
            is_writing: false,
            jobs: VecDeque::new(),
            is_applying: false,
            slow_write_since: None,
            pinned: BTreeMap::new(),
            staged: Vec::new(),
            tickets: BTreeMap::new(),
            next_ticket: 1,
            moves: BTreeMap::new(),
            members: Arc::default(),
            routes: self.setup.initial_members().into_iter().zip((0..).map(address)).collect(),
        });
        let (first_tick, space) = (node.rng.below(node.tick_us), node.disk_space);
        let flush = node.rng.within((200 * MS, 3_000 * MS));
        self.schedule_in_process(server, first_tick, ProcessEvent::Tick);
        self.schedule_in_process(server, flush, ProcessEvent::Flush { on_its_own: true });
        self.set_members(server, members);
        self.input(server, Input::DiskSpace(space));
        if self.nodes[server].is_superseded {
            self.input(server, Input::Superseded);
        }
    }

    /// Kills a process. Its clients' connections break.
    pub(super) fn kill(&mut self, server: Server) {
        let node = &mut self.nodes[server];
        let Some(process) = node.process.take() else { return };
        let held = node.paused.take();
        let durable = node.disk.crash(&mut node.rng);
        let result = self.on_durable(server, &durable);
        self.record(result);
        trace!(self, "n{} crashes", label(server));
        self.transfers.retain(|_, transfer| transfer.from != server);
        self.tcp.on_crash(server);
        self.break_connections(server);
        for waiting in process.tickets.into_values() {
            self.end_connection(waiting, None);
        }
        for event in held.into_iter().flatten() {
            if let Event::Request { client, attempt, late, .. } = event {
                self.end_connection(Waiting { client, attempt, late }, None);
            }
        }
    }

    /// Whether the process exists, paused or not.
    pub fn is_up(&self, server: Server) -> bool {
        self.nodes[server].process.is_some()
    }

    /// Whether the process exists and isn't paused.
    pub(super) fn is_running(&self, server: Server) -> bool {
        self.is_up(server) && self.nodes[server].paused.is_none()
    }

    /// Pauses a process (SIGSTOP). Messages and requests wait for it.
    pub fn pause(&mut self, server: Server, duration_us: u64) {
        if self.is_running(server) {
            trace!(self, "n{} is paused", label(server));
            let node = &mut self.nodes[server];
            node.paused = Some(Vec::new());
            let incarnation = node.incarnation;
            self.schedule(duration_us, Event::Resume(server, incarnation));
        }
    }

    pub(super) fn resume(&mut self, server: Server) {
        if let Some(held) = self.nodes[server].paused.take() {
            trace!(self, "n{} continues with {} events", label(server), held.len());
            held.into_iter().for_each(|event| self.schedule(0, event));
        }
    }

    /// Asks a process to stop (SIGTERM): it hands over leadership and answers its clients.
    pub fn terminate(&mut self, server: Server, restart: bool) {
        if self.is_running(server) {
            trace!(self, "n{} is asked to stop", label(server));
            self.input(server, Input::Stop);
            self.stop_connections(server);
            let grace = self.nodes[server].rng.below(500 * MS);
            self.schedule_in_process(server, grace, ProcessEvent::Input(Box::new(Input::Abandon)));
            self.schedule_in_process(server, grace + 5 * MS, ProcessEvent::Exit { restart });
        }
    }

    pub(super) fn on_process_event(&mut self, server: Server, event: ProcessEvent) {
        let node = &mut self.nodes[server];
        if let Some(held) = &mut node.paused {
            return held.push(Event::Process(server, node.incarnation, event));
        }
        // Ticks pile up in the inbox of a process that waits for a CPU.
        if !matches!(event, ProcessEvent::Tick)
            && let Some(wait_us) = self.gray_faults.cpu_wait_us(server, self.now)
        {
            return self.schedule_in_process(server, wait_us, event);
        }
        let Some(event) = node.unless_disk_hangs(event) else { return };
        match event {
            ProcessEvent::Tick => {
                let (tick_us, clock_runs) = (node.tick_us, node.clock_stops_until <= self.now);
                self.schedule_in_process(server, tick_us, ProcessEvent::Tick);
                let process = self.nodes[server].process();
                if clock_runs && process.may_defer_tick() {
                    process.deferred_ticks += 1;
                    self.counts.add("deferred ticks", 1);
                } else if clock_runs {
                    if self.nodes[server].is_in_long_write(self.now) {
                        self.input(server, Input::LongWrite);
                    }
                    self.input(server, Input::Tick);
                    let delay_us = self.state_probe_us(server);
                    self.input(server, Input::StateDisk { delay_us });
                }
                self.connect_to_others(server);
                self.look_for_successor(server);
                self.report_subscriptions(server);
            }
            ProcessEvent::Iteration => self.iterate(server),
            ProcessEvent::Serve(connection) => self.serve(connection),
            ProcessEvent::Write => self.write_log(server),
            ProcessEvent::Written { sync } => self.on_log_written(server, sync),
            ProcessEvent::Applied => self.finish_job(server),
            ProcessEvent::Executed(inputs) => self.on_executed(server, inputs),
            ProcessEvent::Read(reads) => self.execute(server, reads),
            ProcessEvent::ReadLog { low, high, bytes_max } => self.read_log(server, low, high, bytes_max),
            ProcessEvent::PinView(follower) => self.pin_view(server, follower),
            ProcessEvent::Flush { on_its_own } => {
                if on_its_own {
                    let next = node.rng.within((200 * MS, 5_000 * MS));
                    self.schedule_in_process(server, next, ProcessEvent::Flush { on_its_own });
                }
                self.flush(server);
            }
            ProcessEvent::Flushed(state) => self.on_flushed(server, state),
            ProcessEvent::Input(input) => self.input(server, *input),
            ProcessEvent::Register(ticket, waiting) => {
                node.process().tickets.insert(ticket, waiting);
            }
            ProcessEvent::Exit { restart } => {
                let down = node.rng.within((10 * MS, SECOND));
                self.kill(server);
                if restart {
                    self.schedule(down, Event::Start(server));
                }
            }
        }
    }

    /// Puts an input into the core's inbox, if the server is up.
    pub(super) fn input(&mut self, server: Server, input: Input) {
        if let Some(process) = &mut self.nodes[server].process {
            process.inbox.push(input);
            self.schedule_iteration(server);
        }
    }

    fn schedule_iteration(&mut self, server: Server) {
        let node = &mut self.nodes[server];
        if !mem::replace(&mut node.process().iteration_is_due, true) {
            // Sometimes the core's thread waits for a CPU.
            let longest = if node.rng.chance(0.01) { 20 * MS } else { 60 };
            let delay = node.rng.below(longest);
            self.schedule_in_process(server, delay, ProcessEvent::Iteration);
        }
    }

    /// Runs one iteration of the core loop: steps the replica with all inputs, and performs its
    /// outputs.
    fn iterate(&mut self, server: Server) {
        let unix_ms = self.nodes[server].clock_ms(self.now, self.setup.config.tick_ms);
        let group = self.nodes[server].disk.group;
        let committed = self.groups[group].checks.committed();
        let process = self.nodes[server].process();
        process.fresh_reads.set_group(group);
        process.iteration_is_due = false;
        let (before, outage) = (process.replica.status(), process.replica.outage());
        process.replica.step(Input::Clock { unix_ms, uptime_us: self.now });
        for _ in 0..mem::take(&mut process.deferred_ticks) {
            process.replica.step(Input::Tick);
        }
        process.replica.step(Input::Listening(process.notifier.has_listeners()));
        let (mut offered, mut gossip) = (Vec::new(), Vec::new());
        for input in mem::take(&mut process.inbox) {
            if let Input::SnapshotReceived(Message { snapshot: Some(meta), .. }) = &input {
                offered.push(meta.clone());
            }
            let has_members = matches!(input, Input::Members(_));
            process.arrivals.on_input(&input, self.now);
            process.fresh_reads.on_input(&input, committed);
            process.replica.step(input);
            // A real server also answers gossip in the middle of a batch.
            gossip.extend(has_members.then(|| process.replica.gossip()));
        }
        let outputs = process.replica.outputs();
        process.drop_refused(offered, &outputs);
        let status = process.replica.status();
        let has_changed_service = process.replica.outage() != outage;
        let fresh = process.fresh_reads.on_outputs(&outputs, status.applied);
        let ordered = process.arrivals.on_outputs(&outputs, self.now);
        let ordered = ordered.map(|reads| self.counts.add("reads behind pending writes", reads));
        self.record(ordered.and(fresh));
        if status.local_reads > before.local_reads {
            let name = if self.shards() > 1 { "local reads after a split" } else { "local reads" };
            self.counts.add(name, status.local_reads - before.local_reads);
        }
        if has_changed_service {
            self.note_standing(server);
            self.report_outage(server);
        }
        if (before.role, before.term, before.leader) != (status.role, status.term, status.leader) {
            let Status { role, term, leader, last, commit, applied, .. } = &status;
            let (role, leader) = (role.name(), leader.map_or(0, |leader| leader.0));
            trace!(
                self,
                "n{} {role}@{term} leader={leader} last={last} commit={commit} applied={applied}",
                label(server)
            );
        }
        gossip.iter().for_each(|gossip| self.check_gossip(gossip));
        self.observe_stamps(server, &status, &outputs);
        let result = self.check_iteration(server, &status, &outputs);
        self.record(result);
        if self.groups[group].checks.committed() > committed && status.role == Role::Follower {
            self.count_follower_commit(server, &status);
        }
        self.perform_all(server, outputs);
        self.step_archiver(server, &status);
    }

    /// Counts a commit that a follower has made before its leader, and its circumstances.
    fn count_follower_commit(&mut self, server: Server, status: &Status) {
        let members = &self.nodes[server].running().members;
        let has_standby = members.iter().any(|(node, _)| members.is_standby(node));
        let has_new_voter = status.membership.voters.iter().any(|id| id.0 > self.setup.servers as u64);
        let has_slow_disk =
            self.nodes.iter().any(|node| node.hang.is_some() || node.sync_us != self.setup.sync_us);
        for (name, applies) in [
            ("follower commits", true),
            ("follower commits after a split", self.shards() > 1),
            ("follower commits beside a slow disk", has_slow_disk),
            ("follower commits beside a standby", has_standby),
            ("follower commits with new voters", has_new_voter && self.shards() == 1),
        ] {
            if applies {
                self.counts.add(name, 1);
            }
        }
    }

    /// Checks an iteration before any of its outputs is performed.
    fn check_iteration(
        &mut self,
        server: Server,
        status: &Status,
        outputs: &[Output],
    ) -> Result<(), Violation> {
        self.check_standbys(server, status)?;
        let node = &self.nodes[server];
        let Group { checks, servers, members, .. } = &mut self.groups[node.disk.group];
        checks.on_iteration(node.id, status, || node.log_with(outputs))?;
        checks.on_status(status, &node.disk)?;
        check_durable_membership(outputs, node.running().persists.iter(), &node.disk)?;
        for output in outputs {
            match output {
                Output::Apply(entries) => {
                    checks.on_apply(status, entries, &|id| &self.nodes[servers[&id]].disk)?;
                }
                Output::Send(messages) => {
                    for message in messages {
                        checks.on_send(message, &node.disk)?;
                        check_message_level(
                            members.limits.level.max(node.running().members.limits.level),
                            message,
                        )?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
