//! `pontoon proxy`: the Clerk for every language. The proxy runs next to an application, and looks
//! like one Redis that never fails.
//!
//! ```text
//!   client ──► Relay ── link ──► server 1 ◄── heartbeats, sessions ──┐
//!   client ──► Relay ── link ──►                                     │
//!                                server 2 ◄── heartbeats ────────────┼── Router
//!                                server 3 ◄── heartbeats ────────────┘
//! ```
//!
//! - The [`Router`] has a verified connection to each member. It chooses the **route**: the server
//!   that clients use. It also opens the sessions.
//! - Each client has a [`Relay`], with a connection of its own to that server: its **link**. So the
//!   server checks the client's permissions, queues its transactions, and waits for its data, as
//!   for any other client. The relay numbers the writes in a session.
//! - After any failure, a relay does the same: it opens a new link, restores the connection's state
//!   there, and sends the unanswered requests again. [`pontoon_connection::protocol`] has the
//!   messages for this.
//! - A request that stalls is retried on another server, and counts against the route. The router
//!   also keeps looking for a nearer server, to which the relays follow if that costs them nothing.
//! - A new connection waits for the writes that earlier ones have abandoned.
//! - With several shards, the router does all this for each one, and a relay has a link to each
//!   shard that it uses. They work at the same time, and the relay puts their replies in order.
//!
//! `Router` and `Relay` have no sockets and no clock, so the simulator runs them, too. [`Proxy`]
//! drives them on one thread.

#![deny(missing_docs, clippy::missing_errors_doc)]
#![forbid(unsafe_code)]

mod barriers;
mod driver;
mod logins;
mod relay;
mod router;
mod scripts;
mod sessions;
mod timing;

pub use driver::{Listener, Proxy, Settings, bind_port};
pub use relay::{Buffers, Drain, LinkEnd, Links, Relay};
pub use router::{Counts, Router, Woken};
pub use sessions::RelayId;
