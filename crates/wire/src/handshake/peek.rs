//! Reads a handshake without taking part in it, for a proxy between two members.

use bytes::BytesMut;

use super::{
    Build, HandshakeError, Peer,
    codec::{self, Part},
};

/// A part of a handshake, as a proxy sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeekedPart {
    /// Length of the part. In a successful handshake each side sends two parts, then frames.
    pub bytes: usize,
    /// The sender's unverified identity and purpose, or `None` if this part isn't a Hello.
    pub claimed: Option<Peer>,
}

/// Decodes the first part of `sent`, the bytes that one side has sent. Returns `None` if it's
/// incomplete.
///
/// # Errors
///
/// Fails if the input is malformed or uses an incompatible protocol version.
pub fn peek(sent: &[u8]) -> Result<Option<PeekedPart>, HandshakeError> {
    let mut rest = BytesMut::from(sent);
    let Some(part) = codec::decode(&mut rest, &Build::default())? else { return Ok(None) };
    let claimed = match part {
        Part::Hello(hello) => Some(hello.peer()),
        Part::Proof { .. } | Part::Refusal(_) => None,
    };
    Ok(Some(PeekedPart { bytes: sent.len() - rest.len(), claimed }))
}
