//! The networking that servers and proxies share, so that both protect their ports the same way.

#![deny(missing_docs, clippy::missing_errors_doc)]
#![forbid(unsafe_code)]

mod socket;
pub mod unauthenticated;

pub use socket::set_client_options;
