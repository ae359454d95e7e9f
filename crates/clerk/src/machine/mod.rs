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
//!   requests to another server: the first reply counts. Only after [`ClerkOptions::silence_max`]
//!   does the machine close the connection.
//! - An attempt ends with a result, as *not executed*, or as *unknown* (because the server says so,
//!   or the connection was lost). After an unknown attempt, only a result settles the call.
//! - A call also ends at its deadline, or when its caller is gone. Then the write's seq is given
//!   up: `ack` moves past it, and servers refuse late attempts. Until `ack` has moved, no other
//!   write gets a seq. So servers never execute a given-up write after a newer one.
//! - On each new connection, the machine asks for the members of the cluster. So it finds servers
//!   that [`ClerkOptions::servers`] doesn't name.

mod backoff;
mod calls;
mod members;
mod servers;
mod session;
mod verdict;
mod wire_request;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use pontoon_resp::Value;

use crate::{ClerkError, ClerkOptions};
use backoff::Backoff;
use calls::{Call, Queues};
use servers::{Choice, RequestId, Servers, Timeout};
use session::Session;

pub use servers::Endpoint;
pub use verdict::Verdict;
pub use wire_request::WireRequest;

/// Identifies a call. The driver chooses a new id for each call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// Identifies a connection. The machine chooses a new id for each connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// The command of a call, as words. Clones are cheap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// A command that changes nothing. It needs no session, and can be repeated freely.
    Read(Arc<[Bytes]>),
    /// A command to be executed exactly once.
    Write(Arc<[Bytes]>),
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
        request: Request,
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
    Reply(ConnectionId, Value),
    /// The time that [`ClerkMachine::wake_at`] returned has come.
    Tick,
    /// No more calls follow. After the present calls, the session ends, and [`Output::Closed`]
    /// follows.
    Close,
}

/// An action that the driver must perform.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Open a connection. Report it as `Connected`, `AuthFailed` or `Lost`.
    Connect {
        /// The id for all events of this connection.
        connection: ConnectionId,
        /// The server's number, for [`ClerkMachine::address`]. The servers in
        /// [`ClerkOptions::servers`] have the first numbers.
        server: usize,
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
        outcome: Result<Value, ClerkError>,
    },
    /// The last output. The session has ended, or will expire.
    Closed,
}

/// The state machine of a Clerk. See the [module](self).
///
/// After each [`step`](ClerkMachine::step), perform the [`outputs`](ClerkMachine::outputs), and
/// step again at [`wake_at`](ClerkMachine::wake_at) if nothing happens earlier.
#[derive(Debug)]
pub struct ClerkMachine {
    options: ClerkOptions,
    now: Duration,
    backoff: Backoff,
    servers: Servers,
    session: Session,
    calls: BTreeMap<CallId, Call>,
    queues: Queues,
    /// Number of calls without an outcome that have been sent in their present session.
    active: usize,
    timers: BTreeSet<(Duration, Timer)>,
    phase: Phase,
    last_error: Option<String>,
    outputs: Vec<Output>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Serving,
    Closing,
    Closed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Deadline(CallId),
    Retry(CallId),
    Server(usize),
    OpenSession,
    KeepAlive,
}

enum Next {
    Retry(CallId),
    Read(CallId),
    Write(CallId),
    OpenSession,
    KeepAlive(u64),
    CloseSession(u64),
}

impl ClerkMachine {
    /// Creates a machine without connections. The seed determines the first server and the exact
    /// length of pauses.
    ///
    /// # Panics
    ///
    /// There is no server, or `inflight_max` is 0.
    pub fn new(options: ClerkOptions, seed: u64) -> ClerkMachine {
        assert!(!options.servers.is_empty(), "a clerk has at least one server");
        assert!(options.inflight_max > 0, "a clerk has room for at least one call");
        ClerkMachine {
            now: Duration::ZERO,
            backoff: Backoff::new(seed),
            servers: Servers::new(&options, seed),
            session: Session::None,
            calls: BTreeMap::new(),
            queues: Queues::default(),
            active: 0,
            timers: BTreeSet::new(),
            phase: Phase::Serving,
            last_error: None,
            outputs: Vec::new(),
            options,
        }
    }

    /// Processes an event. `now` is the time since any fixed moment.
    pub fn step(&mut self, now: Duration, input: Input) {
        self.now = self.now.max(now);
        let mut new_connection = None;
        match input {
            Input::Submit { call, request, deadline } => self.submit(call, request, deadline),
            Input::Abandoned(call) => self.on_abandoned(call),
            Input::Connected(connection, address) => {
                self.servers.on_connected(connection, address, self.now);
                new_connection = Some(connection);
            }
            Input::Progress(connection) => self.on_progress(connection),
            Input::AuthFailed(connection, error) => self.on_auth_failed(connection, &error),
            Input::Lost(connection, reason) => self.on_lost(connection, &reason),
            Input::Reply(connection, value) => self.on_reply(connection, value),
            Input::Tick => {}
            Input::Close if self.phase == Phase::Serving => self.phase = Phase::Closing,
            Input::Close => {}
        }
        self.fire_timers();
        self.send_requests();
        // Calls that waited for the connection go first.
        if let Some(connection) = new_connection {
            self.ask_for_members(connection);
        }
        self.close_if_done();
        self.check();
    }

    /// Returns the actions that follow from all steps since the last call.
    pub fn outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Returns the address of the server in an [`Output::Connect`]. Call this before the next step,
    /// because another server may get the same number.
    pub fn address(&self, server: usize) -> &str {
        self.servers.address(server)
    }

    /// Sends new requests to the server with this [name](Endpoint::name) first, unless it's silent
    /// or has just failed.
    pub fn prefer(&mut self, name: &str) {
        self.servers.prefer(name);
    }

    /// Returns the server at the other end of a connection, unless the connection was given up.
    pub fn endpoint(&self, connection: ConnectionId) -> Option<Endpoint> {
        let server = &self.servers.servers[self.servers.server_of(connection)?];
        Some(Endpoint { name: server.address.clone(), address: server.ip_address.clone() })
    }

    /// Returns the time of the next [`Input::Tick`], unless another event comes first. Every step
    /// may change this time.
    pub fn wake_at(&self) -> Option<Duration> {
        self.timers.first().map(|&(at, _)| at)
    }

    fn fire_timers(&mut self) {
        while let Some((_, timer)) = self.timers.first().copied().filter(|&(at, _)| at <= self.now) {
            self.timers.pop_first();
            match timer {
                Timer::Deadline(call) => self.on_deadline(call),
                Timer::Retry(call) => self.on_retry_due(call),
                Timer::Server(server) => self.on_server_timer(server),
                // `send_requests` opens the session.
                Timer::OpenSession => {}
                Timer::KeepAlive => self.arm_keepalive(),
            }
        }
    }

    fn send_requests(&mut self) {
        while let Some(next) = self.next() {
            match self.servers.choose(self.now) {
                Choice::Use { server, connection } => self.send(server, connection, next),
                Choice::Connect(server) => {
                    let timeout_at = self.now + self.options.connect_timeout;
                    let connection = self.servers.start_connecting(server, timeout_at);
                    self.outputs.push(Output::Connect { connection, server });
                    self.arm_server_timer(server);
                }
                Choice::Wait => return,
            }
        }
    }

    fn next(&mut self) -> Option<Next> {
        if let Some(call) = self.queues.retry(&self.calls) {
            return Some(Next::Retry(call));
        }
        let has_room = self.active < self.options.inflight_max;
        let (read, write) = (self.queues.read(&self.calls), self.queues.write(&self.calls));
        // An older write goes first. Otherwise, an unbroken stream of reads would hold it up.
        let write_is_next = write.is_some_and(|write| read.is_none_or(|read| write < read))
            && matches!(&self.session, Session::Open(open) if open.has_room(self.options.inflight_max));
        if has_room && let Some(call) = read.filter(|_| !write_is_next) {
            return Some(Next::Read(call));
        }
        if let Some(call) = write {
            match &self.session {
                Session::None => return Some(Next::OpenSession),
                Session::Opening(opening) if opening.is_due(self.now) => return Some(Next::OpenSession),
                Session::Open(open) if has_room && open.has_room(self.options.inflight_max) => {
                    return Some(Next::Write(call));
                }
                _ => {}
            }
        }
        let Session::Open(open) = &self.session else { return None };
        match self.phase {
            Phase::Serving if open.keepalive_is_due(self.now) => Some(Next::KeepAlive(open.sid)),
            Phase::Closing if self.calls.is_empty() && !open.closing => Some(Next::CloseSession(open.sid)),
            _ => None,
        }
    }

    fn send(&mut self, server: usize, connection: ConnectionId, next: Next) {
        let (id, request) = match next {
            Next::Retry(call) => {
                self.queues.retries.pop_front();
                if self.servers.owes(server, RequestId::Call(call)) {
                    return self.await_attempts(call);
                }
                self.start_attempt(call)
            }
            Next::Read(call) => {
                self.queues.reads.pop_front();
                self.start_attempt(call)
            }
            Next::Write(call) => {
                self.queues.writes.pop_front();
                self.assign_slot(call);
                self.start_attempt(call)
            }
            Next::OpenSession => {
                self.session.open_sent();
                if self.servers.owes(server, RequestId::OpenSession) {
                    return;
                }
                (RequestId::OpenSession, WireRequest::OpenSession)
            }
            Next::KeepAlive(sid) => {
                self.session.keepalive_sent();
                (RequestId::KeepAlive(sid), WireRequest::KeepAlive { sid })
            }
            Next::CloseSession(sid) => {
                self.session.close_sent();
                (RequestId::CloseSession(sid), WireRequest::CloseSession { sid })
            }
        };
        self.transmit(server, connection, id, request);
    }

    fn transmit(&mut self, server: usize, connection: ConnectionId, id: RequestId, request: WireRequest) {
        self.servers.add_pending(server, id, self.now);
        self.arm_server_timer(server);
        self.outputs.push(Output::Send { connection, request });
    }

    /// Handles a lost connection, and prefers other servers for a while. The outcomes of the
    /// pending requests are unknown.
    fn on_lost(&mut self, connection: ConnectionId, reason: &str) {
        let Some(server) = self.servers.server_of(connection) else { return };
        let pause = self.backoff.pause(&self.options, self.servers.failures(server));
        let pending = self.servers.on_failure(server, self.now + pause);
        self.arm_server_timer(server);
        let reason = format!("{}: {reason}", self.address(server));
        self.last_error = Some(reason.clone());
        for request in pending {
            match request.id {
                RequestId::Call(call) => self.on_attempt_lost(call, &reason),
                RequestId::OpenSession if self.servers.any_owes(RequestId::OpenSession) => {}
                RequestId::OpenSession => self.on_open_failed(),
                RequestId::KeepAlive(_) => self.on_keepalive_failed(),
                RequestId::CloseSession(_) | RequestId::Members => {}
            }
        }
        if self.phase == Phase::Closing && self.calls.is_empty() {
            // Doesn't try another server: the session will expire.
            self.close();
        }
    }

    fn on_auth_failed(&mut self, connection: ConnectionId, error: &str) {
        let Some(server) = self.servers.server_of(connection) else { return };
        self.on_lost(connection, error);
        // Other errors, for example of a full server, say nothing about the password.
        if let Verdict::AuthFailed(error) | Verdict::Rejected(error) =
            Verdict::of(Value::Error(error.to_string().into()))
        {
            self.refuse_password(server, &error);
        }
    }

    /// Rejects calls once all servers refuse the password. If only some servers refuse it, an
    /// operator may be changing the password, one server after the other.
    fn refuse_password(&mut self, server: usize, error: &str) {
        if self.servers.refuse_password(server, error) {
            self.reject_unsent(error, |_| true);
        }
    }

    fn on_progress(&mut self, connection: ConnectionId) {
        if let Some(server) = self.servers.server_of(connection) {
            self.servers.on_progress(server, self.now);
            self.arm_server_timer(server);
        }
    }

    fn on_reply(&mut self, connection: ConnectionId, value: Value) {
        let Some(server) = self.servers.server_of(connection) else { return };
        let Some(pending) = self.servers.take_pending(server, self.now) else {
            self.outputs.push(Output::Disconnect(connection));
            return self.on_lost(connection, "it sent a reply without a request");
        };
        self.arm_server_timer(server);
        match pending.id {
            RequestId::Call(call) => self.on_call_reply(call, server, pending.sent_at, value),
            RequestId::OpenSession => self.on_open_reply(server, connection, pending.sent_at, value),
            RequestId::KeepAlive(sid) => self.on_keepalive_reply(sid, pending.sent_at, value),
            RequestId::CloseSession(sid) if self.session.sid() == Some(sid) => self.close(),
            RequestId::CloseSession(_) => {}
            RequestId::Members => self.on_members(server, &value),
        }
    }

    fn on_server_timer(&mut self, server: usize) {
        self.servers.on_timer(server);
        match self.servers.timeout(server, self.now) {
            Some(Timeout::GiveUp(connection, reason)) => {
                self.outputs.push(Output::Disconnect(connection));
                self.on_lost(connection, reason);
            }
            Some(Timeout::Hedge) => self.hedge(server),
            None => {}
        }
        self.arm_server_timer(server);
    }

    /// Sends the pending requests of a silent server to another server, too.
    fn hedge(&mut self, server: usize) {
        for id in self.servers.mark_silent(server) {
            match id {
                RequestId::Call(call) => self.hedge_call(call),
                RequestId::OpenSession => self.hedge_open(),
                RequestId::KeepAlive(_) => self.on_keepalive_failed(),
                // Doesn't try another server: the session will expire.
                RequestId::CloseSession(sid) if self.session.sid() == Some(sid) => self.close(),
                RequestId::CloseSession(_) | RequestId::Members => {}
            }
        }
    }

    fn arm_server_timer(&mut self, server: usize) {
        let (old, new) = self.servers.arm_timer(server, self.now);
        if old != new {
            old.map(|at| self.timers.remove(&(at, Timer::Server(server))));
            new.map(|at| self.timers.insert((at, Timer::Server(server))));
        }
    }

    fn close_if_done(&mut self) {
        let done = self.phase == Phase::Closing && self.calls.is_empty();
        if done && (!self.session.needs_closing() || self.servers.all_silent()) {
            self.close();
        }
    }

    fn close(&mut self) {
        if self.phase != Phase::Closed {
            self.phase = Phase::Closed;
            self.session = Session::None;
            self.timers.clear();
            self.outputs.push(Output::Closed);
        }
    }

    fn check(&self) {
        assert!(self.active <= self.options.inflight_max, "{} calls are in flight", self.active);
        if let Session::Open(open) = &self.session {
            open.check(self.options.inflight_max);
        }
    }
}
