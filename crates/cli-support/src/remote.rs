//! Connections to the servers of a cluster, for the commands of operators.

pub mod access;
pub mod connection;
pub mod import;
pub mod info;
pub mod pin;
pub mod servers;
pub mod shards;
