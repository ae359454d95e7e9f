//! Forwards pub/sub messages between shards. [`Feed`] and [`Cursors`] implement the logic.
//!
//! After the handshake, both sides send arrays of strings in RESP:
//!
//! ```text
//!   a server with subscribers                  a server of another shard
//!   after POSITION, or now          ──►
//!                                   ◄──        gap                      the backlog lacks messages
//!                                   ◄──        message CHANNEL TEXT     any number, and then
//!                                   ◄──        position POSITION SLOTS  at least twice a second
//! ```
//!
//! Messages are delivered together with their position, so reconnecting causes no duplicates.

use std::{collections::BTreeSet, future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use bytes::{Bytes, BytesMut};
use pontoon_connection::{
    notify::{Cursors, Feed},
    protocol::{POSITION_INTERVAL, Position},
};
use pontoon_replica::{Answer, Topology};
use pontoon_resp::{
    Reply, ReplyLimits, ReplyParser,
    cluster::{ShardId, SlotRange},
    encode_request,
};
use pontoon_wire::handshake::Purpose;
use tokio::{
    io::AsyncReadExt,
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use super::{
    Context, Peers,
    channel::{ReadHalf, WriteHalf, write},
    connection::{Connection, ConnectionError, within},
};
use crate::core::CoreHandle;

/// Maximum time for which new subscribers wait until the feed of a shard has begun.
/// Tested by `cli/tests/shard_clients.rs: a_dead_shard_does_not_block_a_subscription`.
const PATIENCE: Duration = Duration::from_secs(2);
/// A feed ends if no byte arrives, or no chunk can be sent, within this time.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// Delay between the staggered connection attempts to a shard's servers.
const HEAD_START: Duration = Duration::from_millis(200);
/// Pause before a shard's servers are asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Size at which encoded messages are sent, and of a read.
const CHUNK_BYTES: usize = 64 << 10;

const MALFORMED: ConnectionError = ConnectionError::Protocol("malformed pub/sub feed");
const OTHER_SHARD: ConnectionError = ConnectionError::Protocol("pub/sub feed from the wrong shard");

/// A handle on the feeds from all other shards, including future shards. Dropping it closes them.
pub(crate) struct Following {
    progress: watch::Receiver<Progress>,
    _task: JoinSet<()>,
}

struct Progress {
    cursors: Cursors,
    /// The end of the wait for feeds that haven't begun.
    patience_end: Instant,
}

struct Follower {
    context: Arc<Context>,
    core: CoreHandle,
    progress: watch::Sender<Progress>,
}

/// The messages of a shard up to a position, each with its channel and its text.
struct Batch {
    messages: Vec<(Bytes, Bytes)>,
    position: Position,
    slots: SlotRange,
}

/// Both directions of a feed's connection.
struct Link {
    reader: ReadHalf,
    input: BytesMut,
    parser: ReplyParser,
    writer: WriteHalf,
}

impl Peers {
    /// Begins to deliver the messages of all other shards to this server's subscribers.
    pub(crate) fn follow_shards(&self, core: CoreHandle) -> Following {
        let cursors = Cursors::new(core.members().slots);
        let (sender, progress) =
            watch::channel(Progress { cursors, patience_end: Instant::now() + PATIENCE });
        let follower = Follower { context: self.shared.context.clone(), core, progress: sender };
        let mut task = JoinSet::new();
        task.spawn(Arc::new(follower).follow_all());
        Following { progress, _task: task }
    }
}

impl Progress {
    /// The deadline for a shard's feed to start, or `None` if it has started.
    fn awaits(&self, shard: ShardId) -> Option<Instant> {
        self.cursors.position(shard).is_none().then_some(self.patience_end)
    }
}

impl Following {
    /// Waits until all later messages are sure to arrive, except those of unreachable shards. When
    /// such a shard answers, the subscribers are disconnected: they may have missed its messages.
    pub(crate) async fn await_feeds(&mut self) {
        loop {
            let (have_begun, end) = {
                let Progress { cursors, patience_end } = &*self.progress.borrow_and_update();
                (cursors.shards().all(|shard| cursors.position(shard).is_some()), *patience_end)
            };
            if have_begun || !matches!(timeout_at(end, self.progress.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }
}

impl Follower {
    /// Starts a task for each shard, as soon as the member records or a feed tell of it.
    async fn follow_all(self: Arc<Follower>) {
        let mut members = self.context.routes.members.subscribe();
        let mut progress = self.progress.subscribe();
        let mut followed = BTreeSet::new();
        let mut tasks = JoinSet::new();
        loop {
            let known = members.borrow_and_update().clone();
            if known.slots.shard() != progress.borrow().cursors.own() {
                // This server has waited for a split. Now its parent is another shard.
                tasks.shutdown().await;
                followed.clear();
                self.update(|cursors| *cursors = Cursors::new(known.slots));
                self.core.subscribers().on_foreign_gap();
            }
            self.update(|cursors| {
                cursors.on_last_slot(known.slots.last);
                known.shards().for_each(|shard| cursors.on_shard(shard.id));
            });
            for shard in progress.borrow_and_update().cursors.shards().filter(|shard| followed.insert(*shard))
            {
                tasks.spawn(self.clone().follow(shard));
            }
            // This follower keeps both senders alive.
            tokio::select! {
                _ = members.changed() => {}
                _ = progress.changed() => {}
            }
        }
    }

    async fn follow(self: Arc<Follower>, shard: ShardId) {
        // Until a feed begins: the time from which subscribers are confirmed without it.
        let mut patience_end = None;
        loop {
            patience_end = patience_end.or_else(|| self.progress.borrow().awaits(shard));
            if let Some((mut link, first)) = self.open(shard).await {
                self.deliver(first);
                if patience_end.take().is_some_and(|end| end <= Instant::now()) {
                    self.core.subscribers().on_foreign_gap();
                }
                while let Ok(Some(batch)) = link.receive_batch(shard).await {
                    self.deliver(batch);
                }
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Resumes a shard's feed on the first server that can serve it. If messages are no longer
    /// available, the subscribers are disconnected and the next feed starts from the current
    /// position.
    async fn open(&self, shard: ShardId) -> Option<(Link, Batch)> {
        let after = self.progress.borrow().cursors.position(shard);
        let topology = Topology { members: self.core.members(), masters: self.core.status().masters };
        let (_, servers) = topology.others().find(|(id, _)| *id == shard)?;
        let mut attempts = JoinSet::new();
        for (server, rank) in servers.into_iter().zip(0..) {
            let address = server.addresses.peer.clone();
            let identity = self.context.identity();
            attempts.spawn(async move {
                sleep(HEAD_START * rank).await;
                let connection = Connection::open_to(&address, identity, Purpose::Feed).await?;
                Link::request(connection, shard, after).await
            });
        }
        let mut has_gap = false;
        while let Some(attempt) = attempts.join_next().await {
            match attempt {
                Ok(Ok(Some(opened))) => return Some(opened),
                Ok(Ok(None)) => has_gap = true,
                // The exchange of gossip logs the failures that need an operator.
                Ok(Err(_)) | Err(_) => {}
            }
        }
        if has_gap {
            self.update(|cursors| cursors.on_gap(shard));
            self.core.subscribers().on_foreign_gap();
        }
        None
    }

    fn deliver(&self, Batch { messages, position, slots }: Batch) {
        for (channel, text) in messages {
            self.core.subscribers().deliver_foreign(&channel, &text);
        }
        self.update(|cursors| cursors.on_delivered(slots, position));
    }

    /// Changes the cursors. Other tasks are woken only if a shard is new, or a feed begins or ends.
    fn update(&self, change: impl FnOnce(&mut Cursors)) {
        let count = |cursors: &Cursors| {
            let awaited = cursors.shards().filter(|shard| cursors.position(*shard).is_none());
            (cursors.shards().count(), awaited.count())
        };
        self.progress.send_if_modified(|progress| {
            let before = count(&progress.cursors);
            change(&mut progress.cursors);
            let after = count(&progress.cursors);
            if after > before {
                progress.patience_end = Instant::now() + PATIENCE;
            }
            after != before
        });
    }
}

/// Sends this shard's messages to a server of another one, as long as this server can serve.
pub(super) async fn serve(context: &Context, connection: Connection) -> Result<(), ConnectionError> {
    let Some(core) = context.sink.core() else { return Ok(()) };
    let mut link = Link::new(connection);
    let after = match &link.receive().await?[..] {
        [kind, position] if kind == "after" => Some(Position(parse(position)?)),
        [kind] if kind == "now" => None,
        _ => return Err(MALFORMED),
    };
    // After this read, the server has got as far as any earlier feed.
    if !matches!(core.probe().await, Answer::Reply(_)) {
        return Ok(());
    }
    let mut out = BytesMut::new();
    let Some(feed) = Feed::open(core.subscribers().clone(), after) else {
        encode_request(&["gap"], &mut out);
        return link.send(&mut out).await;
    };
    let notices = core.notices();
    let mut due = pin!(sleep(Duration::ZERO));
    while notices.borrow().outage.is_none() {
        let taken = poll_fn(|task| match feed.take(task.waker()) {
            Ok((messages, _)) if messages.is_empty() && due.as_mut().poll(task).is_pending() => Poll::Pending,
            taken => Poll::Ready(taken),
        });
        // The other side learns of missing messages when it asks for the next feed.
        let Ok((messages, position)) = taken.await else { break };
        for message in messages {
            encode_request(&[b"message", &message.channel[..], &message.text], &mut out);
            if out.len() >= CHUNK_BYTES {
                link.send(&mut out).await?;
            }
        }
        encode_request(&["position", &position.0.to_string(), &core.members().slots.to_string()], &mut out);
        link.send(&mut out).await?;
        due.as_mut().reset(Instant::now() + POSITION_INTERVAL);
    }
    Ok(())
}

impl Link {
    fn new(connection: Connection) -> Link {
        let (input, reader, writer) = connection.into_stream();
        Link { reader, input, parser: ReplyParser::new(ReplyLimits::default()), writer }
    }

    /// Asks for a shard's feed, and waits for its first batch. `None`: the server lacks messages.
    async fn request(
        connection: Connection,
        shard: ShardId,
        after: Option<Position>,
    ) -> Result<Option<(Link, Batch)>, ConnectionError> {
        if connection.peer.place.shard != Some(shard) {
            return Err(OTHER_SHARD);
        }
        let mut link = Link::new(connection);
        let mut out = BytesMut::new();
        match after {
            Some(position) => encode_request(&["after", &position.0.to_string()], &mut out),
            None => encode_request(&["now"], &mut out),
        }
        link.send(&mut out).await?;
        Ok(link.receive_batch(shard).await?.map(|first| (link, first)))
    }

    /// Receives the next batch, or `None` if the server no longer has the requested messages.
    async fn receive_batch(&mut self, shard: ShardId) -> Result<Option<Batch>, ConnectionError> {
        let mut messages = Vec::new();
        loop {
            match &self.receive().await?[..] {
                [kind, channel, text] if kind == "message" => messages.push((channel.clone(), text.clone())),
                [kind, position, slots] if kind == "position" => {
                    let batch =
                        Batch { messages, position: Position(parse(position)?), slots: parse(slots)? };
                    return if batch.slots.shard() == shard { Ok(Some(batch)) } else { Err(OTHER_SHARD) };
                }
                [kind] if kind == "gap" => return Ok(None),
                _ => return Err(MALFORMED),
            }
        }
    }

    async fn receive(&mut self) -> Result<Vec<Bytes>, ConnectionError> {
        let word = |word| if let Reply::Bytes(word) = word { Ok(word) } else { Err(MALFORMED) };
        loop {
            match self.parser.parse(&mut self.input) {
                Ok(Some(Reply::Array(words))) => return words.into_iter().map(word).collect(),
                Ok(None) => {}
                _ => return Err(MALFORMED),
            }
            self.input.reserve(CHUNK_BYTES);
            let read = async { Ok(self.reader.read_buf(&mut self.input).await?) };
            if within(SILENCE_MAX, "waiting for messages", read).await? == 0 {
                return Err(ConnectionError::Closed);
            }
        }
    }

    async fn send(&mut self, out: &mut BytesMut) -> Result<(), ConnectionError> {
        while !out.is_empty() {
            let mut chunk = out.split_to(out.len().min(CHUNK_BYTES));
            within(SILENCE_MAX, "sending messages", async { Ok(write(&mut self.writer, &mut chunk).await?) })
                .await?;
        }
        Ok(())
    }
}

fn parse<T: std::str::FromStr>(word: &[u8]) -> Result<T, ConnectionError> {
    str::from_utf8(word).ok().and_then(|text| text.parse().ok()).ok_or(MALFORMED)
}

#[cfg(test)]
mod tests {
    use pontoon_kv::ClusterId;
    use pontoon_wire::handshake::{Identity, Place};
    use tokio::net::TcpListener;

    use super::*;

    /// Requests a feed from a server that expects exactly `request`, and answers with `response`.
    async fn exchange(after: Option<Position>, request: &str, response: &str) -> Option<Batch> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("it is bound").to_string();
        let place = Place { cluster_id: Some(ClusterId(1)), shard: Some(ShardId::OWNER), ..Place::default() };
        let identity = || Identity { place, ..Identity::default() };
        let server = async {
            let (stream, _) = listener.accept().await?;
            let mut link = Link::new(Connection::respond(identity(), Box::new(|_| Ok(())), stream).await?);
            while link.input.len() < request.len() && link.reader.read_buf(&mut link.input).await? > 0 {}
            assert_eq!(link.input, request);
            link.send(&mut response.into()).await.map(|()| link)
        };
        let follower = async {
            let connection = Connection::open_to(&address, identity(), Purpose::Feed).await?;
            Link::request(connection, ShardId::OWNER, after).await
        };
        let (_, opened) = tokio::try_join!(server, follower).expect("both sides understand each other");
        opened.map(|(_, batch)| batch)
    }

    #[tokio::test]
    async fn the_feed_of_peer_protocol_13_is_understood() {
        let response = "*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$2\r\nhi\r\n\
                        *3\r\n$8\r\nposition\r\n$20\r\n18446744073709551618\r\n$6\r\n0-8191\r\n";
        let batch = exchange(None, "*1\r\n$3\r\nnow\r\n", response).await.expect("there is no gap");
        assert_eq!(batch.messages, [(Bytes::from("news"), Bytes::from("hi"))]);
        assert_eq!(batch.position, Position((1 << 64) + 2));
        assert_eq!(batch.slots.to_string(), "0-8191");

        let request = "*2\r\n$5\r\nafter\r\n$20\r\n18446744073709551618\r\n";
        assert!(exchange(Some(batch.position), request, "*1\r\n$3\r\ngap\r\n").await.is_none());
    }
}
