//! The Rust client of Pontoon. Each write takes effect exactly once, even while servers fail.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use pontoon_clerk::{Clerk, ClerkOptions};
//!
//! let servers = ["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"];
//! let clerk = Clerk::connect(ClerkOptions::new(servers))?;
//! clerk.put("greeting", "hello").await?;
//! clerk.append("greeting", ", world").await?;
//! assert_eq!(clerk.get("greeting").await?.as_deref(), Some(&b"hello, world"[..]));
//!
//! clerk.incr_by("visits", 1).await?;
//! clerk.call(&["ZADD", "scores", "17", "ann"]).await?;
//! clerk.transaction(&[&["DECR", "stock"], &["LPUSH", "orders", "ann"]]).await?;
//! clerk.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Outcomes
//!
//! A [`Clerk`] sends a call to one server. If the server fails, the Clerk retries the call on
//! another one. Servers recognize retried writes, so they execute each once. Every call ends
//! within [`ClerkOptions::deadline`]:
//!
//! | outcome | was it executed? | next step |
//! | --- | --- | --- |
//! | `Ok` | once | |
//! | [`ClerkError::NotExecuted`] | no | call again |
//! | [`ClerkError::Rejected`] | it changed nothing, and never will | correct the request |
//! | [`ClerkError::ScriptFailed`] | once, up to the error | the script's error says |
//! | [`ClerkError::Unknown`] | perhaps | look at the data before you call again |
//!
//! # Concurrency
//!
//! Clones of a `Clerk` share their sessions, and one connection to each server. Their calls run
//! concurrently. To execute several commands as one atomic step, use [`Clerk::transaction`].
//!
//! # Servers
//!
//! A Clerk pins the id of its cluster, and refuses any server with another one. It learns the
//! members that [`ClerkOptions::servers`] doesn't name.
//!
//! # Shards
//!
//! A Clerk follows the cluster's splits, and each write still takes effect once. The given servers
//! may belong to any shards. A command, a transaction or a script uses the keys of one slot. For
//! commands about all keys or scripts, such as `SCAN` or `SCRIPT LOAD`, use [`Clerk::shards`].
//!
//! # Inside
//!
//! ```text
//!            calls               inputs
//!   Clerk ─────────► driver ────────────────► ClerkMachine
//!         ◄─────────   │    ◄────────────────
//!          outcomes    │         outputs
//!                 connections
//! ```
//!
//! [`machine::ClerkMachine`] makes all decisions. It has no sockets and no clock, so tests and the
//! simulator control everything that happens to it.

#![deny(missing_docs, clippy::missing_errors_doc)]
#![forbid(unsafe_code)]

mod clerk;
mod command;
mod connection;
mod driver;
mod error;
pub mod machine;
mod options;
pub mod transport;

pub use bytes::Bytes;
pub use clerk::Clerk;
pub use error::ClerkError;
pub use options::{ClerkOptions, OptionsError};
pub use pontoon_resp::Reply;
pub use rustls;
