//! The lists that all connections of a server share: `blocked_clients` wait for data, `subscribers`
//! for messages, and `trackers` for the `invalidations` of their caches. `notifier` informs them
//! about applied log entries. `backlog` keeps the latest messages, for subscribers that come from
//! another server. `reporter` tells the cluster how many subscribers there are.

mod backlog;
mod blocked_clients;
mod invalidations;
mod notifier;
mod reporter;
mod subscribers;
mod trackers;

pub use pontoon_kv::Topic;

pub(crate) use self::{
    blocked_clients::BlockedClient,
    invalidations::Invalidation,
    subscribers::{Delivery, MAILBOX_BYTES_MAX},
    trackers::{Fingerprint, Id as TrackerId, Interest},
};
pub use self::{
    blocked_clients::BlockedClients,
    invalidations::Mailbox,
    notifier::{Notifier, SWITCH_MASTER},
    reporter::Reporter,
    subscribers::{Cursors, Feed, Subscribers, Subscription},
    trackers::{Counts, Trackers},
};
