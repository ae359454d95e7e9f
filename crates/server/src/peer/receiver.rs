//! Receives the messages of one other member and delivers them to the
//! [`PeerSink`](super::PeerSink).

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pontoon_kv::{DirectoryId, GroupId, NodeId};
use pontoon_replica::{Input, Message, MessageKind};
use pontoon_resp::cluster::ShardId;
use pontoon_wire::{
    handshake::Purpose,
    peer::{Body, Frame},
};
use tokio::sync::oneshot;

use super::{
    Context, Route,
    connection::{Connection, ConnectionError, FrameReader},
    routes::has_other_directory,
    sink::deliver,
};
use crate::core::Event;

/// Minimum time between two reports that a message is still arriving.
const RECEIVING_PERIOD: Duration = Duration::from_millis(50);

/// The receiver of a member's latest connection. A new connection ends the previous receiver, whose
/// connection may be silently dead.
#[derive(Default)]
pub(super) struct ReceiverSlot(Mutex<Option<oneshot::Sender<!>>>);

impl ReceiverSlot {
    pub(super) fn close(&self) {
        self.0.lock().take();
    }

    pub(super) fn is_open(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|receiver| !receiver.is_closed())
    }
}

/// Receives messages until the connection fails or the member opens another one. Returns the reason
/// for the end.
pub(super) async fn receive(context: &Context, route: &Route, connection: Connection) -> ConnectionError {
    let purpose = connection.peer.purpose;
    let link = route.link(purpose);
    let (latest, replaced) = oneshot::channel();
    *link.receiver.0.lock() = Some(latest);
    let directory = connection.peer.directory;
    let shard = connection.peer.place.shard;
    let build = connection.peer.build.clone();
    // A server that has just started knows the members' directories only after it has replayed its
    // log, and the feature level may rise at any time. Once the connection is closed, the other
    // side opens a new one, and is refused.
    let mut members = context.routes.members.subscribe();
    let is_refused = members.wait_for(|members| {
        has_other_directory(members, route.node, directory)
            || context.identity.build.check_revision(&build, members.limits.level).is_err()
    });
    // Dropping the write half would tell the other side that the connection has ended.
    let (mut frames, _write_half) = connection.into_frames(context.message_decoder());
    tokio::select! {
        Err(error) = receive_messages(context, route, purpose, directory, shard, &mut frames) => error,
        _ = replaced => ConnectionError::Closed,
        _ = is_refused => ConnectionError::Closed,
    }
}

async fn receive_messages(
    context: &Context,
    route: &Route,
    purpose: Purpose,
    directory: DirectoryId,
    shard: Option<ShardId>,
    frames: &mut FrameReader,
) -> Result<!, ConnectionError> {
    let mut reported = Instant::now();
    loop {
        let mut batch: Option<(GroupId, Vec<Message>)> = None;
        while let Some(frame) = frames.next_buffered()? {
            if let Body::Progress(index) = frame.body {
                context.peer_progress.advance(directory, index);
                continue;
            }
            let (group, message) = check(frame, route.node, context.identity.node)?;
            match &mut batch {
                Some((same, messages)) if *same == group => messages.push(message),
                _ => {
                    if let Some((group, messages)) = batch.replace((group, vec![message])) {
                        deliver(&*context.sink, group, Event::Messages(shard, messages)).await?;
                    }
                }
            }
        }
        if let Some((group, messages)) = batch {
            deliver(&*context.sink, group, Event::Messages(shard, messages)).await?;
            reported = Instant::now();
        } else if purpose == Purpose::Messages
            && frames.buffered_bytes() > 0
            && reported.elapsed() >= RECEIVING_PERIOD
        {
            let bytes = frames.buffered_bytes() as u64;
            deliver(&*context.sink, None, Input::Receiving { from: route.node, bytes }).await?;
            reported = Instant::now();
        }
        frames.read().await?;
    }
}

/// Rejects frames that no correct member sends here.
fn check(frame: Frame, from: NodeId, to: NodeId) -> Result<(GroupId, Message), ConnectionError> {
    let Frame { group, body: Body::Message(message) } = frame else {
        return Err(ConnectionError::Protocol("unexpected frame on a message connection"));
    };
    // `TransferLeader` names the future leader as its sender, even if another member forwards the
    // message.
    let is_sender = message.from == from || message.kind == MessageKind::TransferLeader;
    if !is_sender || message.to != to {
        return Err(ConnectionError::Protocol("message has the wrong sender or recipient"));
    }
    if message.kind == MessageKind::Snapshot {
        return Err(ConnectionError::Protocol("a snapshot without its contents"));
    }
    Ok((group, message))
}
