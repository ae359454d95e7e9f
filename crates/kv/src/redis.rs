//! Parts of Redis's behavior that need no state: errors, numbers, patterns, key slots, and the
//! formats of geo sets, HyperLogLogs, JSON and snapshots.

pub(crate) mod argv;
pub(crate) mod decimal;
pub(crate) mod event_flags;
pub(crate) mod geohash;
pub mod glob;
pub(crate) mod hyperloglog;
pub mod json;
pub(crate) mod limit;
pub mod numbers;
pub mod rdb;
pub(crate) mod reply;
pub(crate) mod slot;
