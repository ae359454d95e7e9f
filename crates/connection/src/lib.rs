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
//! - [`ConnectionMachine`] is the state machine of one connection. Start reading there.
//! - `pipeline` keeps the replies in the order of the requests, and `order` their effects.
//!   `window` slows a connection down while its answers are late.
//! - [`Task`] is a request that doesn't end with one answer of the core. [`blocking`],
//!   [`transaction`] and [`pubsub`] have such requests.
//! - [`notify`] lists the clients that wait for data or messages. The connections of a server share
//!   these lists with the thread that applies the log, so the lists have locks.
//! - [`tracking`] tells a client which keys of its cache have changed.
//! - [`proxy`] has the requests and notices by which a proxy moves its client to another server.
//! - [`reply`] converts the core's answers to replies.

#![warn(clippy::missing_errors_doc)]

pub mod blocking;
mod machine;
pub mod notify;
mod order;
mod pipeline;
pub mod proxy;
pub mod pubsub;
pub mod reply;
mod task;
mod timer;
pub mod tracking;
pub mod transaction;
mod window;

pub use machine::{ConnectionMachine, Host, REQUEST_TIMEOUT_DEFAULT};
pub use order::is_quick;
pub use task::{Action, Progress, Task, Wakeup};
pub use timer::{RequestTimer, copies};

/// Whether a request is a line of HTTP. A web page can make a browser send a `POST` to any address
/// that the browser reaches, with Redis commands in the body. Redis closes the connection at the
/// same two words.
pub fn is_http(words: &[bytes::Bytes]) -> bool {
    [&b"post"[..], b"host:"].iter().any(|word| words[0].eq_ignore_ascii_case(word))
}
