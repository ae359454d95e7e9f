//! Notifies this server's blocked clients and subscribers of applied log entries.

use std::sync::Arc;

use pontoon_kv::{Index, Message, Observer, WriteBatch};

use super::{BlockedClients, Subscribers};

/// Channel on which Sentinel's clients learn of a new leader.
pub const SWITCH_MASTER: &str = "+switch-master";

/// The state machine's observer for the waiting clients of a server.
#[derive(Debug, Clone, Default)]
pub struct Notifier {
    /// Clients that wait for data.
    pub blocked: Arc<BlockedClients>,
    /// Clients that wait for messages.
    pub subscribers: Arc<Subscribers>,
}

impl Notifier {
    /// Whether clients wait for data or messages. If so, the server must learn of commits
    /// immediately.
    pub fn has_listeners(&self) -> bool {
        self.blocked.count() > 0 || self.subscribers.exist()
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

    fn wants_key_events(&self) -> bool {
        self.subscribers.want_key_events()
    }

    fn on_snapshot(&self) {
        self.blocked.wake_all();
        self.subscribers.disconnect_all();
    }
}
