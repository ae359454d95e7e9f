//! Blocking connections to a cluster's servers, for administrative commands.

pub mod access;
pub mod client;
pub mod connection;
pub mod import;
pub mod info;
pub mod pin;
pub mod polling;
pub mod shards;
