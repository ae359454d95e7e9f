//! The crate's integration tests, with a module for each subject.

mod barriers;
mod choice;
mod dead_shards;
mod deadlines;
mod drain;
mod lanes;
mod leading_reads;
mod local_reads;
mod login;
mod pipelines;
mod pops;
mod queued_writes;
mod recovery;
mod relay;
mod retries;
mod router;
mod script;
mod shards;
mod subscriptions;
