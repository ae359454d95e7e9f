//! Connections to the servers of a cluster, for the commands of operators.

pub mod access;
pub mod client;
pub mod connection;
pub mod import;
pub mod info;
pub mod pin;
pub mod polling;
pub mod shards;
