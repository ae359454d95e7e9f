//! The ways in which a handshake can fail.

use pontoon_kv::NodeId;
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
    #[error(
        "the other member runs {theirs}, this one {ours}, and they have no version of the peer protocol in \
         common: upgrade the older one"
    )]
    Version { ours: Build, theirs: Build },
    #[error(
        "the other member belongs to cluster {theirs:?}, this one to {ours:?}: check the members' \
         addresses and the cluster name"
    )]
    Cluster { ours: String, theirs: String },
    /// Servers of different shards can't compare their clusters yet. The next attempt may succeed.
    #[error("one of the two servers is new, and doesn't know its cluster yet")]
    NoClusterId,
    #[error("the other server belongs to shard {theirs}, this one to shard {ours}")]
    Shard { ours: ShardId, theirs: ShardId },
    #[error(
        "the connection was meant for member {wanted}, and this is member {found}: check the \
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
        "the server at {wanted} advertises {found}: wait if its name is out of date, or list each server \
         by the address that it advertises"
    )]
    WrongAddress { wanted: String, found: String },
    /// Two members have the same id, or a member connected to itself.
    #[error("the other side is also member {0}: give each member its own id and address")]
    SameMember(NodeId),
    #[error(
        "member {0} does not know the cluster's secret, or its messages were changed in transit: set the \
         same secret on all members"
    )]
    WrongSecret(NodeId),
    /// The caller doesn't admit the other side, which has authenticated.
    #[error("{0}")]
    NotAdmitted(Refusal),
    /// The other side refused the connection. The refusal isn't authenticated, so a stranger may
    /// have sent it.
    #[error("the other member refused the connection: {0}")]
    Refused(Refusal),
}

impl HandshakeError {
    /// The refusal to send to the other side.
    pub(super) fn refusal(&self) -> Refusal {
        match self {
            HandshakeError::NotAdmitted(refusal) => refusal.clone(),
            HandshakeError::WrongSecret(_) => {
                Refusal { code: RefusalCode::UnknownSecret, text: self.to_string() }
            }
            HandshakeError::Shard { .. } => Refusal { code: RefusalCode::OtherShard, text: self.to_string() },
            HandshakeError::NoClusterId => Refusal { code: RefusalCode::NoClusterId, text: self.to_string() },
            error => error.to_string().into(),
        }
    }

    /// Whether either side has refused only because a new server doesn't know its cluster yet.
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
