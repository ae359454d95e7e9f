//! The ways in which a handshake can fail.

use pontoon_kv::{Generation, NodeId};
use pontoon_resp::cluster::ShardId;

use super::{Build, Refusal, RefusalCode};

/// A failed handshake. Each message says how to fix it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// The other side isn't a Pontoon member, or the stream is corrupt.
    #[error(
        "the other side does not speak Pontoon's peer protocol ({0}): check that the address is \
         a member's peer address"
    )]
    Malformed(&'static str),
    /// The two binaries have no peer protocol version in common.
    #[error(
        "incompatible peer protocols: the other member runs {theirs}, but this member runs {ours}: \
         upgrade the older one. To skip a release, restart all servers together: see docs/operations/upgrade.md"
    )]
    Version {
        /// This server's build.
        ours: Box<Build>,
        /// The other server's build.
        theirs: Box<Build>,
    },
    /// The two servers belong to different clusters.
    #[error(
        "the other member belongs to cluster {theirs:?}, but this member belongs to {ours:?}: check \
         the peer addresses and the cluster name"
    )]
    Cluster {
        /// This server's cluster name, or its cluster id on a cross-shard connection.
        ours: String,
        /// The other server's cluster name or id.
        theirs: String,
    },
    /// One side of a cross-shard connection doesn't know its cluster id yet. A retry may succeed.
    #[error("one of the two servers is new and doesn't know its cluster id yet")]
    NoClusterId,
    /// The servers belong to different shards, which the connection's purpose doesn't allow.
    #[error("the other server belongs to shard {theirs}, but this server belongs to shard {ours}")]
    Shard {
        /// This server's shard.
        ours: ShardId,
        /// The other server's shard.
        theirs: ShardId,
    },
    /// The servers come from different recoveries or restores of their shard.
    #[error(
        "the other server has generation {theirs}, but this server has generation {ours}: a recovery or \
         restore has replaced the lower one, so move its data aside"
    )]
    Generation {
        /// This server's generation.
        ours: Generation,
        /// The other server's generation.
        theirs: Generation,
    },
    /// The address led to a different member than the initiator intended.
    #[error(
        "the connection was meant for member {wanted} but reached member {found}: check the \
         addresses in the cluster's membership"
    )]
    WrongMember {
        /// Member that the initiator wanted to reach.
        wanted: NodeId,
        /// Member that the initiator reached.
        found: NodeId,
    },
    /// The responder advertises a different address than [expected](super::Handshake::expecting).
    #[error(
        "the server at {wanted} advertises {found}: list each server by its advertised address, or wait \
         if the DNS record is out of date"
    )]
    WrongAddress {
        /// The peer address that the initiator expected.
        wanted: String,
        /// The peer address that the responder advertises.
        found: String,
    },
    /// Two members have the same id, or a member connected to itself.
    #[error("the other side is also member {0}: give each member its own id and address")]
    SameMember(NodeId),
    /// This member's Proof doesn't match any accepted secret.
    #[error(
        "member {0} does not know the cluster's secret, or its messages were changed in transit: set the \
         same secret on all members"
    )]
    WrongSecret(NodeId),
    /// The other side authenticated, but the caller's admission check rejected it.
    #[error("{0}")]
    NotAdmitted(Refusal),
    /// The other side refused the connection. Refusals aren't authenticated, so this may be forged.
    #[error("the other member refused the connection: {0}")]
    Refused(Refusal),
}

impl HandshakeError {
    /// The refusal to send to the other side, worded from that side's point of view.
    pub(super) fn refusal(&self) -> Refusal {
        let text = match self.clone() {
            HandshakeError::Version { ours, theirs } => {
                HandshakeError::Version { ours: theirs, theirs: ours }
            }
            HandshakeError::Cluster { ours, theirs } => {
                HandshakeError::Cluster { ours: theirs, theirs: ours }
            }
            HandshakeError::Shard { ours, theirs } => HandshakeError::Shard { ours: theirs, theirs: ours },
            HandshakeError::Generation { ours, theirs } => {
                HandshakeError::Generation { ours: theirs, theirs: ours }
            }
            error => error,
        }
        .to_string();
        match self {
            HandshakeError::NotAdmitted(refusal) => refusal.clone(),
            HandshakeError::WrongSecret(_) => Refusal { code: RefusalCode::UnknownSecret, text },
            HandshakeError::Shard { .. } => Refusal { code: RefusalCode::OtherShard, text },
            HandshakeError::NoClusterId => Refusal { code: RefusalCode::NoClusterId, text },
            _ => text.into(),
        }
    }

    /// Whether the handshake failed only because one side is a new server without a cluster id.
    pub fn is_premature(&self) -> bool {
        matches!(
            self,
            HandshakeError::NoClusterId
                | HandshakeError::Refused(Refusal { code: RefusalCode::NoClusterId, .. })
        )
    }

    /// Whether the other side refused this side's secret as unknown.
    pub fn refuses_secret(&self) -> bool {
        matches!(self, HandshakeError::Refused(Refusal { code: RefusalCode::UnknownSecret, .. }))
    }
}
