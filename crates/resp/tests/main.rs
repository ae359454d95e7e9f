//! The crate's integration tests, with a module for each subject.

mod resp_replies;
mod resp_requests;
