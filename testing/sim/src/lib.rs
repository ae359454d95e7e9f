//! Tests of whole clusters.
//!
//! - [`world`]: a simulated cluster, in one thread and virtual time. One seed decides all
//!   randomness.
//! - [`scenario`]: random runs, drawn from a seed. [`shrink`] makes a failing scenario smaller.
//! - [`gray`]: random runs in which a cluster must serve while servers are degraded.
//! - [`divergence`]: random runs in which some replicas store a wrong value.
//! - [`recovery`]: random runs in which a recovered shard's old servers come back.
//! - [`scripts`]: runs that reach a rare situation on purpose.
//! - [`lab`]: the tests of MIT's Raft-based key-value lab, for any [`cluster`]: simulated, or of
//!   real [`processes`].
//! - [`check`]: the properties that hold in every run, one per file.
//! - `mutants`: planted bugs that these tests must find.

pub mod check;
pub mod client;
pub mod cluster;
pub mod command;
pub mod counts;
pub mod deadline;
pub mod divergence;
pub mod gray;
pub mod history;
pub mod lab;
pub use pontoon_linearizability as linearizability;
#[cfg(feature = "mutants")]
pub mod mutants;
pub mod processes;
pub mod recovery;
pub mod scenario;
pub mod scripts;
pub mod settle;
pub mod shrink;
pub mod time;
pub mod trace;
pub mod workload;
pub mod world;
