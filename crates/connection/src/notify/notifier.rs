//! Notifies this server's blocked clients and subscribers of applied log entries.

use std::sync::Arc;

use pontoon_kv::{Index, Message, Observer, Touch, WriteBatch};
use pontoon_resp::cluster::SlotRange;

use super::{BlockedClients, Subscribers, Trackers};

/// Channel on which Sentinel's clients learn of a new leader.
pub const SWITCH_MASTER: &str = "+switch-master";

/// The state machine's observer for the waiting clients of a server.
#[derive(Debug, Clone, Default)]
pub struct Notifier {
    /// Clients that wait for data.
    pub blocked: Arc<BlockedClients>,
    /// Clients that wait for messages.
    pub subscribers: Arc<Subscribers>,
    /// Clients that cache keys.
    pub trackers: Arc<Trackers>,
}

impl Notifier {
    /// Whether clients wait for data, messages or invalidations. If so, the server must learn of
    /// commits immediately.
    pub fn has_listeners(&self) -> bool {
        self.blocked.exist() || self.subscribers.exist() || self.trackers.exist()
    }
}

impl Observer for Notifier {
    fn on_entries(&self, last: Index, changes: &WriteBatch, mut messages: Vec<Message>) {
        self.blocked.on_changes(changes);
        // Clients that use Sentinel trust this channel. So messages that clients `PUBLISH` there
        // aren't delivered, only those of the servers themselves.
        messages.retain(|message| message.channel != SWITCH_MASTER);
        self.subscribers.deliver(messages);
        self.subscribers.on_applied(last);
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
