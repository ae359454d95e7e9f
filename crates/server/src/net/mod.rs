//! Tools for sockets, which the ports for clients, for members and for operators share.

pub(crate) mod buffer;
pub(crate) mod future;
pub(crate) mod log_throttle;
pub(crate) mod text;
pub(crate) mod tls;
