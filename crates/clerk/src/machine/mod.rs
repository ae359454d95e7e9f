//! The Clerk's logic as a sans-I/O state machine, with no sockets, no clock and only seeded
//! randomness.
//!
//! A driver passes each [`Input`] and the current time to [`ClerkMachine::step`], then performs the
//! actions returned by [`ClerkMachine::outputs`]. The Clerk's own driver uses real sockets, and the
//! simulator uses a simulated network.
//!
//! ```text
//!   Submit, Connected, Reply, Tick, ...     Connect, Send, Disconnect, Finish, Closed
//!           driver ─────────► step ──► outputs ─────────► driver
//! ```
//!
//! A call consists of one or more *attempts*, with at most one in flight per connection:
//!
//! - A write is assigned an id, `(sid, seq)`, on its first attempt and keeps it for all retries, so
//!   the servers execute it only once.
//! - All calls use the same preferred server until it fails. On each connection, replies arrive in
//!   request order.
//! - A silent server may be slow or dead. The machine keeps the connection open, sends the same
//!   requests to another server, and uses the first reply. It closes the connection only after
//!   [`silence_max`].
//! - An attempt ends with a result, as *not executed*, or as *unknown*, either because the server
//!   says so or because the connection was lost. After an unknown attempt, only a result can settle
//!   the call.
//! - A call also ends at its deadline or when its caller drops it. The write's `seq` is then given
//!   up: `ack` moves past it, which makes servers refuse late attempts. No new write is numbered
//!   until `ack` has moved, so an abandoned write never executes after a newer one.
//!
//! Each shard has its own session and its own [`Pool`], which discovers the members and verifies
//! their cluster id. A call goes to the shard that owns its first key, and moves to another shard
//! only if it certainly wasn't executed (see `calls/moved.rs`).
//!
//! [`silence_max`]: crate::ClerkOptions::silence_max

mod backoff;
mod calls;
mod disposition;
mod keys;
mod pool;
mod routing;
mod session;
mod shard;
mod wire_request;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pontoon_resp::{
    Reply,
    cluster::{ShardId, Slot},
};

use crate::ClerkError;

pub use disposition::Disposition;
pub use pool::{Endpoint, Event, Pool, SUPERSEDED};
pub use routing::ClerkMachine;
pub use wire_request::WireRequest;

/// Identifies a call. The driver chooses a new id for each call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// Identifies a connection. The machine chooses a new id for each connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

impl ConnectionId {
    /// Number of the lower bits, which count the connections of one pool.
    const NUMBER_BITS: u32 = 48;

    fn new(shard: ShardId, number: u64) -> ConnectionId {
        ConnectionId(u64::from(shard.0.number()) << ConnectionId::NUMBER_BITS | number)
    }

    /// Returns the shard whose [`Pool`] owns this connection.
    pub fn shard(self) -> ShardId {
        ShardId(Slot::new(self.0 >> ConnectionId::NUMBER_BITS).unwrap_or_default())
    }
}

/// A call's command name and arguments. Cloning is cheap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClerkRequest {
    /// A command that changes nothing. It needs no session, and can be retried freely.
    Read(Arc<[Bytes]>),
    /// A command to be executed exactly once.
    Write(Arc<[Bytes]>),
}

impl ClerkRequest {
    fn words(&self) -> &Arc<[Bytes]> {
        let (ClerkRequest::Read(words) | ClerkRequest::Write(words)) = self;
        words
    }
}

/// An event for [`ClerkMachine::step`].
#[derive(Debug)]
pub enum Input {
    /// Starts a call. [`Output::Finish`] reports the outcome no later than the deadline.
    Submit {
        /// A unique id for the call.
        call: CallId,
        /// The command. Scripts must be wrapped in a `BATCH`, because the machine assumes that
        /// every error reply comes from the server itself.
        request: ClerkRequest,
        /// An existing shard to send a keyless command to, or `None` to let the machine choose.
        shard: Option<ShardId>,
        /// When the call times out, on the clock passed to [`ClerkMachine::step`].
        deadline: Duration,
    },
    /// The caller no longer waits for this call. Unless the call has an outcome already, it ends as
    /// if its deadline had passed.
    Abandoned(CallId),
    /// The connection is open and authenticated. The string is the peer's IP address and port.
    Connected(ConnectionId, String),
    /// Part of a request or reply was transferred, which shows that the server is alive.
    Progress(ConnectionId),
    /// The server rejected the password or requires one. The string is its error.
    AuthFailed(ConnectionId, String),
    /// The connection has ended, or could not be opened, for this reason.
    Lost(ConnectionId, String),
    /// The connection's next reply.
    Reply(ConnectionId, Reply),
    /// The time that [`ClerkMachine::wake_at`] returned has come.
    Tick,
    /// Shuts the machine down. Once pending calls finish, it closes the sessions and emits
    /// [`Output::Closed`].
    Close,
}

impl Input {
    /// Returns the connection that the event refers to, if any.
    pub fn connection(&self) -> Option<ConnectionId> {
        match self {
            Input::Connected(connection, _)
            | Input::Progress(connection)
            | Input::AuthFailed(connection, _)
            | Input::Lost(connection, _)
            | Input::Reply(connection, _) => Some(*connection),
            Input::Submit { .. } | Input::Abandoned(_) | Input::Tick | Input::Close => None,
        }
    }
}

/// An action that the driver must perform.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Open a connection. Report it as `Connected`, `AuthFailed` or `Lost`.
    Connect {
        /// The id for all events of this connection.
        connection: ConnectionId,
        /// The server, as `host:port`.
        server: String,
    },
    /// Close the connection. The machine ignores the connection's later events.
    Disconnect(ConnectionId),
    /// Send a request, after all earlier ones on this connection.
    Send {
        /// An open connection.
        connection: ConnectionId,
        /// The request. Its reply is an [`Input::Reply`].
        request: WireRequest,
    },
    /// Report the outcome of a call.
    Finish {
        /// The id from [`Input::Submit`].
        call: CallId,
        /// The result of the call, or the reason why it has none.
        outcome: Result<Reply, ClerkError>,
    },
    /// The last output. The sessions have ended, or will expire.
    Closed,
}
