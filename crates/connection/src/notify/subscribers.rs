//! Pub/sub subscriptions and message delivery.
//!
//! Every `PUBLISH` goes through the log, and each server delivers the message to its own
//! subscribers when it applies the entry. All subscribers in a shard therefore see that shard's
//! messages in the same order. Messages from other shards arrive through a `feed`.

mod feed;
mod lost_slots;
mod mailbox;
mod pacing;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::Waker,
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use pontoon_kv::{
    Audience, Index, Message, Topic,
    glob::matches_within,
    mutants::{Mutant, planted},
};
use pontoon_resp::cluster::{Slot, SlotRange};

use self::mailbox::Mailbox;
pub(crate) use self::mailbox::{Delivery, Ledger, TOO_SLOW};
pub use self::{
    feed::{Cursors, Feed},
    pacing::Portion,
};
use super::{SWITCH_MASTER, backlog::Backlog, reporter::Changes};
use crate::protocol::Position;

/// Limit on a subscriber's unread messages, in bytes. A subscriber that exceeds it is disconnected.
pub(crate) const MAILBOX_BYTES_MAX: usize = 32 << 20;
pub(super) const MESSAGE_OVERHEAD_BYTES: usize = 128;

/// Prefix of the channels for keyspace notifications: `__keyspace@` and `__keyevent@`.
const KEY_EVENTS: &[u8] = b"__key";

/// Maximum total size of the patterns that clients have subscribed to, in bytes. The channel of
/// each message is compared with all of these patterns.
const PATTERN_BYTES_MAX: usize = 2 << 20;
/// Maximum number of comparisons when the channel of a message is matched with the patterns of all
/// clients. Each byte of the channel's name raises this limit by [`COMPARED_PER_BYTE`]. A million
/// comparisons take about a millisecond.
const COMPARED_MIN: u64 = 1 << 20;
const COMPARED_PER_BYTE: u64 = 16;
/// If matching a message takes too many comparisons, the subscribers of the most expensive pattern
/// are disconnected. After this number of disconnected patterns, the subscribers of all remaining
/// patterns are disconnected, too.
const DISCONNECTED_MAX: usize = 16;
const PATTERNS_TOO_EXPENSIVE: &str = "the client's patterns take too long to match";

/// Memory that a pattern takes in addition to its text.
const PATTERN_OVERHEAD_BYTES: usize = 64;

/// A server's table of pub/sub subscriptions.
#[derive(Debug, Default)]
pub struct Subscribers {
    /// Held from the check of the pattern limit until the patterns are added. Locked first.
    adding_patterns: Mutex<()>,
    /// Locked before the mailboxes, for the delivery of each message.
    backlog: Mutex<Backlog>,
    mailboxes: RwLock<Mailboxes>,
    /// Locked after the mailboxes.
    pub(super) changes: Mutex<Changes>,
    /// The slots that the shard has kept in its latest split. Locked after the mailboxes.
    kept_slots: Mutex<SlotRange>,
    /// Whether there are any subscriptions.
    exist: AtomicBool,
    /// Number of subscriptions that may get keyspace notifications.
    of_key_events: AtomicUsize,
    /// Number of subscriptions that may get the messages of other shards.
    of_other_shards: AtomicUsize,
    /// The mailboxes of other shards' servers. Locked after the backlog.
    feeds: Mutex<Vec<Arc<Mailbox>>>,
    has_feeds: AtomicBool,
    /// Number of [`Subscription`]s.
    clients: AtomicUsize,
    ledger: Ledger,
    share_bytes: AtomicUsize,
}

/// Mailboxes of the subscribers to each channel and pattern.
type Mailboxes = BTreeMap<(Topic, Bytes), Vec<Arc<Mailbox>>>;

/// One client's subscriptions, which end when this value is dropped.
#[derive(Debug)]
pub struct Subscription {
    subscribers: Arc<Subscribers>,
    mailbox: Arc<Mailbox>,
    names: BTreeSet<(Topic, Bytes)>,
    counts: [usize; 3],
    bytes: usize,
    /// Names added or removed since [`Subscription::take_changes`]. `None` before its first call.
    changed: Option<BTreeSet<(Topic, Bytes)>>,
    /// Number of the client's latest change among the [`Changes`] of all clients.
    last_change: u64,
    /// Whether the client waits for the confirmation of a change.
    is_settling: bool,
    /// The shard's last slot when the latest subscription began, until a proxy has learned it.
    pub(crate) last_slot: Option<Slot>,
}

impl Subscribers {
    /// Delivers messages from the log to their subscribers' mailboxes.
    pub fn deliver(&self, messages: Vec<Message>) {
        for message in messages {
            // The locks are taken for each message separately, so that clients can subscribe in
            // between.
            let (mut backlog, mailboxes) = (self.backlog.lock(), self.mailboxes.read());
            let delivery = backlog.push(&message, &self.ledger);
            if !is_key_event(&message.channel) {
                self.feed(&delivery);
            } else if self.of_key_events.load(Ordering::Relaxed) == 0 {
                continue;
            }
            distribute(&mailboxes, &delivery, |_| true);
            self.limit_memory(&mailboxes);
        }
    }

    /// Records that the messages of all entries up to this one are delivered.
    pub fn on_applied(&self, last: Index) {
        self.backlog.lock().on_applied(last);
    }

    pub(crate) fn on_split_off(&self, index: Index) {
        self.backlog.lock().on_split_off(index);
    }

    /// Whether any client has a subscription, or another shard has a feed.
    pub fn exist(&self) -> bool {
        self.exist.load(Ordering::Relaxed) || self.has_feeds.load(Ordering::Relaxed)
    }

    /// Disconnects all subscribers, because they have missed messages.
    pub(crate) fn disconnect_all(&self) {
        self.backlog.lock().on_gap();
        let feeds = self.feeds.lock().clone();
        for mailbox in self.mailboxes.read().values().flatten().chain(&feeds) {
            mailbox.fail("the server skipped messages because it was too far behind");
        }
    }

    /// Returns the number of local subscribers to a channel or pattern.
    pub fn count(&self, topic: Topic, name: &Bytes) -> usize {
        self.mailboxes.read().get(&(topic, name.clone())).map_or(0, Vec::len)
    }

    /// Returns the number of channels or patterns of this kind that have local subscribers.
    pub fn count_names(&self, topic: Topic) -> usize {
        let mailboxes = self.mailboxes.read();
        mailboxes.range((topic, Bytes::new())..).take_while(|((own, _), _)| *own == topic).count()
    }

    /// All channels and patterns with subscribers.
    pub(super) fn names(&self) -> BTreeSet<(Topic, Bytes)> {
        self.mailboxes.read().keys().cloned().collect()
    }

    /// Records that a subscription has begun or ended. Returns the number of that change.
    fn on_changed(
        &self,
        mailboxes: &Mailboxes,
        mailbox: &Mailbox,
        (topic, name): &(Topic, Bytes),
        has_begun: bool,
    ) -> u64 {
        self.exist.store(!mailboxes.is_empty(), Ordering::Relaxed);
        let change = if has_begun { AtomicUsize::fetch_add } else { AtomicUsize::fetch_sub };
        if may_get_key_events(*topic, name) {
            change(&self.of_key_events, 1, Ordering::Relaxed);
        }
        if mailbox.is_for_all_shards && crosses_shards(*topic, name) {
            change(&self.of_other_shards, 1, Ordering::Relaxed);
        }
        self.changes.lock().add(*topic, name)
    }
}

/// Whether keyspace notifications may match a channel or a pattern.
fn may_get_key_events(topic: Topic, name: &[u8]) -> bool {
    let wildcard = name.iter().position(|byte| b"*?[\\".contains(byte)).filter(|_| topic == Topic::Pattern);
    name.starts_with(KEY_EVENTS) || wildcard.is_some_and(|at| KEY_EVENTS.starts_with(&name[..at]))
}

/// Whether a channel or pattern has the keyspace notification prefix.
pub(super) fn is_key_event(name: &[u8]) -> bool {
    name.starts_with(KEY_EVENTS)
}

/// Whether the messages of a channel or pattern reach the subscribers of other shards.
fn crosses_shards(topic: Topic, name: &[u8]) -> bool {
    topic != Topic::ShardChannel && !is_key_event(name) && name != SWITCH_MASTER.as_bytes()
}

/// Delivers a message to each of its subscribers for which `is_meant` returns true.
fn distribute(mailboxes: &Mailboxes, delivery: &Arc<Delivery>, is_meant: impl Fn(&&Arc<Mailbox>) -> bool) {
    let message = &delivery.message;
    let topic = (message.audience.into(), message.channel.clone());
    for mailbox in mailboxes.get(&topic).into_iter().flatten().filter(&is_meant) {
        mailbox.push(delivery);
    }
    if message.audience != Audience::Channel {
        return;
    }
    for (pattern, subscribers) in matching(mailboxes, &message.channel) {
        let delivery = delivery.for_pattern(pattern);
        for mailbox in subscribers.iter().filter(&is_meant) {
            mailbox.push(&delivery);
        }
    }
}

fn patterns(mailboxes: &Mailboxes) -> impl Iterator<Item = (&(Topic, Bytes), &Vec<Arc<Mailbox>>)> {
    mailboxes.range((Topic::Pattern, Bytes::new())..).take_while(|((topic, _), _)| *topic == Topic::Pattern)
}

/// Returns the patterns that match a channel, with their subscribers. The state machine waits
/// meanwhile, so the number of comparisons is limited: above the limit, the subscribers of the most
/// expensive pattern are disconnected.
fn matching<'a>(mailboxes: &'a Mailboxes, channel: &[u8]) -> Vec<(&'a Bytes, &'a Vec<Arc<Mailbox>>)> {
    let compared_max = COMPARED_MIN + COMPARED_PER_BYTE * channel.len() as u64;
    let (mut found, mut compared, mut disconnected) = (Vec::new(), 0, 0);
    let mut most_expensive: (u64, &[Arc<Mailbox>]) = (0, &[]);
    for ((_, pattern), subscribers) in patterns(mailboxes) {
        if disconnected > 0 && subscribers.iter().all(|mailbox| mailbox.has_failed()) {
            continue;
        }
        if disconnected == DISCONNECTED_MAX {
            // These patterns may match. Disconnect their subscribers, so that none misses a message
            // without noticing.
            subscribers.iter().for_each(|mailbox| mailbox.fail(PATTERNS_TOO_EXPENSIVE));
            continue;
        }
        let before = compared;
        let mut is_match = matches_within(pattern, channel, &mut compared, compared_max);
        if compared - before > most_expensive.0 {
            most_expensive = (compared - before, subscribers);
        }
        if compared > compared_max {
            most_expensive.1.iter().for_each(|mailbox| mailbox.fail(PATTERNS_TOO_EXPENSIVE));
            most_expensive = (0, &[]);
            disconnected += 1;
            // The limit ended this comparison, too.
            compared = 0;
            is_match = matches_within(pattern, channel, &mut compared, compared_max);
        }
        if is_match {
            found.push((pattern, subscribers));
        }
    }
    found
}

impl Subscription {
    /// Creates an empty set of subscriptions that receives only this shard's messages.
    pub fn new(subscribers: Arc<Subscribers>) -> Subscription {
        subscribers.clients.fetch_add(1, Ordering::Relaxed);
        Subscription {
            subscribers,
            mailbox: Arc::default(),
            names: BTreeSet::new(),
            counts: [0; 3],
            bytes: 0,
            changed: None,
            last_change: 0,
            is_settling: false,
            last_slot: None,
        }
    }

    /// Like [`new`](Self::new), but also receives the messages published in other shards.
    pub fn in_all_shards(subscribers: Arc<Subscribers>) -> Subscription {
        let mut subscription = Subscription::new(subscribers);
        subscription.mailbox = Arc::new(Mailbox { is_for_all_shards: true, ..Mailbox::default() });
        subscription
    }

    /// Subscribes to a channel or a pattern, unless the client has already done so.
    pub(crate) fn add(&mut self, topic: Topic, name: &Bytes) {
        let name = (topic, Bytes::copy_from_slice(name));
        if self.names.insert(name.clone()) {
            self.on_toggled(&name);
            self.counts[topic as usize] += 1;
            self.bytes += name.1.len() + MESSAGE_OVERHEAD_BYTES;
            let mut mailboxes = self.subscribers.mailboxes.write();
            mailboxes.entry(name.clone()).or_default().push(self.mailbox.clone());
            self.last_change = self.subscribers.on_changed(&mailboxes, &self.mailbox, &name, true);
            // A split may have ended since the read that has checked the slot.
            self.subscribers.check_slot(&name, &self.mailbox);
        }
    }

    /// Subscribes retroactively, replaying the messages after `position`. Returns false if messages
    /// are missing or the replay would take too long, in which case the subscriptions may or may
    /// not have been added.
    pub(crate) fn renew(&mut self, names: &[(Topic, Bytes)], position: Position) -> bool {
        let is_pattern = |(topic, _): &&(Topic, Bytes)| *topic == Topic::Pattern;
        let patterns: Vec<Bytes> = names.iter().filter(is_pattern).map(|(_, name)| name.clone()).collect();
        self.with_room_for(&patterns, |own| own.add_since(names, &patterns, position)) == Some(true)
    }

    fn add_since(&mut self, names: &[(Topic, Bytes)], patterns: &[Bytes], position: Position) -> bool {
        const COMPARED_MAX: u64 = 16 * COMPARED_MIN;
        let subscribers = self.subscribers.clone();
        let backlog = subscribers.backlog.lock();
        let with_key_events = names.iter().any(|(topic, name)| may_get_key_events(*topic, name));
        let Some(missed) = backlog.after(position, with_key_events) else { return false };
        names.iter().for_each(|(topic, name)| self.add(*topic, name));
        let mut compared = 0;
        for delivery in missed.filter(|_| !planted(Mutant::RenewalSkipsMessages)) {
            let message = &delivery.message;
            if self.wants(delivery) {
                self.mailbox.push(delivery);
            }
            for pattern in patterns.iter().filter(|_| message.audience == Audience::Channel) {
                compared += 1;
                if matches_within(pattern, &message.channel, &mut compared, COMPARED_MAX) {
                    self.mailbox.push(&delivery.for_pattern(pattern));
                }
            }
            if compared > COMPARED_MAX {
                return false;
            }
        }
        subscribers.limit_memory(&subscribers.mailboxes.read());
        true
    }

    pub(crate) fn remove(&mut self, topic: Topic, name: &Bytes) {
        let name = (topic, name.clone());
        if self.names.remove(&name) {
            self.on_toggled(&name);
            self.counts[topic as usize] -= 1;
            self.bytes -= name.1.len() + MESSAGE_OVERHEAD_BYTES;
            self.last_change = self.unregister(&name);
        }
    }

    /// Returns true once the client's changes have been reported, or if `gives_up` is set.
    /// Otherwise, `waker` is called after the report.
    pub(crate) fn settle(&mut self, waker: &Waker, gives_up: bool) -> bool {
        self.is_settling = !gives_up && !self.subscribers.changes.lock().is_reported(self.last_change, waker);
        !self.is_settling
    }

    /// Whether the client is waiting for a confirmation, which must precede any further message.
    pub fn is_settling(&self) -> bool {
        self.is_settling
    }

    /// Whether messages are waiting to be sent to the client.
    pub fn has_messages(&self) -> bool {
        !self.mailbox.state.lock().deliveries.is_empty()
    }

    fn on_toggled(&mut self, name: &(Topic, Bytes)) {
        if let Some(changed) = &mut self.changed
            && !changed.remove(name)
        {
            changed.insert(name.clone());
        }
    }

    /// Returns the names that changed since the last call, each paired with true if it was added.
    /// The leading flag is true if the list is the complete set.
    pub(crate) fn take_changes(&mut self) -> (bool, Vec<(Topic, Bytes, bool)>) {
        let changed = self.changed.replace(BTreeSet::new());
        let names = changed.as_ref().unwrap_or(&self.names).iter();
        (changed.is_none(), names.map(|name| (name.0, name.1.clone(), self.names.contains(name))).collect())
    }

    fn unregister(&self, name: &(Topic, Bytes)) -> u64 {
        let mut mailboxes = self.subscribers.mailboxes.write();
        let subscribers = mailboxes.get_mut(name).expect("a subscription is registered");
        subscribers.retain(|mailbox| !Arc::ptr_eq(mailbox, &self.mailbox));
        if subscribers.is_empty() {
            mailboxes.remove(name);
        }
        self.subscribers.on_changed(&mailboxes, &self.mailbox, name, false)
    }

    /// The client's channels or patterns.
    pub(crate) fn names(&self, topic: Topic) -> impl Iterator<Item = &Bytes> {
        self.names.iter().filter(move |(of, _)| *of == topic).map(|(_, name)| name)
    }

    /// Returns all of the client's channels, patterns and shard channels.
    pub fn all(&self) -> impl Iterator<Item = &(Topic, Bytes)> {
        self.names.iter()
    }

    /// Whether the client has no subscription.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Numbers of channels, patterns and shard channels that the client has subscribed to.
    pub fn counts(&self) -> [usize; 3] {
        self.counts
    }

    /// Returns the memory used by the subscriptions in bytes, excluding pending messages.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the client still has the subscription that a delivery is for.
    pub(crate) fn wants(&self, Delivery { pattern, message, .. }: &Delivery) -> bool {
        self.names.contains(&match pattern {
            Some(pattern) => (Topic::Pattern, pattern.clone()),
            None => (message.audience.into(), message.channel.clone()),
        })
    }

    /// Runs `add` if these additional patterns fit within the limit for the patterns of all
    /// clients. No other client can take their room meanwhile.
    pub(crate) fn with_room_for<T>(
        &mut self,
        patterns: &[Bytes],
        add: impl FnOnce(&mut Self) -> T,
    ) -> Option<T> {
        if patterns.is_empty() {
            return Some(add(self));
        }
        let subscribers = self.subscribers.clone();
        let _adding = subscribers.adding_patterns.lock();
        self.has_room_for(patterns).then(|| add(self))
    }

    fn has_room_for(&self, patterns_to_add: &[Bytes]) -> bool {
        let mailboxes = self.subscribers.mailboxes.read();
        let all = patterns(&mailboxes).map(|((_, pattern), _)| pattern).chain(patterns_to_add);
        all.map(|pattern| pattern.len() + PATTERN_OVERHEAD_BYTES).sum::<usize>() <= PATTERN_BYTES_MAX
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.subscribers.clients.fetch_sub(1, Ordering::Relaxed);
        for name in &self.names {
            self.unregister(name);
        }
    }
}

#[cfg(test)]
mod tests;
