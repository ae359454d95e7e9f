//! The interface between a server's threads and the *core*: the replica and the loop that drives
//! it. The loop itself is in [`crate::workers`].
//!
//! - `inbox` holds the events for the core loop, and decides which thread runs that loop.
//! - `handle` connects the core with client connections, and with the threads that work for it.
//! - [`reactor`] is the event loop of a network thread.
//! - `admission` limits the large writes in flight, and `memory` the memory of all connections.
//! - `member_queries` queries the other members.
//! - `read_context` has the limits and the time for reads.
//! - `turns` decides whose long read runs next.

pub(crate) mod admission;
mod committed;
pub(crate) mod handle;
mod inbox;
pub(crate) mod member_queries;
pub(crate) mod memory;
pub mod reactor;
mod read_context;
pub(crate) mod throttle;
pub(crate) mod turns;

pub use self::{
    committed::CommittedEntries,
    handle::{CoreHandle, Notice, Successor},
    inbox::{Event, Inbox},
    memory::InTransit,
    throttle::Throttle,
    turns::Turn,
};
pub(crate) use self::{
    handle::{ClientHandle, connection_of, number_of},
    inbox::CoreLoop,
};
