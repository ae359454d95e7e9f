//! Collects the replies to a request for all shards.
//!
//! Such a request visits the shards one at a time. Each shard returns its last slot along with its
//! reply, and the request continues at the next slot. It therefore never skips a shard, even with a
//! stale shard map, and never visits a new shard that has already inherited its effect.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use pontoon_connection::protocol::ReportedState;
use pontoon_kv::registry::{Reach, RequestPolicy, ResponsePolicy};
use pontoon_resp::cluster::{ShardId, Slot};

use super::reorder::Reorder;
use crate::{
    Router,
    relay::{
        frames::is_error,
        merge::{self, PartialReply},
        request::{Kind, PendingRequest},
        words::is_word,
    },
};

/// The progress of a request for all shards, if there is one.
///
/// Invariants:
///
/// - While it's active, no other request is in flight.
/// - The reorder buffer's size includes the replies collected here.
#[derive(Debug, Default)]
pub(crate) struct Gather(Option<Box<Visits>>);

/// The result of a request for all shards.
pub(super) struct Gathered {
    pub(super) reply: Bytes,
    /// The shards that replied, if the request skipped others.
    pub(super) reached_only: Option<BTreeSet<ShardId>>,
    /// The connection state reported by the last shard.
    pub(super) state: Option<ReportedState>,
}

#[derive(Debug, Default)]
struct Visits {
    partials: Vec<PartialReply>,
    /// Errors from unavailable shards that the request may skip.
    skipped: Vec<PartialReply>,
    /// The connection state reported by the latest shard, applied once all shards have replied.
    state: Option<ReportedState>,
}

impl Gather {
    /// Whether a request for all shards is in progress.
    pub(crate) fn is_active(&self) -> bool {
        self.0.is_some()
    }

    /// Whether a request for all shards is past its first shard.
    pub(crate) fn has_visited(&self) -> bool {
        self.0.as_ref().is_some_and(|visits| !visits.partials.is_empty() || !visits.skipped.is_empty())
    }

    /// Records that a request for all shards has been assigned to a lane.
    pub(super) fn begin(&mut self) {
        self.0.get_or_insert_default();
    }

    /// Forgets a request that no shard has answered.
    pub(super) fn cancel(&mut self) {
        self.0 = None;
    }

    /// Keeps a shard's report of the connection state until all shards have replied.
    pub(super) fn hold_state(&mut self, state: ReportedState) {
        self.0.as_mut().expect("a request is visiting the shards").state = Some(state);
    }

    /// Takes one shard's reply. Returns the slot at which the request continues, or `None` if the
    /// caller must [`end`](Self::end) it.
    pub(super) fn on_reply(
        &mut self,
        request: &PendingRequest,
        policy: ResponsePolicy,
        reply: Bytes,
        reorder: &mut Reorder,
        router: &mut Router,
    ) -> Option<Slot> {
        let slot = request.slot.unwrap_or_default();
        let is_from_proxy = request.kind == Kind::Proxy;
        let (mut reply, last) = if request.has_range() { merge::open_range(&reply) } else { (reply, None) };
        if let Some(last) = last {
            router.on_last_slot(request.shard, last);
        }
        let owner = router.owner(slot).map(|id| router.shard(id));
        let is_skipped = is_from_proxy
            && matches!(request.policy, RequestPolicy::AllShards(Reach::Serving, _))
            && owner.is_some_and(|owner| owner.id() == request.shard && owner.is_down());
        // A server's own command has no range. It reaches all shards known after its reply.
        let mut next = last.unwrap_or(router.shard(request.shard).slots.last).next();
        match policy {
            _ if is_skipped => {}
            _ if is_from_proxy => next = None,
            // After an error, a change goes on, so that its retry reaches the shards that lack it.
            ResponsePolicy::AllSucceeded | ResponsePolicy::OneSucceeded | ResponsePolicy::Killed => {}
            _ if is_error(&reply) => next = None,
            ResponsePolicy::Info if !merge::has_keyspace(&reply) => next = None,
            ResponsePolicy::Cursor if let Some(first) = next => {
                reply = merge::continue_scan(reply, first);
                next = (first <= slot).then_some(slot);
            }
            _ => {}
        }
        reorder.add_partial(request.position, reply.len());
        let partial =
            PartialReply { shard: owner.map_or(ShardId(slot), |owner| owner.id()), reply, is_from_proxy };
        let visits = self.0.get_or_insert_default();
        if is_skipped {
            visits.skipped.push(partial);
        } else {
            visits.partials.push(partial);
        }
        next
    }

    /// Combines the replies so far, of which there must be at least one.
    pub(super) fn end(
        &mut self,
        request: &PendingRequest,
        policy: ResponsePolicy,
        reorder: &mut Reorder,
        now: Duration,
    ) -> Gathered {
        let visits = self.0.take().expect("a request is visiting the shards");
        let reply = visits.combine(policy, &request.words, now);
        let partials = visits.partials.iter().chain(&visits.skipped);
        reorder.remove_partial(partials.map(|partial| partial.reply.len()).sum());
        let reached_only = (!visits.skipped.is_empty())
            .then(|| visits.partials.iter().map(|partial| partial.shard).collect());
        Gathered { reply, reached_only, state: visits.state }
    }
}

impl Visits {
    fn combine(&self, policy: ResponsePolicy, words: &[Bytes], now: Duration) -> Bytes {
        let reply = match &self.partials[..] {
            [] => return self.skipped[0].reply.clone(),
            [only] => only.reply.clone(),
            partials => merge::combine(policy, partials, words, now.subsec_micros() as usize),
        };
        match self.skipped.first() {
            Some(skipped) if policy == ResponsePolicy::Info && merge::has_keyspace(&reply) => {
                // Libraries need the plain `INFO` to connect.
                match (1..words.len()).any(|at| is_word(words, at, "keyspace")) {
                    true => skipped.reply.clone(),
                    false => merge::name_missing_shards(&reply, &self.skipped),
                }
            }
            // A shard that is only cut off from this proxy still has its clients.
            Some(_) if policy == ResponsePolicy::Killed && reply[0] == b':' => {
                let count = reply[1..].trim_ascii_end().escape_ascii();
                let shards = merge::shard_names(&self.skipped);
                Bytes::from(format!(
                    "-INCOMPLETE executed, but not by shard {shards}: {count} connections were closed; retry the \
                     command once `pontoon status` shows that all shards are available\r\n"
                ))
            }
            _ => reply,
        }
    }
}
