//! Cluster diagnostics for `pontoon doctor`, `pontoon slow` and the console.
//!
//! ```text
//!  counters ─► sampler ─► history ─► doctor ─► problems
//!                            │
//!  trace ─► slow_log ─────┴─────► slow ───► slow requests, with their causes
//! ```
//!
//! - `sampler` samples this server's metrics once a second. `history` keeps the samples of all
//!   members. `load` has the part of the samples that is about users and databases.
//! - `doctor` has the rules that find problems. `platform` chooses the commands in its advice.
//! - `slow_log` keeps slow requests, and `slow` names the cause of each.
//! - `health` turns the replica's health into the verdict that all tools and pages show.
//! - `status` describes this server and the members. `archive` measures the lag of the archive.
//! - `diagnostics` asks the other members. No other module here uses the network.
//!
//! The [`trace`](crate::stats::trace) lives in `stats`, because the core writes it.

mod archive;
pub(crate) mod diagnostics;
pub(crate) mod doctor;
pub(crate) mod health;
pub(crate) mod history;
mod load;
mod platform;
pub(crate) mod sampler;
pub(crate) mod slow;
pub(crate) mod slow_log;
pub(crate) mod status;
