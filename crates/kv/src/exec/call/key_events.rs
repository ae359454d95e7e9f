//! Keyspace notifications: messages about changed keys.
//!
//! The state doesn't depend on these messages. So a server creates them only while one of its
//! clients has subscribed to keyspace notifications, and only those that the setting
//! `notify-keyspace-events` chooses.

use super::{Call, OpenKey};
use crate::{
    Audience, Database, Message, data::overlay::Overlay, exec::spec::BY_FUNCTION, store::layout::database_of,
};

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
    /// Sends the two messages about an event, one to the channel of the key and one to the channel
    /// of the event. Does nothing without subscribers.
    pub(crate) fn notify(&mut self, database: Database, key: &[u8], event: &str) {
        /// Once a batch of log entries has more messages than this, later events in the batch are
        /// dropped. Subscribers couldn't keep up with them anyway.
        const EVENTS_MAX: usize = 100_000;
        /// Total length of a batch's notified keys from which its later events are dropped.
        const KEY_BYTES_MAX: usize = 16 << 20;
        let is_full = self.messages.len() > EVENTS_MAX || self.notified_key_bytes > KEY_BYTES_MAX;
        if !self.has_key_subscribers || is_full || !self.event_flags.includes(event) {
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
