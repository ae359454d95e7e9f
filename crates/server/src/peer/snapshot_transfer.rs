//! Transfers a snapshot to another member, on a connection of its own. [`pontoon_wire::peer`] shows
//! the frames that both sides exchange.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use pontoon_kv::{GroupId, NodeId, Term};
use pontoon_replica::{Input, Message, MessageKind};
use pontoon_wire::{
    handshake::Purpose,
    peer::{Body, Decoder, Frame, encode},
};
use tokio::{
    runtime::Handle,
    sync::{Mutex as AsyncMutex, Notify, OwnedMutexGuard, mpsc, watch},
    task::{JoinError, JoinHandle, spawn_blocking},
};

use super::{
    Context,
    channel::{WriteHalf, write},
    connection::{Connection, ConnectionError, FrameReader, HANDSHAKE_TIMEOUT, within},
    sink::deliver,
};
use crate::core::Event;

/// Either side gives up a transfer that makes no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// While the receiver makes a complete snapshot durable, it repeats its last acknowledgement at
/// this interval, so that the sender doesn't time out.
const FINISHING_PERIOD: Duration = Duration::from_secs(2);

/// Maximum number of blocks that the sender has sent, and the receiver hasn't written to its disk
/// yet.
const BLOCKS_IN_FLIGHT_MAX: u64 = 16;
/// Number of blocks that the receiver writes before it sends an acknowledgement. This is much lower
/// than [`BLOCKS_IN_FLIGHT_MAX`], so the sender rarely has to wait for an acknowledgement.
const BLOCKS_PER_ACK: u64 = 4;
/// Maximum number of blocks between the sender's disk and its socket.
const BLOCKS_READ_AHEAD_MAX: usize = 2;
/// Maximum number of blocks between the receiver's socket and its disk.
const BLOCKS_QUEUED_MAX: usize = 4;
/// Maximum size of a frame with a block. (A block has 256 KiB, plus the rest of its last pair, such
/// as a long key.)
const BLOCK_FRAME_BYTES_MAX: usize = 4 << 20;
/// Bytes that a frame adds to its block.
const FRAME_HEADER_BYTES_MAX: usize = 64;

/// A snapshot to send. Called and dropped on a thread that may wait for a disk.
pub trait SnapshotSource {
    /// Returns the next block, which must be below 4 MiB, or `None` after the last one.
    ///
    /// # Errors
    ///
    /// The state can't be read. The transfer ends, and the text is logged.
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
    /// The message announces no snapshot of this group, or the server can't store one now.
    fn begin(&self, group: GroupId, message: &Message) -> Result<Box<dyn SnapshotStage>, String>;
}

/// A partly received snapshot. Dropping it discards the snapshot.
pub trait SnapshotStage: Send {
    /// Checks and stores the next block.
    ///
    /// # Errors
    ///
    /// The block is damaged, out of order or of another snapshot, or the disk fails.
    fn block(&mut self, block: Bytes) -> Result<(), String>;

    /// Checks that the snapshot is complete and makes it durable. Then keeps the snapshot only if
    /// `is_wanted` returns true.
    ///
    /// # Errors
    ///
    /// The snapshot is incomplete or no longer wanted, or the disk fails.
    fn finish(self: Box<Self>, is_wanted: &dyn Fn() -> bool) -> Result<(), String>;
}

pub(super) async fn send(
    context: Arc<Context>,
    group: GroupId,
    message: Message,
    blocks: mpsc::Receiver<Block>,
) {
    let (peer, index) = (message.to, index_of(&message));
    tracing::info!(peer = peer.0, group = group.0, index, "sending a snapshot");
    let started = Instant::now();
    let result = send_blocks(&context, group, message, blocks).await;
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

/// Sends all blocks, and waits until the receiver confirms that they're durable. Returns their size
/// in bytes.
async fn send_blocks(
    context: &Arc<Context>,
    group: GroupId,
    message: Message,
    mut blocks: mpsc::Receiver<Block>,
) -> Result<u64, ConnectionError> {
    let route = context.routes.get(message.to);
    let route = route.ok_or(ConnectionError::Protocol("the receiver is not a member"))?;
    let connection = Connection::open(context, &route, Purpose::Snapshot).await?;
    let (mut frames, write) = connection.into_frames(Decoder::new(BLOCK_FRAME_BYTES_MAX));
    let mut writer = FrameWriter { group, write, out: BytesMut::new() };
    writer.write(Body::SnapshotBegin(message)).await?;
    match within(STALL_TIMEOUT, "opening a stage", frames.next()).await?.body {
        Body::SnapshotAck { next: 0 } => {}
        Body::SnapshotDone { ok: false } => {
            return Err(ConnectionError::Snapshot("the receiver doesn't want it".into()));
        }
        _ => return Err(ConnectionError::Protocol("no answer to the begin of a snapshot")),
    }
    let (mut sent, mut staged, mut bytes, mut ended) = (0, 0, 0, false);
    loop {
        let has_room = !ended && sent - staged < BLOCKS_IN_FLIGHT_MAX;
        tokio::select! {
            frame = frames.next() => match frame?.body {
                // The receiver may repeat a number, to show that it's alive.
                Body::SnapshotAck { next } if (staged..=sent).contains(&next) => staged = next,
                Body::SnapshotDone { ok: true } if ended => return Ok(bytes),
                Body::SnapshotDone { ok: false } => {
                    return Err(ConnectionError::Snapshot("the receiver failed: see its log".into()));
                }
                _ => return Err(ConnectionError::Protocol("a wrong answer to a snapshot's blocks")),
            },
            block = blocks.recv(), if has_room => match block {
                Some(Ok(Some(block))) => {
                    if block.len() + FRAME_HEADER_BYTES_MAX > BLOCK_FRAME_BYTES_MAX {
                        let error = format!("a block of {} bytes is too long", block.len());
                        return Err(ConnectionError::Snapshot(error));
                    }
                    bytes += block.len() as u64;
                    writer.write(Body::SnapshotBlock { sequence: sent, bytes: block }).await?;
                    sent += 1;
                }
                Some(Ok(None)) => {
                    writer.write(Body::SnapshotEnd { blocks: sent }).await?;
                    ended = true;
                }
                Some(Err(reason)) => return Err(ConnectionError::Snapshot(reason)),
                None => return Err(ConnectionError::Snapshot("reading it panicked".into())),
            },
            () = tokio::time::sleep(STALL_TIMEOUT) => {
                let operation = "the receiver's next answer";
                return Err(ConnectionError::TimedOut { operation, limit: STALL_TIMEOUT });
            }
        }
    }
}

/// A block to send; `None` after the last one.
pub(crate) type Block = Result<Option<Bytes>, String>;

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

/// Receives a snapshot on the connection that its sender has opened for it. Reports the snapshot
/// once it's durable.
pub(super) async fn receive(context: &Context, from: NodeId, connection: Connection) {
    let shard = connection.peer.place.shard;
    let (mut frames, write) = connection.into_frames(Decoder::new(BLOCK_FRAME_BYTES_MAX));
    let (group, message) = match read_begin(context, from, &mut frames).await {
        Ok(begin) => begin,
        Err(error) => {
            if context.log_throttle.allows(&format!("snapshot {from} {error}")) {
                tracing::warn!(peer = from.0, reason = %error, "connection for a snapshot closed");
            }
            return;
        }
    };
    let index = index_of(&message);
    tracing::info!(peer = from.0, group = group.0, index, "receiving a snapshot");
    let started = Instant::now();
    let mut writer = FrameWriter { group, write, out: BytesMut::new() };
    let result = receive_blocks(context, &message, &mut frames, &mut writer).await;
    let seconds = started.elapsed().as_secs_f64();
    let ok = match result {
        Ok(bytes) => {
            tracing::info!(peer = from.0, group = group.0, index, bytes, seconds, "snapshot received");
            deliver(&*context.sink, group, Event::Snapshot(shard, Box::new(message))).await.is_ok()
        }
        Err(error) => {
            tracing::warn!(peer = from.0, group = group.0, index, seconds, reason = %error, "snapshot not received");
            false
        }
    };
    // If this fails, the sender notices the lost connection itself.
    let _ = writer.write(Body::SnapshotDone { ok }).await;
}

async fn read_begin(
    context: &Context,
    from: NodeId,
    frames: &mut FrameReader,
) -> Result<(GroupId, Message), ConnectionError> {
    let frame = within(HANDSHAKE_TIMEOUT, "announcing a snapshot", frames.next()).await?;
    let Frame { group, body: Body::SnapshotBegin(message) } = frame else {
        return Err(ConnectionError::Protocol("a snapshot that begins with another frame"));
    };
    if (message.from, message.to) != (from, context.identity.node) {
        return Err(ConnectionError::Protocol("a snapshot from or to another member"));
    }
    if message.kind != MessageKind::Snapshot || message.snapshot.is_none() {
        return Err(ConnectionError::Protocol("a snapshot announced by another message"));
    }
    Ok((group, message))
}

/// Receives all blocks, and waits until they're staged and durable. Returns their size in bytes.
async fn receive_blocks(
    context: &Context,
    message: &Message,
    frames: &mut FrameReader,
    writer: &mut FrameWriter,
) -> Result<u64, ConnectionError> {
    let Some(slot) = context.incoming_snapshots.replace(writer.group, message.term) else {
        return Err(ConnectionError::Snapshot("one of a later term is being received".into()));
    };
    let staging = async {
        let previous_stage = async { Ok(slot.stage.clone().lock_owned().await) };
        let guard = within(STALL_TIMEOUT, "discarding the previous snapshot", previous_stage).await?;
        Staging::begin(context, writer.group, message.clone(), guard).run(frames, writer).await
    };
    tokio::select! {
        result = staging => result,
        () = slot.replaced.notified() => Err(ConnectionError::Snapshot("a newer one replaces it".into())),
    }
}

/// The snapshots that this member is receiving. Each group has at most one, which a newer one
/// replaces.
#[derive(Default)]
pub(super) struct IncomingSnapshots(Mutex<BTreeMap<GroupId, Incoming>>);

struct Incoming {
    /// The term of the leader that sends the snapshot.
    term: Term,
    replaced: Arc<Notify>,
    /// Locked while a thread writes a snapshot of this group to its stage.
    stage: Arc<AsyncMutex<()>>,
}

/// A snapshot's entry in [`IncomingSnapshots`].
struct IncomingSlot<'a> {
    snapshots: &'a IncomingSnapshots,
    group: GroupId,
    replaced: Arc<Notify>,
    stage: Arc<AsyncMutex<()>>,
}

impl IncomingSnapshots {
    /// Replaces the group's current incoming snapshot with a new one from the leader of `term`.
    /// Returns `None` if the current snapshot comes from a leader of a later term.
    fn replace(&self, group: GroupId, term: Term) -> Option<IncomingSlot<'_>> {
        let mut latest = self.0.lock();
        let stage = match latest.get(&group) {
            Some(previous) if previous.term > term => return None,
            Some(previous) => {
                previous.replaced.notify_one();
                previous.stage.clone()
            }
            None => Arc::default(),
        };
        let replaced = Arc::new(Notify::new());
        latest.insert(group, Incoming { term, replaced: replaced.clone(), stage: stage.clone() });
        Some(IncomingSlot { snapshots: self, group, replaced, stage })
    }
}

impl Drop for IncomingSlot<'_> {
    fn drop(&mut self) {
        let mut latest = self.snapshots.0.lock();
        let is_latest =
            latest.get(&self.group).is_some_and(|latest| Arc::ptr_eq(&latest.replaced, &self.replaced));
        // The stage's thread may still hold the lock after the transfer has ended. Then the entry
        // stays here, so that the next transfer waits for the lock.
        if is_latest && self.stage.try_lock().is_ok() {
            latest.remove(&self.group);
        }
    }
}

/// Handle on the thread that writes a snapshot to its stage. Dropping this ends the thread and
/// drops the stage.
struct Staging {
    /// The received blocks, and `None` after the last one.
    blocks: mpsc::Sender<Option<Bytes>>,
    /// Number of blocks that the thread has written, or `None` before the stage is open.
    staged: watch::Receiver<Option<u64>>,
    finished: JoinHandle<Result<(), String>>,
}

impl Staging {
    fn begin(context: &Context, group: GroupId, message: Message, guard: OwnedMutexGuard<()>) -> Staging {
        let sink = context.snapshots.clone();
        let (blocks, mut queue) = mpsc::channel::<Option<Bytes>>(BLOCKS_QUEUED_MAX);
        let (progress, staged) = watch::channel(None);
        let finished = spawn_blocking(move || {
            // Declared before the stage, so that the stage is dropped before the lock is released.
            let _guard = guard;
            let mut stage = sink.begin(group, &message)?;
            let mut count = 0;
            progress.send_replace(Some(count));
            while let Some(block) = queue.blocking_recv() {
                // If the transfer's task has ended, nobody will install the snapshot.
                let Some(block) = block else { return stage.finish(&|| !queue.is_closed()) };
                stage.block(block)?;
                count += 1;
                progress.send_replace(Some(count));
            }
            Err("the transfer was interrupted".to_string())
        });
        Staging { blocks, staged, finished }
    }

    /// Moves blocks from the connection to the stage, until the whole snapshot is durable. Returns
    /// the total size of the blocks.
    async fn run(
        mut self,
        frames: &mut FrameReader,
        writer: &mut FrameWriter,
    ) -> Result<u64, ConnectionError> {
        let opened = async { Ok(self.staged.changed().await) };
        if within(STALL_TIMEOUT, "opening a stage", opened).await?.is_err() {
            return Err(self.failure().await);
        }
        writer.write(Body::SnapshotAck { next: 0 }).await?;
        let (mut received, mut acked, mut bytes) = (0, 0, 0);
        loop {
            tokio::select! {
                frame = frames.next() => match frame?.body {
                    Body::SnapshotBlock { sequence, bytes: block } if sequence == received => {
                        received += 1;
                        bytes += block.len() as u64;
                        self.push(Some(block)).await?;
                    }
                    Body::SnapshotEnd { blocks } if blocks == received => {
                        self.push(None).await?;
                        self.finish(received, writer).await?;
                        return Ok(bytes);
                    }
                    _ => return Err(ConnectionError::Protocol("a snapshot's frames out of order")),
                },
                changed = self.staged.changed() => {
                    if changed.is_err() {
                        return Err(self.failure().await);
                    }
                    let staged = self.staged.borrow_and_update().unwrap_or(0);
                    if staged >= acked + BLOCKS_PER_ACK {
                        acked = staged;
                        writer.write(Body::SnapshotAck { next: staged }).await?;
                    }
                }
                () = tokio::time::sleep(STALL_TIMEOUT) => {
                    let operation = "the sender's next block";
                    return Err(ConnectionError::TimedOut { operation, limit: STALL_TIMEOUT });
                }
            }
        }
    }

    async fn push(&mut self, block: Option<Bytes>) -> Result<(), ConnectionError> {
        let sent = async { Ok(self.blocks.send(block).await) };
        match within(STALL_TIMEOUT, "staging a block", sent).await? {
            Ok(()) => Ok(()),
            Err(_) => Err(self.failure().await),
        }
    }

    /// Waits until the stage is durable. Repeated acknowledgements keep the sender from timing out.
    async fn finish(&mut self, received: u64, writer: &mut FrameWriter) -> Result<(), ConnectionError> {
        loop {
            tokio::select! {
                finished = &mut self.finished => return staging_result(finished),
                () = tokio::time::sleep(FINISHING_PERIOD) => {
                    let staged = self.staged.borrow().unwrap_or(0);
                    assert!(staged <= received, "{staged} blocks are staged of {received}");
                    writer.write(Body::SnapshotAck { next: staged }).await?;
                }
            }
        }
    }

    /// Returns the reason why the stage's thread ended early.
    async fn failure(&mut self) -> ConnectionError {
        match staging_result((&mut self.finished).await) {
            Ok(()) => ConnectionError::Protocol("a stage finished before its end"),
            Err(error) => error,
        }
    }
}

fn staging_result(finished: Result<Result<(), String>, JoinError>) -> Result<(), ConnectionError> {
    match finished {
        Ok(result) => result.map_err(ConnectionError::Snapshot),
        Err(_) => Err(ConnectionError::Snapshot("staging it panicked".into())),
    }
}

struct FrameWriter {
    group: GroupId,
    write: WriteHalf,
    out: BytesMut,
}

impl FrameWriter {
    async fn write(&mut self, body: Body) -> Result<(), ConnectionError> {
        self.out.clear();
        encode(&Frame { group: self.group, body }, &mut self.out);
        within(STALL_TIMEOUT, "writing", async { Ok(write(&mut self.write, &mut self.out).await?) }).await
    }
}

fn index_of(message: &Message) -> u64 {
    message.snapshot.as_ref().map_or(0, |snapshot| snapshot.index.0)
}
