//! Sends messages to one other member: the core adds them to a [`SendQueue`], and a [`Sender`]
//! writes them to a connection.

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use bytes::BytesMut;
use parking_lot::Mutex;
use pontoon_kv::{GroupId, Index, NodeId};
use pontoon_replica::{Input, Message, MessageKind};
use pontoon_wire::{
    handshake::{HandshakeError, Purpose, RefusalCode},
    peer::{Body, Frame, encode, encode_message, message_bytes},
};
use tokio::sync::{Notify, watch};

use super::{
    Context, PeerSink, Route,
    channel::write,
    connection::{ATTEMPT_TIMEOUT, Connection, ConnectionError, FrameReader},
    routes::Link,
    sink::deliver,
    successors,
};
use crate::net::buffer;

/// Maximum number of messages in a queue.
const QUEUE_MESSAGES_MAX: usize = 65_536;
/// Maximum size of the queue for messages with entries. An empty queue also accepts a larger
/// message.
const BULK_BYTES_MAX: usize = 64 << 20;
/// Maximum size of the queue for urgent messages.
const URGENT_BYTES_MAX: usize = 8 << 20;
/// Maximum size of a forwarded proposal, which may contain all pending requests of this server. A
/// larger one is split into messages with fewer entries.
const PROPOSAL_BYTES_MAX: usize = 1 << 20;

/// Maximum size of the bulk messages in one write. A larger message is written alone.
const WRITE_BYTES_MAX: usize = 1 << 20;
/// A write buffer that has grown beyond this is freed.
const BUFFER_KEPT_BYTES_MAX: usize = 2 * WRITE_BYTES_MAX;

/// Pause before the first attempt to reconnect. The pause doubles with each further attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
/// Maximum pause between two attempts to reconnect.
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A connection that lasted this long resets the pause.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// Time between two reports of this server's progress to the member.
const PROGRESS_PERIOD: Duration = Duration::from_secs(1);

/// Number of periods by which each progress report is delayed. A handshake may take that long, and
/// announces the end of this server's log as of the handshake's beginning. If the other member
/// already knew of later log entries, it would conclude that this server has lost them, and refuse
/// the handshake.
const PROGRESS_DELAY: usize = 1 + (ATTEMPT_TIMEOUT.as_secs() / PROGRESS_PERIOD.as_secs()) as usize;

/// Time between two reports that a member is unreachable.
const UNREACHABLE_PERIOD: Duration = Duration::from_millis(100);

/// Queue of messages to one member. A [`Sender`] takes them and writes them to a connection.
pub(super) struct SendQueue {
    to: NodeId,
    /// Maximum size of all messages together. A larger message is accepted into an empty queue.
    bytes_max: usize,
    frame_bytes_max: usize,
    /// `None` while there's no connection. Queued messages would be out of date before they could
    /// be sent.
    pending: Mutex<Option<Pending>>,
    filled: Notify,
    /// Time of the last report that the member is unreachable.
    reported: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Pending {
    messages: VecDeque<(GroupId, Message, usize)>,
    bytes: usize,
}

impl SendQueue {
    pub(super) fn new(to: NodeId, purpose: Purpose, frame_bytes_max: usize) -> SendQueue {
        SendQueue {
            to,
            bytes_max: if purpose == Purpose::Urgent { URGENT_BYTES_MAX } else { BULK_BYTES_MAX },
            frame_bytes_max,
            pending: Mutex::default(),
            filled: Notify::new(),
            reported: Mutex::default(),
        }
    }

    /// Adds messages. If some had to be dropped, the member is reported as unreachable.
    pub(super) fn send(&self, group: GroupId, messages: Vec<Message>, sink: &dyn PeerSink) {
        if !messages.is_empty() && !self.push(group, messages) {
            self.report_unreachable(sink);
        }
    }

    /// Queues messages. Returns whether there was a connection, and room for all messages.
    fn push(&self, group: GroupId, messages: Vec<Message>) -> bool {
        let mut pending = self.pending.lock();
        let Some(queue) = &mut *pending else { return false };
        let mut has_room = true;
        for message in messages.into_iter().flat_map(split_proposal).filter(|message| self.fits(message)) {
            has_room &= queue.push(group, message, self.bytes_max);
        }
        drop(pending);
        self.filled.notify_one();
        has_room
    }

    /// Whether a message fits into a frame. If a longer one were sent, the receiver would close the
    /// connection each time.
    fn fits(&self, message: &Message) -> bool {
        let bytes = message_bytes(message);
        let bytes_max = self.frame_bytes_max;
        if bytes > bytes_max {
            let peer = self.to.0;
            let kind = message.kind;
            tracing::error!(peer, ?kind, bytes, bytes_max, "message not sent: it's too long");
        }
        bytes <= bytes_max
    }

    /// Reports the member as unreachable, unless that has just been reported.
    fn report_unreachable(&self, sink: &dyn PeerSink) {
        let now = Instant::now();
        let mut reported = self.reported.lock();
        if reported.is_some_and(|at| now.duration_since(at) < UNREACHABLE_PERIOD) {
            return;
        }
        // A full sink misses this report, and gets the next one.
        if sink.deliver(None, Input::Unreachable(self.to).into()).is_ok() {
            *reported = Some(now);
        }
    }

    /// Whether there's a connection for the messages.
    pub(super) fn is_open(&self) -> bool {
        self.pending.lock().is_some()
    }

    /// Accepts messages from now on.
    fn open(&self) {
        *self.pending.lock() = Some(Pending::default());
    }

    /// Drops all messages, and accepts no more.
    fn close(&self) {
        let pending = self.pending.lock().take();
        // Dropped after the lock is released, because the core may be waiting for the lock.
        drop(pending);
    }

    /// Reports the member as unreachable, because messages may have been lost with the connection.
    fn report_lost_connection(&self, sink: &dyn PeerSink) {
        *self.reported.lock() = None;
        self.report_unreachable(sink);
    }

    /// Moves messages with a total size of up to `bytes_max` to `out`. If the first message is
    /// larger, moves only that one.
    fn take(&self, bytes_max: usize, out: &mut Vec<(GroupId, Message)>) {
        if let Some(pending) = &mut *self.pending.lock() {
            pending.take(bytes_max, out);
        }
    }

    /// Waits until messages have been added since the last call.
    async fn filled(&self) {
        self.filled.notified().await;
    }
}

impl Pending {
    /// Adds a message. Returns false if the queue is full.
    fn push(&mut self, group: GroupId, message: Message, bytes_max: usize) -> bool {
        let bytes = message_bytes(&message);
        let full = self.messages.len() >= QUEUE_MESSAGES_MAX || self.bytes + bytes > bytes_max;
        if full && !self.messages.is_empty() {
            return false;
        }
        self.bytes += bytes;
        self.messages.push_back((group, message, bytes));
        true
    }

    fn take(&mut self, bytes_max: usize, out: &mut Vec<(GroupId, Message)>) {
        let mut taken = 0;
        while let Some((_, _, bytes)) = self.messages.front() {
            if taken > 0 && bytes.saturating_add(taken) > bytes_max {
                break;
            }
            let (group, message, bytes) = self.messages.pop_front().expect("it has a front");
            self.bytes -= bytes;
            taken += bytes;
            out.push((group, message));
        }
    }
}

/// Splits a large proposal into messages with fewer entries. This is safe, because each entry is
/// committed, or proposed again, independently of the others.
fn split_proposal(mut message: Message) -> Vec<Message> {
    if message.kind != MessageKind::Propose || message_bytes(&message) <= PROPOSAL_BYTES_MAX {
        return vec![message];
    }
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut bytes = 0;
    for entry in std::mem::take(&mut message.entries) {
        if bytes + entry.data.len() > PROPOSAL_BYTES_MAX && !part.is_empty() {
            parts.push(Message { entries: std::mem::take(&mut part), ..message.clone() });
            bytes = 0;
        }
        bytes += entry.data.len();
        part.push(entry);
    }
    parts.push(Message { entries: part, ..message });
    parts
}

/// The task that keeps a connection to one member open, and writes the member's queued messages to
/// that connection.
pub(super) struct Sender {
    pub(super) context: Arc<Context>,
    pub(super) route: Arc<Route>,
    pub(super) purpose: Purpose,
    /// Turns true when the sender must write the rest of the queue and end.
    pub(super) stop: watch::Receiver<bool>,
}

impl Sender {
    pub(super) async fn run(mut self) {
        let mut backoff = BACKOFF_MIN;
        loop {
            let started = Instant::now();
            let mut stop = self.stop.clone();
            let mut source = self.route.source.subscribe();
            let connection = tokio::select! {
                connection = Connection::open(&self.context, &self.route, self.purpose) => connection,
                // The member has moved, so this attempt probably waits for its old address.
                Ok(()) = source.changed() => continue,
                _ = stop.wait_for(|stop| *stop) => return,
            };
            // A firewall may reject connections to a running member, which then still has its own.
            if connection.as_ref().is_err_and(ConnectionError::is_closed_port) && !self.route.is_receiving() {
                // A full sink misses this report, and gets the next one.
                let _ = self.context.sink.deliver(None, Input::PortClosed(self.route.node).into());
            }
            let ended = match connection {
                Ok(connection) => self.serve(connection).await,
                Err(error) => Err(error),
            };
            let Err(error) = ended else { return };
            if matches!(error, ConnectionError::Handshake(_)) {
                successors::ask_member(&self.context, &self.route).await;
            }
            self.log_failure(&error);
            if matches!(&error, ConnectionError::Handshake(HandshakeError::Refused(refusal))
                if refusal.code == RefusalCode::Removed)
            {
                let _ = deliver(&*self.context.sink, None, Input::Removed).await;
            }
            if started.elapsed() >= STABLE_AFTER {
                backoff = BACKOFF_MIN;
            }
            tokio::select! {
                () = tokio::time::sleep(backoff) => backoff = (backoff * 2).min(BACKOFF_MAX),
                () = self.link().reachable.notified() => backoff = BACKOFF_MIN,
                _ = stop.wait_for(|stop| *stop) => return,
            }
        }
    }

    fn link(&self) -> &Link {
        self.route.link(self.purpose)
    }

    /// Sends messages until the connection fails or this server stops.
    async fn serve(&mut self, connection: Connection) -> Result<(), ConnectionError> {
        if self.context.log_throttle.allows(&format!("{} connected", self.route.node)) {
            let version = &connection.peer.build.version;
            tracing::info!(peer = self.route.node.0, version, "connected to a member");
        }
        self.link().queue.open();
        if self.purpose == Purpose::Messages && self.link().queue.reported.lock().is_some() {
            // If a full sink misses this, the proposals' timeout repeats them.
            let _ = self.context.sink.deliver(None, Input::Reconnected(self.route.node).into());
        }
        let ended = self.write_queue(connection).await;
        self.link().queue.close();
        // Unlike a refusal during the handshake, this one comes from an authenticated member.
        if let Err(ConnectionError::Handshake(HandshakeError::Refused(refusal))) = &ended
            && refusal.code == RefusalCode::OtherDirectory
        {
            let _ =
                self.context.refused.0.try_send(format!("refused by server {}: {refusal}", self.route.node));
        }
        if ended.is_err() {
            self.link().queue.report_lost_connection(&*self.context.sink);
        }
        ended
    }

    async fn write_queue(&mut self, connection: Connection) -> Result<(), ConnectionError> {
        let (mut frames, mut socket) = connection.into_frames(self.context.message_decoder());
        let route = self.route.clone();
        let queue = &route.link(self.purpose).queue;
        let mut messages = Vec::new();
        let mut out = BytesMut::new();
        let mut progress = VecDeque::new();
        let mut progress_due = tokio::time::Instant::now();
        loop {
            queue.take(WRITE_BYTES_MAX, &mut messages);
            let is_last = messages.is_empty() && *self.stop.borrow_and_update();
            if is_last || progress_due.elapsed() > Duration::ZERO {
                let now = Index(self.context.progress.load(Ordering::Relaxed));
                progress.push_back(now);
                let delayed = if progress.len() > PROGRESS_DELAY { progress.pop_front() } else { None };
                if self.purpose == Purpose::Messages
                    && let Some(progress) = if is_last { Some(now) } else { delayed }
                {
                    encode(&Frame { group: GroupId(0), body: Body::Progress(progress) }, &mut out);
                }
                progress_due = tokio::time::Instant::now() + PROGRESS_PERIOD;
            } else if messages.is_empty() {
                tokio::select! {
                    () = queue.filled() => {}
                    () = tokio::time::sleep_until(progress_due) => {}
                    error = failure(&mut frames) => return Err(error),
                    // An error means that the last `Peers` was dropped, which aborts this task.
                    _ = self.stop.changed() => {}
                }
                continue;
            }
            for (group, message) in messages.drain(..) {
                encode_message(group, &message, &mut out);
            }
            tokio::select! {
                biased;
                written = write(&mut socket, &mut out) => written?,
                error = failure(&mut frames) => return Err(error),
            }
            if is_last {
                return Ok(());
            }
            buffer::release(&mut out, BUFFER_KEPT_BYTES_MAX);
        }
    }

    fn log_failure(&self, error: &ConnectionError) {
        let peer = self.route.node.0;
        let address = self.route.address();
        if self.context.log_throttle.allows(&format!("{peer} {error}")) {
            tracing::warn!(peer, address, reason = %error, "no connection to a member; retrying");
        }
    }
}

/// Waits until the connection fails. The other side must not send anything here.
async fn failure(frames: &mut FrameReader) -> ConnectionError {
    match frames.next().await {
        Ok(_) => ConnectionError::Protocol("unexpected data on a send-only connection"),
        Err(error) => error,
    }
}
