//! Clients that wait: `blocked_clients` for data, and `subscribers` for messages. `notifier`
//! informs both about applied log entries. `backlog` keeps the latest messages, for subscribers
//! that come from another server. `reporter` tells the cluster how many subscribers there are.

mod backlog;
mod blocked_clients;
mod notifier;
mod reporter;
mod subscribers;

pub use pontoon_kv::Topic;

pub use self::{
    backlog::Position,
    blocked_clients::BlockedClients,
    notifier::{Notifier, SWITCH_MASTER},
    reporter::Reporter,
    subscribers::{Subscribers, Subscription, may_get_key_events},
};
pub(crate) use self::{
    blocked_clients::BlockedClient,
    subscribers::{Delivery, MAILBOX_BYTES_MAX},
};
