//! Moves data between Redis or Valkey and Pontoon. `docs/move-from-redis.md` is the manual.
//!
//! [`import`], [`copy`], [`compare`] and [`export`] are subcommands of `pontoon`. Their tests run
//! that program, so they are in the crate `cli`.

// Each module uses only those above it. `tidy` checks that.
pub mod args;

mod filter;

mod source;

mod reader;

mod pages;

mod scan;

pub mod import;

pub mod copy;

pub mod compare;

pub mod export;
