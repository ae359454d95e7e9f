//! The decisions of a client's connection, without its socket: which request may begin, which reply
//! comes next, and when the connection may close.
//!
//! ```text
//!  request ─► Action ─► ConnectionMachine ── Host::submit ──► core
//!  replies ◄─ Host::output ◄──────┴────────◄─ on_answer ◄──── core
//! ```
//!
//! This crate has no sockets, clock, threads or randomness. A server drives it with a socket, and
//! the simulator with virtual time. The driver also has the table of commands, which turns the
//! words of a request into an [`Action`].
//!
//! Start reading at [`ConnectionMachine`], the state machine of one connection. Each module uses
//! only those before it:
//!
//! - [`protocol`] has the requests and notices by which a proxy moves its client to another server.
//! - [`reply`] converts the core's answers to replies.
//! - [`notify`] lists the clients that wait for data, messages or invalidations. The connections of
//!   a server share these lists with the thread that applies the log, so the lists have locks.
//! - `pipeline` keeps the replies and the effects of requests in order, and slows a connection down
//!   while its answers are late.
//! - [`tracking`] tells a client which keys of its cache have changed.
//! - [`Task`] is a request that doesn't end with one answer of the core. [`blocking`], [`pubsub`]
//!   and [`transaction`] have such requests.
//! - [`proxy`] is the server's side of a proxy's connection.
//! - `machine` has [`ConnectionMachine`], with its phases and timers.

#![warn(clippy::missing_errors_doc)]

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

pub use machine::{ConnectionMachine, End, Host};
pub use pipeline::{RequestTimer, UNCHAINED_BYTES, copies};
pub use task::{Action, Progress, Task, Wakeup};

/// Default time within which the core answers a request. redis-py waits for 5 s, and then sends a
/// write again, which could execute it twice.
pub const REQUEST_TIMEOUT_DEFAULT: std::time::Duration = std::time::Duration::from_secs(4);

/// Whether a request is a line of HTTP. A web page can make a browser send a `POST` to any address
/// that the browser reaches, with Redis commands in the body. Redis closes the connection at the
/// same two words.
pub fn is_http(words: &[bytes::Bytes]) -> bool {
    [&b"post"[..], b"host:"].iter().any(|word| words[0].eq_ignore_ascii_case(word))
}
