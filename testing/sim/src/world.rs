//! A simulated cluster: everything in one thread and virtual time.
//!
//! ```text
//!            ┌─────────────── events, by time ──────────────┐
//!            ▼                                              │
//!   World::run_until ─► Replica::step ─► outputs ───────────┤  each after its own delay
//!            │                                              │
//!            ├─► network: messages between servers ─────────┤
//!            ├─► disk: written, synced, or lost in a crash ─┤
//!            └─► clients: requests and answers ─────────────┘
//! ```
//!
//! The replica, the state machine, the messages' encoding, the connections' state machine and the
//! Clerk are the real ones. All randomness comes from one seed, so the same seed gives the same
//! run.

mod applications;
mod archive;
mod caches;
mod clients;
mod clocks;
mod cluster;
mod connections;
mod corruption;
mod differences;
mod disk;
mod disk_faults;
mod event;
mod eviction;
mod faults;
mod gray_faults;
mod groups;
mod idioms;
mod intruder;
mod members;
mod messages;
mod metadata;
mod mutants;
mod network;
mod node;
mod observer;
mod outputs;
mod proxy;
mod queues;
mod recoveries;
mod routes;
mod senders;
mod shards;
mod splits;
mod swarm;
mod tcp;
mod timers;
mod transfers;
mod upgrades;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pontoon_connection::notify::FollowLimits;
use pontoon_kv::{DirectoryId, GroupId, MemStore, NodeId, Reader};
use pontoon_replica::{Answer, Config, Health, Status};
use pontoon_swarm::Rng;

use self::{
    applications::Applications,
    clients::SimClient,
    connections::Connections,
    event::{Event, ProcessEvent, Queue},
    groups::Group,
    idioms::KnownScript,
    members::Joiner,
    network::Network,
    node::Node,
    transfers::Transfer,
};
pub(crate) use self::{
    differences::RIGHT,
    disk::{Disk, DiskLog, Synced},
    eviction::tiny_quotas,
    idioms::LOCK_MS_MAX,
    network::{UNRELIABLE_DELAY_MS, UNRELIABLE_LOSS},
    timers::TIMERS,
};
pub use self::{
    disk_faults::Hangs,
    faults::{FaultKind, FaultPlan},
    gray_faults::{Channel, Defect, Direction, GrayFault, Host, Scope, Symptom},
    idioms::Idioms,
    network::Links,
    proxy::{AddressFault, Library, TimedLoad},
    splits::SplitPlan,
};
use crate::{
    check::{JobDelivery, Leftovers, Violation},
    client::Listeners,
    cluster::{Cluster, Server},
    counts::Counts,
    history::{History, Op},
    time::MS,
    trace::{Trace, trace},
};

const GROUP: GroupId = GroupId(1);

#[derive(Debug, Clone)]
pub struct Setup {
    pub seed: u64,
    /// Number of initial members.
    pub servers: usize,
    /// Settings of all replicas. Each replica gets its own node id and seed.
    pub config: Config,
    pub links: Links,
    /// Whether clients' requests and replies are delayed and lost, as in the lab suite.
    pub unreliable: bool,
    /// Probability that a lost request arrives seconds later.
    pub late_requests: f64,
    /// Whether each server supports only feature level 1 until its first restart.
    pub upgrades: bool,
    /// Range of the time that a disk needs for a sync, in microseconds.
    pub sync_us: (u64, u64),
    /// Whether there is an intruder: a client that sends arbitrary commands, and requests in
    /// sessions of other clients.
    pub intruder: bool,
    /// The share of requests that clients make with locks, transactions, scripts and job queues.
    pub idioms: Idioms,
    /// Maximum server clock drift, in percent.
    pub drift_percent: u64,
    /// Maximum time that a thread may wait for a CPU, in microseconds.
    pub scheduling_us_max: u64,
    /// The time that the state machine needs for a step, in nanoseconds.
    pub step_ns: u64,
    /// Whether log writes that need no sync wait for the next write that needs one.
    pub lazy_writes: bool,
    /// Whether the proxy's connections are as good as [`Links::GOOD`]. Otherwise, they stall and
    /// break at random.
    pub steady_proxy_links: bool,
    /// When blocked clients follow a push into the log.
    pub follow_limits: FollowLimits,
}

impl Setup {
    /// Creates settings without faults.
    pub fn new(seed: u64, servers: usize) -> Setup {
        Setup {
            seed,
            servers,
            config: Config { log_bytes_max: None, ..Config::new(GROUP, NodeId(0), 0) },
            links: Links::GOOD,
            unreliable: false,
            late_requests: 0.0,
            upgrades: false,
            intruder: false,
            idioms: Idioms::default(),
            sync_us: (100, 2 * MS),
            drift_percent: 0,
            scheduling_us_max: 30 * MS,
            step_ns: 0,
            lazy_writes: false,
            steady_proxy_links: false,
            follow_limits: FollowLimits::default(),
        }
    }

    fn initial_members(&self) -> Vec<NodeId> {
        (1..=self.servers as u64).map(NodeId).collect()
    }
}

/// A server's number in traces. Until the first split, that's its node id.
fn label(server: Server) -> usize {
    server + 1
}

#[derive(Debug)]
pub struct World {
    setup: Setup,
    now: u64,
    queue: Queue,
    rng: Rng,
    network: Network,
    tcp: tcp::Tcp,
    /// All servers that are or were members, in the order in which they joined. A server is a data
    /// directory: if a machine loses its disk, the machine comes back as another server.
    nodes: Vec<Node>,
    /// New servers that want to join and aren't members yet.
    joiners: BTreeMap<DirectoryId, Joiner>,
    groups: Vec<Group>,
    operator: Option<splits::Operator>,
    /// The members of the first group, whose addresses the clients are given.
    known_to_clients: Vec<Server>,
    listeners: Listeners,
    machines: usize,
    clients: Vec<SimClient>,
    chosen_senders: senders::ChosenSenders,
    applications: Applications,
    connections: Connections,
    proxy: Option<proxy::Proxy>,
    archive: Option<archive::Archive>,
    eviction: eviction::Eviction,
    timers: timers::Timers,
    history: History,
    jobs: JobDelivery,
    /// The scripts that all servers know, or all those that will ever have a slot.
    known_scripts: BTreeSet<KnownScript>,
    /// The last answer to a request that the simulator sent without a client.
    direct_answer: Option<(Op, Answer)>,
    transfers: BTreeMap<u64, Transfer>,
    next_transfer: u64,
    /// The server whose outgoing snapshot transfers are stalled.
    stalled: Option<Server>,
    /// Size of the last snapshot that was sent.
    snapshot_bytes: Option<u64>,
    faults: faults::Faults,
    gray_faults: gray_faults::GrayFaults,
    /// The servers that store wrong values.
    faulty: BTreeSet<Server>,
    /// Total number of ticks by which the servers' clocks have jumped ahead.
    ticks_jumped: u64,
    /// The servers whose clocks are or were wrong.
    wrong_clocks: BTreeSet<Server>,
    /// The furthest that any clock was set ahead, in milliseconds.
    clock_error_ms_max: u64,
    counts: Counts,
    trace: Trace,
    violation: Option<Violation>,
}

impl World {
    pub fn new(setup: Setup, trace: Trace) -> World {
        let mut rng = Rng::new(setup.seed);
        let network = Network::new(rng.fork(), &setup);
        let nodes = setup
            .initial_members()
            .into_iter()
            .map(|id| Node::initial_member(&setup, id, rng.fork()))
            .collect();
        let mut world = World {
            now: 0,
            queue: Queue::default(),
            network,
            tcp: tcp::Tcp::default(),
            nodes,
            joiners: BTreeMap::new(),
            groups: vec![Group::new(setup.initial_members())],
            known_to_clients: (0..setup.servers).collect(),
            listeners: Listeners::default(),
            operator: None,
            machines: setup.servers,
            clients: Vec::new(),
            chosen_senders: senders::ChosenSenders::default(),
            applications: Applications::default(),
            connections: Connections::default(),
            proxy: None,
            archive: None,
            eviction: eviction::Eviction::new(setup.seed),
            timers: timers::Timers::new(setup.seed),
            history: History::default(),
            jobs: JobDelivery::default(),
            known_scripts: BTreeSet::new(),
            direct_answer: None,
            transfers: BTreeMap::new(),
            next_transfer: 0,
            stalled: None,
            snapshot_bytes: None,
            faults: faults::Faults::new(rng.fork()),
            gray_faults: gray_faults::GrayFaults::default(),
            faulty: BTreeSet::new(),
            ticks_jumped: 0,
            wrong_clocks: BTreeSet::new(),
            clock_error_ms_max: 0,
            counts: Counts::default(),
            trace,
            violation: None,
            rng,
            setup,
        };
        world.servers().for_each(|server| world.boot(server));
        world
    }

    pub fn trace(&self) -> &str {
        self.trace.text()
    }

    pub fn status(&self, server: Server) -> Option<Status> {
        self.nodes[server].process.as_ref().map(|process| process.replica.status())
    }

    /// The health of the first shard, if it has a running leader.
    pub fn health(&self) -> Option<Health> {
        self.nodes[self.leader_of(0)?].process.as_ref()?.replica.health()
    }

    /// Total size of the messages that others have queued for a server on [`Channel::Bulk`].
    pub fn bulk_bytes_to(&self, server: Server) -> u64 {
        self.nodes[server].bulk_bytes
    }

    pub(crate) fn count(&mut self, name: &'static str) {
        self.counts.add(name, 1);
    }

    /// A server's state.
    ///
    /// # Panics
    ///
    /// If the server is down.
    pub fn state(&self, server: Server) -> &MemStore {
        &self.nodes[server].running().machine.store().pairs
    }

    /// Index and term of the last entry in the log on a server's disk.
    pub fn last_entry(&self, server: Server) -> (u64, u64) {
        let log = &self.nodes[server].disk.log;
        let term = log.term_at(log.last()).expect("a log knows its last term");
        (log.last().0, term.0)
    }

    /// Term and vote on a server's disk.
    pub fn vote(&self, server: Server) -> (u64, Option<Server>) {
        let hard_state = self.nodes[server].disk.log.hard_state;
        (hard_state.term.0, (hard_state.vote.0 > 0).then(|| self.peer_of(server, hard_state.vote)))
    }

    /// Size of a server's state and of the entries in its memory.
    pub fn memory_bytes(&self, server: Server) -> u64 {
        let mut bytes = self.status(server).map_or(0, |status| status.window_bytes);
        let add = &mut |key: Bytes, value: Bytes| {
            bytes += (key.len() + value.len()) as u64;
            true
        };
        self.state(server).scan(&[], &[], add).expect("a store in memory is readable");
        bytes
    }

    /// Unfinished work of a server. A server that is down has none.
    pub fn leftovers(&self, server: Server) -> Leftovers {
        let Some(process) = &self.nodes[server].process else { return Leftovers::default() };
        let unsynced = process.persists.iter().filter(|persist| persist.sync).count();
        Leftovers {
            waiting: process.replica.status().waiting,
            tickets: process.tickets.len(),
            queued: process.inbox.len() + unsynced + process.jobs.len(),
            snapshots: process.staged.len() + process.pinned.len(),
        }
    }

    /// Number of open sessions in a server's state.
    ///
    /// # Panics
    ///
    /// If the server is down.
    pub fn sessions(&self, server: Server) -> usize {
        self.nodes[server].running().machine.sessions()
    }

    /// The steps that a server has executed since it started.
    pub fn steps(&self, server: Server) -> u64 {
        self.nodes[server].running().machine.steps()
    }

    /// Handles all events until this time, or until a property is violated.
    pub fn run_until(&mut self, until: u64) -> Result<(), Violation> {
        while self.violation.is_none()
            && let Some((at, event)) = self.queue.pop(until)
        {
            self.now = at;
            self.counts.add("events", 1);
            self.on_event(event);
            self.schedule_woken();
        }
        self.now = self.now.max(until);
        self.violation.clone().map_or(Ok(()), Err)
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Process(server, incarnation, event) => {
                if self.nodes[server].incarnation == incarnation && self.is_up(server) {
                    self.on_process_event(server, event);
                }
            }
            Event::Message { from, shard, to, bytes } => self.on_message(from, shard, to, bytes),
            Event::Stream(id) => self.on_stream(id),
            Event::Gossip(sent) => self.on_gossip(sent),
            Event::Split(event) => self.on_split_event(event),
            Event::Transfer(number) => self.on_transfer(number),
            Event::Request { server, client, attempt, request, late } => {
                self.on_request(server, client, attempt, request, late);
            }
            Event::Answer { client, attempt, answer } => self.on_answer(client, attempt, answer),
            Event::Wake(client) => self.on_wake(client),
            Event::Load(client) => self.on_load(client),
            Event::Application(id) => self.step_application(id),
            Event::Proxy(event) => self.on_proxy_event(event),
            Event::Start(server) => self.boot(server),
            Event::Join(directory) => self.on_join(directory),
            Event::Resume(server, incarnation) => {
                if self.nodes[server].incarnation == incarnation {
                    self.resume(server);
                }
            }
            Event::Eviction => self.step_eviction(),
            Event::Timers => self.step_timers(),
            Event::Fault => self.on_fault(),
            Event::EndFault(number) => self.on_fault_end(number),
        }
    }

    fn schedule(&mut self, delay: u64, event: Event) {
        self.queue.push(self.now + delay, event);
    }

    fn schedule_in_process(&mut self, server: Server, delay: u64, event: ProcessEvent) {
        let incarnation = self.nodes[server].incarnation;
        self.schedule(delay, Event::Process(server, incarnation, event));
    }

    /// Records the first violation of a run. Ignores later violations, because they may be its
    /// consequences.
    fn record(&mut self, result: Result<(), Violation>) {
        if let Err(violation) = result
            && self.violation.is_none()
        {
            trace!(self, "VIOLATION {violation}");
            self.violation = Some(violation);
        }
    }
}
