//! The crate's integration tests, with a module for each subject.

mod deadlines;
mod relay;
mod router;
mod script;
mod shards;
