//! Execution of one command, whichever it is: its spec, its permissions, and the
//! [`Call`](call::Call) through which its function reads and changes the data.

pub mod acl;
pub mod blocking;
pub(crate) mod call;
pub mod command;
pub(crate) mod key_counts;
pub(crate) mod read;
pub(crate) mod spec;
pub(crate) mod turn;
