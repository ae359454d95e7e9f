//! The peer protocol that members speak to each other.
//!
//! The crate uses no sockets, clocks, randomness or `async`. The caller passes in the bytes that it
//! receives, and sends the bytes that the encoders produce.
//!
//! - [`handshake`]: mutual authentication, which completes before any frame is parsed.
//! - [`peer`]: frames that carry Raft messages, gossip and snapshots.
//!
//! All parsers are safe to use on untrusted input. They never panic, never rescan earlier bytes
//! when more arrive, and never allocate for a declared length before the data is there. The entries
//! of a parsed message share their frame's memory ([`bytes::Bytes`]).
//!
//! `docs/internals/formats.md` specifies the wire format.

#![warn(missing_docs, clippy::missing_errors_doc)]

#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod handshake;
pub mod peer;

use std::time::Duration;

/// An out-of-service server reopens its client port twice within this interval. If a port refuses
/// every connection for this long, no server is running there.
pub const REOPEN_TIME: Duration = Duration::from_millis(1300);
