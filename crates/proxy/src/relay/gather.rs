//! A request that several shards or slots answer.
//!
//! A request for all shards visits them one after another. Each names its last slot together with
//! its reply, and the request goes on at the next slot. So it skips no shard, whatever the map
//! says. And it doesn't visit a shard that has inherited its effect.

use std::time::Duration;

use bytes::Bytes;
use pontoon_resp::cluster::{ShardId, Slot};

use super::{
    Relay,
    merge::{self, Merge, Piece},
    place::Scope,
    request::{Kind, PendingRequest},
};
use crate::Router;

/// The replies so far to the request that has the first places of the queue.
#[derive(Debug)]
pub(super) struct Gather {
    task: Task,
    pieces: Vec<Piece>,
    /// Pushes that must follow the reply.
    held: Vec<Bytes>,
    bytes: usize,
}

#[derive(Debug)]
enum Task {
    /// The shards below `next` have executed the request.
    Visit { merge: Merge, next: Slot },
    /// The request has this many parts. `positions` are those of [`merge::split`].
    Parts { count: usize, positions: Vec<usize>, writes: bool },
}

impl Gather {
    fn new(task: Task) -> Box<Gather> {
        Box::new(Gather { task, pieces: Vec::new(), held: Vec::new(), bytes: 0 })
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Number of the requests in the queue that belong to this one.
    pub(super) fn requests(&self) -> usize {
        match self.task {
            Task::Visit { .. } => 1,
            Task::Parts { count, .. } => count - self.pieces.len(),
        }
    }

    /// Whether a shard has changed the subscriptions, and the client has no confirmation yet.
    pub(super) fn is_unconfirmed(&self, shard: ShardId) -> bool {
        matches!(self.task, Task::Visit { merge: Merge::Subscription, next } if shard.0 < next)
    }

    /// Whether the client may cache values that have already been read.
    pub(super) fn has_values(&self) -> bool {
        matches!(self.task, Task::Parts { writes: false, .. })
    }

    pub(super) fn hold(&mut self, push: Bytes) {
        self.bytes += push.len();
        self.held.push(push);
    }

    fn add(&mut self, piece: Piece) {
        self.bytes += piece.reply.len();
        self.pieces.push(piece);
    }
}

impl Relay {
    /// Replaces the first request by one for each of its slots.
    pub(super) fn split_first(&mut self) {
        let whole = self.queue.pop();
        let (parts, positions) = merge::split(&whole.words);
        self.gather =
            Some(Gather::new(Task::Parts { count: parts.len(), positions, writes: whole.kind.writes() }));
        for words in parts.into_iter().rev() {
            let part = PendingRequest::new(words, whole.kind, whole.received_at);
            self.queue.push_first(PendingRequest {
                scope: Scope::Part,
                wants_reply: whole.wants_reply,
                ..part
            });
        }
    }

    /// Takes the reply to a part of a split command.
    pub(super) fn on_part(&mut self, request: &PendingRequest, reply: Bytes) {
        let gather = self.gather.as_mut().expect("a part belongs to a command");
        gather.add(Piece { shard: request.shard, reply, is_own: request.kind == Kind::Own });
        if let Task::Parts { count, positions, writes } = &gather.task
            && gather.pieces.len() == *count
        {
            let reply = merge::join(&gather.pieces, positions, *writes);
            self.end_gather(request, &reply);
        }
    }

    /// Takes one shard's reply to a request for all shards, and goes on to the next shard.
    pub(super) fn on_visit(
        &mut self,
        (request, merge): (PendingRequest, Merge),
        reply: Bytes,
        now: Duration,
        router: &mut Router,
    ) {
        let (slot, is_own) = (request.slot.unwrap_or_default(), request.kind == Kind::Own);
        let (mut reply, last) = if request.has_range() { merge::open_range(&reply) } else { (reply, None) };
        if let Some(last) = last {
            router.on_last_slot(request.shard, last);
        }
        let mut next = match merge {
            // A shard that has split off since is renewed from its origin, unless it has a lane.
            Merge::Subscription => {
                let lanes = self.idle.iter().map(|lane| lane.shard.0).filter(|first| *first > slot);
                lanes.chain(self.lane.last_slot.next()).min()
            }
            // A server's own command has no range. It reaches all shards known after its reply.
            _ => last.unwrap_or(router.shard(request.shard).slots.last).next(),
        };
        // A change goes on after an error, so that its repetition reaches the shards that lack it.
        if is_own || merge::is_error(&reply) && merge != Merge::Change {
            next = None;
        } else if let (Merge::Scan, Some(first)) = (merge, next) {
            reply = merge::continue_scan(reply, first);
            next = (first <= slot).then_some(slot);
        }
        let gather = self.gather.get_or_insert_with(|| Gather::new(Task::Visit { merge, next: slot }));
        gather.add(Piece { shard: router.owner(slot).unwrap_or(ShardId(slot)), reply, is_own });
        if let Some(next) = next {
            gather.task = Task::Visit { merge, next };
            return self.queue.push_first(request.for_slot(next));
        }
        let reply = match &gather.pieces[..] {
            [only] if router.is_unsharded() => only.reply.clone(),
            pieces => merge.apply(pieces, now.subsec_micros() as usize),
        };
        if merge == Merge::Subscription && gather.pieces.len() > 1 && merge::is_error(&reply) {
            // The shards disagree about the client's subscriptions.
            gather.held.clear();
            self.intake.close();
            self.queue.truncate_after(|_, _| false);
        }
        self.end_gather(&request, &reply);
    }

    fn end_gather(&mut self, request: &PendingRequest, reply: &[u8]) {
        if request.wants_reply {
            self.buffers.to_client.extend_from_slice(reply);
        }
        for push in self.gather.take().into_iter().flat_map(|gather| gather.held) {
            self.buffers.to_client.extend_from_slice(&push);
        }
    }
}
