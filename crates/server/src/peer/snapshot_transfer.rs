//! Resumable snapshot transfer over a dedicated connection. The frames are specified in
//! [`pontoon_wire::peer`].
//!
//! If the connection drops, the sender keeps its view and the unacknowledged blocks, and the
//! receiver keeps its staged data. The sender then reconnects and resumes at the first missing
//! block. Both sides give up after [`RESUME_TIMEOUT`] or when the term changes. A transfer doesn't
//! survive a restart.

mod receiving;
mod sending;

use std::{io::ErrorKind, time::Duration};

use bytes::{Bytes, BytesMut};
use pontoon_kv::{GroupId, Term};
use pontoon_replica::Message;
use pontoon_wire::peer::{Body, Frame, encode};

pub(crate) use self::sending::{Block, read_ahead};
pub(super) use self::{
    receiving::{IncomingSnapshots, receive},
    sending::send,
};
use super::{
    Context,
    channel::{WriteHalf, write},
    connection::{ConnectionError, FrameReader, within},
};

/// Either side gives up a connection that makes no progress for this long.
/// Tested by `server/tests/peer_snapshots.rs: a_stalled_transfer_is_abandoned`.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a transfer can be resumed. Meanwhile, the leader can't trim its log.
/// Tested by `server/tests/peer_snapshot_cuts.rs: a_transfer_that_cannot_resume_is_abandoned`.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a frame with a block.
const BLOCK_FRAME_BYTES_MAX: usize = pontoon_kv::snapshot::BLOCK_BYTES_MAX + (4 << 10);

/// A snapshot to send. Called and dropped on a thread that may wait for a disk.
pub trait SnapshotSource {
    /// Returns the next block, which must be below 4 MiB, or `None` after the last one.
    ///
    /// # Errors
    ///
    /// Returns an error if the state can't be read. The transfer ends, and the text is logged.
    fn next_block(&mut self) -> Result<Option<Bytes>, String>;
}

/// Writes received snapshots to *stages*, next to the current state. Called on threads that may
/// wait for a disk.
pub trait SnapshotSink: Send + Sync + 'static {
    /// Opens a stage for a snapshot. The caller has already finished or dropped the group's
    /// previous stage.
    ///
    /// # Errors
    ///
    /// Returns an error if the message announces no snapshot of this group, or the server can't
    /// store one now.
    fn begin(&self, group: GroupId, message: &Message) -> Result<Box<dyn SnapshotStage>, String>;
}

/// A partly received snapshot. Dropping it discards the snapshot.
pub trait SnapshotStage: Send {
    /// Checks and stores the next block.
    ///
    /// # Errors
    ///
    /// Returns an error if the block is corrupt, out of order or of another snapshot, or the disk
    /// fails.
    fn block(&mut self, block: Bytes) -> Result<(), String>;

    /// Checks that the snapshot is complete and makes it durable. Then keeps the snapshot only if
    /// `is_wanted` returns true.
    ///
    /// # Errors
    ///
    /// Returns an error if the snapshot is incomplete or no longer wanted, or the disk fails.
    fn finish(self: Box<Self>, is_wanted: &dyn Fn() -> bool) -> Result<(), String>;
}

/// One connection of a transfer.
struct Link {
    group: GroupId,
    frames: FrameReader,
    write: WriteHalf,
    out: BytesMut,
}

impl Link {
    fn new(group: GroupId, frames: FrameReader, write: WriteHalf) -> Link {
        Link { group, frames, write, out: BytesMut::new() }
    }

    async fn write(&mut self, body: Body) -> Result<(), ConnectionError> {
        self.out.clear();
        encode(&Frame { group: self.group, body }, &mut self.out);
        within(STALL_TIMEOUT, "writing", async { Ok(write(&mut self.write, &mut self.out).await?) }).await
    }
}

/// Whether only the connection has failed, so that another one may resume the transfer.
fn is_cut(error: &ConnectionError) -> bool {
    match error {
        // A refusal means that the receiver's process has ended, and its stage with it.
        ConnectionError::Io(error) => error.kind() != ErrorKind::ConnectionRefused,
        ConnectionError::Closed | ConnectionError::TimedOut { .. } => true,
        _ => false,
    }
}

/// Waits until this server is in a later term. Raft ignores the snapshot of a former leader.
async fn outdated(context: &Context, term: Term) -> ConnectionError {
    // The context owns the sender, so the wait can't fail.
    let _ = context.term.subscribe().wait_for(|current| *current > term).await;
    ConnectionError::Snapshot("its sender's term has ended".into())
}

fn index_of(message: &Message) -> u64 {
    message.snapshot.as_ref().map_or(0, |snapshot| snapshot.index.0)
}
