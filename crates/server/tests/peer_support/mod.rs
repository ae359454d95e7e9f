//! Members on loopback addresses that record the events and snapshots that they receive.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc, Mutex, Once,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use crossbeam_channel::TrySendError;
use pontoon_kv::{Addresses, ClusterTime, DirectoryId, Entry, GroupId, Index, NodeId, Term};
use pontoon_replica::{Input, Message, MessageKind, SnapshotMeta};
use pontoon_server::{
    Settings,
    core::Event,
    peer::{self, PeerSink, Peers, SnapshotSink, SnapshotSource, SnapshotStage},
};
use pontoon_storage::ProgressFile;
use pontoon_watchdog::Watchdog;
use pontoon_wire::handshake::Identity;
use socket2::{Domain, Socket, Type};

pub(crate) const GROUP: GroupId = GroupId(1);
/// Upper bound on how long a test waits for a condition.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The settings of members 1 to `count`, on free ports.
pub(crate) fn members(count: u64) -> Vec<Settings> {
    keep_log();
    let addresses: BTreeMap<NodeId, String> =
        (1..=count).map(|node| (NodeId(node), reserve_address().to_string())).collect();
    let member = |(node, address): (&NodeId, &String)| {
        let mut settings = Settings::new(*node, PathBuf::from("/no directory"));
        settings.cluster.initial_members = addresses.clone();
        settings.cluster.secret = "a secret".to_string();
        settings.peer_listen = address.clone();
        settings
    };
    addresses.iter().map(member).collect()
}

/// Returns an address where only this test can listen. Otherwise, members of other tests could get
/// the port of a member that isn't running.
fn reserve_address() -> SocketAddr {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    socket.set_reuse_address(true).expect("a socket has this option");
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).expect("a free port");
    let address = socket.local_addr().expect("it is bound").as_socket().expect("it has an IP address");
    // Reserved until the process ends. The socket doesn't listen, so the member can.
    std::mem::forget(socket);
    address
}

/// Connects a member to the others.
pub(crate) fn start_peers(
    settings: &Settings,
    runtime: &tokio::runtime::Runtime,
    sink: Arc<dyn PeerSink>,
    snapshots: Arc<dyn SnapshotSink>,
) -> Peers {
    let listener = peer::bind(&settings.peer_listen).expect("the port is free");
    let (initial_members, progress) = (&settings.cluster.initial_members, ProgressFile::of(&settings.data));
    let peers = Peers::start(
        listener,
        identity(settings),
        initial_members,
        progress,
        runtime.handle(),
        sink,
        snapshots,
    );
    peers.expect("the listener works")
}

/// The identity that this member claims. Its directory id equals its node id.
pub(crate) fn identity(of: &Settings) -> Identity {
    let peer = of.cluster.initial_members.get(&of.node).cloned().unwrap_or_default();
    of.identity(DirectoryId(of.node.0.into()), Addresses { peer, client: String::new() })
}

/// A sink that keeps events until the test takes them. A test can make it refuse appends.
#[derive(Default)]
pub(crate) struct TestSink {
    events: Mutex<Vec<Event>>,
    refuses_appends: AtomicBool,
    pub(crate) clients_need_password: AtomicBool,
}

impl PeerSink for TestSink {
    fn deliver(&self, _: Option<GroupId>, event: Event) -> Result<(), TrySendError<Event>> {
        let is_append = |message: &Message| message.kind == MessageKind::Append;
        if self.refuses_appends.load(Ordering::SeqCst)
            && all(std::slice::from_ref(&event)).iter().any(is_append)
        {
            return Err(TrySendError::Full(event));
        }
        self.events.lock().unwrap().push(event);
        Ok(())
    }

    fn knows_leader(&self) -> bool {
        true
    }

    fn clients_need_password(&self) -> bool {
        self.clients_need_password.load(Ordering::SeqCst)
    }
}

/// A running member. Dropping it stops it.
pub(crate) struct Member {
    pub(crate) node: NodeId,
    pub(crate) peers: Peers,
    pub(crate) sink: Arc<TestSink>,
    pub(crate) snapshots: Arc<SnapshotStore>,
    runtime: Option<tokio::runtime::Runtime>,
    _watchdog: Watchdog,
}

impl Member {
    pub(crate) fn start(settings: &Settings) -> Member {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let (sink, snapshots) = (Arc::new(TestSink::default()), Arc::new(SnapshotStore::default()));
        let peers = start_peers(settings, &runtime, sink.clone(), snapshots.clone());
        let runtime = Some(runtime);
        Member { node: settings.node, peers, sink, snapshots, runtime, _watchdog: Watchdog::start() }
    }

    /// Makes the sink full, or gives it room again.
    pub(crate) fn refuse_appends(&self, refuse: bool) {
        self.sink.refuses_appends.store(refuse, Ordering::SeqCst);
    }

    pub(crate) fn take_events(&self) -> Vec<Event> {
        std::mem::take(&mut self.sink.events.lock().unwrap())
    }

    /// The messages so far, without taking them.
    pub(crate) fn messages(&self) -> Vec<Message> {
        received(&self.sink.events.lock().unwrap())
    }

    /// Waits until `enough` accepts the events so far, and takes them.
    pub(crate) fn events_until(&self, name: &str, enough: impl Fn(&[Event]) -> bool) -> Vec<Event> {
        await_that(name, || enough(&self.sink.events.lock().unwrap()));
        self.take_events()
    }

    /// Waits for messages, and takes them.
    pub(crate) fn await_messages(&self, name: &str) -> Vec<Message> {
        received(&self.events_until(name, |events| !received(events).is_empty()))
    }

    /// Waits until this member has both connections to the other.
    pub(crate) fn reaches(&self, other: &Member) {
        for kind in [MessageKind::Heartbeat, MessageKind::Append] {
            let probe = || message(kind, self.node, other.node, PROBE);
            await_that(&format!("{} reaches {}", self.node, other.node), || {
                self.peers.send(GROUP, vec![probe()]);
                all(&other.sink.events.lock().unwrap()).contains(&probe())
            });
        }
        other.take_events();
        self.take_events();
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.peers.stop();
        self.runtime.take().expect("it's dropped once").shutdown_timeout(Duration::from_secs(1));
    }
}

/// Starts the first two of these members, and waits until the first one reaches the second one.
pub(crate) fn connect_two(settings: &[Settings]) -> (Member, Member) {
    let (one, two) = (Member::start(&settings[0]), Member::start(&settings[1]));
    one.reaches(&two);
    (one, two)
}

/// The index of messages that only test the connection.
const PROBE: u64 = u64::MAX;

/// The messages in these events, in order, without late probes.
pub(crate) fn received(events: &[Event]) -> Vec<Message> {
    let mut messages = all(events);
    messages.retain(|message| message.index != Index(PROBE));
    messages
}

fn all(events: &[Event]) -> Vec<Message> {
    let messages = events.iter().filter_map(|event| match event {
        Event::Messages(_, messages) => Some(messages.clone()),
        _ => None,
    });
    messages.flatten().collect()
}

/// The inputs for the replica in these events, without messages.
pub(crate) fn inputs(events: &[Event]) -> impl Iterator<Item = &Input> {
    events.iter().filter_map(|event| if let Event::Input(input) = event { Some(&**input) } else { None })
}

pub(crate) fn unreachable(events: &[Event]) -> usize {
    inputs(events).filter(|input| matches!(input, Input::Unreachable(_))).count()
}

pub(crate) fn message(kind: MessageKind, from: NodeId, to: NodeId, index: u64) -> Message {
    Message {
        term: Term(3),
        log_term: Term(2),
        index: Index(index),
        commit: Index(7),
        commit_term: Term(2),
        ..Message::new(kind, from, to)
    }
}

/// An append of one entry.
pub(crate) fn append(from: NodeId, to: NodeId, index: u64, data: Bytes) -> Message {
    let entries = vec![Entry { index: Index(index + 1), term: Term(3), clock: ClusterTime(9), data }];
    Message { entries, ..message(MessageKind::Append, from, to, index) }
}

pub(crate) fn snapshot_message(from: NodeId, to: NodeId, term: u64, index: u64) -> Message {
    let snapshot = Some(SnapshotMeta { index: Index(index), term: Term(1), ..SnapshotMeta::default() });
    Message { snapshot, term: Term(term), ..message(MessageKind::Snapshot, from, to, index) }
}

pub(crate) fn await_that(name: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out: {name}; the log:\n{}", log());
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// A source that gets its blocks from a closure supplied by the test.
pub(crate) struct Blocks<F>(pub(crate) F);

impl<F: FnMut() -> Result<Option<Bytes>, String>> SnapshotSource for Blocks<F> {
    fn next_block(&mut self) -> Result<Option<Bytes>, String> {
        (self.0)()
    }
}

/// A source of these blocks.
pub(crate) fn source(blocks: Vec<Bytes>) -> Box<dyn SnapshotSource + Send> {
    let mut blocks = blocks.into_iter();
    Box::new(Blocks(move || Ok(blocks.next())))
}

/// A snapshot's index and blocks.
pub(crate) type Received = (Index, Vec<Bytes>);

type Hook = Box<dyn FnMut(usize) -> Result<(), String> + Send>;

/// Keeps received snapshots for the test.
#[derive(Default)]
pub(crate) struct SnapshotStore {
    pub(crate) stages_open: Arc<Mutex<usize>>,
    /// Called with the number of each block before it's stored.
    on_block: Arc<Mutex<Option<Hook>>>,
    done: Arc<Mutex<Vec<Received>>>,
}

impl SnapshotStore {
    pub(crate) fn finished(&self) -> Vec<Received> {
        self.done.lock().unwrap().clone()
    }

    pub(crate) fn on_block(&self, hook: impl FnMut(usize) -> Result<(), String> + Send + 'static) {
        *self.on_block.lock().unwrap() = Some(Box::new(hook));
    }
}

impl SnapshotSink for SnapshotStore {
    fn begin(&self, group: GroupId, message: &Message) -> Result<Box<dyn SnapshotStage>, String> {
        assert_eq!(group, GROUP);
        let mut open = self.stages_open.lock().unwrap();
        assert_eq!(*open, 0, "one stage at a time");
        *open = 1;
        Ok(Box::new(Stage {
            index: message.snapshot.as_ref().expect("the message announces a snapshot").index,
            blocks: Vec::new(),
            open: self.stages_open.clone(),
            on_block: self.on_block.clone(),
            done: self.done.clone(),
        }))
    }
}

struct Stage {
    index: Index,
    blocks: Vec<Bytes>,
    open: Arc<Mutex<usize>>,
    on_block: Arc<Mutex<Option<Hook>>>,
    done: Arc<Mutex<Vec<Received>>>,
}

impl SnapshotStage for Stage {
    fn block(&mut self, block: Bytes) -> Result<(), String> {
        if let Some(hook) = &mut *self.on_block.lock().unwrap() {
            hook(self.blocks.len())?;
        }
        self.blocks.push(block);
        Ok(())
    }

    fn finish(mut self: Box<Self>, _: &dyn Fn() -> bool) -> Result<(), String> {
        let blocks = std::mem::take(&mut self.blocks);
        self.done.lock().unwrap().push((self.index, blocks));
        Ok(())
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        *self.open.lock().unwrap() = 0;
    }
}

static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());
static LOGGING: Once = Once::new();

/// Makes [`log`] return all log lines of this process from now on.
fn keep_log() {
    LOGGING.call_once(|| {
        let writer = || Writer;
        tracing_subscriber::fmt().with_ansi(false).with_writer(writer).init();
    });
}

pub(crate) fn log() -> String {
    String::from_utf8_lossy(&LOG.lock().unwrap()).into_owned()
}

struct Writer;

impl std::io::Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        LOG.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
