//! Sends a client's subscription changes to all shards, and merges their confirmations.
//!
//! Many libraries don't wait for a confirmation before they cause a message, so each lane gets a
//! **copy** of a change as soon as it arrives, even behind unconfirmed ones. The lanes then confirm
//! the changes in lockstep. A lane that has its server's report reads no further frames until all
//! others have theirs, and only then do the client, the context and the cursors move on. A lane
//! whose link breaks before that simply resends its copies.
//!
//! - Each report names the shard's slots at the time of the change. If it reveals an unknown shard,
//!   that shard gets a lane and the copies. A shard that splits off later is renewed from its
//!   origin instead.
//! - A change skips a shard only once the shard is dead, because a subscriber that has skipped a
//!   shard is disconnected when the shard returns.

use std::collections::VecDeque;

use bytes::Bytes;
use pontoon_connection::protocol::ReportedState;
use pontoon_resp::cluster::{ShardId, Slot};

use super::{
    Env, Relay, lane::Lane, link::State, merge::is_error, place::Scope, refusal::unavailable,
    reorder::joined, request::PendingRequest,
};
use crate::Router;

/// The subscription changes that the client has no reply to, oldest first.
///
/// Invariant: each lane either has a copy of each change, or has refused it.
#[derive(Debug, Default)]
pub(super) struct Changes(VecDeque<Change>);

#[derive(Debug)]
struct Change {
    request: PendingRequest,
    refusals: Vec<Refusal>,
}

/// The proxy's own error for a copy that no server has confirmed.
#[derive(Debug)]
struct Refusal {
    shard: ShardId,
    error: Bytes,
    /// Whether the shard was down, so that the change may succeed without it.
    is_skipped: bool,
}

/// The combined result of a change in all lanes.
enum Outcome {
    /// All available shards have sent this reply, which may be an error.
    Agreed(Bytes),
    /// The shards may disagree about the client's subscriptions. The client gets this error.
    Failed(Bytes),
}

impl Changes {
    #[inline]
    pub(super) fn are_pending(&self) -> bool {
        !self.0.is_empty()
    }

    pub(super) fn oldest_has_skipped(&self, shard: ShardId) -> bool {
        self.0.front().is_some_and(|oldest| oldest.is_refused_by(shard))
    }

    /// Records the end of a copy. If its change is still pending, the lane has refused the copy.
    pub(super) fn on_copy_ended(&mut self, copy: &PendingRequest, reply: &Bytes, router: &Router) {
        if let Ok(at) = self.0.binary_search_by_key(&copy.position, |change| change.request.position) {
            let is_skipped = router.shard(copy.shard).is_down();
            self.0[at].refusals.push(Refusal { shard: copy.shard, error: reply.clone(), is_skipped });
        }
    }

    /// Drops the changes at position `end` and later.
    pub(super) fn truncate(&mut self, end: u64) {
        self.0.retain(|change| change.request.position < end);
    }
}

impl Change {
    fn copy_for(&self, shard: ShardId) -> PendingRequest {
        let PendingRequest { position, ref words, kind, received_at, policy, .. } = self.request;
        let copy = PendingRequest::new(words.clone(), kind, received_at);
        PendingRequest { position, policy, scope: Scope::Copy, slot: Some(shard.0), ..copy }
    }

    fn is_refused_by(&self, shard: ShardId) -> bool {
        self.refusals.iter().any(|refusal| refusal.shard == shard)
    }
}

impl Relay {
    /// Gives each lane a copy of the inbox's first request, which is a subscription change, or a
    /// `PING` behind one.
    pub(super) fn begin_change(&mut self, env: &mut Env) {
        self.add_missing_lanes(env.router);
        let change = Change { request: self.client.inbox.pop(), refusals: Vec::new() };
        let copies: Vec<_> =
            self.lanes.iter().map(|lane| (lane.shard, change.copy_for(lane.shard))).collect();
        self.client.changes.0.push_back(change);
        for (shard, copy) in copies {
            self.assign(copy, shard, env);
        }
        // All lanes may have refused the change.
        while self.advance_oldest_change(env) {}
    }

    /// Ends the oldest change if all lanes are done with it, unless it must reach another shard
    /// first. Returns whether anything has changed.
    pub(super) fn advance_oldest_change(&mut self, env: &mut Env) -> bool {
        let Some(outcome) = self.oldest_outcome() else { return false };
        let reply = match outcome {
            Outcome::Agreed(reply) => reply,
            Outcome::Failed(error) => {
                self.fail_oldest_change(error, env);
                return true;
            }
        };
        match self.slot_without_lane(env.router).map(|slot| env.router.owner(slot)) {
            None => self.confirm_oldest_change(reply, env),
            Some(Some(owner)) => self.add_lane_with_copies(owner, env),
            Some(None) if env.router.refuses_unowned_slots() => {
                self.fail_oldest_change(unavailable(ShardId::default(), env), env);
            }
            Some(None) => return false,
        }
        true
    }

    /// Returns the outcome of the oldest change, once each lane has a report or has refused it.
    fn oldest_outcome(&self) -> Option<Outcome> {
        let oldest = self.client.changes.0.front()?;
        if !self.lanes.iter().all(|lane| lane.held_state().is_some() || oldest.is_refused_by(lane.shard)) {
            return None;
        }
        if let Some(refusal) = oldest.refusals.iter().find(|refusal| !refusal.is_skipped) {
            return Some(Outcome::Failed(refusal.error.clone()));
        }
        let replies = || self.lanes.iter().filter_map(Lane::held_replies);
        let error = replies().find(|replies| is_error(&replies[0]));
        let confirmations = replies().find(|replies| !is_error(&replies[0]));
        Some(match (error, confirmations) {
            (Some(replies), None) | (None, Some(replies)) => Outcome::Agreed(joined(replies)),
            (Some(error), Some(_)) => Outcome::Failed(joined(error)),
            (None, None) => Outcome::Failed(oldest.refusals[0].error.clone()),
        })
    }

    /// Returns the first slot of a shard that existed at the oldest change, but has no lane.
    fn slot_without_lane(&self, router: &Router) -> Option<Slot> {
        let slots =
            |lane: &Lane| lane.held_state().map_or(router.shard(lane.shard).slots, |state| state.slots);
        let mut next_shards = self.lanes.iter().filter_map(|lane| slots(lane).last.next());
        next_shards.find(|first| !self.client.multi_shard.has_lane(ShardId(*first)))
    }

    fn add_lane_with_copies(&mut self, shard: ShardId, env: &mut Env) {
        // No server tracks the keys that have moved to a new shard.
        self.client.invalidate_cache();
        let copies: Vec<_> = self.client.changes.0.iter().map(|change| change.copy_for(shard)).collect();
        for copy in copies {
            self.assign(copy, shard, env);
        }
    }

    fn confirm_oldest_change(&mut self, reply: Bytes, env: &mut Env) {
        self.reply_to_oldest_change(reply);
        for lane in self.lanes.iter_mut().filter(|lane| lane.held_state().is_some()) {
            let mut state = *lane.deferred().state.take().expect("the lane holds a state");
            lane.finish_deferred(&mut self.client, env);
            lane.transaction.on_state(&mut state);
            self.client.context.on_state(state);
        }
    }

    /// Sends the error, and closes the connection after refusing the requests in the lanes.
    fn fail_oldest_change(&mut self, error: Bytes, env: &mut Env) {
        self.reply_to_oldest_change(error);
        self.client.lifecycle.close();
        self.client.inbox.truncate(0);
        for lane in self.lanes.iter_mut() {
            lane.refuse_all(&mut self.client, env);
        }
    }

    fn reply_to_oldest_change(&mut self, reply: Bytes) {
        let oldest = self.client.changes.0.pop_front().expect("a change is pending");
        self.client.reply(&oldest.request, &[reply]);
    }
}

impl Lane {
    pub(super) fn has_subscription_change(&self) -> bool {
        self.queue.iter().any(|request| request.scope == Scope::Copy)
    }

    /// The report that follows the oldest change, while the lane waits for the other lanes.
    #[inline]
    pub(super) fn held_state(&self) -> Option<&ReportedState> {
        let State::Ready { deferred, .. } = &self.link.state else { return None };
        deferred.state.as_deref()
    }

    /// The replies that precede the [held state](Self::held_state).
    fn held_replies(&self) -> Option<&[Bytes]> {
        let State::Ready { deferred, .. } = &self.link.state else { return None };
        deferred.state.is_some().then_some(&deferred.replies)
    }
}
