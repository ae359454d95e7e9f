//! Networking code shared by servers and proxies.
//!
//! The crate protects listening ports against [`unauthenticated`] and vanished clients, and
//! multiplexes a proxy's links as [`Stream`]s over one [`Transport`] per server. It also sets up
//! [`tls`], reads certificates and passwords ([`input`]) and keeps them current ([`Reloaded`]), and
//! divides [`memory`] among clients.

#![deny(missing_docs, clippy::missing_errors_doc)]
#![forbid(unsafe_code)]

pub mod admin_port;
pub mod input;
mod log_throttle;
pub mod memory;
pub mod multiplexer;
mod reload;
mod socket;
pub mod task;
pub mod tls;
mod transport;
pub mod unauthenticated;

pub use log_throttle::LogThrottle;
pub use reload::{Load, Reloaded, has_failed_reload};
pub use socket::set_client_options;
pub use transport::{Stream, Streams, Transport};
