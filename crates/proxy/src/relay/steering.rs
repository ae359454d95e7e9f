//! A relay's use of several shards.
//!
//! - One lane is **active**: only it has requests in flight. A request for another shard waits
//!   until all earlier ones are answered. So a pipeline takes effect in order.
//! - The other lanes are **idle**. Their links stay open, keep the client's context, and pass on
//!   messages and invalidations.
//! - Watched keys and an open transaction move to the lane that becomes active.

use std::{mem, time::Duration};

use bytes::Bytes;
use pontoon_connection::protocol::{Notice, PROXY};
use pontoon_resp::cluster::ShardId;

use super::{
    Relay,
    lane::{Lane, Received},
    merge::Merge,
    place::{Place, Scope, is_word, slot_of},
    request::{Kind, PendingRequest},
};
use crate::Router;

/// Number of requests behind `MULTI` among which a key chooses its shard.
const LOOKAHEAD: usize = 16;

impl Relay {
    /// Prepares the first request, and makes the lane of its shard the active one.
    pub(super) fn steer(&mut self, now: Duration, router: &mut Router) {
        if let Some(first) = self.queue.awaited() {
            let is_down = router.shard(self.lane.shard).is_down;
            if !is_down || self.target(first, 0, router).is_none_or(|target| target == self.lane.shard) {
                return;
            }
            self.drop_link(now, |_, _| true);
        }
        match self.queue.first().map(|first| first.scope) {
            Some(scope) if scope.is_wide() && self.context.is_in_transaction() => self.queue.narrow_first(),
            Some(Scope::Slots) => self.split_first(),
            _ => {}
        }
        if let Some(target) = self.queue.first().and_then(|first| self.target(first, 0, router))
            && target != self.lane.shard
        {
            self.activate(target, now, router);
        }
    }

    /// The shard for the request at a position of the queue. `None`: the request must wait.
    pub(super) fn target(&self, request: &PendingRequest, at: usize, router: &Router) -> Option<ShardId> {
        if request.kind == Kind::Own {
            return Some(self.lane.shard);
        }
        // Only the session that has numbered a write knows whether it was executed.
        if request.seq.is_some() {
            return Some(request.shard);
        }
        // A change that can't reach all shards had better reach none.
        let begins_change = request.scope == Scope::Every(Merge::Change) && self.gather.is_none();
        if begins_change && !router.is_unsharded() && router.shards().any(|shard| shard.is_down) {
            return None;
        }
        match request.slot.map_or_else(|| self.place(request, at), Place::Slot) {
            Place::Slot(slot) => router.owner(slot),
            Place::Any if !router.shard(self.lane.shard).is_down => Some(self.lane.shard),
            _ => {
                Some(router.shards().find(|shard| !shard.is_down).map_or(self.lane.shard, |shard| shard.id()))
            }
        }
    }

    fn place(&self, request: &PendingRequest, at: usize) -> Place {
        // Behind other requests, the context may be out of date. Then a wrong place only means that
        // the request waits for them, or that a shard refuses it.
        let is_in_transaction = at == 0 && self.context.is_in_transaction();
        match Place::of(&request.words) {
            Place::Slot(own) if is_in_transaction => Place::Slot(self.context.slot().unwrap_or(own)),
            _ if is_in_transaction && matches!(request.kind, Kind::Exec { .. }) => {
                self.context.slot().map_or(Place::Any, Place::Slot)
            }
            _ if is_in_transaction => Place::Any,
            Place::Ahead => {
                let ahead = self.queue.behind(at).take(LOOKAHEAD).find_map(|later| slot_of(&later.words));
                ahead.or_else(|| self.context.slot()).map_or(Place::Lowest, Place::Slot)
            }
            place => place,
        }
    }

    fn activate(&mut self, shard: ShardId, now: Duration, router: &mut Router) {
        let at = self.idle.iter().position(|lane| lane.shard == shard).unwrap_or_else(|| {
            self.idle.push(Lane::new(shard));
            self.idle.len() - 1
        });
        self.failover = None;
        self.lane.release_session(router);
        if self.context.may_have_transaction() {
            self.lane.update([vec![PROXY.into(), "DISCARD".into()]], now);
        }
        mem::swap(&mut self.lane, &mut self.idle[at]);
        self.lane.update(self.context.transaction_requests(), now);
    }

    /// Gives the idle lanes the context that a request has changed in the active one.
    pub(super) fn share_context(&mut self, words: &[Bytes], now: Duration) {
        // These two are common enough to be worth keeping the links.
        if is_word(words, 0, "select") || is_word(words, 0, "auth") {
            self.idle.iter_mut().for_each(|lane| lane.update([words.to_vec()], now));
        } else {
            self.close_idle_links(now);
        }
    }

    pub(super) fn close_idle_links(&mut self, now: Duration) {
        if self.idle.iter_mut().map(|lane| lane.close(now)).filter(|was_used| *was_used).count() > 0 {
            self.invalidate_cache();
        }
    }

    /// Processes the bytes of the idle lanes, and gives up their links where that's needed.
    pub(super) fn tend_idle_lanes(&mut self, now: Duration, router: &mut Router) {
        if self.context.listens() && self.idle.len() + 1 < router.shard_count() {
            for id in router.shards().map(|shard| shard.id()) {
                if self.lanes().all(|lane| lane.shard != id) {
                    self.idle.push(Lane::new(id));
                }
            }
            // No server tracks the keys that have moved to a new shard.
            self.invalidate_cache();
        }
        let mut lanes = mem::take(&mut self.idle);
        let may_stay = lanes.iter_mut().all(|lane| self.tend(lane, now, router));
        self.idle = lanes;
        if !may_stay || self.context.is_pinned {
            self.disconnect(now, router);
        }
    }

    /// Returns false if the client's connection must close.
    fn tend(&mut self, lane: &mut Lane, now: Duration, router: &mut Router) -> bool {
        let mut is_broken = false;
        while !is_broken && let Some(received) = lane.receive(now, router) {
            match received {
                Received::Notice(Notice::Messages(position, messages)) => {
                    lane.position = position;
                    self.pass_messages(lane.shard, messages);
                }
                Received::Notice(Notice::Invalidation(push)) => self.pass_invalidation(push),
                Received::Notice(Notice::Killed | Notice::Pinned) | Received::Unrestorable => return false,
                Received::Restored => self.invalidate_cache(),
                Received::Accepted => {}
                Received::Reply(_) | Received::Notice(_) | Received::Broken => is_broken = true,
            }
        }
        if (is_broken || lane.must_close(&self.context, now, router)) && lane.close(now) {
            self.invalidate_cache();
        }
        lane.release_session(router);
        true
    }

    /// Gives a subscriber or a cache its links to all shards.
    pub(super) fn open_idle_links(&mut self, now: Duration, router: &mut Router) {
        if !self.context.listens() || self.intake.is_closed() {
            return;
        }
        for lane in &mut self.idle {
            if self.gather.as_ref().is_none_or(|gather| !gather.is_unconfirmed(lane.shard)) {
                lane.open(&self.context, false, now, router);
            }
        }
    }
}
