//! The subscription changes that are waiting for confirmation. [`crate::relay::subscriptions`] has
//! the protocol that confirms them.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use pontoon_resp::cluster::ShardId;

use crate::{
    Router,
    relay::request::{PendingRequest, Scope},
};

/// The subscription changes that the client has no reply to, oldest first.
///
/// Invariant: each lane either has a copy of each change, or has refused it.
#[derive(Debug, Default)]
pub(crate) struct SubscriptionChanges(VecDeque<Change>);

/// A request that begins or ends subscriptions, or a `PING` behind one.
#[derive(Debug)]
pub(crate) struct Change {
    request: PendingRequest,
    /// For a subscription, the time from which the client must get messages, even if a failover
    /// delays it.
    since: Option<Duration>,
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

impl SubscriptionChanges {
    #[inline]
    pub(crate) fn are_pending(&self) -> bool {
        !self.0.is_empty()
    }

    /// Returns the change that the lanes are currently confirming.
    pub(crate) fn oldest(&self) -> Option<&Change> {
        self.0.front()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Change> {
        self.0.iter()
    }

    /// Adds a change that follows the client's earlier requests now. The caller must give each
    /// lane a copy.
    pub(crate) fn push(&mut self, request: PendingRequest, now: Duration) -> &Change {
        let since = (request.subscribes() && !self.unsubscribe_from(&request.words[1..])).then_some(now);
        self.0.push_back(Change { request, since, refusals: Vec::new() });
        self.0.back().expect("it was just added")
    }

    /// Whether a pending change may end a subscription to one of these names. After a failover, the
    /// next server wouldn't know which of that name's messages the client already has.
    fn unsubscribe_from(&self, names: &[Bytes]) -> bool {
        let names: BTreeSet<&Bytes> = names.iter().collect();
        let others = self.iter().filter(|change| change.since.is_none()).map(|change| &change.request);
        others.filter(|request| request.is_subscription() && !request.subscribes()).any(|request| {
            request.words.len() == 1 || request.words[1..].iter().any(|name| names.contains(name))
        })
    }

    /// Returns how long the subscription at this position has been delayed, if a server should
    /// replay the messages of that time.
    pub(crate) fn delay_of(&self, position: u64, now: Duration) -> Option<Duration> {
        let delay = now - self.0[self.find(position)?].since?;
        (delay.as_millis() > 0).then_some(delay)
    }

    fn find(&self, position: u64) -> Option<usize> {
        self.0.binary_search_by_key(&position, |change| change.request.position).ok()
    }

    /// Drops the changes at position `end` and later.
    pub(crate) fn truncate(&mut self, end: u64) {
        self.0.retain(|change| change.request.position < end);
    }

    /// Removes the oldest change, and returns its request.
    pub(super) fn pop_oldest(&mut self) -> PendingRequest {
        self.0.pop_front().expect("a change is pending").request
    }

    /// Records the end of a copy. If its change is still pending, the lane has refused the copy.
    pub(super) fn on_copy_ended(&mut self, copy: &PendingRequest, reply: &Bytes, router: &Router) {
        if let Some(at) = self.find(copy.position) {
            let is_skipped = router.shard(copy.shard).is_down();
            self.0[at].refusals.push(Refusal { shard: copy.shard, error: reply.clone(), is_skipped });
        }
    }
}

impl Change {
    /// Returns the replayed messages that follow the confirmations in a server's replies.
    pub(crate) fn messages_in<'a>(&self, replies: &'a [Bytes]) -> &'a [Bytes] {
        match self.request.subscribes() {
            true => replies.get(self.request.words.len() - 1..).unwrap_or_default(),
            false => &[],
        }
    }

    /// Returns the request that carries this change to one shard.
    pub(crate) fn copy_for(&self, shard: ShardId) -> PendingRequest {
        let PendingRequest { position, ref words, kind, received_at, policy, .. } = self.request;
        let copy = PendingRequest::new(words.clone(), kind, received_at);
        PendingRequest { position, policy, scope: Scope::Copy, slot: Some(shard.0), ..copy }
    }

    /// Whether the shard's lane has given up on its copy.
    pub(crate) fn is_refused_by(&self, shard: ShardId) -> bool {
        self.refusals.iter().any(|refusal| refusal.shard == shard)
    }

    /// Returns the error of the first lane that refused the change.
    pub(crate) fn first_error(&self) -> Option<&Bytes> {
        self.refusals.first().map(|refusal| &refusal.error)
    }

    /// Returns the first error from a shard that the change isn't allowed to skip.
    pub(crate) fn fatal_error(&self) -> Option<&Bytes> {
        self.refusals.iter().find(|refusal| !refusal.is_skipped).map(|refusal| &refusal.error)
    }
}
