//! The connection pool, which keeps a verified connection to each server in one shard.
//!
//! - The pool connects to all servers in parallel, so a dead address doesn't delay the others.
//! - A connection is *ready* once the server has confirmed the pinned cluster id ([`identity`]).
//! - The pool never goes back to an earlier generation of its shard, from before a recovery.
//! - The pool discovers [`members`] that aren't listed in its options.
//! - The configured servers may belong to any of the cluster's [`shards`].
//! - A server is *silent* if replies are outstanding and no data has moved for
//!   [`ClerkOptions::hedge_after`]. Its connection is closed after [`ClerkOptions::silence_max`].

mod identity;
mod members;
mod server;
mod shards;
mod visits;

use std::{collections::VecDeque, time::Duration};

use pontoon_resp::{
    Reply,
    cluster::{ShardId, Shards},
};

pub use self::identity::SUPERSEDED;
use self::{
    identity::{Identity, Witness},
    members::MemberList,
    server::{Listing, Pending, Ready, RequestKind, Server, ServerState},
    visits::Visits,
};
use super::{ConnectionId, Disposition, Input, Output, WireRequest, backoff::Backoff};
use crate::ClerkOptions;

/// A server that belongs to the pool's shard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Endpoint {
    /// `host:port`, as in [`ClerkOptions::servers`] or in the list of members.
    pub name: String,
    /// The IP address and port that the name resolved to.
    pub address: String,
    /// The server's id in its shard. Several names may lead to the same member.
    pub member: u64,
    /// The [generation](pontoon_resp::Identity::generation) of the server's shard.
    pub generation: u64,
}

/// An event that the owner of a [`Pool`] must handle. `T` identifies the owner's requests.
#[derive(Debug)]
pub enum Event<T> {
    /// A reply has arrived.
    Reply {
        /// The connection that the request was sent on.
        connection: ConnectionId,
        /// The id from [`Pool::send`].
        request: T,
        /// The time of [`Pool::send`].
        sent_at: Duration,
        /// The reply.
        value: Reply,
    },
    /// A server has sent a RESP3 push with these elements.
    Push(ConnectionId, Vec<Reply>),
    /// The server handling these requests has gone silent, although it may still reply.
    Silent(Vec<T>),
    /// A connection has ended, or couldn't be opened, for this reason. The outcomes of these
    /// requests are unknown.
    Lost(Vec<T>, String),
    /// Every configured server has refused this client. The string is the last error.
    Refused(String),
    /// A server returned its shard map, or an error. Pass the map to [`Pool::learn`] on every pool.
    Shards(Result<Shards, String>),
}

/// A sans-I/O connection pool for one shard, used by both the Clerk and the proxy.
///
/// Pass each [`Input`] to [`step`](Pool::step), handle the [events](Pool::next_event), and perform
/// the [`outputs`](Pool::outputs). The pool opens connections only in [`maintain`](Pool::maintain).
#[derive(Debug)]
pub struct Pool<T> {
    options: ClerkOptions,
    shard: ShardId,
    seed: u64,
    now: Duration,
    backoff: Backoff,
    /// The preferred server comes first.
    servers: Vec<Server<T>>,
    identity: Identity,
    /// The latest generation of the shard that any server has reported.
    generation: u64,
    witness: Witness,
    members: MemberList,
    visits: Visits,
    /// When to next request the shard map, or `None` if nothing suggests a split.
    ask_for_shards_at: Option<Duration>,
    next_connection: u64,
    events: VecDeque<Event<T>>,
    outputs: Vec<Output>,
}

impl<T: Copy + PartialEq> Pool<T> {
    /// Creates an unconnected pool for shard 0. The seed determines the backoff jitter and the
    /// order of the servers, which spreads the load.
    pub fn new(options: ClerkOptions, seed: u64) -> Pool<T> {
        let given = shuffled(options.servers.clone(), seed);
        Pool {
            shard: ShardId::default(),
            seed,
            now: Duration::ZERO,
            backoff: Backoff::new(!seed),
            servers: given.into_iter().map(|name| Server::new(name, Listing::Given)).collect(),
            identity: options.cluster_id.clone().map_or(Identity::Unknown, Identity::Pinned),
            generation: 0,
            witness: Witness::default(),
            members: MemberList::default(),
            visits: Visits::default(),
            ask_for_shards_at: None,
            next_connection: 1,
            events: VecDeque::new(),
            outputs: Vec::new(),
            options,
        }
    }

    /// Processes a connection event and any expired timeouts. Other inputs are treated as ticks.
    pub fn step(&mut self, now: Duration, input: Input) {
        self.now = self.now.max(now);
        self.step_visit(&input);
        match input {
            Input::Connected(connection, address) if let Some(at) = self.position(connection) => {
                self.servers[at].endpoint.address = address;
                self.outputs.push(Output::Send { connection, request: WireRequest::Identify });
            }
            Input::Progress(connection) if let Some(at) = self.position(connection) => {
                self.servers[at].on_bytes(self.now);
            }
            Input::AuthFailed(connection, error) => self.on_auth_failed(connection, error),
            Input::Lost(connection, reason) if let Some(at) = self.position(connection) => {
                self.on_failure(at, reason);
            }
            Input::Reply(connection, value) if let Some(at) = self.position(connection) => {
                self.on_reply(at, connection, value);
            }
            _ => {}
        }
        let is_due =
            |server: &Server<T>, options: &_, now| server.timeout_at(options).is_some_and(|at| at <= now);
        while let Some(at) = self.servers.iter().position(|server| is_due(server, &self.options, self.now)) {
            self.on_timeout(at);
        }
        self.pin();
    }

    /// Connects to every server that is disconnected and not backing off, and refreshes the member
    /// list and shard map when due.
    pub fn maintain(&mut self) {
        if !self.may_connect() {
            return;
        }
        let is_served = self.usable().next().is_some();
        for server in self.servers.iter_mut().filter(|server| !(server.is_foreign && is_served)) {
            if matches!(server.state, ServerState::Down { until } if until <= self.now) {
                let connection = ConnectionId::new(self.shard, self.next_connection);
                self.next_connection += 1;
                let timeout_at = self.now + self.options.connect_timeout;
                server.state = ServerState::Connecting { connection, timeout_at };
                self.outputs.push(Output::Connect { connection, server: server.endpoint.name.clone() });
            }
        }
        self.ask_for_members();
        self.send_shards_request();
    }

    /// The connections that are ready and not silent, the preferred one first.
    pub fn usable(&self) -> impl Iterator<Item = (ConnectionId, &Endpoint)> {
        self.own_servers().filter_map(|server| match &server.state {
            ServerState::Ready(ready) if !ready.is_silent => Some((ready.connection, &server.endpoint)),
            _ => None,
        })
    }

    /// Whether a connection is ready, even if its server is silent.
    pub fn is_ready(&self, connection: ConnectionId) -> bool {
        self.position(connection).is_some_and(|at| matches!(self.servers[at].state, ServerState::Ready(_)))
    }

    /// Whether all servers are silent.
    pub fn is_silent(&self) -> bool {
        self.own_servers()
            .all(|server| matches!(server.state, ServerState::Ready(Ready { is_silent: true, .. })))
    }

    /// Sends a request. Its `id` is returned in an [`Event`].
    ///
    /// # Panics
    ///
    /// Panics if the connection isn't ready.
    pub fn send(&mut self, connection: ConnectionId, id: T, request: WireRequest) {
        self.transmit(connection, RequestKind::Owners(id), request);
    }

    /// Whether request `id` is outstanding on `connection`, or on any connection if that is `None`.
    pub fn awaits(&self, connection: Option<ConnectionId>, id: T) -> bool {
        let is_meant = |server: &&Server<T>| connection.is_none() || server.connection() == connection;
        self.servers.iter().filter(is_meant).any(|server| server.pending().any(|pending| pending == id))
    }

    /// Moves this connection's server to the end of the preference order.
    pub fn avoid(&mut self, connection: ConnectionId) {
        if let Some(at) = self.position(connection) {
            self.servers[at..].rotate_left(1);
        }
    }

    /// Records that the server of a connection refuses the password.
    pub(crate) fn on_password_refused(&mut self, connection: ConnectionId, error: String) {
        if let Some(at) = self.position(connection) {
            self.on_refusal(at, error);
            self.avoid(connection);
        }
    }

    /// Returns the error from a server that has refused this client, if any.
    pub fn refusal(&self) -> Option<&str> {
        self.servers.iter().find_map(|server| server.refusal.as_deref())
    }

    /// The name of each server that isn't usable, with the reason.
    pub fn failures(&self) -> impl Iterator<Item = (&str, &str)> {
        self.own_servers().filter_map(|server| {
            let reason = match &server.state {
                ServerState::Ready(ready) => ready.is_silent.then_some("the server is not responding")?,
                _ => server.failure.as_deref()?,
            };
            Some((&*server.endpoint.name, reason))
        })
    }

    /// Takes the oldest event.
    pub fn next_event(&mut self) -> Option<Event<T>> {
        self.events.pop_front()
    }

    /// Queues an output on behalf of the pool's owner, so that the driver sees all outputs in
    /// order.
    pub fn push_output(&mut self, output: Output) {
        self.outputs.push(output);
    }

    /// Returns the actions since the last call.
    pub fn outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Returns when the next timeout or backoff expires, or `None` if there is none.
    pub fn wake_at(&self) -> Option<Duration> {
        let wake_at = |server: &Server<T>| match server.state {
            ServerState::Down { until } => (until > self.now).then_some(until),
            _ => server.timeout_at(&self.options),
        };
        self.servers.iter().filter_map(wake_at).min()
    }

    /// All servers except those that are known to serve no data of this shard.
    fn own_servers(&self) -> impl Iterator<Item = &Server<T>> {
        self.servers.iter().filter(|server| !server.is_foreign)
    }

    /// Finds the server of a connection, unless the connection was given up.
    fn position(&self, connection: ConnectionId) -> Option<usize> {
        self.servers.iter().position(|server| server.connection() == Some(connection))
    }

    fn transmit(&mut self, connection: ConnectionId, kind: RequestKind<T>, request: WireRequest) {
        let state = self.position(connection).map(|at| &mut self.servers[at].state);
        let Some(ServerState::Ready(ready)) = state else {
            panic!("connection {} isn't ready", connection.0)
        };
        ready.pending.push_back(Pending { kind, sent_at: self.now });
        self.outputs.push(Output::Send { connection, request });
    }

    fn on_reply(&mut self, at: usize, connection: ConnectionId, value: Reply) {
        let server = &mut self.servers[at];
        server.on_bytes(self.now);
        let pending = match &mut server.state {
            ServerState::Connecting { .. } => return self.on_identity(at, connection, value),
            ServerState::Foreign { .. } => return self.on_foreign_shards(at, value),
            ServerState::Ready(_) if let Reply::Push(elements) = value => {
                return self.events.push_back(Event::Push(connection, elements));
            }
            ServerState::Ready(ready) => ready.pending.pop_front(),
            ServerState::Identified { .. } | ServerState::Down { .. } => None,
        };
        match pending {
            Some(Pending { kind: RequestKind::Owners(request), sent_at }) => {
                server.failures = 0;
                self.events.push_back(Event::Reply { connection, request, sent_at, value });
            }
            Some(Pending { kind: RequestKind::Members, .. }) => self.on_members(&value),
            Some(Pending { kind: RequestKind::Shards, .. }) => self.on_shards(value),
            None => self.disconnect(at, "the server sent an unsolicited reply".to_string()),
        }
    }

    fn on_auth_failed(&mut self, connection: ConnectionId, error: String) {
        let Some(at) = self.position(connection) else { return };
        // Other errors, for example of a full server, say nothing about the password.
        if let Disposition::AuthFailed(_) | Disposition::Rejected(_) =
            Disposition::of(Reply::Error(error.clone().into()))
        {
            self.on_refusal(at, error.clone());
        }
        self.on_failure(at, error);
    }

    /// Reports a refusal once every configured server has refused. If only some reject the
    /// password, an operator may be rotating it. Discovered servers are ignored, because they may
    /// be unreachable.
    fn on_refusal(&mut self, at: usize, error: String) {
        self.servers[at].refusal = Some(error.clone());
        if self.servers.iter().all(|server| server.refusal.is_some() || server.listing != Listing::Given) {
            // The next call asks all servers again.
            for server in &mut self.servers {
                server.refusal = None;
            }
            self.events.push_back(Event::Refused(error));
        }
    }

    fn on_timeout(&mut self, at: usize) {
        let server = &mut self.servers[at];
        match &mut server.state {
            ServerState::Ready(ready) if !ready.is_silent => {
                ready.is_silent = true;
                self.events.push_back(Event::Silent(server.pending().collect()));
                self.servers[at..].rotate_left(1);
            }
            ServerState::Ready(_) => self.disconnect(at, "the server stopped responding".to_string()),
            _ => self.disconnect(at, "connection attempt timed out".to_string()),
        }
    }

    fn disconnect(&mut self, at: usize, reason: String) {
        self.outputs.extend(self.servers[at].connection().map(Output::Disconnect));
        self.on_failure(at, reason);
    }

    /// Gives up a server's connection, and prefers all other servers.
    fn on_failure(&mut self, at: usize, reason: String) {
        let mut server = self.servers.remove(at);
        let pending = server.pending().collect();
        if !server.is_foreign {
            self.events.push_back(Event::Lost(pending, format!("{}: {reason}", server.endpoint.name)));
        }
        if matches!(server.state, ServerState::Ready(_)) {
            self.members.ask_again(self.now);
        }
        server.state =
            ServerState::Down { until: self.now + self.backoff.pause(&self.options, server.failures) };
        server.failures = server.failures.saturating_add(1);
        server.failure = Some(reason);
        if server.listing != Listing::Former {
            self.servers.push(server);
        }
    }
}

/// Puts names into an order that depends on the seed. The seed 0 changes nothing.
fn shuffled(mut names: Vec<String>, mut seed: u64) -> Vec<String> {
    for at in 0..names.len() {
        let choices = (names.len() - at) as u64;
        names.swap(at, at + (seed % choices) as usize);
        seed /= choices;
    }
    names
}
