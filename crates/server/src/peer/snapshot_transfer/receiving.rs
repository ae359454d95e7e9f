//! The follower's side of a transfer. The task of the first connection owns the stage. The tasks of
//! later connections hand their links over to it.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_kv::{GroupId, NodeId};
use pontoon_replica::{Message, MessageKind};
use pontoon_wire::peer::{Body, Decoder, Frame};
use tokio::{
    sync::{Mutex as AsyncMutex, Notify, OwnedMutexGuard, mpsc, watch},
    task::{JoinError, JoinHandle, spawn_blocking},
    time::{sleep, timeout},
};

use super::{BLOCK_FRAME_BYTES_MAX, Link, RESUME_TIMEOUT, STALL_TIMEOUT, index_of, is_cut, outdated};
use crate::{
    core::Event,
    peer::{
        Context,
        connection::{Connection, ConnectionError, FrameReader, HANDSHAKE_TIMEOUT, within},
        sink::deliver,
    },
};

/// While the receiver makes a complete snapshot durable, it repeats its last acknowledgement at
/// this interval, so that the sender doesn't time out.
const FINISHING_PERIOD: Duration = Duration::from_secs(2);
/// Maximum number of blocks between the receiver's socket and its disk.
const BLOCKS_QUEUED_MAX: usize = 4;

/// Receives a snapshot on the connection that its sender has opened for it. Reports the snapshot
/// once it's durable.
pub(in crate::peer) async fn receive(context: &Context, from: NodeId, connection: Connection) {
    let shard = connection.peer.place.shard;
    let (mut frames, write) = connection.into_frames(Decoder::new(BLOCK_FRAME_BYTES_MAX));
    let (group, message, resumes) = match read_begin(context, from, &mut frames).await {
        Ok(begin) => begin,
        Err(error) => {
            if context.log_throttle.allows(&format!("snapshot {from} {error}")) {
                tracing::warn!(peer = from.0, reason = %error, "snapshot connection closed");
            }
            return;
        }
    };
    let mut link = Link::new(group, frames, write);
    if resumes {
        return hand_over(context, &message, link).await;
    }
    let index = index_of(&message);
    tracing::info!(peer = from.0, group = group.0, index, "receiving a snapshot");
    let started = Instant::now();
    let result = receive_blocks(context, &message, &mut link).await;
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
    let _ = link.write(Body::SnapshotDone { ok }).await;
}

/// Gives a new connection to the transfer that it resumes.
async fn hand_over(context: &Context, message: &Message, mut link: Link) {
    match context.incoming_snapshots.find(link.group, message) {
        // If another link is waiting there, the sender tries again.
        Some(links) => drop(links.try_send(link)),
        None => {
            let peer = message.from.0;
            let index = index_of(message);
            tracing::info!(peer, index, "snapshot not resumed: the transfer is no longer active");
            let _ = link.write(Body::SnapshotDone { ok: false }).await;
        }
    }
}

/// Returns the announced snapshot, and whether the connection resumes its transfer.
async fn read_begin(
    context: &Context,
    from: NodeId,
    frames: &mut FrameReader,
) -> Result<(GroupId, Message, bool), ConnectionError> {
    let frame = within(HANDSHAKE_TIMEOUT, "announcing a snapshot", frames.next()).await?;
    let resumes = matches!(frame.body, Body::SnapshotResume(_));
    let Frame { group, body: Body::SnapshotBegin(message) | Body::SnapshotResume(message) } = frame else {
        return Err(ConnectionError::Protocol("unexpected first frame in a snapshot"));
    };
    if (message.from, message.to) != (from, context.identity.node) {
        return Err(ConnectionError::Protocol("snapshot has the wrong sender or recipient"));
    }
    if message.kind != MessageKind::Snapshot || message.snapshot.is_none() {
        return Err(ConnectionError::Protocol("snapshot announced by the wrong kind of message"));
    }
    Ok((group, message, resumes))
}

/// Receives all blocks, and waits until they're staged and durable. Returns their size in bytes.
async fn receive_blocks(
    context: &Context,
    message: &Message,
    link: &mut Link,
) -> Result<u64, ConnectionError> {
    let (resume, links) = mpsc::channel(1);
    let Some(slot) = context.incoming_snapshots.replace(link.group, message, resume) else {
        return Err(ConnectionError::Snapshot("already receiving a snapshot from a later term".into()));
    };
    let staging = async {
        let previous_stage = async { Ok(slot.stage.clone().lock_owned().await) };
        let guard = within(STALL_TIMEOUT, "discarding the previous snapshot", previous_stage).await?;
        Staging::begin(context, link.group, message.clone(), guard, links).run(link).await
    };
    tokio::select! {
        result = staging => result,
        error = outdated(context, message.term) => Err(error),
        () = slot.replaced.notified() => Err(ConnectionError::Snapshot("superseded by a newer snapshot".into())),
    }
}

/// The snapshots that this member is receiving. Each group has at most one, which a newer one
/// replaces.
#[derive(Default)]
pub(in crate::peer) struct IncomingSnapshots(Mutex<BTreeMap<GroupId, Incoming>>);

struct Incoming {
    /// The message that has announced the snapshot.
    message: Message,
    /// Takes the links that resume the transfer. Closed after its end.
    resume: mpsc::Sender<Link>,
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
    /// Finds the running transfer that this message has announced.
    fn find(&self, group: GroupId, message: &Message) -> Option<mpsc::Sender<Link>> {
        let latest = self.0.lock();
        let incoming = latest.get(&group)?;
        (incoming.message == *message && !incoming.resume.is_closed()).then(|| incoming.resume.clone())
    }

    /// Replaces the group's current incoming snapshot with the one that `message` announces.
    /// Returns `None` if the current snapshot comes from a leader of a later term.
    fn replace(
        &self,
        group: GroupId,
        message: &Message,
        resume: mpsc::Sender<Link>,
    ) -> Option<IncomingSlot<'_>> {
        let mut latest = self.0.lock();
        let stage = match latest.get(&group) {
            Some(previous) if previous.message.term > message.term => return None,
            Some(previous) => {
                previous.replaced.notify_one();
                previous.stage.clone()
            }
            None => Arc::default(),
        };
        let replaced = Arc::new(Notify::new());
        latest.insert(
            group,
            Incoming { message: message.clone(), resume, replaced: replaced.clone(), stage: stage.clone() },
        );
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
    /// The links that resume the transfer.
    links: mpsc::Receiver<Link>,
    /// Number and size of the blocks that the thread has got.
    received: u64,
    bytes: u64,
}

impl Staging {
    fn begin(
        context: &Context,
        group: GroupId,
        message: Message,
        guard: OwnedMutexGuard<()>,
        links: mpsc::Receiver<Link>,
    ) -> Staging {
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
        Staging { blocks, staged, finished, links, received: 0, bytes: 0 }
    }

    /// Moves blocks from the connection to the stage, until the whole snapshot is durable. Returns
    /// the total size of the blocks.
    async fn run(mut self, link: &mut Link) -> Result<u64, ConnectionError> {
        let opened = async { Ok(self.staged.changed().await) };
        if within(STALL_TIMEOUT, "preparing to stage the snapshot", opened).await?.is_err() {
            return Err(self.failure().await);
        }
        loop {
            *link = match self.read_blocks(link).await {
                Ok(None) => break,
                Ok(Some(next)) => next,
                Err(error) if is_cut(&error) => {
                    timeout(RESUME_TIMEOUT, self.links.recv()).await.ok().flatten().ok_or(error)?
                }
                Err(error) => return Err(error),
            };
        }
        self.push(None).await?;
        self.finish(link).await?;
        Ok(self.bytes)
    }

    /// Reads one connection. Returns the link that replaces it, or `None` after the last block.
    async fn read_blocks(&mut self, link: &mut Link) -> Result<Option<Link>, ConnectionError> {
        let first = self.received;
        link.write(Body::SnapshotAck { next: first }).await?;
        loop {
            tokio::select! {
                frame = link.frames.next() => match frame?.body {
                    Body::SnapshotBlock { sequence, bytes } if sequence == self.received => {
                        self.received += 1;
                        self.bytes += bytes.len() as u64;
                        self.push(Some(bytes)).await?;
                    }
                    Body::SnapshotEnd { blocks } if blocks == self.received => return Ok(None),
                    _ => return Err(ConnectionError::Protocol("snapshot frames out of order")),
                },
                changed = self.staged.changed() => {
                    if changed.is_err() {
                        return Err(self.failure().await);
                    }
                    let next = self.staged.borrow_and_update().unwrap_or(0).max(first);
                    link.write(Body::SnapshotAck { next }).await?;
                }
                // The sender has noticed a cut first.
                Some(next) = self.links.recv() => return Ok(Some(next)),
                () = sleep(STALL_TIMEOUT) => {
                    let operation = "the sender's next block";
                    return Err(ConnectionError::TimedOut { operation, limit: STALL_TIMEOUT });
                }
            }
        }
    }

    async fn push(&mut self, block: Option<Bytes>) -> Result<(), ConnectionError> {
        match timeout(STALL_TIMEOUT, self.blocks.send(block)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(self.failure().await),
            // This is no cut: another connection wouldn't help.
            Err(_) => Err(ConnectionError::Snapshot("timed out writing a block to disk".into())),
        }
    }

    /// Waits until the stage is durable. Repeated acknowledgements keep the sender from timing out.
    async fn finish(&mut self, link: &mut Link) -> Result<(), ConnectionError> {
        loop {
            tokio::select! {
                finished = &mut self.finished => return staging_result(finished),
                Some(next) = self.links.recv() => *link = next,
                () = sleep(FINISHING_PERIOD) => {}
            }
            // A complete snapshot is worth keeping even without a connection.
            let _ = link.write(Body::SnapshotAck { next: self.received }).await;
        }
    }

    /// Returns the reason why the stage's thread ended early.
    async fn failure(&mut self) -> ConnectionError {
        match staging_result((&mut self.finished).await) {
            Ok(()) => ConnectionError::Protocol("staging finished before the last block"),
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
