//! Clients that wait: `blocked_clients` for data, and `subscribers` for messages. `notifier`
//! informs both about applied log entries.

mod blocked_clients;
mod notifier;
mod subscribers;

pub(crate) use self::{blocked_clients::BlockedClient, subscribers::MAILBOX_BYTES_MAX};
pub use self::{
    blocked_clients::BlockedClients,
    notifier::{Notifier, SWITCH_MASTER},
    subscribers::{Subscribers, Subscription, Topic},
};
