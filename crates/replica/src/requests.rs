//! Writes that are waiting to be proposed, or for their outcome.
//!
//! A client's request waits as a [`Waiter`] in one of two places:
//!
//! - [`ServerSession`] has all commands for the log, strictly in order.
//! - [`Calls`] has the calls that open, keep alive and close sessions, and changes of the cluster's
//!   members and settings.
//!
//! [`Forwarded`] has the proposals of other members until this leader appends them.

mod calls;
mod forwarded;
mod payloads;
mod retry_timeout;
mod server_session;
mod waiter;

use crate::io::{Answer, Ticket};

pub(crate) use calls::Calls;
pub(crate) use forwarded::Forwarded;
pub(crate) use payloads::Payloads;
pub(crate) use retry_timeout::RetryTimeout;
pub(crate) use server_session::ServerSession;
pub(crate) use waiter::{GiveUp, Waiter};

pub(crate) type Answers = Vec<(Ticket, Answer)>;
