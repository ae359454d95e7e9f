//! The crate's integration tests, with a module for each subject.

mod common;
mod damage;
mod folder;
mod growth;
mod log;
mod log_damage;
mod log_forgery;
mod long_strings;
mod lost_slots;
mod new_cluster;
mod state;
mod state_blobs;
mod state_damage;
mod state_garbage;
mod state_views;
mod swarm;
