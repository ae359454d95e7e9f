//! The crate's integration tests, with a module for each subject.

#[cfg(feature = "connect")]
mod connect;
mod resp_replies;
mod resp_requests;
