//! Encodes frames.

use bytes::{BufMut, BytesMut};
use pontoon_kv::GroupId;
use pontoon_replica::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::{Body, FRAME_VERSION, Frame, HEADER_BYTES, gossip, kind, message};

/// Appends a frame with a message to `out`.
///
/// # Panics
/// If the body is 4 GiB or larger. The sender's `append_bytes_max` keeps messages far below that.
pub fn encode_message(group: GroupId, message: &Message, out: &mut BytesMut) {
    frame(group, kind::MESSAGE, message::bytes(message), out, |out| message::encode(message, out));
}

/// Returns the length of the frame that [`encode_message`] writes.
pub fn message_bytes(message: &Message) -> usize {
    HEADER_BYTES + message::bytes(message)
}

/// Appends a frame to `out`.
///
/// # Panics
/// If the body is 4 GiB or larger, as in [`encode_message`].
pub fn encode(Frame { group, body }: &Frame, out: &mut BytesMut) {
    let group = *group;
    match body {
        Body::Message(message) => encode_message(group, message, out),
        Body::SnapshotBegin(message) => {
            frame(group, kind::SNAPSHOT_BEGIN, message::bytes(message), out, |out| {
                message::encode(message, out)
            });
        }
        Body::SnapshotResume(message) => {
            frame(group, kind::SNAPSHOT_RESUME, message::bytes(message), out, |out| {
                message::encode(message, out)
            });
        }
        Body::SnapshotBlock { sequence, bytes } => {
            frame(group, kind::SNAPSHOT_BLOCK, 8 + bytes.len(), out, |out| {
                out.put_u64_le(*sequence);
                out.put_slice(bytes);
            })
        }
        Body::SnapshotEnd { blocks } => {
            frame(group, kind::SNAPSHOT_END, 8, out, |out| out.put_u64_le(*blocks));
        }
        Body::SnapshotAck { next } => frame(group, kind::SNAPSHOT_ACK, 8, out, |out| out.put_u64_le(*next)),
        Body::SnapshotDone { ok } => {
            frame(group, kind::SNAPSHOT_DONE, 1, out, |out| out.put_u8(u8::from(*ok)))
        }
        Body::Progress(index) => frame(group, kind::PROGRESS, 8, out, |out| out.put_u64_le(index.0)),
        Body::Redirect(addresses) => {
            let text = addresses.join(",");
            frame(group, kind::REDIRECT, text.len(), out, |out| out.put_slice(text.as_bytes()));
        }
        Body::Gossip(gossip) => {
            let bytes = gossip::encode(gossip);
            frame(group, kind::GOSSIP, bytes.len(), out, |out| out.put_slice(&bytes));
        }
        Body::Change(bytes) => frame(group, kind::CHANGE, bytes.len(), out, |out| out.put_slice(bytes)),
        Body::Command(bytes) => frame(group, kind::COMMAND, bytes.len(), out, |out| out.put_slice(bytes)),
        Body::Reply(bytes) => frame(group, kind::REPLY, bytes.len(), out, |out| out.put_slice(bytes)),
        Body::Joined(result) => {
            let (node, reason) = match result {
                Ok(node) => (node.0, ""),
                Err(reason) => (0, reason.as_str()),
            };
            frame(group, kind::JOINED, 8 + reason.len(), out, |out| {
                out.put_u64_le(node);
                out.put_slice(reason.as_bytes());
            });
        }
    }
}

/// Appends a header and a body. `body` must write exactly `body_bytes` bytes.
fn frame(group: GroupId, kind: u8, body_bytes: usize, out: &mut BytesMut, body: impl FnOnce(&mut BytesMut)) {
    let length =
        u32::try_from(body_bytes).expect("a frame's body is below 4 GiB: append_bytes_max bounds it");
    out.reserve(HEADER_BYTES + body_bytes);
    let start = out.len();
    out.put_bytes(0, HEADER_BYTES);
    body(out);
    let (header, body) = out[start..].split_at_mut(HEADER_BYTES);
    assert_eq!(body.len(), body_bytes, "a body has the length that was computed for it");
    header[0..4].copy_from_slice(&length.to_le_bytes());
    header[4] = FRAME_VERSION;
    header[5] = kind;
    header[8..16].copy_from_slice(&group.0.to_le_bytes());
    seal(header, body);
}

/// Writes the checksums into a header.
pub(crate) fn seal(header: &mut [u8], body: &[u8]) {
    header[16..24].copy_from_slice(&xxh3_64(body).to_le_bytes());
    let checksum = xxh3_64(&header[..24]);
    header[24..32].copy_from_slice(&checksum.to_le_bytes());
}
