//! The crate's integration tests, with a module for each subject.

mod handshakes;
mod mutations;
mod peer_frames;
