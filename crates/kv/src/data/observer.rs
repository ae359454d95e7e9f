//! Notifications from the state machine to its server: pub/sub messages and key changes.

use std::fmt;

use bytes::Bytes;
use pontoon_resp::cluster::SlotRange;

use crate::{Index, Touch, WriteBatch};

/// The kind of channel that a message is published to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audience {
    /// Subscribers of a channel (`PUBLISH`).
    Channel,
    /// Subscribers of a shard channel (`SPUBLISH`).
    ShardChannel,
}

/// A pub/sub message. Every server derives it from the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// The log entry that published the message.
    pub index: Index,
    /// Whether `channel` is a regular channel or a shard channel.
    pub audience: Audience,
    /// The channel name.
    pub channel: Bytes,
    /// The message payload, which may be binary.
    pub text: Bytes,
}

/// Channels on which keyspace notifications were dropped, because a log entry had too many.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Gap {
    /// The channel of one event, such as `__keyevent@0__:set`.
    Channel(Bytes),
    /// Any channel with this prefix, such as `__keyspace@0__:`.
    Prefix(Bytes),
}

/// Receives the changes and messages of the entries that a [`Machine`](crate::Machine) applies. The
/// methods run on the thread that applies the entries, so they must not block.
pub trait Observer: fmt::Debug + Send {
    /// Called before the `changes` of the committed entries up to `last` are written to the store.
    /// `messages` are in the order of the log.
    fn on_entries(&self, last: Index, changes: &WriteBatch, messages: Vec<Message>);

    /// Called before [`Observer::on_entries`] if its messages lack keyspace notifications, with the
    /// last entry that has dropped any.
    fn on_gaps(&self, _last: Index, _gaps: Vec<Gap>) {}

    /// Whether any client of this server uses client-side caching.
    fn wants_touches(&self) -> bool {
        false
    }

    /// Called before [`Observer::on_entries`], if the observer wanted touches when the batch began.
    fn on_touches(&self, _touches: Vec<Touch>) {}

    /// Called before [`Observer::on_entries`] if this entry moved the server to a split's new
    /// shard.
    fn on_split_off(&self, _index: Index) {}

    /// Called after [`Observer::on_entries`] if the shard lost slots, with the range that it keeps.
    fn on_slots_lost(&self, _kept: SlotRange) {}

    /// Called after a snapshot has replaced the state. Subscribers miss the messages of the skipped
    /// entries.
    fn on_snapshot(&self);
}
