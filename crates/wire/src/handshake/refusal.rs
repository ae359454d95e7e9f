//! The message that a server sends when it refuses a peer connection.

use bytes::BytesMut;

use super::codec::{self, Part};

/// The reason why a server refuses a connection from another server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Refusal {
    /// The machine-readable reason.
    pub code: RefusalCode,
    /// A human-readable explanation, with advice.
    pub text: String,
}

/// The machine-readable kind of a [`Refusal`]. The discriminants are the wire values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalCode {
    /// Any other reason, including codes added by newer versions.
    Other = 0,
    /// The refused server was removed from the cluster.
    Removed = 1,
    /// The refusing member doesn't know the secret that the other server has used. That server may
    /// try again with another secret.
    UnknownSecret = 2,
    /// The cluster has a different data directory on record for the refused server. A responder
    /// sends this after its Proof, so that an unauthenticated peer can't shut a server down.
    OtherDirectory = 3,
    /// The two servers belong to different shards.
    OtherShard = 4,
    /// One side of a cross-shard connection doesn't know its cluster id yet.
    NoClusterId = 5,
}

impl Refusal {
    /// Appends this refusal to `out`, for a member that has already authenticated. That member
    /// expects frames by now, but checks for a [`refusal`](super::refusal()) first.
    pub fn encode(&self, out: &mut BytesMut) {
        codec::encode(&Part::Refusal(self.clone()), out);
    }
}

impl From<String> for Refusal {
    fn from(text: String) -> Refusal {
        Refusal { code: RefusalCode::Other, text }
    }
}
