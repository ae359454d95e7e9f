//! Requests as they are sent to servers.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use pontoon_resp::encode_request;

/// A request from the Clerk to a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WireRequest {
    /// A command sent outside any session, such as a read.
    Plain(Arc<[Bytes]>),
    /// One attempt at a write, sent with `ONCE`.
    Once {
        /// The session's id.
        sid: u64,
        /// The write's sequence number in the session.
        seq: u64,
        /// The lowest sequence number that is still unanswered.
        ack: u64,
        /// The command's name and arguments.
        command: Arc<[Bytes]>,
    },
    /// Opens a session. The reply is its id.
    OpenSession,
    /// Keeps an idle session from expiring.
    KeepAlive {
        /// The session's id.
        sid: u64,
    },
    /// Ends a session.
    CloseSession {
        /// The session's id.
        sid: u64,
    },
    /// Requests the shard's member list.
    Members,
    /// Requests the shard map.
    Shards,
    /// Asks for the id of the cluster, the server's id in its shard, and that shard's slots.
    Identify,
}

impl WireRequest {
    /// Appends the request to `out`, in RESP.
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            WireRequest::Plain(command) => encode_request(command, out),
            WireRequest::Once { sid, seq, ack, command } => {
                let sid = sid.to_string();
                let seq = seq.to_string();
                let ack = ack.to_string();
                let mut words: Vec<&[u8]> = Vec::with_capacity(4 + command.len());
                words.extend([&b"ONCE"[..], sid.as_bytes(), seq.as_bytes(), ack.as_bytes()]);
                words.extend(command.iter().map(|word| &word[..]));
                encode_request(&words, out);
            }
            WireRequest::OpenSession => encode_request(&["SESSION", "OPEN"], out),
            WireRequest::KeepAlive { sid } => {
                encode_request(&["SESSION", "KEEPALIVE", &sid.to_string()], out)
            }
            WireRequest::CloseSession { sid } => encode_request(&["SESSION", "CLOSE", &sid.to_string()], out),
            WireRequest::Members => encode_request(&["PONTOON", "MEMBERS"], out),
            WireRequest::Shards => encode_request(&["PONTOON", "SHARDS"], out),
            WireRequest::Identify => encode_request(&["PONTOON", "ID"], out),
        }
    }
}
