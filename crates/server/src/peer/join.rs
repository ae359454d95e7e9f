//! Adds a new server to the cluster: the server asks any member, and gets a node id.
//!
//! ```text
//!   new server                      member
//!   handshake with purpose Join ──►         connects to the new server's address, as a test
//!                                           has the cluster agree on a member record
//!                               ◄── Joined  the record's node id
//! ```
//!
//! The cluster's leader then connects to the new server and sends it a snapshot.
//!
//! A server that wants another shard gets the addresses of the shard that owns the slot instead.
//! So does a server that replaces a member of another shard, unless it names a shard.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use bytes::BytesMut;
use pontoon_kv::{Change, DirectoryId, GroupId, MemberPurpose, Members, NodeId};
use pontoon_replica::{Input, Outage, Topology};
use pontoon_resp::cluster::ShardId;
use pontoon_wire::{
    handshake::{Identity, Peer, Place, Purpose},
    peer::{Body, Decoder, Frame, encode},
};

use tokio::time::timeout;

use super::{
    Context, channel,
    connection::{Connection, ConnectionError, source_address, within},
    sink::deliver,
};

/// Timeout for the members' agreement on a new member.
const AGREE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a handshake that tests whether a member runs at an address.
const INTRODUCTION_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum length of the body of an answer.
const FRAME_BYTES_MAX: usize = 8192;

/// The identity of a new member in its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// The server id that the cluster assigned.
    pub node: NodeId,
    /// The cluster's name and its initial members' ids, such as `orders/1,2,3`.
    pub cluster: String,
}

/// This server couldn't join the cluster.
#[derive(Debug, thiserror::Error)]
#[error("cannot join the cluster at {contact}: {reason}{}", self.hint())]
pub struct JoinError {
    contact: String,
    reason: ConnectionError,
}

impl JoinError {
    /// Whether the handshake was refused. Another attempt with the same settings would fail, too.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self.reason, ConnectionError::Handshake(_))
    }

    /// The peer addresses of a shard that is closer to the wanted one.
    pub(crate) fn redirect(&self) -> Option<&[String]> {
        if let ConnectionError::Redirected(addresses) = &self.reason { Some(addresses) } else { None }
    }

    fn hint(&self) -> &'static str {
        match &self.reason {
            // The address may be that of a client port, which waits for the rest of a request.
            ConnectionError::TimedOut { .. } => "; use the member's peer address (--peer-listen)",
            ConnectionError::Io(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                "; check that the member is running and that this is its --peer-listen address"
            }
            _ => "",
        }
    }
}

/// Asks the member at `contact` to add the new server with this `identity` to its cluster.
///
/// # Errors
///
/// Returns an error if the member can't be reached, refuses, or gives no answer in time. Without an
/// answer, the server may still have been added.
pub async fn join(contact: &str, identity: Identity) -> Result<Assignment, JoinError> {
    await_assignment(contact, Connection::open_to(contact, identity, Purpose::Join).await).await
}

/// Like [`join`], but only through a member that advertises the address `contact`.
pub(crate) async fn join_advertised(contact: &str, identity: Identity) -> Result<Assignment, JoinError> {
    await_assignment(contact, Connection::open_to_advertised(contact, identity, Purpose::Join).await).await
}

async fn await_assignment(
    contact: &str,
    opened: Result<Connection, ConnectionError>,
) -> Result<Assignment, JoinError> {
    let ask = async {
        let connection = opened?;
        let cluster = connection.peer.cluster.clone();
        let (mut frames, _write_half) = connection.into_frames(Decoder::new(FRAME_BYTES_MAX));
        match within(2 * AGREE_TIMEOUT, "committing the membership change", frames.next()).await?.body {
            Body::Joined(Ok(node)) => Ok(Assignment { node, cluster }),
            Body::Joined(Err(reason)) => Err(ConnectionError::NotJoined(reason)),
            Body::Redirect(addresses) => Err(ConnectionError::Redirected(addresses)),
            _ => Err(ConnectionError::Protocol("expected a join response")),
        }
    };
    ask.await.map_err(|reason| JoinError { contact: contact.to_string(), reason })
}

/// Answers a new server that asks to join. It has connected from `source`.
pub(super) async fn serve(
    context: &Arc<Context>,
    connection: Connection,
    source: IpAddr,
) -> Result<(), ConnectionError> {
    let mut peer = connection.peer.clone();
    let (_frames, mut write) = connection.into_frames(Decoder::new(FRAME_BYTES_MAX));
    let topology = Topology { members: context.routes.members.borrow().clone(), ..Topology::default() };
    peer.place.shard = peer.place.shard.or_else(|| shard_at(&peer.addresses.peer, &topology.members));
    let owners = peer.place.shard.map(|wanted| topology.owners(wanted.0)).unwrap_or_default();
    let body = match owners.is_empty() {
        true => Body::Joined(admit(context, peer, &topology.members, source).await),
        false => Body::Redirect(owners.iter().map(|server| server.addresses.peer.clone()).collect()),
    };
    let mut out = BytesMut::new();
    encode(&Frame { group: GroupId(0), body }, &mut out);
    Ok(channel::write(&mut write, &mut out).await?)
}

/// Finds the shard of the member with this peer address. A server that lost its disk must rejoin
/// that shard, even if its flags still request the split that created it.
fn shard_at(address: &str, members: &Members) -> Option<ShardId> {
    if let Some((_, own)) =
        members.iter().find(|(_, member)| !member.leaving && member.addresses.peer == address)
    {
        return own.may_vote().then(|| members.slots.shard());
    }
    let other =
        members.shards().find(|shard| shard.servers.iter().any(|server| server.addresses.peer == address));
    other.map(|shard| shard.id)
}

/// Adds a new server to this shard.
async fn admit(
    context: &Arc<Context>,
    peer: Peer,
    members: &Members,
    source: IpAddr,
) -> Result<NodeId, String> {
    let Peer { directory, addresses, build, place, .. } = peer;
    let result = async {
        if context.sink.is_superseded() {
            return Err(pontoon_connection::reply::outage(Outage::Superseded).to_string());
        }
        check_secret(context)?;
        let purpose = check_place(place, members)?;
        check_address(context, &addresses.peer, source).await?;
        check_replacement(purpose, &addresses.peer, members)?;
        check_leader(context)?;
        add_member(context, directory, Change::Join { directory, addresses, levels: build.levels, purpose })
            .await
    }
    .await;
    match &result {
        Ok(node) => tracing::info!(node = node.0, "a server is joining the cluster"),
        Err(reason) if context.log_throttle.allows(reason) => {
            tracing::warn!(reason, "a server can't join the cluster");
        }
        Err(_) => {}
    }
    result
}

/// Decides whether a server that wants this place joins to vote, for a split, or as a standby.
fn check_place(wanted: Place, members: &Members) -> Result<MemberPurpose, String> {
    let Some(shard) = wanted.shard else { return Ok(wanted.joins_as) };
    if members.is_empty() || !members.slots.contains(shard.0) {
        return Err(format!("this member doesn't know any server in shard {shard}: try another member"));
    }
    match (shard == members.slots.shard(), wanted.joins_as) {
        (true, MemberPurpose::Standby) => Ok(MemberPurpose::Standby),
        (true, MemberPurpose::Voter | MemberPurpose::Split { .. }) => Ok(MemberPurpose::Voter),
        (false, MemberPurpose::Split { .. }) => Ok(MemberPurpose::Split { at: Some(shard.0) }),
        (false, MemberPurpose::Standby) => Err(format!("there is no shard {shard}: correct --shard")),
        (false, MemberPurpose::Voter) => {
            Err(format!("there is no shard {shard}: correct --shard, or add --for-split"))
        }
    }
}

/// Refuses a standby at the address of a voter or spare. Joining removes the member at the same
/// address, so the shard would silently tolerate fewer failures.
fn check_replacement(purpose: MemberPurpose, address: &str, members: &Members) -> Result<(), String> {
    match members.iter().find(|(_, member)| member.may_vote() && member.addresses.peer == address) {
        Some((NodeId(id), _)) if purpose == MemberPurpose::Standby => Err(format!(
            "a standby can't replace server {id} at {address}, because a standby never votes: remove \
             --standby, or run `pontoon remove-server {id}` first"
        )),
        _ => Ok(()),
    }
}

/// Refuses new servers if clients need a password, but servers need no secret. Otherwise any user
/// of this machine could start a server that joins the cluster and gets all data.
fn check_secret(context: &Context) -> Result<(), String> {
    match context.identity.secret.is_empty() && context.sink.clients_need_password() {
        true => Err(
            "clients need a password, but servers have no shared secret: restart the members with the same \
                     --secret-file, and use it here, too"
                .to_string(),
        ),
        false => Ok(()),
    }
}

/// Refuses new servers while there's no leader. The proposal would wait for one, and the server may
/// start again meanwhile, with another directory id. The old proposal could then replace that
/// server.
fn check_leader(context: &Context) -> Result<(), String> {
    match context.sink.knows_leader() {
        true => Ok(()),
        false => Err("this member has no leader: a majority of the members must be running".to_string()),
    }
}

/// Checks that this address belongs to the new server, and not to another member. A server that is
/// joining accepts connections, but doesn't answer handshakes yet.
async fn check_address(context: &Context, address: &str, source: IpAddr) -> Result<(), String> {
    const ADVICE: &str =
        "set the new server's --peer-listen or --advertise to an address that the members can reach";
    let members = context.routes.members.borrow().clone();
    let is_known = members.iter().any(|(_, member)| member.addresses.peer == address);
    let reached = match (Connection::reaches(address).await, source_address(address, source)) {
        (Ok(()), _) => address.to_string(),
        // The name may still lead to the member that this server replaces. An unknown name must
        // work, because it may be mistyped.
        (Err(_), Some(source)) if is_known && Connection::reaches(&source).await.is_ok() => source,
        (Err(error), _) => return Err(format!("this member can't connect to {address} ({error}): {ADVICE}")),
    };
    // If a member has the same address, the new server will replace that member. So give the member
    // more time to show that it still runs.
    let patience = if is_known { 6 * INTRODUCTION_TIMEOUT } else { INTRODUCTION_TIMEOUT };
    let answer = Connection::open_to(&reached, context.identity(), Purpose::Introduction);
    if address != context.identity.addresses.peer && timeout(patience, answer).await.is_err() {
        return Ok(());
    }
    Err(format!("another server is listening at {address}: {ADVICE}"))
}

/// Proposes a member record, and waits until this server has applied it.
async fn add_member(
    context: &Arc<Context>,
    directory: DirectoryId,
    change: Change,
) -> Result<NodeId, String> {
    let mut members = context.routes.members.subscribe();
    let stopped = |_| "this member is stopping: try another member".to_string();
    deliver(&*context.sink, None, Input::Propose(change)).await.map_err(stopped)?;
    let joined = async {
        loop {
            let known = members
                .borrow_and_update()
                .iter()
                .find(|(_, member)| member.directory == directory)
                .map(|(node, _)| node);
            if let Some(node) = known {
                return node;
            }
            if members.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    };
    let agreed = timeout(AGREE_TIMEOUT, joined).await;
    agreed.map_err(|_| {
        "the membership change timed out: it needs a quorum, and there can be at most 32 members".to_string()
    })
}
