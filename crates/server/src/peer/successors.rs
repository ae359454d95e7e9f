//! Looks for a **successor**: a later recovery or restore of this server's shard.
//!
//! Only the addresses of this server's own members count, and only if the server there has the
//! secret and advertises that very address. A copy that runs elsewhere, as in a drill, therefore
//! never stops its original, even if an outdated name leads to it. The replica learns of a
//! successor at other addresses from the gossip of the other shards.

use std::{sync::Arc, time::Duration};

use pontoon_replica::{Gossip, Input};
use pontoon_wire::handshake::Purpose;
use tokio::{sync::watch, task::JoinSet, time::timeout};

use super::{Context, Route, connection::Connection, gossip, sink::deliver};

/// Maximum time by which servers that don't answer delay the clients of a starting server.
const PATIENCE: Duration = Duration::from_secs(1);

/// Number of other shards that a starting server asks. Regular gossip reaches the rest.
const SHARDS_MAX: usize = 3;

/// Asks the missing members and some other shards at once, so that a server that was off during a
/// recovery doesn't acknowledge writes in its first moments.
pub(super) async fn ask_all(context: &Arc<Context>, contacts: &[String]) {
    let mut questions = JoinSet::new();
    for route in context.routes.all() {
        let context = context.clone();
        if !route.link(Purpose::Messages).queue.is_open() {
            questions.spawn(async move { ask_member(&context, &route).await });
        }
    }
    let members = context.routes.members.borrow().clone();
    for server in members.shards().take(SHARDS_MAX).flat_map(|shard| &shard.servers) {
        let context = context.clone();
        let address = server.addresses.peer.clone();
        // The receiver answers empty gossip, but doesn't act on it.
        let mut question = watch::channel(Box::<Gossip>::default()).1;
        questions.spawn(async move { _ = gossip::ask_once(&context, &address, None, &mut question).await });
    }
    let _ = timeout(PATIENCE, async { tokio::join!(questions.join_all(), ask_contacts(context, contacts)) })
        .await;
}

/// Asks at the addresses of `--peers` while this server is the only member, because that is where
/// its members are expected.
pub(super) async fn ask_contacts(context: &Arc<Context>, contacts: &[String]) {
    if context.routes.members.borrow().len() == 1 {
        let ask = |contact: &String| {
            let context = context.clone();
            let contact = contact.clone();
            async move { answers_at(&context, &contact).await }
        };
        contacts.iter().map(ask).collect::<JoinSet<_>>().join_all().await;
    }
}

/// Takes this server out of service if a successor runs in this member's place.
pub(super) async fn ask_member(context: &Context, route: &Route) {
    // The machine of a member that is being removed may already have another job.
    let is_leaving = context.routes.members.borrow().get(route.node).is_some_and(|member| member.leaving);
    if !is_leaving && answers_at(context, &route.address()).await {
        // Further connections would make the successor's doctor warn that this server is serving.
        context.close_routes(|node| node == route.node);
    }
}

async fn answers_at(context: &Context, address: &str) -> bool {
    let own = context.identity();
    let place = own.place;
    match Connection::open_to_advertised(address, own, Purpose::Inquiry).await {
        Ok(Connection { peer, .. }) if peer.place.supersedes(place) => {
            if !context.sink.is_superseded() {
                tracing::warn!(address, "a later recovery or restore is running at a member's address");
            }
            deliver(&*context.sink, None, Input::Superseded).await.is_ok()
        }
        _ => false,
    }
}
