//! The crate's integration tests, with a module for each subject.

mod blocking;
mod following;
mod phases;
mod protocol;
mod queued_writes;
pub mod support;
