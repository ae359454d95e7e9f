//! The shard split protocol. See `docs/internals/design/shards.md` for the full design.
//!
//! ```text
//!   the parent's leader (Coordinator)              each new server (NewServer)
//!                                   ◄── Connected  has nearly the whole log, reaches the others
//!   appends Cut ─────────────────────────────────► applies the log up to Cut, and no further
//!                                   ◄── Stopped    has that on its disk
//!   appends Commit ──── any server's gossip ─────► replaces the rest of its log by Bootstrap
//!   or Retry ────────── a parent's gossip ───────► goes on with the parent's log
//! ```
//!
//! The outcome is decided only in the parent's log. A stopped server never times out, because the
//! parent may already have committed the split and started deleting its copy of the child's keys.

mod coordinator;
mod new_server;
mod throttle;

pub(crate) use self::{
    coordinator::Coordinator,
    new_server::{Decision, NewServer, PeriodicWork, Transition},
};
