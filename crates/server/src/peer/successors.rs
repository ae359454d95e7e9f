//! Looks for a **successor**: a later recovery or restore of this server's shard.
//!
//! Only the addresses of this cluster's own servers count, and only if the server there has the
//! secret and advertises that very address. A copy that runs elsewhere, as in a drill, therefore
//! never stops its original, even if an outdated name leads to it. The replica learns of a
//! successor at other addresses from the gossip of the other shards.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use pontoon_kv::Generation;
use pontoon_replica::{Gossip, Input};
use pontoon_wire::handshake::{Place, Purpose};
use tokio::{sync::watch, task::JoinSet, time::timeout};

use super::{Context, Route, connection::Connection, gossip, sink::deliver};

/// Maximum time by which servers that don't answer delay the clients of a starting server.
const PATIENCE: Duration = Duration::from_secs(1);

/// Number of other shards that a starting server asks. Regular gossip reaches the rest.
const SHARDS_MAX: usize = 3;

/// A generation that is further ahead of this machine's clock comes from a wrong clock.
const SKEW_MAX: Duration = Duration::from_mins(1);

/// Why a server asks at an address.
#[derive(Clone, Copy)]
enum Source {
    /// One of this shard's members was there.
    Member,
    /// A server of another shard was there.
    OtherShard,
    /// The address is only in `--peers` or `--join`.
    Contact,
}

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
            async move { answers_at(&context, &contact, Source::Contact).await }
        };
        contacts.iter().map(ask).collect::<JoinSet<_>>().join_all().await;
    }
}

/// Takes this server out of service if a successor runs in this member's place.
pub(super) async fn ask_member(context: &Context, route: &Route) {
    // The machine of a member that is being removed may already have another job.
    let is_leaving = context.routes.members.borrow().get(route.node).is_some_and(|member| member.leaving);
    if !is_leaving && answers_at(context, &route.address(), Source::Member).await {
        // Further connections would make the successor's doctor warn that this server is serving.
        context.close_routes(|node| node == route.node);
    }
}

/// Takes this server out of service if a restore of the whole cluster runs at the address of a
/// server of another shard.
pub(super) async fn ask_other_shard(context: &Context, address: &str) {
    let is_recorded = {
        let members = context.routes.members.borrow();
        members.shards().flat_map(|shard| &shard.servers).any(|server| server.addresses.peer == address)
    };
    // The operator may have given any address to `PONTOON MEET`.
    if is_recorded {
        answers_at(context, address, Source::OtherShard).await;
    }
}

async fn answers_at(context: &Context, address: &str, source: Source) -> bool {
    let own = context.identity();
    let place = own.place;
    match Connection::open_to_advertised(address, own, Purpose::Inquiry).await {
        Ok(Connection { peer, .. }) if is_successor(peer.place, place, source) => {
            if !context.sink.is_superseded() {
                tracing::warn!(address, "a later recovery or restore is running at a member's address");
            }
            deliver(&*context.sink, None, Input::Superseded).await.is_ok()
        }
        _ => false,
    }
}

/// If the generations don't tell, the copy that is serving in the other's place is the later one.
fn is_successor(theirs: Place, own: Place, source: Source) -> bool {
    let latest = UNIX_EPOCH.elapsed().unwrap_or_default() + SKEW_MAX;
    let is_later = theirs.supersedes(own, Generation(latest.as_millis() as u64));
    match source {
        Source::Member => is_later.unwrap_or(theirs.is_serving),
        // A single shard that has a new id by mistake must not stop the others.
        Source::OtherShard => {
            is_later.unwrap_or(theirs.is_serving) && theirs.is_whole && theirs.cluster_id != own.cluster_id
        }
        Source::Contact => is_later.unwrap_or(false),
    }
}
