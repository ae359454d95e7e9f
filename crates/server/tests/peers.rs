//! Tests for connections between members.

mod peer_handshakes;
mod peer_messages;
mod peer_snapshot_cuts;
mod peer_snapshots;
mod peer_support;
