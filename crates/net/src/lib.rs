//! The networking that servers and proxies share: the protections of a client port, and the
//! multiplexing of a proxy's links as [`Stream`]s of one [`Transport`] per server.

#![deny(missing_docs, clippy::missing_errors_doc)]
#![forbid(unsafe_code)]

pub mod multiplexer;
mod socket;
mod transport;
pub mod unauthenticated;

pub use socket::set_client_options;
pub use transport::{Stream, Streams, Transport};
