//! Notifies this server's blocked clients and subscribers of applied log entries.

use std::sync::Arc;

use pontoon_kv::{Gap, Index, Message, Observer, Touch, WriteBatch};
use pontoon_resp::cluster::SlotRange;

use super::{BlockedClients, QueuedWrites, Subscribers, Trackers};

/// The channel on which Sentinel clients are told about a new leader.
pub const SWITCH_MASTER: &str = "+switch-master";

/// The state machine observer that wakes a server's waiting clients.
#[derive(Debug, Clone, Default)]
pub struct Notifier {
    /// Clients in a blocking command.
    pub blocked: Arc<BlockedClients>,
    /// Pub/sub subscribers.
    pub subscribers: Arc<Subscribers>,
    /// Clients that use client-side caching.
    pub trackers: Arc<Trackers>,
    /// Clients whose reads are waiting for writes that haven't reached the log.
    pub queued_writes: Arc<QueuedWrites>,
}

impl Notifier {
    /// Whether any client is waiting for data, messages or invalidations, in which case the server
    /// needs to hear about commits immediately.
    pub fn has_listeners(&self) -> bool {
        self.blocked.exist() || self.subscribers.exist() || self.trackers.exist()
    }
}

impl Observer for Notifier {
    fn on_entries(&self, last: Index, changes: &WriteBatch, mut messages: Vec<Message>) {
        self.blocked.on_changes(changes);
        // Sentinel clients trust this channel, so only the servers may publish on it.
        messages.retain(|message| message.channel != SWITCH_MASTER);
        self.subscribers.deliver(messages);
        self.subscribers.on_applied(last);
    }

    fn on_gaps(&self, last: Index, gaps: Vec<Gap>) {
        self.subscribers.on_gaps(last, &gaps);
    }

    fn wants_touches(&self) -> bool {
        self.trackers.exist()
    }

    fn on_touches(&self, touches: Vec<Touch>) {
        self.trackers.on_touches(touches);
    }

    fn on_split_off(&self, index: Index) {
        self.subscribers.on_split_off(index);
    }

    fn on_slots_lost(&self, kept: SlotRange) {
        // Another shard changes those keys from now on. The next read of a blocked client is
        // refused if its key is among them.
        self.trackers.invalidate_all();
        self.blocked.wake_all();
        self.subscribers.on_slots_lost(kept);
    }

    fn on_snapshot(&self) {
        // A snapshot doesn't say which keys have changed.
        self.trackers.invalidate_all();
        self.blocked.wake_all();
        self.subscribers.disconnect_all();
    }
}
