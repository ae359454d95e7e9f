//! Pub/sub subscriptions and message delivery.
//!
//! Every `PUBLISH` goes through the log, and each server delivers the message to its own
//! subscribers when it applies the entry. All subscribers in a shard therefore see that shard's
//! messages in the same order. Messages from other shards arrive through a `feed`.

mod changes;
mod feed;
mod gaps;
mod lost_slots;
mod mailbox;
mod pacing;
mod replay;
mod subscription;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use pontoon_kv::{Audience, Index, Message, Topic, glob::matches_within};
use pontoon_resp::cluster::SlotRange;

pub(crate) use self::{
    changes::{Direction, Readiness},
    mailbox::{Delivery, Ledger, TOO_SLOW},
};
pub use self::{
    feed::{Cursors, Feed},
    pacing::Portion,
    replay::REPLAY_DELAY_MIN,
    subscription::Subscription,
};
use self::{mailbox::Mailbox, replay::EntryTimes};
use super::{SWITCH_MASTER, backlog::Backlog, reporter::Changes};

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
    /// Never held together with another lock.
    entry_times: Mutex<EntryTimes>,
    ledger: Ledger,
    share_bytes: AtomicUsize,
}

/// A channel or a pattern. It must own its bytes, because a slice would keep a client's whole input
/// buffer in memory.
type Name = (Topic, Bytes);

/// The mailboxes that receive the messages of each channel and pattern.
type Mailboxes = BTreeMap<Name, Vec<Arc<Mailbox>>>;

impl Subscribers {
    /// Delivers messages from the log to their subscribers' mailboxes.
    pub fn deliver(&self, messages: Vec<Message>) {
        for message in messages {
            // The locks are taken for each message separately, so that clients can subscribe in
            // between.
            let mut backlog = self.backlog.lock();
            let mailboxes = self.mailboxes.read();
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

    /// Encodes the backlog for the next start. Returns `None` if there is nothing to save.
    pub fn save_backlog(&self) -> Option<Vec<u8>> {
        self.backlog.lock().save()
    }

    /// Restores a saved backlog, unless it doesn't reach `last`, the last entry in the state. Call
    /// this before any entry is applied.
    pub fn restore_backlog(&self, saved: Bytes, last: Index) {
        if let Some(backlog) = Backlog::load(saved, last, &self.ledger) {
            *self.backlog.lock() = backlog;
        }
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
        self.changes.lock().counts.get(&(topic, name.clone())).copied().unwrap_or(0)
    }

    /// Returns the number of channels or patterns of this kind that have local subscribers.
    pub fn count_names(&self, topic: Topic) -> usize {
        let changes = self.changes.lock();
        changes.counts.range((topic, Bytes::new())..).take_while(|((own, _), _)| *own == topic).count()
    }

    /// All channels and patterns with subscribers.
    pub(super) fn names(&self) -> BTreeSet<(Topic, Bytes)> {
        self.changes.lock().counts.keys().cloned().collect()
    }

    /// Starts delivering a name's messages to a mailbox.
    fn register(&self, name: &Name, mailbox: &Arc<Mailbox>) {
        let mut mailboxes = self.mailboxes.write();
        mailboxes.entry(name.clone()).or_default().push(mailbox.clone());
        self.on_changed(&mailboxes, mailbox, name, true);
        // A split may have ended since the read that has checked the slot.
        self.check_slot(name, mailbox);
    }

    fn unregister(&self, name: &Name, mailbox: &Arc<Mailbox>) {
        let mut mailboxes = self.mailboxes.write();
        let subscribers = mailboxes.get_mut(name).expect("a subscription is registered");
        subscribers.retain(|other| !Arc::ptr_eq(other, mailbox));
        if subscribers.is_empty() {
            mailboxes.remove(name);
        }
        self.on_changed(&mailboxes, mailbox, name, false);
    }

    fn on_changed(&self, mailboxes: &Mailboxes, mailbox: &Mailbox, (topic, name): &Name, has_begun: bool) {
        self.exist.store(!mailboxes.is_empty(), Ordering::Relaxed);
        let change = if has_begun { AtomicUsize::fetch_add } else { AtomicUsize::fetch_sub };
        if may_get_key_events(*topic, name) {
            change(&self.of_key_events, 1, Ordering::Relaxed);
        }
        if mailbox.is_for_all_shards && crosses_shards(*topic, name) {
            change(&self.of_other_shards, 1, Ordering::Relaxed);
        }
    }
}

/// Whether keyspace notifications may match a channel or a pattern.
fn may_get_key_events(topic: Topic, name: &[u8]) -> bool {
    may_match_prefix(topic, name, KEY_EVENTS)
}

/// Whether a channel or a pattern may match a channel that starts with `prefix`.
fn may_match_prefix(topic: Topic, name: &[u8], prefix: &[u8]) -> bool {
    let wildcard = name.iter().position(|byte| b"*?[\\".contains(byte)).filter(|_| topic == Topic::Pattern);
    name.starts_with(prefix) || wildcard.is_some_and(|at| prefix.starts_with(&name[..at]))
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
    let mut found = Vec::new();
    let mut compared = 0;
    let mut disconnected = 0;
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

#[cfg(test)]
mod tests;
