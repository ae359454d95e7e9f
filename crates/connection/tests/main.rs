//! The crate's integration tests, with a module for each subject.

mod phases;
mod protocol;
pub mod support;
