//! Discovers other members through the addresses in the server's configuration.
//!
//! The member records normally provide all addresses, but they're useless after every server has
//! moved, or when a server returns after all the members it knew were replaced. A new member also
//! has no records until the leader reaches it, which stale DNS can prevent.

use std::{sync::Arc, time::Duration};

use pontoon_resp::cluster::ShardId;
use pontoon_wire::handshake::{HandshakeError, Peer, Purpose, Refusal, RefusalCode};

use super::{
    Context,
    connection::{Connection, ConnectionError},
};

/// Pause before each attempt to find members. The first pause leaves time for an election.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Exchanges addresses with the servers at `contacts` whenever this server has no leader.
pub(super) async fn run(context: Arc<Context>, contacts: Vec<String>, wanted: Option<ShardId>) {
    let own = context.identity.addresses.peer.clone();
    loop {
        tokio::time::sleep(RETRY_PAUSE).await;
        if context.sink.is_superseded() {
            return;
        }
        // The list may contain this server.
        for contact in contacts.iter().filter(|contact| **contact != own && !context.sink.knows_leader()) {
            match introduce(&context, contact, wanted).await {
                Ok(peer) => context.set_route(peer.node, &peer.addresses.peer),
                // The server has joined through the parent of its shard.
                Err(ConnectionError::Handshake(HandshakeError::Refused(Refusal {
                    code: RefusalCode::OtherShard,
                    ..
                }))) => {}
                // The sender already logs members that it can't reach.
                Err(_) if context.routes.all().iter().any(|route| route.address() == *contact) => {}
                Err(error) => {
                    let reason = error.to_string();
                    if context.log_throttle.allows(&format!("{contact} {reason}")) {
                        tracing::warn!(
                            contact,
                            reason,
                            "no member is reachable at this address: start that server, or correct --join \
                             or --cluster"
                        );
                    }
                }
            }
        }
    }
}

async fn introduce(
    context: &Context,
    contact: &str,
    wanted: Option<ShardId>,
) -> Result<Peer, ConnectionError> {
    let mut identity = context.identity();
    identity.place.shard = identity.place.shard.or(wanted);
    let Connection { peer, .. } = Connection::open_to(contact, identity, Purpose::Introduction).await?;
    context.check(&peer).map_err(HandshakeError::NotAdmitted)?;
    Ok(peer)
}
