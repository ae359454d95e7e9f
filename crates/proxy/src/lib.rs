//! `pontoon proxy`, which gives Redis clients in any language automatic failover and exactly-once
//! writes. The proxy runs next to the application and looks like a single Redis server.
//!
//! ```text
//!   client ──► Relay ── link ──► server 1 ◄── heartbeats, sessions ──┐
//!   client ──► Relay ── link ──►                                     │
//!                                server 2 ◄── heartbeats ────────────┼── Router
//!                                server 3 ◄── heartbeats ────────────┘
//! ```
//!
//! - The [`Router`] keeps a verified connection to every member. It opens sessions and chooses the
//!   **route**, the server that clients use.
//! - Each client has a [`Relay`] with a dedicated connection to that server, called its **link**.
//!   The server therefore handles permissions, transactions and blocking commands as it does for
//!   any other client. The relay gives each write a sequence number in a session.
//! - A relay recovers from every failure in the same way: it opens a new link, restores the
//!   connection state, and resends the unanswered requests. See [`pontoon_connection::protocol`]
//!   for the messages.
//! - A stalled request is retried on another server and counts against the route. The router also
//!   keeps looking for a closer server, and relays switch to it when their clients wouldn't notice.
//! - A new connection waits for any writes that earlier connections abandoned.
//! - The router records its sessions in a **journal**. After a crash, the next proxy uses that to
//!   requeue undelivered pops, and to fence all other writes.
//! - In a sharded cluster, the router does all of this per shard, and a relay has a link to each
//!   shard it uses. The links work in parallel, and the relay puts their replies back in order.
//! - Under load, short reads and writes bypass their relays, and share the links of [`Pipelines`].
//!
//! These state machines have no sockets or clock, so they also run in the simulator. [`Proxy`]
//! drives them on a single thread.

#![deny(missing_docs, clippy::missing_errors_doc)]
#![forbid(unsafe_code)]

mod journal;
mod local_reads;
mod logins;
mod scripts;
mod sessions;
mod timing;

mod barriers;

mod router;

mod relay;

mod pipelines;

mod driver;

pub use driver::{Listener, Proxy, Settings, Shutdown, bind_port};
pub use journal::JournalMemory;
pub use pipelines::{ClientHandle, PipelineLimits, Pipelines, Sharing};
pub use relay::{Admission, Buffers, Drain, LinkEnd, Links, Relay};
pub use router::{Counts, Router, Woken};
pub use sessions::RelayId;
