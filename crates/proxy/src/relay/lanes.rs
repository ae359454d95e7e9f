//! A relay's lanes, one for each shard that it has used.

use std::{iter, mem};

use pontoon_resp::cluster::ShardId;

use super::{
    client::{Client, REPLY_BYTES_MAX},
    context::Transaction,
    env::Env,
    lane::Lane,
    request::PendingRequest,
};
use crate::Router;

/// A relay's lanes. The **active** lane handles exclusive requests and holds the client's
/// transaction.
///
/// Invariant: there is at most one lane per shard.
#[derive(Debug)]
pub(super) struct Lanes {
    active: Lane,
    others: Vec<Lane>,
}

impl Lanes {
    pub(super) fn new() -> Lanes {
        Lanes { active: Lane::new(ShardId::default()), others: Vec::new() }
    }

    pub(super) fn active(&self) -> &Lane {
        &self.active
    }

    pub(super) fn active_mut(&mut self) -> &mut Lane {
        &mut self.active
    }

    pub(super) fn others(&self) -> &[Lane] {
        &self.others
    }

    pub(super) fn others_mut(&mut self) -> &mut [Lane] {
        &mut self.others
    }

    /// All lanes, starting with the active one.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Lane> {
        iter::once(&self.active).chain(&self.others)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Lane> {
        iter::once(&mut self.active).chain(&mut self.others)
    }

    /// Whether no lane has a request.
    pub(super) fn are_drained(&self) -> bool {
        self.iter().all(|lane| lane.queue().is_empty())
    }

    /// Iterates over all of the client's unanswered requests, starting with the active lane and
    /// ending with the inbox.
    pub(super) fn requests<'a>(&'a self, client: &'a Client) -> impl Iterator<Item = &'a PendingRequest> {
        self.iter().flat_map(|lane| lane.queue().iter()).chain(client.inbox().iter())
    }

    /// Returns the memory used by the requests in the lanes.
    #[inline]
    pub(super) fn request_bytes(&self) -> usize {
        self.active.queue().bytes() + self.others.iter().map(|lane| lane.queue().bytes()).sum::<usize>()
    }

    /// Whether the driver should read from the links.
    #[inline]
    pub(super) fn are_readable(&self, client: &Client) -> bool {
        client.takes_replies() && !self.active.withholds_pop(client)
    }

    /// Gives a request to a shard's lane, which may be new.
    pub(super) fn assign(
        &mut self,
        mut request: PendingRequest,
        shard: ShardId,
        client: &mut Client,
        env: &mut Env,
    ) {
        request.shard = shard;
        client.on_assigned(&request);
        let lane = match self.find_or_add(shard) {
            Some(at) => &mut self.others[at],
            None => &mut self.active,
        };
        lane.assign(request, client, env);
    }

    /// Makes a shard's lane the active one, and moves the transaction there. If that's a change,
    /// the lanes must have drained.
    pub(super) fn activate(&mut self, shard: ShardId, client: &Client, env: &Env) {
        let Some(at) = self.find_or_add(shard) else { return };
        let transaction = self.active.replace_transaction(Transaction::default(), client, env);
        mem::swap(&mut self.active, &mut self.others[at]);
        self.active.replace_transaction(transaction, client, env);
    }

    /// Adds a lane for each known shard, unless a subscription change is pending. The change's
    /// confirmations then reveal the new shards.
    pub(super) fn add_missing(&mut self, client: &mut Client, router: &Router) {
        if client.subscription_changes().are_pending() || 1 + self.others.len() == router.shard_count() {
            return;
        }
        // No server tracks the keys that have moved to a new shard.
        client.invalidate_cache();
        for shard in router.shards() {
            self.find_or_add(shard.id());
        }
    }

    /// Fails the requests in all lanes.
    pub(super) fn refuse_all(&mut self, client: &mut Client, env: &mut Env) {
        for lane in self.iter_mut() {
            lane.refuse_all(client, env);
        }
    }

    /// Pauses the lanes that are ahead of the others in confirming a subscription change, and those
    /// that are ahead of the next reply once the reorder buffer is full.
    pub(super) fn pause_early_lanes(&mut self, client: &Client) {
        let reorder = client.reorder();
        let is_next =
            |lane: &Lane| lane.queue().first().is_some_and(|first| first.position == reorder.next());
        let is_full = reorder.bytes() >= REPLY_BYTES_MAX && self.iter().any(is_next);
        for lane in self.iter_mut() {
            let is_early = is_full && lane.queue().sent() > 0 && !is_next(lane);
            lane.set_paused(lane.confirmation().is_some() || is_early);
        }
    }

    /// Returns the index of a shard's lane among the others, or `None` if it's the active one.
    fn find_or_add(&mut self, shard: ShardId) -> Option<usize> {
        if self.active.shard() == shard {
            return None;
        }
        self.others.iter().position(|lane| lane.shard() == shard).or_else(|| {
            self.others.push(Lane::new(shard));
            Some(self.others.len() - 1)
        })
    }
}
