//! Published messages and keyspace notifications, which subscribers get once a batch is complete.

use bytes::Bytes;

use crate::{Audience, Database, EventFlags, Gap, Index, Message};

/// Once a log entry has more messages than this, its later events are dropped. Subscribers couldn't
/// keep up with them anyway, so those that miss one are disconnected.
const MESSAGES_MAX: usize = 100_000;
/// Once the keys in an entry's notifications exceed this total, its later events are dropped.
const KEY_BYTES_MAX: usize = 16 << 20;

/// The messages of a batch, in log order.
///
/// Invariant: all replicas create the same messages for an entry, whatever their batches and
/// subscribers are, so a subscriber can resume on another server. That is why limits are per entry.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    messages: Vec<Message>,
    /// The distinct kinds of events that each entry has dropped.
    dropped: Vec<Dropped>,
    /// The value of `notify-keyspace-events` for the running request.
    events: EventFlags,
    /// Total length of the keys in all notifications, including undone ones.
    key_bytes: usize,
    entry: Index,
    messages_before_entry: usize,
    key_bytes_before_entry: usize,
}

#[derive(Debug, PartialEq, Eq)]
struct Dropped {
    entry: Index,
    database: Database,
    event: &'static str,
    flags: EventFlags,
}

/// A point to which the outbox can be undone.
#[derive(Debug)]
pub(super) struct Mark {
    messages: usize,
    dropped: usize,
}

impl Outbox {
    pub(crate) fn select_events(&mut self, events: EventFlags) {
        self.events = events;
    }

    pub(crate) fn send(&mut self, audience: Audience, channel: Bytes, text: Bytes) {
        self.messages.push(Message { index: self.entry, audience, channel, text });
    }

    /// Announces an event on the key's channel and on the event's channel, if it is selected.
    #[inline]
    pub(crate) fn notify(&mut self, database: Database, key: &[u8], event: &'static str) {
        if self.events != EventFlags::default() {
            self.add_event(database, key, event);
        }
    }

    /// Whether the batch must end, because the next entry may add many more messages.
    pub(crate) fn is_full(&self) -> bool {
        self.messages.len() > MESSAGES_MAX / 4 || self.key_bytes > KEY_BYTES_MAX / 4
    }

    pub(super) fn begin_entry(&mut self, entry: Index) {
        self.entry = entry;
        self.messages_before_entry = self.messages.len();
        self.key_bytes_before_entry = self.key_bytes;
    }

    pub(super) fn mark(&self) -> Mark {
        Mark { messages: self.messages.len(), dropped: self.dropped.len() }
    }

    pub(super) fn undo(&mut self, mark: Mark) {
        self.messages.truncate(mark.messages);
        self.dropped.truncate(mark.dropped);
    }

    /// Returns the arguments of [`Observer::on_gaps`](crate::Observer), if any event was dropped.
    pub(crate) fn gaps(&self) -> Option<(Index, Vec<Gap>)> {
        let last = self.dropped.last()?.entry;
        let mut gaps = Vec::new();
        for &Dropped { database, event, flags, .. } in &self.dropped {
            for (flag, gap) in [
                ('K', Gap::Prefix(keyspace_prefix(database).into())),
                ('E', Gap::Channel(keyevent_channel(database, event).into())),
            ] {
                if flags.has(flag) && !gaps.contains(&gap) {
                    gaps.push(gap);
                }
            }
        }
        Some((last, gaps))
    }

    pub(super) fn finish(self) -> Vec<Message> {
        self.messages
    }

    fn add_event(&mut self, database: Database, key: &[u8], event: &'static str) {
        let is_full = self.messages.len() - self.messages_before_entry > MESSAGES_MAX
            || self.key_bytes - self.key_bytes_before_entry > KEY_BYTES_MAX;
        if !self.events.includes(event) {
            return;
        }
        if is_full {
            let dropped = Dropped { entry: self.entry, database, event, flags: self.events };
            if !self.dropped.contains(&dropped) {
                self.dropped.push(dropped);
            }
            return;
        }
        self.key_bytes += key.len();
        for (flag, channel, text) in [
            ('K', [keyspace_prefix(database).as_bytes(), key].concat(), event.as_bytes()),
            ('E', keyevent_channel(database, event).into_bytes(), key),
        ] {
            if self.events.has(flag) {
                self.send(Audience::Channel, channel.into(), text.to_vec().into());
            }
        }
    }
}

fn keyspace_prefix(database: Database) -> String {
    format!("__keyspace@{database}__:")
}

fn keyevent_channel(database: Database, event: &str) -> String {
    format!("__keyevent@{database}__:{event}")
}
