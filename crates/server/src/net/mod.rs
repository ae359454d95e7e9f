//! Networking helpers shared by the client, peer and admin ports.

pub(crate) mod buffer;
pub(crate) mod future;
pub(crate) mod text;
pub(crate) mod time;
