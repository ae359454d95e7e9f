//! Frames that members send to each other after the [handshake](crate::handshake).
//!
//! `docs/internals/formats.md`, section "Frames", describes the bytes. The header has its own
//! checksum, so a corrupt length is detected at once, not after waiting for bytes that never
//! arrive.
//!
//! All groups share one connection for their messages. Each snapshot has a connection of its own,
//! so that it never delays a heartbeat:
//!
//! ```text
//!   sender                                    receiver
//!   SnapshotBegin(message)      ───────────►
//!                               ◄───────────  SnapshotAck(0)       ready
//!   SnapshotBlock(next), ...    ───────────►
//!                               ◄───────────  SnapshotAck(next)    repeatedly, also after the end
//!   SnapshotEnd(blocks)         ───────────►
//!                               ◄───────────  SnapshotDone(ok)     durable, or given up
//! ```
//!
//! If the connection drops, the sender reconnects and starts with `SnapshotResume`. The first
//! `SnapshotAck` tells it which block to resume from.

mod decoder;
mod encode;
mod gossip;
mod message;
mod vitals;

use bytes::Bytes;
use pontoon_kv::{GroupId, Index, NodeId};
use pontoon_replica::{Gossip, Message};

pub use decoder::Decoder;
#[cfg(feature = "fuzz")]
pub(crate) use encode::seal;
pub use encode::{encode, encode_message, message_bytes};

/// Version byte in each frame's header. A decoder refuses all others.
pub const FRAME_VERSION: u8 = 1;

/// Length of the header before each frame's body.
pub const HEADER_BYTES: usize = 32;

/// A unit of the peer protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The Raft group that the frame belongs to.
    pub group: GroupId,
    /// The decoded payload.
    pub body: Body,
}

/// The contents of a frame. The [module](self) shows the order of a snapshot's frames.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Body {
    /// A Raft message. The data of all its entries shares the memory of the received frame.
    Message(Message),
    /// Starts the transfer of a snapshot. The receiver's replica gets the message once the snapshot
    /// is durable.
    SnapshotBegin(Message),
    /// Resumes the transfer that the same message started on an earlier connection.
    SnapshotResume(Message),
    /// One block of snapshot data.
    SnapshotBlock {
        /// Number of the block, counted from 0 without gaps.
        sequence: u64,
        /// The block's contents, which are opaque to this crate.
        bytes: Bytes,
    },
    /// Marks the end of a snapshot's blocks.
    SnapshotEnd {
        /// Number of blocks in the snapshot.
        blocks: u64,
    },
    /// The receiver has all blocks before `next`.
    SnapshotAck {
        /// Number of the block that the receiver expects next.
        next: u64,
    },
    /// The receiver's final result for a snapshot transfer.
    SnapshotDone {
        /// Whether the snapshot is durable at the receiver. If not, the sender may start again.
        ok: bool,
    },
    /// The answer to a server that asked to join: its id as a new member, or the reason why it
    /// can't join.
    Joined(Result<NodeId, String>),
    /// The sender has applied and stored the log up to this entry. If it ever comes back with a
    /// shorter log, its data directory was replaced by an old copy.
    Progress(Index),
    /// The answer to a server that wants to join another shard: the peer addresses to ask next.
    Redirect(Vec<String>),
    /// A gossip request or response.
    Gossip(Box<Gossip>),
    /// An encoded [`Change`](pontoon_kv::Change) of users or settings, for shard 0.
    Change(Bytes),
    /// An encoded [`Command`](pontoon_kv::Command) for shard 0: a change of functions, or a probe.
    Command(Bytes),
    /// The encoded [`Reply`](pontoon_kv::Reply) to a `Change` or `Command`. Empty if the request
    /// wasn't executed.
    Reply(Bytes),
}

/// A frame that can't be decoded. Each of these errors ends the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The header's checksum doesn't match.
    #[error("corrupt frame header: bytes were changed or lost in transit; reconnecting")]
    HeaderCorrupt,
    /// The body's checksum doesn't match.
    #[error("corrupt frame body: bytes were changed in transit; reconnecting")]
    BodyCorrupt,
    /// The header's version isn't [`FRAME_VERSION`].
    #[error("unknown frame version {0}: run the same version of pontoon on all members")]
    UnknownVersion(u8),
    /// This binary doesn't support the frame kind in the header.
    #[error("unknown frame kind {0}: run the same version of pontoon on all members")]
    UnknownKind(u8),
    /// The body exceeds the decoder's size limit.
    #[error(
        "a frame of {bytes} bytes exceeds the limit of {bytes_max}: run the same version of \
         pontoon on all members"
    )]
    TooLong {
        /// The body length declared in the header.
        bytes: u32,
        /// The decoder's limit.
        bytes_max: usize,
    },
    /// The checksums match, but the contents break the format: the sender has a bug.
    #[error("malformed frame: {0}")]
    Malformed(&'static str),
}

/// Values of the `kind` byte in a frame's header.
mod kind {
    pub(super) const MESSAGE: u8 = 1;
    pub(super) const SNAPSHOT_BEGIN: u8 = 2;
    pub(super) const SNAPSHOT_BLOCK: u8 = 3;
    pub(super) const SNAPSHOT_END: u8 = 4;
    pub(super) const SNAPSHOT_ACK: u8 = 5;
    pub(super) const SNAPSHOT_DONE: u8 = 6;
    pub(super) const JOINED: u8 = 7;
    pub(super) const PROGRESS: u8 = 8;
    pub(super) const REDIRECT: u8 = 9;
    pub(super) const GOSSIP: u8 = 10;
    pub(super) const SNAPSHOT_RESUME: u8 = 11;
    pub(super) const CHANGE: u8 = 12;
    pub(super) const COMMAND: u8 = 13;
    pub(super) const REPLY: u8 = 14;
}
