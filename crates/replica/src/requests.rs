//! Writes that are waiting to be proposed, or for their outcome.
//!
//! A client's request waits as a [`Waiter`], in the session in which it's proposed:
//!
//! - [`ServerSession`] has the writes of plain Redis clients, strictly in order.
//! - [`ClientSessions`] has `ONCE` requests, calls that open, keep alive and close sessions, and
//!   changes of the cluster's members and settings.
//!
//! [`Forwarded`] has the proposals of other members until this leader appends them.

mod client_sessions;
mod forwarded;
mod payloads;
mod retry_timeout;
mod server_session;
mod waiter;

use crate::io::{Answer, Ticket};

pub(crate) use client_sessions::ClientSessions;
pub(crate) use forwarded::Forwarded;
pub(crate) use payloads::Payloads;
pub(crate) use retry_timeout::RetryTimeout;
pub(crate) use server_session::ServerSession;
pub(crate) use waiter::{GiveUp, Waiter};

pub(crate) type Answers = Vec<(Ticket, Answer)>;
