//! The storage of user data: head records, collections, expiry, and the reaper that reclaims space.
//! All changes go through an [`Overlay`](overlay::Overlay), which can undo them.

pub(crate) mod audits;
pub(crate) mod clock;
pub(crate) mod collection;
mod corrupt_key;
pub(crate) mod counts;
pub(crate) mod databases;
pub(crate) mod expiry;
pub(crate) mod failure;
pub(crate) mod import;
pub(crate) mod index;
pub(crate) mod metadata;
pub(crate) mod observer;
pub(crate) mod overlay;
pub(crate) mod read_ahead;
pub(crate) mod reaper;
pub(crate) mod record;
pub(crate) mod removals;
pub(crate) mod slots;
pub(crate) mod subscriptions;
pub(crate) mod touches;
pub(crate) mod tracer;
pub(crate) mod usage;
