//! Migrates data between Pontoon and Redis or Valkey. See `docs/move-from-redis.md` for the user
//! guide.
//!
//! Each of these modules implements a `pontoon` subcommand:
//!
//! - [`import`] loads files or a live server into an empty cluster.
//! - [`copy`] copies selected keys into a cluster that is in use.
//! - [`compare`] verifies that a cluster matches its source.
//! - [`export`] writes a cluster's data to an RDB file.
//!
//! `pontoon undo` reads and writes old values with the parts of [`copy`].
//!
//! Their integration tests run the binary, so they are in the `cli` crate.

#![warn(missing_docs, clippy::missing_errors_doc)]

// Each module uses only those above it. `tidy` checks that.
pub mod args;

mod filter;

mod source;

mod reader;

mod pages;

mod timers;

mod scan;

pub mod import;

pub mod copy;

pub mod compare;

pub mod export;
