//! Redis clients: their connections, their commands, their replies.
//!
//! ```text
//!  socket ─► Input ──► command ─► Pipeline ─► ClientHandle::submit ───► core
//!  socket ◄─ Output ◄── reply ◄── Pipeline ◄─ ClientHandle::answers ◄── core
//! ```
//!
//! - [`Listener`] accepts connections. Each connection is a task on one of the [network
//!   threads](crate::reactor).
//! - `connection` is the loop of a connection. Start reading there.
//! - `command` has the table of commands, and turns requests into commands for the core.
//! - `order` finds requests that must wait for earlier requests, and `held` keeps the waiting
//!   request.
//! - `blocking` serves commands that wait for data, such as `BLPOP`.
//! - `access_log` records refused logins and requests, for `ACL LOG`.
//! - `backup` sends the whole state to a client.
//! - `clients` lists all connections, for `CLIENT LIST`.
//! - `member_queries` asks the other servers about their clients.
//! - `command_counters` counts requests by command, and `slow_log` keeps the slow ones.
//! - `pipeline` keeps replies in the order of their requests, and bounds the requests in flight.
//! - `memory` bounds the memory of all connections together.

mod access_log;
mod backup;
mod blocking;
mod caller;
mod clients;
mod command;
mod command_counters;
mod connection;
mod future;
mod held;
mod info;
mod input;
mod listener;
mod member_queries;
mod memory;
mod order;
mod output;
mod pipeline;
mod reply;
mod service;
mod slow_log;
mod statistics;
mod time_slice;
mod tls;
mod trace;

pub(crate) use blocking::CoreClient;
pub(crate) use command::announce_leaders;
pub(crate) use command_counters::{CommandCounters, CommandKind, CommandTotals};
pub use listener::{BindError, Listener};
pub use service::Service;
pub use tls::TlsFiles;
