//! Exchanges [gossip](pontoon_replica::gossip) with servers of any shard of this cluster.
//!
//! Each address has a task with one connection, on which a question and its answer alternate. The
//! task keeps only the newest gossip, so nothing queues up for a server that is slow or gone.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::BytesMut;
use parking_lot::Mutex;
use pontoon_kv::{FeatureLevel, GroupId};
use pontoon_replica::{Gossip, Input, Recipient};
use pontoon_wire::{
    handshake::{HandshakeError, Purpose},
    peer::{Body, Decoder, Frame, encode},
};
use tokio::{
    sync::{oneshot, watch},
    time::timeout,
};

use super::{
    Context, MESSAGE_BYTES_MAX,
    channel::{WriteHalf, write},
    connection::{Connection, ConnectionError, FrameReader, within},
    owner,
    sink::{Stopped, deliver},
    successors,
};
use crate::core::Event;

/// Timeout for each part of a frame. A copy of the cluster metadata may take longer as a whole.
const SILENCE_MAX: Duration = Duration::from_secs(2);
const PART_BYTES: usize = 64 << 10;
/// The asking side closes a connection that it hasn't used for this long.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// The newest gossip for each address that has a task.
#[derive(Default)]
pub(super) struct Outbox(Mutex<BTreeMap<String, watch::Sender<Box<Gossip>>>>);

/// Both directions of a connection for gossip.
pub(super) struct Exchange {
    frames: FrameReader,
    socket: WriteHalf,
    /// The highest feature level that the other side can decode.
    level: FeatureLevel,
}

impl Outbox {
    /// Sends gossip soon, unless newer gossip replaces it first. Never waits.
    pub(super) fn send(&self, context: &Arc<Context>, to: Vec<Recipient>, gossip: &Gossip) {
        let addresses = to.into_iter().filter_map(|recipient| match recipient {
            Recipient::Member(node) => context.routes.get(node).map(|route| route.address()),
            Recipient::Address(address) => Some(address),
        });
        let mut tasks = self.0.lock();
        tasks.retain(|_, task| !task.is_closed());
        for address in addresses {
            let gossip = Box::new(gossip.clone());
            if let Some(task) = tasks.get(&address) {
                task.send_replace(gossip);
                continue;
            }
            let (task, newest) = watch::channel(gossip);
            context.run_until_stop(ask(context.clone(), address.clone(), newest));
            tasks.insert(address, task);
        }
    }
}

async fn ask(context: Arc<Context>, address: String, mut newest: watch::Receiver<Box<Gossip>>) {
    let mut connection = None;
    loop {
        match ask_once(&context, &address, connection.take(), &mut newest).await {
            Ok(exchange) => connection = Some(exchange),
            // The other shard logs its own failed servers, but can't know of a wrong secret.
            Err(ConnectionError::Handshake(error)) if !error.is_premature() => {
                log_refusal(&context, &address, &error)
            }
            Err(_) => {}
        }
        if !matches!(timeout(IDLE_MAX, newest.changed()).await, Ok(Ok(()))) {
            return;
        }
    }
}

pub(super) async fn ask_once(
    context: &Context,
    address: &str,
    connection: Option<Exchange>,
    newest: &mut watch::Receiver<Box<Gossip>>,
) -> Result<Exchange, ConnectionError> {
    let mut exchange = match connection {
        Some(exchange) => exchange,
        None => {
            let connection = Connection::open_to(address, context.identity(), Purpose::Gossip).await;
            if matches!(connection, Err(ConnectionError::Handshake(_))) {
                successors::ask_other_shard(context, address).await;
            }
            Exchange::new(connection?)
        }
    };
    let gossip = newest.borrow_and_update().clone();
    exchange.send(Body::Gossip(gossip)).await?;
    let Body::Gossip(answer) = exchange.receive(SILENCE_MAX).await? else {
        return Err(ConnectionError::Protocol("expected a gossip frame"));
    };
    deliver(&*context.sink, None, Input::Gossip(answer)).await?;
    Ok(exchange)
}

fn log_refusal(context: &Context, address: &str, error: &HandshakeError) {
    if context.log_throttle.allows(&format!("{address} {error}")) {
        tracing::warn!(address, reason = %error, "no connection to a server of another shard; retrying");
    }
}

/// Answers the gossip and the forwarded changes of another server until its connection ends.
pub(super) async fn answer(context: &Context, connection: Connection) -> Result<!, ConnectionError> {
    let mut exchange = Exchange::new(connection);
    loop {
        let answer = match exchange.receive(2 * IDLE_MAX).await? {
            Body::Gossip(gossip) => {
                let (answer, answered) = oneshot::channel();
                deliver(&*context.sink, None, Event::Gossip(gossip, answer)).await?;
                Body::Gossip(answered.await.map_err(|_| Stopped)?)
            }
            forwarded => owner::execute(context, forwarded).await?,
        };
        exchange.send(answer).await?;
    }
}

impl Exchange {
    pub(super) fn new(connection: Connection) -> Exchange {
        let level = connection.peer.build.levels.highest;
        let (frames, socket) = connection.into_frames(Decoder::new(MESSAGE_BYTES_MAX as usize));
        Exchange { frames, socket, level }
    }

    pub(super) async fn send(&mut self, body: Body) -> Result<(), ConnectionError> {
        let body = match body {
            Body::Gossip(gossip) => Body::Gossip(Box::new(gossip.at_level(self.level))),
            body => body,
        };
        let mut out = BytesMut::new();
        encode(&Frame { group: GroupId(0), body }, &mut out);
        while !out.is_empty() {
            let mut part = out.split_to(out.len().min(PART_BYTES));
            let sent = async { Ok(write(&mut self.socket, &mut part).await?) };
            within(SILENCE_MAX, "sending to another shard", sent).await?;
        }
        Ok(())
    }

    pub(super) async fn receive(&mut self, silence_max: Duration) -> Result<Body, ConnectionError> {
        loop {
            if let Some(frame) = self.frames.next_buffered()? {
                return Ok(frame.body);
            }
            within(silence_max, "waiting for another shard", self.frames.read()).await?;
        }
    }
}
