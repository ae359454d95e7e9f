//! Code shared by the `pontoon` subcommands in the `cli`, `archive` and `migrate` crates: terminal
//! output, common options, and a blocking cluster client with failover.
//!
//! This crate doesn't depend on the server, so `migrate` and the server can compile in parallel.

#![warn(missing_docs)]

// Each module uses only those above it. `tidy` checks that.
pub mod terminal;

pub mod login;

pub mod url;

pub mod path;

pub mod args;

pub mod remote;

pub mod backup;
