//! The server-side logic of a client connection: when a request may start, which reply goes out
//! next, and when the connection may close.
//!
//! ```text
//!  request ─► Action ─► ConnectionMachine ── Host::submit ──► core
//!  replies ◄─ Host::output ◄──────┴────────◄─ on_answer ◄──── core
//! ```
//!
//! This is a sans-I/O crate, with no sockets, clock, threads or randomness. The server drives it
//! with a real socket and the simulator with virtual time. The driver also owns the command table,
//! which turns each request into an [`Action`].
//!
//! Start reading at [`ConnectionMachine`]. Each module depends only on those listed before it:
//!
//! - [`protocol`] defines the requests and notices that let a proxy move a client between servers.
//! - [`reply`] converts the core's answers into replies.
//! - [`notify`] keeps track of the clients that are waiting for data, messages or invalidations.
//!   Its tables use locks, because all connections share them with the thread that applies the log.
//! - `pipeline` keeps replies and effects in request order, and throttles a connection whose
//!   answers are late.
//! - [`tracking`] implements client-side caching.
//! - [`Task`] represents a request that takes more than a single answer from the core.
//!   [`blocking`], [`pubsub`] and [`transaction`] are built on tasks.
//! - [`proxy`] is the server side of a proxy connection.
//! - `machine` contains [`ConnectionMachine`] with its phases and timers.

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod protocol;
pub mod reply;

pub mod notify;
mod pipeline;
pub mod tracking;

mod task;

pub mod blocking;
pub mod pubsub;
pub mod transaction;

pub mod proxy;

mod machine;

pub use machine::{ConnectionMachine, End, Host, Upcoming};
pub use pipeline::{LOOKAHEAD_REQUESTS, RequestTimer, TRIAL_BACKOFF, UNCHAINED_BYTES, copies};
pub use task::{Action, Progress, Task, Wakeup};

/// The default request timeout. The value is below the 5 s after which redis-py resends a write,
/// which could execute it twice.
pub const REQUEST_TIMEOUT_DEFAULT: std::time::Duration = std::time::Duration::from_secs(4);

/// Whether a request looks like HTTP, in which case the connection must be closed.
///
/// A web page can make a browser `POST` Redis commands to any address that the browser can reach.
/// Redis defends against this cross-protocol attack by checking for the same two words.
pub fn is_http(words: &[bytes::Bytes]) -> bool {
    [&b"post"[..], b"host:"].iter().any(|word| words[0].eq_ignore_ascii_case(word))
}
