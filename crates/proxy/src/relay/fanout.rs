//! Fans out subscription changes for a client of a pinned database.
//!
//! Celery triggers a message without waiting for its subscription to be confirmed. The database's
//! own shard therefore receives each change as early as it would in an unsharded cluster, and the
//! other shards follow in parallel. Output to the client is held until they have caught up, so a
//! confirmation still covers all shards.

use bytes::{Bytes, BytesMut};
use pontoon_kv::Topic;
use pontoon_resp::{FrameParser, Reply, ReplyParser, cluster::SlotRange};

use super::{
    Env, Relay,
    client::Client,
    context::Context,
    lane::{Cursor, Lane},
};
use crate::Router;

/// A subscription change that one shard has confirmed and the others have yet to apply.
#[derive(Debug, Default)]
pub(super) struct Fanout {
    /// The changes that the other lanes haven't got. Each has one name, and so one reply.
    requests: Vec<Vec<Bytes>>,
    /// For a client's first subscription, the slots of the shard that confirmed it.
    first_in: Option<SlotRange>,
    pub(super) held: BytesMut,
}

impl Client {
    /// Starts a fan-out from one shard's confirmations. Call this before updating the context.
    pub(super) fn begin_fanout(&mut self, confirmations: &[Bytes], slots: SlotRange) {
        let fanout = self.fanout.get_or_insert_default();
        let changes = confirmations.iter().filter_map(|frame| kind_and_name(frame));
        fanout.requests.extend(changes.map(|(kind, name)| vec![kind.to_ascii_uppercase().into(), name]));
        if !self.context.is_subscriber() {
            fanout.first_in = Some(slots);
        }
    }
}

impl Relay {
    /// Passes new changes on to the other lanes, which have no requests.
    pub(super) fn fan_out(&mut self, env: &Env) {
        let Some(fanout) = &mut self.client.fanout else { return };
        let adds = fanout.requests.iter().any(|words| !words[0].ends_with(b"UNSUBSCRIBE"));
        for lane in self.lanes.others_mut() {
            // A shard that has split off since continues from its origin.
            if adds && fanout.first_in.is_some_and(|slots| !slots.contains(lane.shard.0)) {
                lane.cursor = Cursor::Unconfirmed;
            }
            lane.link.update(fanout.requests.iter().cloned(), env.now);
            if env.router.shard(lane.shard).is_down() && lane.queue.is_empty() {
                lane.link.close(env.now);
                if lane.cursor == Cursor::Unconfirmed {
                    lane.cursor = Cursor::Missed;
                }
            }
        }
        fanout.requests.clear();
        fanout.first_in = None;
    }

    /// Holds back the client output beyond the first `released` bytes, or releases everything if
    /// the fan-out is complete.
    #[cold]
    pub(super) fn hold_for_fanout(&mut self, released: usize, router: &Router) {
        let is_behind = |lane: &Lane| {
            !lane.link.state.is_ready()
                && !router.shard(lane.shard).is_down()
                && (lane.link.state.stream().is_some() || lane.needs_link(&self.client))
        };
        let must_wait = !self.client.lifecycle.is_closing() && self.lanes.iter().any(is_behind);
        let Some(mut fanout) = self.client.fanout.take() else { return };
        let to_client = &mut self.client.buffers.to_client;
        fanout.held.extend_from_slice(&to_client.split_off(released));
        match must_wait {
            true => self.client.fanout = Some(fanout),
            false => to_client.extend_from_slice(&fanout.held),
        }
    }
}

/// Filters out messages for subscriptions that the client has already cancelled.
pub(super) fn wanted_messages(messages: &[u8], context: &Context) -> Bytes {
    let (mut rest, mut wanted) = (BytesMut::from(messages), BytesMut::new());
    while let Ok(Some(frame)) = FrameParser::default().parse(&mut rest) {
        let Some((kind, name)) = kind_and_name(&frame) else { continue };
        let topic = match &kind[..] {
            b"pmessage" => Topic::Pattern,
            b"smessage" => Topic::ShardChannel,
            _ => Topic::Channel,
        };
        if context.subscribes_to(topic, name) {
            wanted.extend_from_slice(&frame);
        }
    }
    wanted.freeze()
}

/// The first two strings of a confirmation or a message.
fn kind_and_name(frame: &[u8]) -> Option<(Bytes, Bytes)> {
    let (Reply::Array(parts) | Reply::Push(parts)) =
        ReplyParser::default().parse(&mut frame.into()).ok()??
    else {
        return None;
    };
    let [Reply::Bytes(kind), Reply::Bytes(name), ..] = &parts[..] else { return None };
    Some((kind.clone(), name.clone()))
}
