//! The pool's per-server connection state.

use std::{collections::VecDeque, time::Duration};

use pontoon_resp::cluster::SlotRange;

use super::Endpoint;
use crate::{ClerkOptions, machine::ConnectionId};

#[derive(Debug)]
pub(super) struct Server<T> {
    /// The address and the member are those of the latest connection.
    pub(super) endpoint: Endpoint,
    pub(super) listing: Listing,
    /// Whether the latest connection reached another shard, or a server that is waiting for a
    /// split.
    pub(super) is_foreign: bool,
    pub(super) state: ServerState<T>,
    /// Number of failures since the last reply.
    pub(super) failures: u32,
    /// The reason for the latest failure, until a connection is ready.
    pub(super) failure: Option<String>,
    /// The error with which the server refuses this client.
    pub(super) refusal: Option<String>,
}

/// Why a server is in the pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Listing {
    /// The server is listed in the options. The pool never forgets it, because the advertised
    /// member addresses may be unreachable from this client.
    Given,
    Member,
    /// The server has left the cluster. The pool forgets it when its connection ends.
    Former,
}

#[derive(Debug)]
pub(super) enum ServerState<T> {
    /// The server gets no connection before this time.
    Down {
        until: Duration,
    },
    /// The server hasn't named its cluster yet.
    Connecting {
        connection: ConnectionId,
        timeout_at: Duration,
    },
    /// The server has named this cluster. The pool waits for the answers of the other servers.
    Identified {
        connection: ConnectionId,
        cluster: String,
        /// `None`: the server waits for a split.
        slots: Option<SlotRange>,
    },
    /// The server belongs to another shard. The connection ends when it has sent its map.
    Foreign {
        connection: ConnectionId,
        timeout_at: Duration,
    },
    Ready(Ready<T>),
}

#[derive(Debug)]
pub(super) struct Ready<T> {
    pub(super) connection: ConnectionId,
    /// Requests without a reply, oldest first.
    pub(super) pending: VecDeque<Pending<T>>,
    /// The time of the last byte sent or received.
    pub(super) heard_at: Duration,
    pub(super) is_silent: bool,
}

#[derive(Debug)]
pub(super) struct Pending<T> {
    pub(super) kind: RequestKind<T>,
    pub(super) sent_at: Duration,
}

/// A request of the pool's owner, or of the pool itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind<T> {
    Owners(T),
    Members,
    Shards,
}

impl<T: Copy> Server<T> {
    pub(super) fn new(name: String, listing: Listing) -> Server<T> {
        Server {
            endpoint: Endpoint { name, ..Endpoint::default() },
            listing,
            is_foreign: false,
            state: ServerState::Down { until: Duration::ZERO },
            failures: 0,
            failure: None,
            refusal: None,
        }
    }

    pub(super) fn connection(&self) -> Option<ConnectionId> {
        match self.state {
            ServerState::Down { .. } => None,
            ServerState::Connecting { connection, .. }
            | ServerState::Identified { connection, .. }
            | ServerState::Foreign { connection, .. }
            | ServerState::Ready(Ready { connection, .. }) => Some(connection),
        }
    }

    /// The requests of the pool's owner that have no reply, oldest first.
    pub(super) fn pending(&self) -> impl Iterator<Item = T> {
        self.pending_kinds().filter_map(|kind| match kind {
            RequestKind::Owners(id) => Some(id),
            RequestKind::Members | RequestKind::Shards => None,
        })
    }

    /// All requests that have no reply, oldest first.
    pub(super) fn pending_kinds(&self) -> impl Iterator<Item = RequestKind<T>> {
        let pending = if let ServerState::Ready(ready) = &self.state { Some(&ready.pending) } else { None };
        pending.into_iter().flatten().map(|pending| pending.kind)
    }

    pub(super) fn on_verified(&mut self, connection: ConnectionId, now: Duration) {
        let ready = Ready { connection, pending: VecDeque::new(), heard_at: now, is_silent: false };
        self.state = ServerState::Ready(ready);
        self.is_foreign = false;
        self.failure = None;
        self.refusal = None;
    }

    /// Records that bytes have passed, so the server is alive.
    pub(super) fn on_bytes(&mut self, now: Duration) {
        if let ServerState::Ready(ready) = &mut self.state {
            ready.is_silent = false;
            ready.heard_at = now;
        }
    }

    /// The time at which the server counts as silent, or loses its connection.
    pub(super) fn timeout_at(&self, options: &ClerkOptions) -> Option<Duration> {
        match &self.state {
            ServerState::Down { .. } | ServerState::Identified { .. } => None,
            ServerState::Connecting { timeout_at, .. } | ServerState::Foreign { timeout_at, .. } => {
                Some(*timeout_at)
            }
            ServerState::Ready(ready) => {
                let silent_since = ready.heard_at.max(ready.pending.front()?.sent_at);
                let limit = if ready.is_silent { options.silence_max } else { options.hedge_after };
                Some(silent_since + limit.min(options.silence_max))
            }
        }
    }
}
