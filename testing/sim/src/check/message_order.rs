//! Subscriptions: a subscriber gets the messages of a channel in the order of each shard's log,
//! without gaps or duplicates. It gets no message that was acknowledged before it subscribed,
//! and every message that is published after the confirmation.
//!
//! A delayed subscription begins by the cluster clock, which random runs slow down. So only
//! [scripts](crate::scripts::Script::DelayedSubscription) check where it begins.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_resp::cluster::ShardId;

use super::{Violation, ensure};

const PROPERTY: &str = "a subscriber gets each new message once, in order";

/// The messages of one channel. Each has a unique text. One shard publishes them at a time, until
/// a split passes that on to its child.
#[derive(Debug, Default)]
pub(crate) struct MessageOrder {
    /// The shard of each message, and its position in the channel, from 1.
    executed: BTreeMap<Bytes, (ShardId, usize)>,
    /// The position of each shard's first message.
    firsts: BTreeMap<ShardId, usize>,
    /// The latest position that has been acknowledged to its publisher.
    latest: usize,
    /// Number of subscription changes so far that a failover or an outage has delayed.
    delays: u64,
    subscriptions: Vec<Subscription>,
}

/// The moment at which a subscription was requested.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    acknowledged: usize,
    delays: u64,
}

#[derive(Debug)]
struct Subscription {
    /// The latest acknowledged position when the subscription was requested.
    acknowledged: usize,
    /// The latest position when the subscription was confirmed.
    executed: usize,
    texts: Vec<Bytes>,
}

impl MessageOrder {
    /// Records that a server has applied the entry with this message.
    pub(crate) fn on_executed(&mut self, text: Bytes, shard: ShardId) {
        let next = self.executed.len() + 1;
        let (shard, position) = *self.executed.entry(text).or_insert((shard, next));
        self.firsts.entry(shard).or_insert(position);
    }

    /// Records a publisher's reply.
    pub(crate) fn on_published(&mut self, text: &Bytes) -> Result<(), Violation> {
        self.latest = self.latest.max(self.place(text)?.1);
        Ok(())
    }

    pub(crate) fn on_delay(&mut self) {
        self.delays += 1;
    }

    /// Returns the present, for [`on_subscribed`](Self::on_subscribed).
    pub(crate) fn now(&self) -> Moment {
        Moment { acknowledged: self.latest, delays: self.delays }
    }

    /// Records the confirmation of a subscription. Returns the subscription's number.
    pub(crate) fn on_subscribed(&mut self, requested: Moment) -> usize {
        self.subscriptions.push(Subscription {
            acknowledged: if requested.delays == self.delays { requested.acknowledged } else { 0 },
            executed: self.executed.len(),
            texts: Vec::new(),
        });
        self.subscriptions.len() - 1
    }

    pub(crate) fn on_message(&mut self, subscription: usize, text: Bytes) {
        self.subscriptions[subscription].texts.push(text);
    }

    /// Checks all subscriptions, at the end of a run.
    pub(crate) fn check(&self) -> Result<(), Violation> {
        for Subscription { acknowledged, executed, texts } in &self.subscriptions {
            let places = texts.iter().map(|text| self.place(text)).collect::<Result<Vec<_>, _>>()?;
            let Some(&(shard, first)) = places.iter().min_by_key(|(_, position)| position) else { continue };
            ensure!(
                first > *acknowledged,
                PROPERTY,
                "message {first} comes for a request after {acknowledged}"
            );
            let is_in_time = first <= executed + 1 || first == self.firsts[&shard];
            ensure!(is_in_time, PROPERTY, "message {first} is the first after a confirmation at {executed}");
            // A child's messages may overtake its parent's, but none may be missing.
            let mut next = self.firsts.clone();
            next.insert(shard, first);
            for (shard, position) in places {
                let expected = next.insert(shard, position + 1).expect("the shard has a first message");
                ensure!(position == expected, PROPERTY, "shard {shard} sends {position}, not {expected}");
            }
        }
        Ok(())
    }

    fn place(&self, text: &Bytes) -> Result<(ShardId, usize), Violation> {
        let unknown = || Violation::new(PROPERTY, format!("no server has published {text:?}"));
        self.executed.get(text).copied().ok_or_else(unknown)
    }
}
