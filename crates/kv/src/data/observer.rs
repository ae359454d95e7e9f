//! Events for the clients of a server, besides the replies to their own requests.

use std::fmt;

use bytes::Bytes;
use pontoon_resp::cluster::SlotRange;

use crate::{Index, Touch, WriteBatch};

/// Kind of a message's receivers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audience {
    /// Subscribers of a channel (`PUBLISH`).
    Channel,
    /// Subscribers of a shard channel (`SPUBLISH`).
    ShardChannel,
}

/// Message for the subscribers of a channel. All servers get it from the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// The log entry that has sent the message.
    pub index: Index,
    pub audience: Audience,
    pub channel: Bytes,
    pub text: Bytes,
}

/// Receives the changes and messages of the entries that a [`Machine`](crate::Machine) applies. The
/// methods run on the thread that applies the entries, so they must not wait.
pub trait Observer: fmt::Debug + Send {
    /// Called before the `changes` of the committed entries up to `last` are written to the store.
    /// `messages` are in the order of the log.
    fn on_entries(&self, last: Index, changes: &WriteBatch, messages: Vec<Message>);

    /// Whether a client of this server caches keys.
    fn wants_touches(&self) -> bool {
        false
    }

    /// Called before [`Observer::on_entries`], if the observer wanted touches when the batch began.
    fn on_touches(&self, _touches: Vec<Touch>) {}

    /// Called before [`Observer::on_entries`], if this entry has made the server's shard a new one.
    fn on_split_off(&self, _index: Index) {}

    /// Called after [`Observer::on_entries`], if the entries have taken away all slots but these.
    fn on_slots_lost(&self, _kept: SlotRange) {}

    /// Called after a snapshot has replaced the state. Subscribers miss the messages of the skipped
    /// entries.
    fn on_snapshot(&self);
}
