//! The decisions of a split. `docs/design/shards.md` tells the whole story.
//!
//! ```text
//!   the parent's leader (Coordinator)              each new server (NewServer)
//!                                   ◄── Connected  has nearly the whole log, reaches the others
//!   appends Cut ─────────────────────────────────► applies the log up to Cut, and no further
//!                                   ◄── Stopped    has that on its disk
//!   appends Commit ──── any server's gossip ─────► replaces the rest of its log by Found
//!   or Retry ────────── a parent's gossip ───────► goes on with the parent's log
//! ```
//!
//! Only the parent's log decides. A stopped server never gives up by a timeout, because the parent
//! may have committed the split, and may be deleting its copy of the child's keys.

mod coordinator;
mod new_server;
mod throttle;

pub(crate) use self::{
    coordinator::Coordinator,
    new_server::{Decision, Duty, NewServer, Transition},
};
