//! The command execution framework: specs, permissions, and the [`Call`](call::Call) through which
//! a command reads and changes data.

pub mod acl;
pub mod blocking;
pub(crate) mod call;
pub mod command;
pub(crate) mod json;
pub(crate) mod key_counts;
pub(crate) mod read;
pub(crate) mod spec;
pub(crate) mod turn;
