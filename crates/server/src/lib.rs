//! A Pontoon server: threads, sockets and files around the deterministic replica.
//!
//! Start reading at [`Server::start`](server::Server::start), which starts most threads.

mod admin;
mod admission;
mod buffer;
pub mod client;
mod cluster_health;
pub mod core;
mod first_users;
mod log_throttle;
mod metrics;
pub mod peer;
pub mod reactor;
mod recovery;
pub mod server;
pub mod settings;
pub mod status;
mod strangers;
mod threads;
mod tls;

pub use pontoon_replica::reconciler::promotions;
pub use server::{Server, StartError};
pub use settings::{ClusterSettings, Settings};
pub use status::Status;
