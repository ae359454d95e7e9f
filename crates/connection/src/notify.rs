//! Clients that wait: `blocked_clients` for data, and `subscribers` for messages. `notifier`
//! informs both about applied log entries. `backlog` keeps the latest messages, for subscribers
//! that come from another server.

mod backlog;
mod blocked_clients;
mod notifier;
mod subscribers;

pub use self::{
    backlog::Position,
    blocked_clients::BlockedClients,
    notifier::{Notifier, SWITCH_MASTER},
    subscribers::{Subscribers, Subscription, Topic, may_get_key_events},
};
pub(crate) use self::{
    blocked_clients::BlockedClient,
    subscribers::{Delivery, MAILBOX_BYTES_MAX},
};
