//! The bytes on the network, without sockets: the protocol between members, and TLS.
//!
//! This crate has no sockets, clocks, randomness or `async`: the caller fills a buffer with
//! received bytes, and sends the buffer that an encoder fills.
//!
//! - [`handshake`]: two members authenticate each other, before any frame is parsed.
//! - [`peer`]: frames with Raft messages, and with snapshots on connections of their own.
//! - [`tls`]: settings of encrypted connections.
//!
//! Every parser accepts hostile input. It never panics, doesn't scan earlier bytes again when the
//! next packet arrives, and allocates no memory for a declared length before the bytes arrive.
//! Parsed messages share the memory of the input buffer ([`bytes::Bytes`]), so parsing doesn't copy
//! their values.
//!
//! `docs/formats.md` describes the bytes.

#![warn(clippy::missing_errors_doc)]

#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod handshake;
pub mod peer;
pub mod tls;

use std::time::Duration;

/// A server that is out of service opens its port for clients twice within this time. If the port
/// refuses all connections for that long, no server runs there.
pub const REOPEN_TIME: Duration = Duration::from_millis(1300);
