//! The answer of a server that refuses a connection.

use bytes::BytesMut;

use super::codec::{self, Part};

/// The reason why a server refuses a connection from another server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Refusal {
    pub code: RefusalCode,
    /// A sentence that says what to do.
    pub text: String,
}

/// The kind of a [`Refusal`], for programs. The numbers are those on the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalCode {
    Other = 0,
    /// The refused server was removed from the cluster.
    Removed = 1,
    /// The refusing member doesn't know the secret that the other server has used. That server may
    /// try again with another secret.
    UnknownSecret = 2,
    /// The cluster knows the refused server with another data directory. A responder sends this
    /// refusal after its Proof, so that a stranger can't make a server stop.
    OtherDirectory = 3,
    /// The two servers belong to different shards.
    OtherShard = 4,
    /// One of two servers of different shards doesn't know its cluster yet.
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
