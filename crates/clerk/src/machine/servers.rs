//! The servers and the connections to them. Some servers are given by the options, and some are
//! [learned](super::members).

use std::{collections::VecDeque, time::Duration};

use super::{CallId, ConnectionId};
use crate::ClerkOptions;

/// A server that the Clerk has reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// `host:port`, as in [`ClerkOptions::servers`] or in the list of members.
    pub name: String,
    /// The IP address and port that the name has led to.
    pub address: String,
}

#[derive(Debug)]
pub(super) struct Servers {
    /// The servers in the options, then those learned from the cluster.
    pub(super) servers: Vec<Server>,
    /// Number of servers in the options.
    pub(super) given: usize,
    /// The highest member id in all replies to `PONTOON MEMBERS` so far.
    pub(super) newest_member: i64,
    /// Whether the last attempt to connect to a learned server was successful. If not, the
    /// addresses may be reachable only from other members.
    learned_are_reachable: bool,
    /// Index of the server that gets new requests, until it fails.
    preferred: usize,
    next_connection: u64,
    hedge_after: Duration,
    silence_max: Duration,
}

#[derive(Debug)]
pub(super) struct Server {
    pub(super) address: String,
    /// The IP address and port of the latest connection. (`address` may have a host name instead.)
    pub(super) ip_address: String,
    /// Whether the server is in the options or in the list of members. If not, the Clerk uses the
    /// server until its connection ends.
    pub(super) is_listed: bool,
    state: State,
    /// Failures since the last reply.
    failures: u32,
    /// The time of the last byte sent or received, or of the start of the connection.
    heard_at: Duration,
    timer: Option<Duration>,
    password_error: Option<String>,
}

#[derive(Debug)]
enum State {
    Disconnected,
    Connecting {
        connection: ConnectionId,
        timeout_at: Duration,
    },
    Connected {
        connection: ConnectionId,
        /// Requests without a reply, oldest first.
        pending: VecDeque<PendingRequest>,
        /// Whether the server owes replies, and no bytes have passed for `hedge_after`. If so, it
        /// gets no new requests, and its pending requests also go to other servers.
        silent: bool,
    },
    /// The connection failed. Other servers are preferred until this moment.
    Pausing {
        until: Duration,
    },
}

#[derive(Debug)]
pub(super) struct PendingRequest {
    pub(super) id: RequestId,
    pub(super) sent_at: Duration,
}

/// Identifies a request on a connection. A number is the id of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestId {
    Call(CallId),
    OpenSession,
    KeepAlive(u64),
    CloseSession(u64),
    Members,
}

pub(super) enum Timeout {
    /// Close the connection, for this reason.
    GiveUp(ConnectionId, &'static str),
    /// Send the pending requests to another server, too.
    Hedge,
}

/// The destination of the next request.
pub(super) enum Choice {
    Use { server: usize, connection: ConnectionId },
    Connect(usize),
    Wait,
}

impl Servers {
    pub(super) fn new(options: &ClerkOptions, seed: u64) -> Servers {
        Servers {
            servers: options.servers.iter().cloned().map(Server::new).collect(),
            given: options.servers.len(),
            newest_member: 0,
            learned_are_reachable: false,
            // Clerks start with different servers, which spreads the load.
            preferred: (seed % options.servers.len() as u64) as usize,
            next_connection: 1,
            hedge_after: options.hedge_after,
            silence_max: options.silence_max,
        }
    }

    /// Chooses the preferred server, or the next one that isn't pausing or silent.
    ///
    /// No request waits for a connection to a learned server that may be unreachable. The Clerk
    /// tries one such server at a time, and connects to a given server meanwhile.
    pub(super) fn choose(&mut self, now: Duration) -> Choice {
        for step in 0..self.servers.len() {
            let server = (self.preferred + step) % self.servers.len();
            let is_doubtful = server >= self.given && !self.learned_are_reachable;
            let choice = match self.servers[server].state {
                State::Connected { silent: true, .. } => continue,
                State::Connected { connection, .. } => Choice::Use { server, connection },
                _ if self.servers[server].is_vacant() => continue,
                State::Pausing { until } if until > now => continue,
                _ if is_doubtful && self.is_connecting_to_learned() => continue,
                _ if is_doubtful => return Choice::Connect(server),
                State::Connecting { .. } => Choice::Wait,
                State::Disconnected | State::Pausing { .. } => Choice::Connect(server),
            };
            self.preferred = server;
            return choice;
        }
        Choice::Wait
    }

    fn is_connecting_to_learned(&self) -> bool {
        self.servers[self.given..].iter().any(|server| matches!(server.state, State::Connecting { .. }))
    }

    pub(super) fn prefer(&mut self, address: &str) {
        let found = self.servers.iter().position(|server| server.address == address);
        self.preferred = found.unwrap_or(self.preferred);
    }

    /// Prefers the next server if this one was preferred.
    pub(super) fn avoid(&mut self, server: usize) {
        if self.preferred == server {
            self.preferred = (server + 1) % self.servers.len();
        }
    }

    pub(super) fn start_connecting(&mut self, server: usize, timeout_at: Duration) -> ConnectionId {
        let connection = ConnectionId(self.next_connection);
        self.next_connection += 1;
        self.servers[server].state = State::Connecting { connection, timeout_at };
        connection
    }

    pub(super) fn on_connected(&mut self, connection: ConnectionId, ip_address: String, now: Duration) {
        let Some(server) = self.server_of(connection) else { return };
        self.learned_are_reachable |= server >= self.given;
        // The preferred server may be a given server that doesn't accept connections.
        if !matches!(self.servers[self.preferred].state, State::Connected { silent: false, .. }) {
            self.preferred = server;
        }
        let server = &mut self.servers[server];
        server.state = State::Connected { connection, pending: VecDeque::new(), silent: false };
        server.ip_address = ip_address;
        server.heard_at = now;
        server.password_error = None;
    }

    /// Returns the connection's server, unless the connection was given up.
    pub(super) fn server_of(&self, connection: ConnectionId) -> Option<usize> {
        self.servers.iter().position(|server| match server.state {
            State::Connecting { connection: own, .. } | State::Connected { connection: own, .. } => {
                own == connection
            }
            State::Disconnected | State::Pausing { .. } => false,
        })
    }

    pub(super) fn add_pending(&mut self, server: usize, id: RequestId, now: Duration) {
        let State::Connected { pending, .. } = &mut self.servers[server].state else {
            unreachable!("requests are sent on open connections")
        };
        pending.push_back(PendingRequest { id, sent_at: now });
    }

    /// Records that bytes have passed, so the server is alive.
    pub(super) fn on_progress(&mut self, server: usize, now: Duration) {
        let server = &mut self.servers[server];
        if let State::Connected { silent, .. } = &mut server.state {
            *silent = false;
            server.heard_at = now;
        }
    }

    /// Returns the request to which the next reply belongs, or `None` if no request is pending.
    pub(super) fn take_pending(&mut self, server: usize, now: Duration) -> Option<PendingRequest> {
        let server = &mut self.servers[server];
        let State::Connected { pending, silent, .. } = &mut server.state else { return None };
        let request = pending.pop_front()?;
        *silent = false;
        server.failures = 0;
        server.heard_at = now;
        Some(request)
    }

    pub(super) fn owes(&self, server: usize, id: RequestId) -> bool {
        self.servers[server].pending().any(|pending| pending == id)
    }

    pub(super) fn any_owes(&self, id: RequestId) -> bool {
        (0..self.servers.len()).any(|server| self.owes(server, id))
    }

    pub(super) fn all_silent(&self) -> bool {
        let is_silent = |server: &Server| matches!(server.state, State::Connected { silent: true, .. });
        self.servers.iter().all(|server| is_silent(server) || server.is_vacant())
    }

    pub(super) fn mark_silent(&mut self, server: usize) -> Vec<RequestId> {
        self.avoid(server);
        let server = &mut self.servers[server];
        if let State::Connected { silent, .. } = &mut server.state {
            *silent = true;
        }
        server.pending().collect()
    }

    /// Records that the server refuses our password. If all given servers have refused it, returns
    /// true and forgets their errors, so that the next call asks all servers again.
    pub(super) fn refuse_password(&mut self, server: usize, error: &str) -> bool {
        self.avoid(server);
        self.servers[server].password_error = Some(error.to_string());
        // Learned servers may be unreachable, and then never say anything.
        let all = self.servers[..self.given].iter().all(|server| server.password_error.is_some());
        if all {
            self.servers.iter_mut().for_each(|server| server.password_error = None);
        }
        all
    }

    pub(super) fn password_error(&self) -> Option<&String> {
        self.servers.iter().find_map(|server| server.password_error.as_ref())
    }

    pub(super) fn address(&self, server: usize) -> &str {
        &self.servers[server].address
    }

    pub(super) fn failures(&self, server: usize) -> u32 {
        self.servers[server].failures
    }

    /// Gives up the connection, and returns its pending requests.
    pub(super) fn on_failure(&mut self, server: usize, until: Duration) -> VecDeque<PendingRequest> {
        self.avoid(server);
        let is_learned = server >= self.given;
        let server = &mut self.servers[server];
        server.failures = server.failures.saturating_add(1);
        match std::mem::replace(&mut server.state, State::Pausing { until }) {
            State::Connected { pending, .. } => pending,
            _ => {
                self.learned_are_reachable &= !is_learned;
                VecDeque::new()
            }
        }
    }

    pub(super) fn timeout(&self, server: usize, now: Duration) -> Option<Timeout> {
        let server = &self.servers[server];
        if self.next_timeout(server)? > now {
            return None;
        }
        match &server.state {
            State::Connecting { connection, .. } => {
                Some(Timeout::GiveUp(*connection, "it did not accept the connection in time"))
            }
            State::Connected { connection, .. } if server.silent_since()? + self.silence_max <= now => {
                Some(Timeout::GiveUp(*connection, "it owes replies and has been silent for too long"))
            }
            State::Connected { .. } => Some(Timeout::Hedge),
            State::Disconnected | State::Pausing { .. } => None,
        }
    }

    pub(super) fn on_timer(&mut self, server: usize) {
        self.servers[server].timer = None;
    }

    /// Sets the server's timer, unless an earlier one is set. Returns the old and the new time.
    pub(super) fn arm_timer(&mut self, server: usize, now: Duration) -> (Option<Duration>, Option<Duration>) {
        // A pause that is over needs no timer: `choose` looks at the clock.
        let next = self.next_timeout(&self.servers[server]).filter(|&next| next > now);
        let server = &mut self.servers[server];
        let old = server.timer;
        // A timer that fires too early costs little. Postponing the timer with each reply would
        // cost more.
        if let Some(next) = next
            && old.is_none_or(|timer| timer > next)
        {
            server.timer = Some(next);
        }
        (old, server.timer)
    }

    fn next_timeout(&self, server: &Server) -> Option<Duration> {
        match server.state {
            State::Disconnected => None,
            State::Connecting { timeout_at, .. } => Some(timeout_at),
            State::Pausing { until } => Some(until),
            State::Connected { silent: true, .. } => Some(server.silent_since()? + self.silence_max),
            State::Connected { .. } => Some(server.silent_since()? + self.hedge_after.min(self.silence_max)),
        }
    }
}

impl Server {
    pub(super) fn new(address: String) -> Server {
        Server {
            address,
            ip_address: String::new(),
            is_listed: true,
            state: State::Disconnected,
            failures: 0,
            heard_at: Duration::ZERO,
            timer: None,
            password_error: None,
        }
    }

    /// Whether another server can take this server's place in the list.
    pub(super) fn is_vacant(&self) -> bool {
        !self.is_listed && matches!(self.state, State::Disconnected | State::Pausing { .. })
    }

    /// Puts another server in this server's place. The timer stays, because the machine's list of
    /// timers contains it.
    pub(super) fn replace(&mut self, address: String) {
        *self = Server { timer: self.timer, ..Server::new(address) };
    }

    fn pending(&self) -> impl Iterator<Item = RequestId> {
        let pending = if let State::Connected { pending, .. } = &self.state { Some(pending) } else { None };
        pending.into_iter().flatten().map(|request| request.id)
    }

    /// Returns the start of the server's present silence: since then, it has owed replies, and no
    /// bytes have passed.
    fn silent_since(&self) -> Option<Duration> {
        let State::Connected { pending, .. } = &self.state else { return None };
        pending.front().map(|first| self.heard_at.max(first.sent_at))
    }
}
