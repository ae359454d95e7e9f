//! The Rust client for Pontoon. Writes are applied exactly once, even when servers fail.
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
//! A [`Clerk`] sends each call to one server, and retries on another if that server fails. The
//! servers deduplicate retried writes. Every call finishes within [`ClerkOptions::deadline`], with
//! one of these outcomes:
//!
//! | outcome | was it executed? | next step |
//! | --- | --- | --- |
//! | `Ok` | once | |
//! | [`ClerkError::NotExecuted`] | no | retry |
//! | [`ClerkError::Rejected`] | it changed nothing, and never will | fix the request |
//! | [`ClerkError::ScriptFailed`] | once, up to the error | depends on the script's error |
//! | [`ClerkError::Unknown`] | possibly | check the data before you retry |
//!
//! # Concurrency
//!
//! Clones of a `Clerk` share their sessions and connections, and their calls run concurrently. To
//! execute several commands atomically, use [`Clerk::transaction`].
//!
//! # Servers
//!
//! You don't need to list every member in [`ClerkOptions::servers`], because the Clerk discovers
//! the rest. It pins the cluster id and refuses servers from any other cluster.
//!
//! # Shards
//!
//! The Clerk follows shard splits automatically, and writes are still applied exactly once. The
//! configured servers may belong to any shard. All keys in a command, transaction or script must be
//! in the same slot. For commands that apply to all keys or scripts, such as `SCAN` or
//! `SCRIPT LOAD`, use [`Clerk::shards`].
//!
//! # Internals
//!
//! ```text
//!            calls               inputs
//!   Clerk ─────────► driver ────────────────► ClerkMachine
//!         ◄─────────   │    ◄────────────────
//!          outcomes    │         outputs
//!                 connections
//! ```
//!
//! All decisions are made by [`machine::ClerkMachine`], which has no sockets or clock, so tests and
//! the simulator can drive it deterministically.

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
pub use options::{ClerkOptions, CredentialSource, OptionsError};
pub use pontoon_resp::Reply;
pub use rustls;
