//! Connections to the other members of the cluster, for Raft messages and snapshots.
//!
//! ```text
//!  core ─ Peers::send ─► SendQueue ─► Sender ═══ messages ═══► receiver ─► PeerSink ─► core
//!                        (two of each per member)
//!  core ─ Peers::send_snapshot ─► SnapshotSource ═══ blocks ═══► SnapshotStage ─► PeerSink ─► core
//! ```
//!
//! - Each member opens two connections to each other member and sends its messages there: appends,
//!   proposals and queries on one connection, and all other messages on the second. So no heartbeat
//!   waits for a large entry. A member receives messages on the connections that the others open.
//! - Both ends [authenticate](pontoon_wire::handshake) each other before they parse anything else.
//! - Sending never waits. Raft repeats lost messages, so a message without a connection, or without
//!   room in its queue, is dropped and reported as [`Input::Unreachable`](pontoon_replica::Input).
//! - Receiving waits: while the [`PeerSink`] is full, nothing more is read, so memory stays
//!   bounded.
//! - Members come and go: `routes` has their addresses, and [`join`] adds a new one.
//! - Servers of different shards exchange only `gossip` and `feeds`, on their own connections.
//! - Each snapshot has its own connection, so it never delays a heartbeat. Blocking threads read
//!   and write its files.

mod channel;
mod connection;
mod contacts;
mod feeds;
mod gossip;
mod join;
mod listener;
mod newcomer;
mod owner;
mod progress;
mod receiver;
mod rivals;
mod routes;
mod sender;
mod sink;
mod snapshot_transfer;
mod successors;

use std::{
    collections::BTreeMap,
    io,
    net::TcpListener,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crossbeam_channel::{Receiver, Sender, bounded};
use parking_lot::Mutex;
use pontoon_kv::{GroupId, Index, Limits, Members, NodeId, Term};
use pontoon_net::LogThrottle;
use pontoon_replica::{Gossip, Message, Recipient};
use pontoon_resp::cluster::ShardId;
use pontoon_storage::ProgressFile;
use pontoon_wire::{
    handshake::{Admission, Identity, Peer, Place, Purpose, Refusal},
    peer::Decoder,
};
use tokio::{
    runtime::Handle,
    sync::{broadcast, watch},
    task::{AbortHandle, JoinHandle},
    time::timeout,
};

pub(crate) use self::{
    feeds::Following,
    join::join_advertised,
    newcomer::{NewcomerPort, PeerState, ask_initial_member},
    owner::await_shards,
    sink::GroupSink,
    snapshot_transfer::{Block, read_ahead},
};
use self::{
    gossip::Outbox,
    progress::PeerProgress,
    routes::{Route, Routes},
    snapshot_transfer::IncomingSnapshots,
};
pub use self::{
    join::{Assignment, JoinError, join},
    sink::PeerSink,
    snapshot_transfer::{SnapshotSink, SnapshotSource, SnapshotStage},
};

/// How long [`Peers::stop`] waits for queued messages to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

/// Maximum size of a message with several log entries. This is enough for a leader's
/// `append_bytes_max` and the encoding. A message with a single entry may be longer by the size of
/// the largest command that any limits allow. (The current limits don't matter, because members
/// learn of changed limits at different times.)
const MESSAGE_BYTES_MAX: u64 = 16 << 20;

/// A handle on all connections to other members, cheap to clone. Dropping the last clone closes the
/// connections.
#[derive(Clone)]
pub struct Peers {
    shared: Arc<Shared>,
}

/// The peer port can't be opened.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot listen for members at {address}: {source}; \
     set peer-listen to a free address of this machine (host:port)"
)]
pub struct BindError {
    /// The configured peer address, `host:port`.
    pub address: String,
    /// The underlying I/O error.
    pub source: io::Error,
}

struct Shared {
    context: Arc<Context>,
    listener: AbortHandle,
    snapshots: Mutex<BTreeMap<(GroupId, NodeId), AbortHandle>>,
}

/// Listens for members at this address. [`Peers::start`] accepts their connections.
///
/// # Errors
///
/// Returns an error if the address is invalid, in use, or not one of this machine.
pub fn bind(address: &str) -> Result<TcpListener, BindError> {
    TcpListener::bind(address).map_err(|source| BindError { address: address.to_string(), source })
}

impl Peers {
    /// Starts to accept connections from other members, and to connect to those in `addresses`.
    /// Events go to `sink`, received snapshots to `snapshots`.
    ///
    /// # Errors
    ///
    /// Returns an error if the listener can't be registered with the runtime.
    pub fn start(
        listener: TcpListener,
        identity: Identity,
        addresses: &BTreeMap<NodeId, String>,
        progress: ProgressFile,
        runtime: &Handle,
        sink: Arc<dyn PeerSink>,
        snapshots: Arc<dyn SnapshotSink>,
    ) -> io::Result<Peers> {
        let _runtime = runtime.enter();
        listener.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let frame_bytes_max = MESSAGE_BYTES_MAX + Limits::LARGEST.command_bytes_max();
        let context = Arc::new(Context {
            log_end: AtomicU64::new(identity.log_end.0),
            progress: AtomicU64::new(0),
            term: watch::channel(Term(0)).0,
            identity,
            runtime: runtime.clone(),
            stop: watch::channel(false).0,
            refused: bounded(1),
            inquiries: broadcast::Sender::new(rivals::INQUIRIES_MAX),
            sink,
            snapshots,
            routes: Routes::default(),
            gossip: Outbox::default(),
            peer_progress: Arc::new(PeerProgress::open(progress)),
            // A frame's length has 32 bits.
            frame_bytes_max: frame_bytes_max.min(u64::from(u32::MAX)) as usize,
            incoming_snapshots: IncomingSnapshots::default(),
            log_throttle: LogThrottle::default(),
            handshake_log_throttle: LogThrottle::default(),
        });
        addresses.iter().for_each(|(node, address)| context.set_route(*node, address));
        context.run_until_stop(context.peer_progress.clone().save_regularly());
        let listener = runtime.spawn(listener::run(context.clone(), listener)).abort_handle();
        Ok(Peers { shared: Arc::new(Shared { context, listener, snapshots: Mutex::default() }) })
    }

    /// Looks for members at these addresses whenever there is no leader. Until this server knows
    /// its own shard, it accepts only members of the `wanted` shard, if given.
    pub(crate) fn set_contacts(&self, contacts: Vec<String>, wanted: Option<ShardId>) {
        let context = &self.shared.context;
        context.run_until_stop(rivals::watch(context.clone(), contacts.clone()));
        context.run_until_stop(contacts::run(context.clone(), contacts, wanted));
    }

    /// Fails if a server at one of these addresses has the data of another cluster, or if this
    /// server would stop a predecessor that is serving.
    pub(crate) async fn check_rivals(&self, contacts: &[String], own: Place) -> Result<(), rivals::Rival> {
        let context = &self.shared.context;
        tokio::try_join!(rivals::check(context, contacts), rivals::listen(context, own)).map(drop)
    }

    /// Looks for a later recovery or restore of this shard, for up to a second.
    pub(crate) async fn look_for_successor(&self, contacts: &[String]) {
        successors::ask_all(&self.shared.context, contacts).await;
    }

    /// Returns a channel that gets the reason when a member refuses this server, because the
    /// cluster knows it with another data directory.
    pub fn refused(&self) -> Receiver<String> {
        self.shared.context.refused.1.clone()
    }

    /// Updates the routes to match the member records.
    pub fn set_members(&self, members: &Arc<Members>) {
        self.shared.context.set_members(members);
    }

    /// Sets the progress that other members learn from this server: the last log entry on its disk,
    /// and the last entry that is also applied.
    pub(crate) fn set_progress(&self, log_end: Index, progress: Index) {
        self.shared.context.log_end.store(log_end.0, Ordering::Relaxed);
        self.shared.context.progress.store(progress.0, Ordering::Relaxed);
    }

    /// The members to which this server has a connection for messages.
    pub(crate) fn connected(&self) -> Vec<NodeId> {
        let routes = self.shared.context.routes.all().into_iter();
        let routes = routes.filter(|route| route.link(Purpose::Messages).queue.is_open());
        routes.map(|route| route.node).collect()
    }

    /// Queues messages of a group, each for the member in its field `to`. Never waits: without a
    /// connection or room, messages are dropped and the member is reported as unreachable. Messages
    /// to one member keep their order, except that messages without entries may overtake messages
    /// with entries.
    pub fn send(&self, group: GroupId, messages: Vec<Message>) {
        let context = &self.shared.context;
        let mut by_member: BTreeMap<NodeId, Vec<Message>> = BTreeMap::new();
        for message in messages {
            by_member.entry(message.to).or_default().push(message);
        }
        for (to, messages) in by_member {
            // A former member needs no messages. A new member gets messages after this server has
            // applied its record.
            if let Some(route) = context.routes.get(to) {
                route.send(group, messages, &*context.sink);
            }
        }
    }

    /// Sends gossip to these servers. Never waits. Their answers arrive as
    /// [`Input::Gossip`](pontoon_replica::Input).
    pub(crate) fn send_gossip(&self, to: Vec<Recipient>, gossip: &Gossip) {
        self.shared.context.gossip.send(&self.shared.context, to, gossip);
    }

    /// Sets this server's term, which ends the transfers of snapshots from earlier terms.
    pub fn set_term(&self, term: Term) {
        self.shared.context.term.send_replace(term);
    }

    /// Streams a snapshot to the receiver of `message`, and reports the result as
    /// [`Input::SnapshotSent`](pontoon_replica::Input). Cancels an unfinished snapshot of the group
    /// to that member, without a report.
    pub fn send_snapshot(&self, group: GroupId, message: Message, source: Box<dyn SnapshotSource + Send>) {
        let context = self.shared.context.clone();
        let to = message.to;
        let runtime = context.runtime.clone();
        let mut snapshots = self.shared.snapshots.lock();
        snapshots.retain(|_, task| !task.is_finished());
        if let Some(unfinished) = snapshots.remove(&(group, to)) {
            unfinished.abort();
        }
        let blocks = snapshot_transfer::read_ahead(&runtime, source);
        let task = runtime.spawn(snapshot_transfer::send(context, group, message, blocks));
        snapshots.insert((group, to), task.abort_handle());
    }

    /// Aborts an unfinished snapshot of the group to this member, without a report.
    pub fn cancel_snapshot(&self, group: GroupId, to: NodeId) {
        if let Some(unfinished) = self.shared.snapshots.lock().remove(&(group, to)) {
            let reason = "the transfer is too slow for the write rate: use a faster link, or raise --snapshot-log-bytes";
            tracing::warn!(peer = to.0, group = group.0, reason, "snapshot not sent");
            unfinished.abort();
        }
    }

    /// Writes queued messages for up to 200 ms, then closes all connections. Afterwards, no more
    /// events are reported. Blocks, so async tasks must not call this.
    pub fn stop(&self) {
        let context = &self.shared.context;
        context.stop.send_replace(true);
        let senders: Vec<_> = context.routes.all().iter().flat_map(|route| route.take_senders()).collect();
        context.runtime.block_on(async {
            let aborts: Vec<AbortHandle> = senders.iter().map(JoinHandle::abort_handle).collect();
            let flushed = async {
                for sender in senders {
                    // A sender that panicked has nothing more to write.
                    let _ = sender.await;
                }
            };
            if timeout(FLUSH_TIMEOUT, flushed).await.is_err() {
                aborts.iter().for_each(AbortHandle::abort);
            }
            // The progress file is saved every 10 s anyway. If the disk is slow, the last version
            // is good enough.
            let _ = timeout(FLUSH_TIMEOUT, context.peer_progress.clone().save()).await;
        });
        self.shared.abort();
    }
}

impl Shared {
    fn abort(&self) {
        self.listener.abort();
        self.context.stop.send_replace(true);
        for route in self.context.routes.all() {
            route.take_senders().for_each(|sender| sender.abort());
        }
        self.snapshots.lock().values().for_each(AbortHandle::abort);
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.abort();
    }
}

/// State that all tasks of this module share.
struct Context {
    identity: Identity,
    /// Last entry of the log on this server's disk.
    log_end: AtomicU64,
    /// Last entry that is both applied and on the disk. The other members remember this index.
    progress: AtomicU64,
    /// The replica's term.
    term: watch::Sender<Term>,
    runtime: Handle,
    /// Turns true when the tasks that send messages must write their queues and end.
    stop: watch::Sender<bool>,
    /// Holds the reason after a member has refused this server's data directory.
    refused: (Sender<String>, Receiver<String>),
    /// The authenticated servers that ask who runs at this address.
    inquiries: broadcast::Sender<Peer>,
    sink: Arc<dyn PeerSink>,
    snapshots: Arc<dyn SnapshotSink>,
    routes: Routes,
    gossip: Outbox,
    peer_progress: Arc<PeerProgress>,
    /// Longer frames are neither sent nor accepted.
    frame_bytes_max: usize,
    incoming_snapshots: IncomingSnapshots,
    log_throttle: LogThrottle,
    /// Separate from `log_throttle`, so that attackers can't displace log lines about members.
    handshake_log_throttle: LogThrottle,
}

impl Context {
    fn run_until_stop(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut stop = self.stop.subscribe();
        self.runtime.spawn(async move {
            tokio::select! {
                () = task => {}
                _ = stop.wait_for(|stop| *stop) => {}
            }
        });
    }

    fn message_decoder(&self) -> Decoder {
        Decoder::new(self.frame_bytes_max)
    }

    /// This server's identity for a handshake, with its current shard and end of the log.
    fn identity(&self) -> Identity {
        let log_end = Index(self.log_end.load(Ordering::Relaxed));
        let is_serving = self.sink.knows_leader() && !self.sink.is_superseded();
        let members = self.routes.members.borrow();
        let place = match members.is_empty() {
            true => self.identity.place,
            false => Place { is_serving, ..Place::of(&members) },
        };
        Identity { log_end, place, ..self.identity.clone() }
    }

    /// Decides whether an authenticated server may exchange messages with this one.
    fn check(&self, peer: &Peer) -> Result<(), Refusal> {
        if peer.purpose.crosses_shards() || peer.purpose == Purpose::Inquiry {
            return Ok(());
        }
        self.routes.check(peer)?;
        self.identity.build.check_revision(&peer.build, self.routes.members.borrow().limits.level)?;
        Ok(self.peer_progress.check(peer)?)
    }

    /// Returns a function that decides whether to admit the other side of a handshake.
    fn admission(self: &Arc<Context>) -> Admission {
        let context = self.clone();
        Box::new(move |peer| context.check(peer))
    }
}
