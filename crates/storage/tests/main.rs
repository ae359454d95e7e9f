//! The crate's integration tests, with a module for each subject.

mod common;
mod corruption;
mod directory;
mod growth;
mod log;
mod log_corruption;
mod log_forgery;
mod long_strings;
mod lost_slots;
mod mutations;
mod new_cluster;
mod state;
mod state_blobs;
mod state_corruption;
mod state_garbage;
mod state_views;
mod swarm;
mod vectors;
