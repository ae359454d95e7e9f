//! Forwards `PUBLISH` messages between shards.
//!
//! A server with subscribers opens a **feed** from one server in each other shard. The feed carries
//! every message in that shard's log, with its position. If the source fails, another server
//! resumes from the same position using its backlog. Messages received from a feed never enter a
//! backlog or another feed, so they can't loop.
//!
//! Like the Redis Cluster bus, a feed carries all channels. As a result, only a server's first
//! subscriber has to wait for the other shards, and all of its subscribers share one position per
//! shard.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    task::Waker,
};

use bytes::Bytes;
use pontoon_kv::{Audience, Index, Message};
use pontoon_resp::cluster::{ShardId, Slot, SlotRange};

use super::{Delivery, Mailbox, Subscribers, crosses_shards, distribute};
use crate::protocol::Position;

/// The sending end of a feed, which closes when dropped.
#[derive(Debug)]
pub struct Feed {
    subscribers: Arc<Subscribers>,
    mailbox: Arc<Mailbox>,
}

/// A server's position in the message stream of every other shard.
///
/// If a shard already existed when the server started listening, its feed starts at the current
/// end. If it was split off later, the feed starts at its [origin](Position::ORIGIN), so that
/// subscribers don't miss its first messages. A shard counts as split off later if the next lower
/// shard still owned its slots when that shard's feed started.
#[derive(Debug)]
pub struct Cursors {
    own: ShardId,
    /// `None`: the feed hasn't begun.
    positions: BTreeMap<ShardId, Option<Position>>,
}

impl Feed {
    /// Opens a feed that resumes after a position, or starts now if `after` is `None`. Returns
    /// `None` if the backlog doesn't cover that position.
    pub fn open(subscribers: Arc<Subscribers>, after: Option<Position>) -> Option<Feed> {
        let backlog = subscribers.backlog.lock();
        let mailbox = Arc::<Mailbox>::default();
        if let Some(position) = after {
            for delivery in
                backlog.after(position, false)?.filter(|missed| missed.message.audience == Audience::Channel)
            {
                mailbox.push(delivery);
            }
        }
        subscribers.change_feeds(|feeds| feeds.push(mailbox.clone()));
        drop(backlog);
        Some(Feed { subscribers, mailbox })
    }

    /// Takes the pending messages and returns them with the position reached. `waker` is called
    /// when more arrive.
    ///
    /// # Errors
    ///
    /// Fails with the reason if the feed has lost messages.
    pub fn take(&self, waker: &Waker) -> Result<(Vec<Arc<Message>>, Position), &'static str> {
        let backlog = self.subscribers.backlog.lock();
        let deliveries = self.mailbox.state.lock().take(waker, usize::MAX, u64::MAX, |_| true)?;
        Ok((deliveries.iter().map(|delivery| delivery.message.clone()).collect(), backlog.end))
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.subscribers.change_feeds(|feeds| feeds.retain(|feed| !Arc::ptr_eq(feed, &self.mailbox)));
    }
}

impl Subscribers {
    /// Whether any subscriber needs the messages published in other shards.
    pub fn want_other_shards(&self) -> bool {
        self.of_other_shards.load(Ordering::Relaxed) > 0
    }

    /// Delivers a message that isn't in this shard's log, such as one from a feed. It has no
    /// position, so only direct subscribers get it.
    pub fn deliver_foreign(&self, channel: &[u8], text: &[u8]) {
        let [channel, text] = [channel, text].map(Bytes::copy_from_slice);
        let message = Message { index: Index(0), audience: Audience::Channel, channel, text };
        let mailboxes = self.mailboxes.read();
        let delivery = Delivery::new(&message, Position::default(), &self.ledger);
        distribute(&mailboxes, &delivery, |mailbox| mailbox.is_for_all_shards);
        self.limit_memory(&mailboxes);
    }

    /// Disconnects the subscribers that may have missed messages of another shard.
    pub fn on_foreign_gap(&self) {
        for (_, mailboxes) in
            self.mailboxes.read().iter().filter(|((topic, name), _)| crosses_shards(*topic, name))
        {
            for mailbox in mailboxes.iter().filter(|mailbox| mailbox.is_for_all_shards) {
                mailbox.fail("the server may have missed messages from another shard");
            }
        }
    }

    /// Passes a message of the log on. The caller holds the backlog's lock.
    pub(super) fn feed(&self, delivery: &Arc<Delivery>) {
        if delivery.message.audience == Audience::Channel && self.has_feeds.load(Ordering::Relaxed) {
            for feed in self.feeds.lock().iter() {
                feed.push(delivery);
            }
        }
    }

    fn change_feeds(&self, change: impl FnOnce(&mut Vec<Arc<Mailbox>>)) {
        let mut feeds = self.feeds.lock();
        change(&mut feeds);
        self.has_feeds.store(!feeds.is_empty(), Ordering::Relaxed);
    }
}

impl Cursors {
    /// Creates the cursors for a server whose shard currently owns the slots `own`.
    pub fn new(own: SlotRange) -> Cursors {
        let others = [Some(ShardId::default()), next_after(own.last)].into_iter().flatten();
        let mut positions: BTreeMap<_, _> = others.map(|shard| (shard, None)).collect();
        positions.insert(own.shard(), Some(Position::ORIGIN));
        Cursors { own: own.shard(), positions }
    }

    /// The server's own shard.
    pub fn own(&self) -> ShardId {
        self.own
    }

    /// Returns all known shards except the server's own.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.positions.keys().copied().filter(|shard| *shard != self.own)
    }

    /// Returns the position after which a shard's feed resumes, or `None` to start at the current
    /// end.
    pub fn position(&self, shard: ShardId) -> Option<Position> {
        self.positions.get(&shard).copied().flatten()
    }

    /// Records that a shard exists.
    pub fn on_shard(&mut self, shard: ShardId) {
        let is_new = self.positions.range(..shard).next_back().is_some_and(|(_, lower)| lower.is_some());
        self.positions.entry(shard).or_insert(is_new.then_some(Position::ORIGIN));
    }

    /// Records the last slot of any shard, which implies that another shard starts at the next
    /// slot.
    pub fn on_last_slot(&mut self, last: Slot) {
        if let Some(next) = next_after(last) {
            self.on_shard(next);
        }
    }

    /// Records that the messages of the shard with these slots are delivered up to a position.
    pub fn on_delivered(&mut self, slots: SlotRange, position: Position) {
        // If the feed begins only now, the next shard is older than it.
        self.on_last_slot(slots.last);
        self.positions.insert(slots.shard(), Some(position));
    }

    /// Records that no server in `shard` can resume its message feed. The feed has to skip ahead
    /// to the newest message.
    pub fn on_gap(&mut self, shard: ShardId) {
        self.positions.insert(shard, None);
    }
}

fn next_after(last: Slot) -> Option<ShardId> {
    Slot::new(last.number() + 1).map(ShardId)
}

#[cfg(test)]
mod tests {
    use pontoon_kv::Topic;

    use super::{super::Subscription, *};

    fn slots(first: u16, last: u16) -> SlotRange {
        SlotRange { first: Slot::new(first).unwrap(), last: Slot::new(last).unwrap() }
    }

    fn publish(subscribers: &Subscribers, index: u64, audience: Audience, channel: &'static str) {
        let index = Index(index);
        subscribers.deliver(vec![Message { index, audience, channel: channel.into(), text: Bytes::new() }]);
        subscribers.on_applied(index);
    }

    fn channels(feed: &Feed) -> (Vec<Bytes>, Position) {
        let (messages, position) = feed.take(Waker::noop()).unwrap();
        (messages.iter().map(|message| message.channel.clone()).collect(), position)
    }

    #[test]
    fn a_feed_continues_with_the_channels_of_its_own_log() {
        let subscribers = Arc::<Subscribers>::default();
        publish(&subscribers, 1, Audience::Channel, "before");
        let first = Feed::open(subscribers.clone(), None).unwrap();
        let (_, position) = channels(&first);
        publish(&subscribers, 2, Audience::Channel, "after");
        publish(&subscribers, 3, Audience::ShardChannel, "of the shard");
        publish(&subscribers, 4, Audience::Channel, "__keyevent@0__:set");
        subscribers.deliver_foreign(b"foreign", b"");
        let second = Feed::open(subscribers.clone(), Some(position)).unwrap();
        for feed in [&first, &second] {
            assert_eq!(channels(feed).0, ["after"]);
        }
        subscribers.disconnect_all();
        assert!(
            first.take(Waker::noop()).is_err() && Feed::open(subscribers.clone(), Some(position)).is_none()
        );
        drop((first, second));
        assert!(!subscribers.exist());
    }

    #[test]
    fn other_shards_affect_only_direct_channel_subscribers() {
        let subscribers = Arc::<Subscribers>::default();
        let subscribe = |mut subscription: Subscription, topic| {
            subscription.add(topic, &"c".into());
            subscription
        };
        let proxied = subscribe(Subscription::new(subscribers.clone()), Topic::Channel);
        let of_shard = subscribe(Subscription::in_all_shards(subscribers.clone()), Topic::ShardChannel);
        assert!(!subscribers.want_other_shards());
        let direct = subscribe(Subscription::in_all_shards(subscribers.clone()), Topic::Pattern);
        assert!(subscribers.want_other_shards());
        subscribers.deliver_foreign(b"c", b"");
        assert_eq!([&proxied, &of_shard, &direct].map(Subscription::has_messages), [false, false, true]);
        subscribers.on_foreign_gap();
        assert_eq!([&proxied, &of_shard, &direct].map(|it| it.mailbox.has_failed()), [false, false, true]);
        drop(direct);
        assert!(!subscribers.want_other_shards());
    }

    #[test]
    fn only_a_shard_that_is_split_off_later_starts_at_its_origin() {
        let mut cursors = Cursors::new(slots(8_000, 16_383));
        cursors.on_shard(slots(6_000, 6_000).shard());
        cursors.on_delivered(slots(0, 3_999), Position(7));
        cursors.on_delivered(slots(0, 1_999), Position(8));
        cursors.on_shard(slots(3_000, 3_000).shard());
        cursors.on_last_slot(Slot::new(11_999).unwrap());
        let all = cursors.shards().map(|shard| (shard.0.number(), cursors.position(shard).map(|at| at.0)));
        let expected = [
            (0, Some(8)),
            (2_000, Some(0)),
            (3_000, Some(0)),
            (4_000, None),
            (6_000, None),
            (12_000, Some(0)),
        ];
        assert_eq!(all.collect::<Vec<_>>(), expected);
    }
}
