//! One client's subscriptions, as far as the client has been told about them.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use pontoon_kv::{
    Audience, Topic,
    glob::matches_within,
    mutants::{Mutant, planted},
};
use pontoon_resp::cluster::Slot;

use super::{
    COMPARED_MIN, Delivery, MESSAGE_OVERHEAD_BYTES, Mailbox, Name, PATTERN_BYTES_MAX, PATTERN_OVERHEAD_BYTES,
    Subscribers, changes::Pending, may_get_key_events, patterns,
};
use crate::protocol::Position;

/// One client's subscriptions, which end when this value is dropped.
///
/// Invariants:
///
/// - The mailbox is registered for each name that is confirmed or part of a pending change.
/// - The server counts the client for the names that it will have after all pending changes.
#[derive(Debug)]
pub struct Subscription {
    pub(super) subscribers: Arc<Subscribers>,
    pub(super) mailbox: Arc<Mailbox>,
    /// The confirmed subscriptions.
    pub(super) names: BTreeSet<Name>,
    pub(super) counts: [usize; 3],
    bytes: usize,
    pub(super) pending: Pending,
    /// Names added or removed since [`Subscription::take_changes`]. `None` before its first call.
    changed: Option<BTreeSet<Name>>,
    /// Number of the client's latest change among the changes of all clients.
    pub(super) last_change: u64,
    /// The shard's last slot when the latest subscription began, until a proxy has learned it.
    pub(crate) last_slot: Option<Slot>,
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
            pending: Pending::default(),
            changed: None,
            last_change: 0,
            last_slot: None,
        }
    }

    /// Like [`new`](Self::new), but also receives the messages published in other shards.
    pub fn in_all_shards(subscribers: Arc<Subscribers>) -> Subscription {
        let mut subscription = Subscription::new(subscribers);
        subscription.mailbox = Arc::new(Mailbox { is_for_all_shards: true, ..Mailbox::default() });
        subscription
    }

    /// Subscribes to a channel or a pattern without a confirmation. No change may be pending.
    pub(crate) fn add(&mut self, topic: Topic, name: &Bytes) {
        let name = (topic, Bytes::copy_from_slice(name));
        self.claim(&name, true);
        self.set_confirmed(&name, true);
        self.release(&name);
    }

    /// Ends a subscription on the server's initiative. No change may be pending.
    pub(crate) fn remove(&mut self, topic: Topic, name: &Bytes) {
        let name = (topic, name.clone());
        self.claim(&name, false);
        self.set_confirmed(&name, false);
        self.release(&name);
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

    /// Adds a name to the confirmed subscriptions, or removes it.
    pub(super) fn set_confirmed(&mut self, name: &Name, is_subscribed: bool) {
        let bytes = name.1.len() + MESSAGE_OVERHEAD_BYTES;
        if is_subscribed && self.names.insert(name.clone()) {
            self.counts[name.0 as usize] += 1;
            self.bytes += bytes;
        } else if !is_subscribed && self.names.remove(name) {
            self.counts[name.0 as usize] -= 1;
            self.bytes -= bytes;
        } else {
            return;
        }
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

    /// The client's channels or patterns.
    pub(crate) fn names(&self, topic: Topic) -> impl Iterator<Item = &Bytes> {
        self.names
            .range((topic, Bytes::new())..)
            .take_while(move |(of, _)| *of == topic)
            .map(|(_, name)| name)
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
        self.bytes + self.pending.bytes()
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
    pub(super) fn with_room_for<T>(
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
        while self.is_changing() {
            self.cancel_change();
        }
        for name in &self.names {
            self.subscribers.unregister(name, &self.mailbox);
            self.subscribers.changes.lock().add(name, false);
        }
    }
}
