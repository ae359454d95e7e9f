//! Decodes frames.

use bytes::{Buf, Bytes, BytesMut};
use pontoon_kv::{GroupId, Index, NodeId};
use xxhash_rust::xxh3::xxh3_64;

use super::{Body, FRAME_VERSION, Frame, FrameError, HEADER_BYTES, gossip, kind, message};

/// Maximum length of a frame that is copied out of the input buffer. A longer frame takes over the
/// buffer's memory. (A read from a socket returns up to about this many bytes.)
const COPIED_BYTES_MAX: usize = 128 << 10;

/// An incremental decoder for peer frames.
///
/// An incomplete frame stays in the buffer, so the buffer must be able to grow to one frame. A
/// decoded frame doesn't prevent the rest of the buffer from being freed.
#[derive(Debug, Clone, Copy)]
pub struct Decoder {
    body_bytes_max: usize,
}

impl Decoder {
    /// Creates a decoder that accepts bodies up to `body_bytes_max`. All members must derive this
    /// limit from the same settings.
    pub fn new(body_bytes_max: usize) -> Decoder {
        Decoder { body_bytes_max }
    }

    /// Consumes the first frame in `buf`. Call this repeatedly until it returns `None`, which means
    /// that more bytes are needed.
    ///
    /// # Errors
    ///
    /// Any [`FrameError`]. Close the connection, because the start of the next frame is unknown.
    pub fn decode(&mut self, buf: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        let Some(header) = buf.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        let header = Header::decode(header)?;
        if header.body_bytes as usize > self.body_bytes_max {
            return Err(FrameError::TooLong { bytes: header.body_bytes, bytes_max: self.body_bytes_max });
        }
        let frame_bytes = HEADER_BYTES + header.body_bytes as usize;
        if buf.len() < frame_bytes {
            return Ok(None);
        }
        let body = take_body(buf, frame_bytes);
        if xxh3_64(&body) != header.body_checksum {
            return Err(FrameError::BodyCorrupt);
        }
        Ok(Some(Frame { group: header.group, body: decode_body(header.kind, body)? }))
    }

    /// Returns the number of bytes that the incomplete frame in `buf` still lacks, or 0 if its
    /// header is incomplete, too. Call this after [`Decoder::decode`] has returned `None`.
    pub fn missing(&self, buf: &[u8]) -> usize {
        let header = buf.first_chunk::<HEADER_BYTES>().and_then(|header| Header::decode(header).ok());
        header.map_or(0, |header| (HEADER_BYTES + header.body_bytes as usize).saturating_sub(buf.len()))
    }
}

/// Removes a complete frame from the buffer, and returns its body. The frame's entries may stay in
/// memory for a long time, and must not keep a larger buffer alive. So a short frame is copied, and
/// a long one takes the buffer.
fn take_body(buf: &mut BytesMut, frame_bytes: usize) -> Bytes {
    if frame_bytes <= COPIED_BYTES_MAX {
        let body = Bytes::copy_from_slice(&buf[HEADER_BYTES..frame_bytes]);
        buf.advance(frame_bytes);
        return body;
    }
    let mut body = buf.split_to(frame_bytes).freeze();
    body.advance(HEADER_BYTES);
    *buf = BytesMut::from(&buf[..]);
    body
}

struct Header {
    body_bytes: u32,
    kind: u8,
    group: GroupId,
    body_checksum: u64,
}

impl Header {
    fn decode(header: &[u8; HEADER_BYTES]) -> Result<Header, FrameError> {
        let mut rest = &header[..];
        let body_bytes = rest.get_u32_le();
        let version = rest.get_u8();
        let kind = rest.get_u8();
        let zero = rest.get_u16_le();
        let group = GroupId(rest.get_u64_le());
        let body_checksum = rest.get_u64_le();
        if rest.get_u64_le() != xxh3_64(&header[..24]) {
            return Err(FrameError::HeaderCorrupt);
        }
        if version != FRAME_VERSION {
            return Err(FrameError::UnknownVersion(version));
        }
        if zero != 0 {
            return Err(FrameError::Malformed("reserved bytes of the header aren't zero"));
        }
        Ok(Header { body_bytes, kind, group, body_checksum })
    }
}

fn decode_body(kind: u8, mut body: Bytes) -> Result<Body, FrameError> {
    match kind {
        kind::MESSAGE => Ok(Body::Message(message::decode(body)?)),
        kind::SNAPSHOT_BEGIN => Ok(Body::SnapshotBegin(message::decode(body)?)),
        kind::SNAPSHOT_RESUME => Ok(Body::SnapshotResume(message::decode(body)?)),
        kind::SNAPSHOT_BLOCK => {
            if body.len() < 8 {
                return Err(FrameError::Malformed("a snapshot block has no sequence number"));
            }
            Ok(Body::SnapshotBlock { sequence: body.get_u64_le(), bytes: body })
        }
        kind::SNAPSHOT_END => Ok(Body::SnapshotEnd { blocks: only_u64(&body)? }),
        kind::SNAPSHOT_ACK => Ok(Body::SnapshotAck { next: only_u64(&body)? }),
        kind::SNAPSHOT_DONE => match body[..] {
            [0] => Ok(Body::SnapshotDone { ok: false }),
            [1] => Ok(Body::SnapshotDone { ok: true }),
            _ => Err(FrameError::Malformed("the result of a snapshot is neither 0 nor 1")),
        },
        kind::PROGRESS => Ok(Body::Progress(Index(only_u64(&body)?))),
        kind::REDIRECT => match str::from_utf8(&body) {
            Ok(text) => Ok(Body::Redirect(text.split(',').map(str::to_string).collect())),
            Err(_) => Err(FrameError::Malformed("the addresses aren't valid UTF-8")),
        },
        kind::GOSSIP => {
            let gossip = gossip::decode(body).ok_or(FrameError::Malformed("gossip"))?;
            Ok(Body::Gossip(Box::new(gossip)))
        }
        kind::CHANGE => Ok(Body::Change(body)),
        kind::COMMAND => Ok(Body::Command(body)),
        kind::REPLY => Ok(Body::Reply(body)),
        kind::JOINED => {
            let node =
                body.try_get_u64_le().map_err(|_| FrameError::Malformed("a join result has no node id"))?;
            let reason = String::from_utf8(body.to_vec()).ok();
            match (node, reason) {
                (0, Some(reason)) => Ok(Body::Joined(Err(reason))),
                (node, Some(reason)) if reason.is_empty() => Ok(Body::Joined(Ok(NodeId(node)))),
                _ => Err(FrameError::Malformed("a join result has an unexpected or invalid reason")),
            }
        }
        other => Err(FrameError::UnknownKind(other)),
    }
}

fn only_u64(body: &[u8]) -> Result<u64, FrameError> {
    let bytes = body.try_into().map_err(|_| FrameError::Malformed("a count must be 8 bytes long"))?;
    Ok(u64::from_le_bytes(bytes))
}
