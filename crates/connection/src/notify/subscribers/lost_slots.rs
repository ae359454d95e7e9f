//! Finds the subscriptions whose shard channels a split has moved to another shard.

use std::{mem, task::Waker};

use bytes::Bytes;
use pontoon_kv::Topic;
use pontoon_resp::cluster::{Slot, SlotRange};

use super::{Mailbox, Subscribers, Subscription};

impl Subscribers {
    /// Wakes the subscribers of the shard channels outside of these slots.
    pub(crate) fn on_slots_lost(&self, kept: SlotRange) {
        self.backlog.lock().on_slots_lost();
        *self.kept_slots.lock() = kept;
        for (name, mailboxes) in self.mailboxes.read().iter() {
            mailboxes.iter().for_each(|mailbox| self.check_slot(name, mailbox));
        }
    }

    /// Wakes a subscriber if this is a shard channel of another shard.
    pub(super) fn check_slot(&self, (topic, name): &(Topic, Bytes), mailbox: &Mailbox) {
        if *topic == Topic::ShardChannel && !self.kept_slots.lock().contains(Slot::of(name)) {
            let mut state = mailbox.state.lock();
            state.has_lost_channel = true;
            if let Some(waker) = state.waker.take() {
                waker.wake();
            }
        }
    }
}

impl Subscription {
    /// Returns the client's shard channels that have moved since the last call. All their messages
    /// are in the mailbox. `waker` is called when more channels move.
    pub(crate) fn take_lost_channels(&self, waker: &Waker) -> Vec<Bytes> {
        if self.counts[Topic::ShardChannel as usize] == 0 || self.is_changing() {
            return Vec::new();
        }
        let mut state = self.mailbox.state.lock();
        state.waker.get_or_insert_with(|| waker.clone());
        if !mem::take(&mut state.has_lost_channel) {
            return Vec::new();
        }
        drop(state);
        let kept = *self.subscribers.kept_slots.lock();
        self.names(Topic::ShardChannel).filter(|name| !kept.contains(Slot::of(name))).cloned().collect()
    }
}
