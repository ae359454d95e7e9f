//! Server-wide tables of the clients that are waiting to be notified.
//!
//! - [`BlockedClients`] are waiting for data.
//! - [`Subscribers`] are waiting for pub/sub messages. A backlog of recent messages lets a
//!   subscriber from another server resume here.
//! - [`Trackers`] are waiting for cache invalidations.
//! - [`QueuedWrites`] has the reads that are waiting for other connections' writes.
//!
//! The [`Notifier`] updates the first three as log entries are applied, and the [`Reporter`]
//! publishes this server's subscriber counts to the cluster.

mod backlog;
mod blocked_clients;
mod invalidations;
mod notifier;
mod queued_writes;
mod reporter;
mod subscribers;
mod trackers;

pub use pontoon_kv::Topic;

pub(crate) use self::{
    blocked_clients::{BlockedClient, Reason},
    invalidations::Invalidation,
    queued_writes::{Place, Reader},
    subscribers::{Delivery, Direction, Readiness},
    trackers::{Fingerprint, Id as TrackerId, Interest},
};
pub use self::{
    blocked_clients::{BlockedClients, FollowLimits, Follower},
    invalidations::Mailbox,
    notifier::{Notifier, SWITCH_MASTER},
    queued_writes::QueuedWrites,
    reporter::Reporter,
    subscribers::{Cursors, Feed, Portion, REPLAY_DELAY_MIN, Subscribers, Subscription},
    trackers::{Counts, Trackers},
};
