//! The crate's integration tests, with a module for each subject.

mod client_blocking;
mod client_bounds;
mod client_closing;
mod client_commands;
mod client_lost;
mod client_many_keys;
mod client_memory;
mod client_monitor;
mod client_moving;
mod client_order;
mod client_out_of_service;
mod client_proxy;
mod client_races;
mod client_statistics;
mod client_subscribers;
mod client_subscription_changes;
mod client_support;
mod client_tls;
mod client_tracking;
mod client_turns;
mod client_unauthenticated;
mod peer_handshakes;
mod peer_messages;
mod peer_snapshot_cuts;
mod peer_snapshots;
mod peer_support;
