//! Accepts and authenticates the connections that other members open.

use std::{io::ErrorKind, net::IpAddr, sync::Arc, time::Duration};

use pontoon_kv::Change;
use pontoon_net::unauthenticated::{ACCEPTS_PER_YIELD, Unauthenticated, UnauthenticatedList};
use pontoon_replica::Input;
use pontoon_wire::handshake::{Peer, Purpose};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::{
    Context,
    connection::{Connection, ConnectionError},
    feeds, gossip, join,
    newcomer::BOOTSTRAP_LOG_END,
    receiver, rivals,
    sink::deliver,
    snapshot_transfer,
};

/// Maximum number of unauthenticated connections. (Each member has up to three authenticated ones:
/// a new connection replaces the previous one with the same purpose.) Tested by
/// `server/tests/peer_handshakes.rs: a_member_connects_despite_a_flood_of_unauthenticated_peers`.
pub(super) const UNAUTHENTICATED_MAX: usize = 256;
/// Pause after the server couldn't accept a connection, probably for lack of file descriptors.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Serves the listener. Dropping the future closes all accepted connections.
pub(super) async fn run(context: Arc<Context>, listener: TcpListener) {
    let unauthenticated = Arc::new(UnauthenticatedList::default());
    let mut accepted = 0;
    let mut connections = JoinSet::new();
    loop {
        let connection = tokio::select! {
            connection = listener.accept() => connection,
            Some(_) = connections.join_next(), if !connections.is_empty() => continue,
        };
        match connection {
            Ok((stream, address)) => {
                if unauthenticated.count() >= UNAUTHENTICATED_MAX {
                    unauthenticated.evict_oldest();
                }
                connections.spawn(serve(context.clone(), stream, address.ip(), unauthenticated.enter()));
                accepted += 1;
                if accepted % ACCEPTS_PER_YIELD == 0 {
                    tokio::task::yield_now().await;
                }
            }
            Err(error) => {
                let reason = error.to_string();
                if context.log_throttle.allows(&reason) {
                    tracing::warn!(reason, "cannot accept a peer connection");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve(context: Arc<Context>, stream: TcpStream, address: IpAddr, unauthenticated: Unauthenticated) {
    let refuse = |reason: &str| {
        if context.handshake_log_throttle.allows(&format!("{address} {reason}")) {
            tracing::warn!(%address, reason, "connection refused at the peer port");
        }
    };
    let connection = tokio::select! {
        connection = Connection::accept(&context, stream) => connection,
        () = unauthenticated.evicted() => return refuse("too many unauthenticated connections"),
    };
    drop(unauthenticated);
    let connection = match connection {
        Ok(connection) => connection,
        // This isn't a failure: a member that only checks whether something listens here sends
        // nothing.
        Err(ConnectionError::Closed) => return,
        Err(ConnectionError::Io(error)) if error.kind() == ErrorKind::UnexpectedEof => return,
        Err(ConnectionError::Handshake(error)) if error.is_premature() => return,
        Err(error) => {
            rivals::note_predecessor(&context, &error, address);
            return refuse(&error.to_string());
        }
    };
    let Peer { node, purpose, directory, addresses, build, .. } = connection.peer.clone();
    match purpose {
        Purpose::Join => {
            let served = join::serve(&context, connection, address).await;
            return served.unwrap_or_else(|error| refuse(&error.to_string()));
        }
        // The handshake has already exchanged the addresses.
        Purpose::Introduction => return,
        Purpose::Inquiry => return drop(context.inquiries.send(connection.peer)),
        // The other side logs its failures.
        Purpose::Gossip => return drop(gossip::answer(&context, connection).await),
        Purpose::Feed => return drop(feeds::serve(&context, connection).await),
        Purpose::Urgent | Purpose::Messages | Purpose::Snapshot => {}
    }
    if let Err(refusal) = context.check_address(&connection.peer).await {
        refuse(&refusal.text);
        return connection.refuse(&refusal).await;
    }
    // The member may have moved, or may not be in this server's records yet.
    context.set_route(node, &addresses.peer);
    let members = context.routes.members.borrow().clone();
    // A cluster's first leader must announce every member to raise the feature level, even those
    // that connect before this server has loaded its member records.
    let is_first_start = members.is_empty() && context.identity.log_end == BOOTSTRAP_LOG_END;
    if is_first_start || members.get(node).is_some_and(|record| record.addresses != addresses) {
        // Propose the new address on behalf of the member. After a long outage, the member may not
        // know the leader, and the leader may only know the member's old address.
        let change = Change::Announce { node, directory, addresses, levels: build.levels };
        let _ = deliver(&*context.sink, None, Input::Propose(change)).await;
    }
    let Some(route) = context.routes.get(node) else { return refuse("the member has no address") };
    route.set_source(address);
    if purpose == Purpose::Snapshot {
        return snapshot_transfer::receive(&context, node, connection).await;
    }
    for purpose in [Purpose::Urgent, Purpose::Messages] {
        route.link(purpose).reachable.notify_one();
    }
    match receiver::receive(&context, &route, connection).await {
        // Connections usually end like this. The task that sends messages to this member logs that
        // the member is gone.
        ConnectionError::Closed | ConnectionError::Io(_) | ConnectionError::Stopped(_) => {}
        error => {
            let reason = error.to_string();
            if context.log_throttle.allows(&format!("{node} {reason}")) {
                tracing::warn!(peer = node.0, reason, "peer connection closed");
            }
        }
    }
}
