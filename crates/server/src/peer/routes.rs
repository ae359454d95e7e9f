//! The routes to the other members: their addresses, and the connections that messages take.
//!
//! A route comes from a member record, or from a member that has connected and authenticated. The
//! second kind helps a server with an old state, which doesn't know the newest members yet.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use parking_lot::{Mutex, RwLock};
use pontoon_kv::{DirectoryId, GroupId, Members, NodeId};
use pontoon_replica::Message;
use pontoon_wire::handshake::{Peer, Purpose, Refusal, RefusalCode};
use tokio::{
    sync::{Notify, watch},
    task::JoinHandle,
};

use super::{
    Context, PeerSink,
    connection::{Connection, source_address},
    receiver::ReceiverSlot,
    sender::{SendQueue, Sender},
};

/// The address of one member, and the connections to it.
pub(super) struct Route {
    pub(super) node: NodeId,
    /// `host:port`, resolved again for each attempt to connect.
    address: Mutex<String>,
    /// The IP address of the member's latest connection to this server, if `address` has a name.
    pub(super) source: watch::Sender<Option<IpAddr>>,
    /// For heartbeats, votes and other short messages. They mustn't wait for a large entry.
    urgent: Link,
    bulk: Link,
}

/// The connections for one kind of messages, to the member and from it.
pub(super) struct Link {
    pub(super) queue: SendQueue,
    sender: Mutex<Option<JoinHandle<()>>>,
    /// Notified when the member connects to this server. Then it's reachable, so the sender retries
    /// immediately.
    pub(super) reachable: Notify,
    pub(super) receiver: ReceiverSlot,
}

impl Link {
    fn new(queue: SendQueue) -> Link {
        Link { queue, sender: Mutex::default(), reachable: Notify::new(), receiver: ReceiverSlot::default() }
    }
}

impl Route {
    pub(super) fn address(&self) -> String {
        self.address.lock().clone()
    }

    fn set_address(&self, address: &str) {
        let mut known = self.address.lock();
        if *known != address {
            *known = address.to_string();
            drop(known);
            self.links().iter().for_each(|link| link.reachable.notify_one());
        }
    }

    /// Records where an authenticated connection of the member has come from.
    pub(super) fn set_source(&self, ip: IpAddr) {
        let source = source_address(&self.address(), ip).map(|_| ip);
        self.source.send_if_modified(|known| std::mem::replace(known, source) != source);
    }

    pub(super) fn link(&self, purpose: Purpose) -> &Link {
        if purpose == Purpose::Urgent { &self.urgent } else { &self.bulk }
    }

    fn links(&self) -> [&Link; 2] {
        [&self.urgent, &self.bulk]
    }

    /// Whether the member has a connection to this server.
    pub(super) fn is_receiving(&self) -> bool {
        self.links().iter().any(|link| link.receiver.is_open())
    }

    /// Queues messages for this member. Messages without a connection, or without room in the
    /// queue, are dropped, and the member is reported as unreachable.
    pub(super) fn send(&self, group: GroupId, messages: Vec<Message>, sink: &dyn PeerSink) {
        let (bulk, urgent) = messages.into_iter().partition(|message| message.kind.is_bulk());
        self.urgent.queue.send(group, urgent, sink);
        self.bulk.queue.send(group, bulk, sink);
    }

    pub(super) fn take_senders(&self) -> impl Iterator<Item = JoinHandle<()>> {
        let take = |link: &Link| link.sender.lock().take();
        self.links().map(take).into_iter().flatten()
    }
}

/// The routes to all other members, and the member records that the routes follow.
pub(super) struct Routes {
    routes: RwLock<BTreeMap<NodeId, Arc<Route>>>,
    pub(super) members: watch::Sender<Arc<Members>>,
}

impl Default for Routes {
    fn default() -> Routes {
        Routes { routes: RwLock::default(), members: watch::channel(Arc::default()).0 }
    }
}

impl Routes {
    pub(super) fn get(&self, node: NodeId) -> Option<Arc<Route>> {
        self.routes.read().get(&node).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<Route>> {
        self.routes.read().values().cloned().collect()
    }

    /// Refuses removed members, wrong data directories, and binaries that don't support the
    /// cluster's feature level.
    pub(super) fn check(&self, peer: &Peer) -> Result<(), Refusal> {
        let members = self.members.borrow();
        let node = peer.node;
        peer.build.levels.check(members.limits.level).map_err(|error| error.to_string())?;
        if peer.purpose == Purpose::Join {
            return Ok(());
        }
        if members.has_removed(node) {
            return Err(Refusal { code: RefusalCode::Removed, text: removal(&members, peer) });
        }
        if has_other_directory(&members, node, peer.directory) {
            let text = format!(
                "server {node} is registered with a different data directory: this one is new or an old \
                 copy. Start the server with its original directory, or move this one aside and use --join \
                 instead of --id and --cluster. Keep the directory until you have checked that the cluster \
                 has your data"
            );
            return Err(Refusal { code: RefusalCode::OtherDirectory, text });
        }
        Ok(())
    }
}

/// Explains to a server why it's no longer a member. Servers moved by a split may learn of it here
/// first, and must not be told to delete their directories, which hold the new shard's only data.
fn removal(members: &Members, Peer { node, directory, .. }: &Peer) -> String {
    match members.shards().find(|shard| shard.servers.iter().any(|server| server.directory == *directory)) {
        Some(shard) => format!("a split has moved server {node} to shard {}: leave it running", shard.id),
        None => format!(
            "server {node} was removed from the cluster: to add this machine again, delete the server's data \
             directory and start it with --join"
        ),
    }
}

/// Whether the member records know this server with a data directory other than `directory`.
pub(super) fn has_other_directory(members: &Members, node: NodeId, directory: DirectoryId) -> bool {
    members.get(node).is_some_and(|member| member.directory.0 != 0 && member.directory != directory)
}

impl Context {
    /// Sets the address of a member. A new member gets a route.
    pub(super) fn set_route(self: &Arc<Context>, node: NodeId, address: &str) {
        if node == self.identity.node || address.is_empty() {
            return;
        }
        if let Some(route) = self.routes.get(node) {
            return route.set_address(address);
        }
        let mut routes = self.routes.routes.write();
        let route = routes.entry(node).or_insert_with(|| {
            let link = |purpose| Link::new(SendQueue::new(node, purpose, self.frame_bytes_max));
            let address = Mutex::new(address.to_string());
            let urgent = link(Purpose::Urgent);
            let bulk = link(Purpose::Messages);
            Arc::new(Route { node, address, source: watch::channel(None).0, urgent, bulk })
        });
        for purpose in [Purpose::Urgent, Purpose::Messages] {
            let mut sender = route.link(purpose).sender.lock();
            if sender.is_none() && !*self.stop.borrow() {
                let context = self.clone();
                let route = route.clone();
                let stop = self.stop.subscribe();
                *sender = Some(self.runtime.spawn(Sender { context, route, purpose, stop }.run()));
            }
        }
    }

    /// Refuses a member that connects from a new address while a server still answers at the old
    /// one. One of the two servers must have a copy of the other's data directory, and together
    /// they could vote twice.
    pub(super) async fn check_address(&self, peer: &Peer) -> Result<(), Refusal> {
        let known = self.routes.get(peer.node).map(|route| route.address());
        let Some(known) = known.filter(|known| *known != peer.addresses.peer) else { return Ok(()) };
        match Connection::open_to(&known, self.identity(), Purpose::Introduction).await {
            // One server may have several addresses. If the server at the old address reports the
            // new address, it's the same server.
            Ok(Connection { peer: other, .. })
                if other.directory == peer.directory
                    && other.addresses.peer != peer.addresses.peer
                    && self.check(&other).is_ok() =>
            {
                Err(format!(
                    "server {} is already running at {known} with the same data directory: stop one of the \
                     two servers, and delete its directory if it's the copy",
                    peer.node
                )
                .into())
            }
            _ => Ok(()),
        }
    }

    /// Follows the member records: new members get a route, and removed ones lose theirs. So do
    /// replaced ones, whose addresses lead to their successors.
    pub(super) fn set_members(self: &Arc<Context>, members: &Arc<Members>) {
        self.peer_progress.set_members(members);
        let known = self.routes.members.send_replace(members.clone());
        // The connections of a split's new server have named the parent in their handshakes.
        let has_moved = !known.is_empty() && known.slots.shard() != members.slots.shard();
        if has_moved {
            tracing::info!(slots = %members.slots, "this server belongs to a new shard");
            self.close_routes(|_| true);
        }
        let is_replaced = |node| members.successor(node).is_some();
        for (node, member) in members.iter().filter(|(node, _)| !is_replaced(*node)) {
            // An unchanged record may be older than the address that the member itself has
            // reported.
            if has_moved || known.get(node).is_none_or(|known| known.addresses != member.addresses) {
                self.set_route(node, &member.addresses.peer);
            }
        }
        self.close_routes(|node| members.has_removed(node) || is_replaced(node));
    }

    pub(super) fn close_routes(&self, is_closed: impl Fn(NodeId) -> bool) {
        let mut routes = self.routes.routes.write();
        for (_, removed) in routes.extract_if(.., |node, _| is_closed(*node)) {
            removed.links().iter().for_each(|link| link.receiver.close());
            removed.take_senders().for_each(|sender| sender.abort());
        }
    }
}
