//! Finds out what is wrong with a cluster, for `pontoon doctor`, `pontoon slow` and the console.
//!
//! ```text
//!  counters ─► sampler ─► history ─► doctor ─► problems
//!                            │
//!  timeline ─► slow_log ─────┴─────► slow ───► slow requests, with their causes
//! ```
//!
//! - `sampler` describes this server once a second. `history` keeps the samples of all members.
//! - `doctor` has the rules that find problems. `platform` chooses the commands in its advice.
//! - `slow_log` keeps slow requests, and `slow` names the cause of each.
//! - `cluster_health` says how many failures the cluster survives. It asks the doctor who lags.
//!
//! Nothing here uses the network: [`survey`](crate::client::survey) asks the other members. The
//! [`timeline`](crate::stats::timeline) is one of the core's figures, because the core writes it.

pub(crate) mod cluster_health;
pub(crate) mod doctor;
pub(crate) mod history;
mod platform;
pub(crate) mod sampler;
pub(crate) mod slow;
pub(crate) mod slow_log;
