//! The decisions of a client's connection, without its socket.

pub mod notify;
pub mod order;
pub mod pipeline;
pub mod reply;
pub mod timer;
