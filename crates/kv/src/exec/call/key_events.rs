//! Keyspace notifications: messages about changed keys.
//!
//! All replicas create the same messages for an entry, whatever their batches and subscribers are.
//! So a subscriber can continue on another server. `notify-keyspace-events` chooses the events.

use super::{Call, OpenKey};
use crate::{
    Audience, Database, EventFlags, Message, data::overlay::Overlay, exec::spec::BY_FUNCTION,
    store::layout::database_of,
};

/// Once a log entry has more messages than this, its later events are dropped. Subscribers couldn't
/// keep up with them anyway.
const MESSAGES_MAX: usize = 100_000;
/// Total length of an entry's notified keys from which its later events are dropped.
const KEY_BYTES_MAX: usize = 16 << 20;

impl Call<'_, '_> {
    /// Tells subscribers that the command has changed a key.
    pub(crate) fn notify(&mut self, key: &[u8]) {
        self.notify_of(key, self.event());
    }

    /// Sends the event `new` if the command creates this key, and hasn't sent the event yet.
    pub(crate) fn notify_new(&mut self, opened: &mut OpenKey<'_>) {
        if std::mem::take(&mut opened.is_new) {
            self.log().notify(database_of(&opened.store_key), opened.key, "new");
        }
    }

    /// Name of the command's own event.
    pub(super) fn event(&self) -> &'static str {
        let event = self.spec().effect.event();
        debug_assert!(event != BY_FUNCTION, "the spec of {} must name an event", self.spec().name);
        event
    }

    pub(crate) fn notify_of(&mut self, key: &[u8], event: &'static str) {
        let database = self.command.database();
        self.log().notify(database, key, event);
    }
}

impl Overlay<'_> {
    /// Whether the batch must end, because the next entry may add many more messages.
    pub(crate) fn has_many_messages(&self) -> bool {
        self.messages.len() > MESSAGES_MAX / 4 || self.notified_key_bytes > KEY_BYTES_MAX / 4
    }

    /// Sends the two messages about an event, one to the channel of the key and one to the channel
    /// of the event.
    #[inline]
    pub(crate) fn notify(&mut self, database: Database, key: &[u8], event: &str) {
        if self.event_flags != EventFlags::default() {
            self.add_event(database, key, event);
        }
    }

    fn add_event(&mut self, database: Database, key: &[u8], event: &str) {
        let is_full = self.messages.len() - self.messages_before_entry > MESSAGES_MAX
            || self.notified_key_bytes - self.key_bytes_before_entry > KEY_BYTES_MAX;
        if is_full || !self.event_flags.includes(event) {
            return;
        }
        self.notified_key_bytes += key.len();
        for (flag, channel, text) in [
            ('K', [format!("__keyspace@{database}__:").as_bytes(), key].concat(), event.as_bytes()),
            ('E', format!("__keyevent@{database}__:{event}").into_bytes(), key),
        ] {
            if !self.event_flags.has(flag) {
                continue;
            }
            let text = text.to_vec().into();
            self.messages.push(Message {
                index: self.index(),
                audience: Audience::Channel,
                channel: channel.into(),
                text,
            });
        }
    }
}
