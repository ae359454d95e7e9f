//! The leader's side of a transfer.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use pontoon_kv::GroupId;
use pontoon_replica::{Input, Message};
use pontoon_wire::{
    handshake::Purpose,
    peer::{Body, Decoder},
};
use tokio::{
    runtime::Handle,
    sync::mpsc,
    time::{Instant, sleep},
};

use super::{
    BLOCK_FRAME_BYTES_MAX, Link, RESUME_TIMEOUT, STALL_TIMEOUT, SnapshotSource, index_of, is_cut, outdated,
};
use crate::peer::{
    Context,
    connection::{Connection, ConnectionError, within},
    sink::deliver,
};

/// Pause before each attempt to resume.
const RESUME_PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of blocks that the sender has sent, and the receiver hasn't acknowledged.
const BLOCKS_IN_FLIGHT_MAX: usize = 16;
/// Maximum number of blocks between the sender's disk and its socket.
const BLOCKS_READ_AHEAD_MAX: usize = 2;
/// Bytes that a frame adds to its block.
const FRAME_HEADER_BYTES_MAX: usize = 64;

/// A block to send; `None` after the last one.
pub(crate) type Block = Result<Option<Bytes>, String>;

/// The state of a transfer that outlives its connections.
struct Outgoing<'a> {
    context: &'a Arc<Context>,
    group: GroupId,
    message: Message,
    blocks: mpsc::Receiver<Block>,
    /// Number of blocks that the receiver has.
    acknowledged: u64,
    /// Blocks sent but not yet acknowledged, which are kept because the source can't rewind.
    in_flight: VecDeque<Bytes>,
    /// Whether the source has no further block.
    is_exhausted: bool,
    /// Size of all blocks that were read.
    bytes: u64,
    /// When the connection first dropped after the last newly acknowledged block.
    cut_at: Option<Instant>,
}

/// Reads a source on a blocking thread, which also drops the source. Dropping the returned receiver
/// ends the thread.
pub(crate) fn read_ahead(
    runtime: &Handle,
    mut source: Box<dyn SnapshotSource + Send>,
) -> mpsc::Receiver<Block> {
    let (sender, blocks) = mpsc::channel(BLOCKS_READ_AHEAD_MAX);
    runtime.spawn_blocking(move || {
        loop {
            let block = source.next_block();
            let is_last = !matches!(block, Ok(Some(_)));
            if sender.blocking_send(block).is_err() || is_last {
                return;
            }
        }
    });
    blocks
}

/// Sends a snapshot, and reports the result to the replica.
pub(in crate::peer) async fn send(
    context: Arc<Context>,
    group: GroupId,
    message: Message,
    blocks: mpsc::Receiver<Block>,
) {
    let peer = message.to;
    let term = message.term;
    let index = index_of(&message);
    tracing::info!(peer = peer.0, group = group.0, index, "sending a snapshot");
    let started = Instant::now();
    let outgoing = Outgoing {
        context: &context,
        group,
        message,
        blocks,
        acknowledged: 0,
        in_flight: VecDeque::new(),
        is_exhausted: false,
        bytes: 0,
        cut_at: None,
    };
    let result = tokio::select! {
        result = outgoing.run() => result,
        error = outdated(&context, term) => Err(error),
    };
    let seconds = started.elapsed().as_secs_f64();
    let ok = result.is_ok();
    match result {
        Ok(bytes) => tracing::info!(peer = peer.0, group = group.0, index, bytes, seconds, "snapshot sent"),
        Err(error) => {
            tracing::warn!(peer = peer.0, group = group.0, index, seconds, reason = %error, "snapshot not sent");
        }
    }
    // A stopping server needs no result.
    let _ = deliver(&*context.sink, group, Input::SnapshotSent { to: peer, ok }).await;
}

impl Outgoing<'_> {
    /// Sends all blocks, and waits until they're durable at the receiver. Returns their bytes.
    async fn run(mut self) -> Result<u64, ConnectionError> {
        let link = self.connect(Body::SnapshotBegin(self.message.clone())).await?;
        let mut result = self.stream(link).await;
        while let Err(error) = result {
            if !is_cut(&error) || self.cut_at.is_some_and(|at| at.elapsed() >= RESUME_TIMEOUT) {
                return Err(error);
            }
            if self.cut_at.is_none() {
                tracing::info!(peer = self.message.to.0, reason = %error, "snapshot interrupted");
                self.cut_at = Some(Instant::now());
            }
            sleep(RESUME_PAUSE).await;
            result = self.resume().await;
        }
        Ok(self.bytes)
    }

    async fn resume(&mut self) -> Result<(), ConnectionError> {
        let link = self.connect(Body::SnapshotResume(self.message.clone())).await?;
        tracing::info!(peer = self.message.to.0, block = self.acknowledged, "snapshot resumed");
        self.stream(link).await
    }

    /// Opens a connection with this frame, and learns which blocks the receiver has.
    async fn connect(&mut self, first: Body) -> Result<Link, ConnectionError> {
        let route = self.context.routes.get(self.message.to);
        let route = route.ok_or(ConnectionError::Protocol("the receiver is not a member"))?;
        let connection = Connection::open(self.context, &route, Purpose::Snapshot).await?;
        let (frames, write) = connection.into_frames(Decoder::new(BLOCK_FRAME_BYTES_MAX));
        let mut link = Link::new(self.group, frames, write);
        link.write(first).await?;
        match within(STALL_TIMEOUT, "preparing to stage the snapshot", link.frames.next()).await?.body {
            Body::SnapshotAck { next } => self.on_ack(next).map(|()| link),
            Body::SnapshotDone { ok: false } => {
                Err(ConnectionError::Snapshot("the receiver can't stage it: see its log".into()))
            }
            _ => Err(ConnectionError::Protocol("unexpected response to the start of a snapshot")),
        }
    }

    /// Sends the rest of the snapshot on one connection.
    async fn stream(&mut self, mut link: Link) -> Result<(), ConnectionError> {
        for (sequence, block) in (self.acknowledged..).zip(&self.in_flight) {
            link.write(Body::SnapshotBlock { sequence, bytes: block.clone() }).await?;
        }
        if self.is_exhausted {
            link.write(Body::SnapshotEnd { blocks: self.sent() }).await?;
        }
        loop {
            let has_room = !self.is_exhausted && self.in_flight.len() < BLOCKS_IN_FLIGHT_MAX;
            tokio::select! {
                frame = link.frames.next() => match frame?.body {
                    Body::SnapshotAck { next } => self.on_ack(next)?,
                    Body::SnapshotDone { ok: true } if self.is_exhausted => return Ok(()),
                    Body::SnapshotDone { ok: false } => {
                        return Err(ConnectionError::Snapshot("the receiver failed: see its log".into()));
                    }
                    _ => return Err(ConnectionError::Protocol("unexpected response to a snapshot block")),
                },
                block = self.blocks.recv(), if has_room => {
                    let body = self.on_block(block).map_err(ConnectionError::Snapshot)?;
                    link.write(body).await?;
                }
                () = sleep(STALL_TIMEOUT) => {
                    let operation = "the receiver's next answer";
                    return Err(ConnectionError::TimedOut { operation, limit: STALL_TIMEOUT });
                }
            }
        }
    }

    /// Returns the frame for the source's next block, or for its end.
    fn on_block(&mut self, block: Option<Block>) -> Result<Body, String> {
        let sequence = self.sent();
        let Some(bytes) = block.ok_or("reading it panicked")?? else {
            self.is_exhausted = true;
            return Ok(Body::SnapshotEnd { blocks: sequence });
        };
        if bytes.len() + FRAME_HEADER_BYTES_MAX > BLOCK_FRAME_BYTES_MAX {
            return Err(format!("a block of {} bytes is too long", bytes.len()));
        }
        self.bytes += bytes.len() as u64;
        self.in_flight.push_back(bytes.clone());
        Ok(Body::SnapshotBlock { sequence, bytes })
    }

    fn on_ack(&mut self, next: u64) -> Result<(), ConnectionError> {
        if !(self.acknowledged..=self.sent()).contains(&next) {
            return Err(ConnectionError::Protocol("the receiver acknowledged a block that isn't in flight"));
        }
        // A repeated number is no progress: the link may lose only large packets.
        if next > self.acknowledged {
            self.in_flight.drain(..(next - self.acknowledged) as usize);
            self.acknowledged = next;
            self.cut_at = None;
        }
        Ok(())
    }

    fn sent(&self) -> u64 {
        self.acknowledged + self.in_flight.len() as u64
    }
}
