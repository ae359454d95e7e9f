//! Fans out subscription changes for a client of a pinned database.
//!
//! Celery triggers a message without waiting for its subscription to be confirmed. The database's
//! own shard therefore receives each change as early as it would in an unsharded cluster, and the
//! other shards follow in parallel. Output to the client is held until they have caught up, so a
//! confirmation still covers all shards.

use bytes::{Bytes, BytesMut};
use pontoon_kv::Topic;
use pontoon_resp::{FrameParser, Reply, ReplyParser, cluster::SlotRange};

use super::MultiShard;
use crate::{
    Router,
    relay::{
        Env,
        client::Client,
        context::Context,
        lane::{Cursor, Lane},
        lanes::Lanes,
    },
};

/// A subscription change that one shard has confirmed and the others have yet to apply.
#[derive(Debug, Default)]
pub(super) struct Fanout {
    /// The changes that the other lanes haven't got. Each has one name, and so one reply.
    requests: Vec<Vec<Bytes>>,
    /// For a client's first subscription, the slots of the shard that confirmed it.
    first_in: Option<SlotRange>,
    held: BytesMut,
}

impl MultiShard {
    pub(in crate::relay) fn is_fanning_out(&self) -> bool {
        self.fanout.is_some()
    }

    /// The size of the client output that a fan-out is holding back.
    pub(in crate::relay) fn held_bytes(&self) -> usize {
        self.fanout.as_ref().map_or(0, |fanout| fanout.held.len())
    }

    /// Starts a fan-out from one shard's confirmations. Call this before updating the context.
    pub(in crate::relay) fn begin_fanout(
        &mut self,
        confirmations: &[Bytes],
        slots: SlotRange,
        context: &Context,
    ) {
        let fanout = self.fanout.get_or_insert_default();
        let changes = confirmations.iter().filter_map(|frame| kind_and_name(frame));
        fanout.requests.extend(changes.map(|(kind, name)| vec![kind.to_ascii_uppercase().into(), name]));
        if !context.is_subscriber() {
            fanout.first_in = Some(slots);
        }
    }

    /// Passes new changes on to the other lanes, which have no requests.
    pub(in crate::relay) fn fan_out(&mut self, others: &mut [Lane], env: &Env) {
        let Some(fanout) = &mut self.fanout else { return };
        let adds = fanout.requests.iter().any(|words| !words[0].ends_with(b"UNSUBSCRIBE"));
        for lane in others {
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
}

impl Client {
    /// Holds back the client output beyond the first `released` bytes, or releases everything if
    /// the fan-out is complete.
    #[cold]
    pub(in crate::relay) fn hold_for_fanout(&mut self, released: usize, lanes: &Lanes, router: &Router) {
        let is_behind = |lane: &Lane| {
            !lane.link.state.is_ready()
                && !router.shard(lane.shard).is_down()
                && (lane.link.state.stream().is_some() || lane.needs_link(self))
        };
        let must_wait = !self.lifecycle.is_closing() && lanes.iter().any(is_behind);
        let Some(mut fanout) = self.multi_shard.fanout.take() else { return };
        let to_client = &mut self.buffers.to_client;
        fanout.held.extend_from_slice(&to_client.split_off(released));
        match must_wait {
            true => self.multi_shard.fanout = Some(fanout),
            false => to_client.extend_from_slice(&fanout.held),
        }
    }
}

/// Filters out messages for subscriptions that the client has already cancelled.
pub(in crate::relay) fn wanted_messages(messages: &[u8], context: &Context) -> Bytes {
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
