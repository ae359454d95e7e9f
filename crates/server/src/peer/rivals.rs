//! Guards against split brain by detecting a second cluster among the configured peers.
//!
//! `restore`, `recover` and `init` each bootstrap a single-member cluster that elects itself.
//! Running them on every machine, as etcd requires, would produce one leader per machine. Such a
//! server therefore queries its contacts before its first election. It's already answering queries
//! by then, so of any two servers, at least the later one detects the other.
//!
//! An unreachable contact doesn't block startup, because its machine may be gone for good.
//!
//! The old servers of a recovery may have come back before its first start, and would stop as soon
//! as they found it at a member's address. They keep dialing that address, so it listens for them.

use std::{net::IpAddr, sync::Arc, time::Duration};

use pontoon_kv::Generation;
use pontoon_wire::handshake::{HandshakeError, Identity, Peer, Place, Purpose};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    Context,
    connection::{Connection, ConnectionError},
    sender::BACKOFF_MAX,
    successors,
};

/// Pause between two checks of a running server.
const WATCH_PAUSE: Duration = Duration::from_secs(10);

/// Number of inquiries that wait for [`listen`].
pub(super) const INQUIRIES_MAX: usize = 64;

/// The peer address of a server that has this shard's slots in another cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Rival {
    #[error(
        "the server at {0} has the data of another cluster, and both would accept writes: run `pontoon \
         restore`, `recover` or `init` on only one server, and start the others with empty data directories. \
         If two clusters are intended, remove that address from --peers or --join"
    )]
    Contact(String),
    #[error(
        "the servers from before this recovery or restore are serving, for example at {0}, and one of them had \
         this server's address. To replace them, and lose the writes that this copy lacks, stop them first. \
         To keep them, start this server with an empty data directory. For a drill, use another address"
    )]
    Predecessor(String),
}

/// Asks all contacts at once.
pub(super) async fn check(context: &Context, contacts: &[String]) -> Result<(), Rival> {
    let ask = |contact: &String| {
        let contact = contact.clone();
        let own = context.identity();
        async move {
            match Connection::open_to(&contact, own.clone(), Purpose::Inquiry).await {
                Ok(connection) if is_rival(&own, &connection.peer) => Err(Rival::Contact(contact)),
                _ => Ok(()),
            }
        }
    };
    contacts.iter().map(ask).collect::<JoinSet<_>>().join_all().await.into_iter().collect()
}

/// Fails if this server comes from a recovery or restore, and an older copy with a quorum asks at its
/// address.
pub(super) async fn listen(context: &Context, own: Place) -> Result<(), Rival> {
    if own.lineage.is_none_or(|lineage| lineage.generation == Generation(0)) {
        return Ok(());
    }
    let mut inquiries = context.inquiries.subscribe();
    let predecessor = async {
        loop {
            if let Ok(Peer { place, addresses, .. }) = inquiries.recv().await
                && place.is_serving
                && place.is_related(own)
            {
                return Err(Rival::Predecessor(addresses.peer));
            }
        }
    };
    timeout(2 * BACKOFF_MAX, predecessor).await.unwrap_or(Ok(()))
}

/// Repeats the check while this server is the only member. It only logs a rival that isn't its
/// successor: both may have acknowledged writes by now, so the operator must choose.
pub(super) async fn watch(context: Arc<Context>, contacts: Vec<String>) {
    while !context.sink.is_superseded() {
        sleep(WATCH_PAUSE).await;
        let is_alone = context.routes.members.borrow().iter().count() == 1;
        if is_alone && let Err(reason) = check(&context, &contacts).await {
            tracing::error!(%reason, "detected a second cluster");
            successors::ask_contacts(&context, &contacts).await;
        }
    }
}

/// Tells the doctor if a refused connection came from the cluster that this one has replaced, whose
/// servers keep dialing their former members unless they can authenticate their successor. A
/// promotion changes the secret, so the claim only ever causes a warning.
pub(super) fn note_predecessor(context: &Context, error: &ConnectionError, address: IpAddr) {
    let is_older = match error {
        ConnectionError::Handshake(HandshakeError::Cluster { ours, theirs }) => succeeds(ours, theirs),
        ConnectionError::Handshake(HandshakeError::Generation { ours, theirs }) => theirs < ours,
        _ => false,
    };
    if is_older && let Some(core) = context.sink.core() {
        core.metrics().predecessors.add(address.to_canonical().to_string());
    }
}

/// Compares two cluster identities, such as `orders/1,2,3`. A recovery or a restore keeps the
/// name, and gives the only initial member a higher id than all earlier ones.
fn succeeds(new: &str, old: &str) -> bool {
    let Some(((name, member), (old_name, old_members))) = new.rsplit_once('/').zip(old.rsplit_once('/'))
    else {
        return false;
    };
    let Ok(member) = member.parse::<u64>() else { return false };
    name == old_name && old_members.split(',').all(|old| old.parse().is_ok_and(|old: u64| old < member))
}

fn is_rival(own: &Identity, peer: &Peer) -> bool {
    let is_self = peer.directory == own.directory && peer.addresses == own.addresses;
    let has_other_id =
        own.place.cluster_id.zip(peer.place.cluster_id).is_some_and(|(ours, theirs)| ours != theirs);
    // Two restores of a shard may have the same id.
    let is_foreign = has_other_id || peer.cluster != own.cluster || peer.node == own.node;
    !is_self && is_foreign && peer.place.shard == own.place.shard
}
