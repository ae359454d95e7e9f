//! The crate's integration tests, with a module for each subject.

mod acl;
mod bitmaps;
mod budgets;
mod clock;
mod collections;
mod commands;
mod common;
mod corruption;
mod dump;
mod encoding;
mod eviction;
mod feature_levels;
mod fields;
mod golden;
mod guards;
mod hyperloglog;
mod import;
mod indexes;
mod json;
mod key_events;
mod keyspace;
mod limits;
mod members;
mod owners;
mod pins;
mod prefetch;
mod proposer;
mod quotas;
mod reaper;
mod replies;
mod requeues;
mod search_commands;
mod session_logs;
mod sessions;
mod slots;
mod snapshot;
mod split;
mod streams;
mod subscriptions;
mod transcripts;
mod turns;
mod values;
mod work;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
