//! The Clerk's decisions as a state machine: no sockets, no clock, no randomness except a seed.
//!
//! A driver calls [`ClerkMachine::step`] with each [`Input`], named for the event, and the time.
//! Then it performs the actions that [`ClerkMachine::outputs`] returns. The Clerk's own driver has
//! sockets, and the simulator has its own network.
//!
//! ```text
//!   Submit, Connected, Reply, Tick, ...     Connect, Send, Disconnect, Finish, Closed
//!           driver ─────────► step ──► outputs ─────────► driver
//! ```
//!
//! A call is sent in one or more *attempts*, each on another connection:
//!
//! - A write gets a place in the session's window, `(sid, seq)`, at its first attempt, and keeps
//!   this place for all later attempts. So servers execute the write once, however many attempts
//!   reach them.
//! - All calls use the same preferred server until it fails. On each connection, replies come in
//!   the order of the requests.
//! - A silent server may be slow or gone. The machine keeps its connection and sends the same
//!   requests to another server: the first reply counts. Only after [`silence_max`]
//!   does the machine close the connection.
//! - An attempt ends with a result, as *not executed*, or as *unknown* (because the server says so,
//!   or the connection was lost). After an unknown attempt, only a result settles the call.
//! - A call also ends at its deadline, or when its caller is gone. Then the write's seq is given
//!   up: `ack` moves past it, and servers refuse late attempts. Until `ack` has moved, no other
//!   write gets a seq. So servers never execute a given-up write after a newer one.
//!
//! All of this happens in one shard. Each shard has its own session, and its own [`Pool`], which
//! finds the members, and verifies each by the cluster's id. A call goes to the shard of its first
//! key, and changes shards only if the old one has certainly not executed it (`calls/moved.rs`).
//!
//! [`silence_max`]: crate::ClerkOptions::silence_max

mod backoff;
mod calls;
mod keys;
mod pool;
mod routing;
mod session;
mod shard;
mod verdict;
mod wire_request;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pontoon_resp::{
    Reply,
    cluster::{ShardId, Slot},
};

use crate::ClerkError;

pub use pool::{Endpoint, Event, Pool};
pub use routing::ClerkMachine;
pub use verdict::Verdict;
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

    /// The shard of the [`Pool`] that has this connection.
    pub fn shard(self) -> ShardId {
        ShardId(Slot::new(self.0 >> ConnectionId::NUMBER_BITS).unwrap_or_default())
    }
}

/// The command of a call, as words. Clones are cheap.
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
    /// A caller makes a call. [`Output::Finish`] reports the outcome, at the deadline at the
    /// latest.
    Submit {
        /// An id that no other call has.
        call: CallId,
        /// The command. A script must be inside a `BATCH`: the machine takes each error reply for
        /// the server's own.
        request: ClerkRequest,
        /// The shard for a command without keys, which must exist. `None`: the machine chooses.
        shard: Option<ShardId>,
        /// The latest time for the outcome, on the clock of [`ClerkMachine::step`].
        deadline: Duration,
    },
    /// The caller no longer waits for this call. Unless the call has an outcome already, it ends as
    /// if its deadline had passed.
    Abandoned(CallId),
    /// The connection is open and authenticated. It leads to this IP address and port.
    Connected(ConnectionId, String),
    /// A part of a request or reply has passed over the connection.
    Progress(ConnectionId),
    /// The server refuses the password, or requires one. This is its error.
    AuthFailed(ConnectionId, String),
    /// The connection has ended, or could not be opened, for this reason.
    Lost(ConnectionId, String),
    /// The connection's next reply.
    Reply(ConnectionId, Reply),
    /// The time that [`ClerkMachine::wake_at`] returned has come.
    Tick,
    /// No more calls follow. After the present calls, the sessions end, and [`Output::Closed`]
    /// follows.
    Close,
}

impl Input {
    /// The connection that the event is about.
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
