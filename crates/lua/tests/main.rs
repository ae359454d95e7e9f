//! The crate's integration tests, with a module for each subject.

#![expect(clippy::disallowed_macros, clippy::disallowed_methods, reason = "rules for the library")]

mod common;
mod functions;
mod hostile;
mod metering;
mod redis_server;
mod same_result;
mod scripts;
