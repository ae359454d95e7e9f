//! Serves Redis clients: accepts connections, interprets commands and writes replies.
//!
//! ```text
//!  socket ─► Input ──► command ─► ConnectionMachine ─► ClientHandle::submit ───► core
//!  socket ◄─ Output ◄── reply ◄── ConnectionMachine ◄─ ClientHandle::answers ◄── core
//! ```
//!
//! - [`Listener`] accepts connections. Each connection is a task on one of the [network
//!   threads](crate::core::reactor).
//! - `connection` is the per-connection I/O loop. Start reading there.
//!   [`pontoon_connection`] makes its decisions.
//! - `command` has the table of commands. It answers those about the connection and the server, and
//!   turns the others into commands for the core.
//! - `state` is the state of one connection, and `service` the state that all of them share.
//! - `clients` lists all connections, for `CLIENT LIST`.
//! - `moving` sends clients to another server before a planned shutdown, and `cluster_clients`
//!   knows which of them follow redirects.
//! - `access_log` records refused logins and requests, for `ACL LOG`.
//! - `permissions` says which keys a user may see.

mod access_log;
mod clients;
mod cluster_clients;
mod command;
mod connection;
pub(crate) mod first_users;
mod listener;
mod monitors;
mod moving;
pub(crate) mod permissions;
mod placement;
mod service;
mod state;
mod statistics;
mod stream_addresses;

use pontoon_connection::reply;

pub use command::command_specs;
pub(crate) use command::{announce_leaders, check_permissions, tracking::expire_caches};
pub use listener::{BindError, Listener};
pub(crate) use moving::{move_clients, redirect_clients};
pub use service::Service;
