//! The parts that the subcommands of `pontoon` share, in the crates `cli`, `archive` and
//! `migrate`.
//!
//! Nothing here depends on the server, so `migrate` compiles next to it.

// Each module uses only those above it. `tidy` checks that.
pub mod terminal;

pub mod login;

pub mod args;

pub mod remote;

pub mod backup;
