//! Clients that wait: `blocked_clients` for data, and `subscribers` for messages. `notifier`
//! informs both about applied log entries.

mod blocked_clients;
mod notifier;
mod subscribers;

pub use self::{
    blocked_clients::{BlockedClient, BlockedClients},
    notifier::{Notifier, SWITCH_MASTER},
    subscribers::{Delivery, MAILBOX_BYTES_MAX, Subscribers, Subscription, Topic},
};
