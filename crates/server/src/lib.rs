//! A Pontoon server: threads, sockets and files around the deterministic replica.
//!
//! Start reading at [`Server::start`](server::Server::start), which starts most threads.

#![warn(clippy::missing_errors_doc)]

// Each module uses only those above it. `tidy` checks that.
mod net;

mod stats;

pub mod core;

pub mod peer;

mod settings;

pub mod workers;

mod diagnosis;

pub mod client;

mod admin;

mod server;

pub use server::{Server, StartError};
pub use settings::{ClusterSettings, GROUP, Settings, TlsFiles};
pub use stats::status::Status;
