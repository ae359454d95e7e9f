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
//!
//! The [`Pool`] has the connections. It finds the members, and verifies each by the cluster's id.

mod backoff;
mod calls;
mod pool;
mod session;
mod verdict;
mod wire_request;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use pontoon_resp::{
    Reply,
    cluster::{ShardId, Slot},
};

use crate::{ClerkError, ClerkOptions};
use backoff::Backoff;
use calls::{Call, Queues};
use session::Session;

pub use pool::{Endpoint, Event, Pool};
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
        request: ClerkRequest,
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
    /// No more calls follow. After the present calls, the session ends, and [`Output::Closed`]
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
    pool: Pool<RequestId>,
    session: Session,
    calls: BTreeMap<CallId, Call>,
    queues: Queues,
    /// Number of calls without an outcome that have been sent in their present session.
    active: usize,
    timers: BTreeSet<(Duration, Timer)>,
    phase: Phase,
    last_error: Option<String>,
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
    OpenSession,
    KeepAlive,
}

/// Identifies a request on a connection. A number is the id of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestId {
    Call(CallId),
    OpenSession,
    KeepAlive(u64),
    CloseSession(u64),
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
            pool: Pool::new(options.clone(), seed),
            session: Session::None,
            calls: BTreeMap::new(),
            queues: Queues::default(),
            active: 0,
            timers: BTreeSet::new(),
            phase: Phase::Serving,
            last_error: None,
            options,
        }
    }

    /// Processes an event. `now` is the time since any fixed moment.
    pub fn step(&mut self, now: Duration, input: Input) {
        self.now = self.now.max(now);
        match input {
            Input::Submit { call, request, deadline } => {
                self.pool.step(now, Input::Tick);
                self.submit(call, request, deadline);
            }
            Input::Abandoned(call) => {
                self.pool.step(now, Input::Tick);
                self.on_abandoned(call);
            }
            Input::Close if self.phase == Phase::Serving => {
                self.pool.step(now, Input::Tick);
                self.phase = Phase::Closing;
            }
            input => self.pool.step(now, input),
        }
        while let Some(event) = self.pool.next_event() {
            match event {
                Event::Reply { connection, request, sent_at, value } => {
                    self.on_reply(connection, request, sent_at, value);
                }
                Event::Push(..) | Event::Shards(_) => {}
                Event::Silent(pending) => self.hedge(pending),
                Event::Lost(pending, reason) => self.on_lost(pending, reason),
                Event::Refused(error) => self.reject_unsent(&error, |_| true),
            }
        }
        if let Some(dispute) = self.pool.dispute().map(String::from) {
            self.reject_unsent(&dispute, |_| true);
        }
        self.fire_timers();
        self.send_requests();
        self.close_if_done();
        self.check();
    }

    /// Returns the actions that follow from all steps since the last call.
    pub fn outputs(&mut self) -> Vec<Output> {
        self.pool.outputs()
    }

    /// Returns the time of the next [`Input::Tick`], unless another event comes first. Every step
    /// may change this time.
    pub fn wake_at(&self) -> Option<Duration> {
        let own = self.timers.first().map(|&(at, _)| at);
        own.into_iter().chain(self.pool.wake_at()).min().filter(|_| self.phase != Phase::Closed)
    }

    fn fire_timers(&mut self) {
        while let Some((_, timer)) = self.timers.first().copied().filter(|&(at, _)| at <= self.now) {
            self.timers.pop_first();
            match timer {
                Timer::Deadline(call) => self.on_deadline(call),
                Timer::Retry(call) => self.on_retry_due(call),
                // `send_requests` opens the session.
                Timer::OpenSession => {}
                Timer::KeepAlive => self.arm_keepalive(),
            }
        }
    }

    /// An idle Clerk opens no connection.
    fn send_requests(&mut self) {
        while let Some(next) = self.next() {
            self.pool.maintain();
            let Some((connection, _)) = self.pool.usable().next() else { return };
            self.send(connection, next);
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

    fn send(&mut self, connection: ConnectionId, next: Next) {
        let (id, request) = match next {
            Next::Retry(call) => {
                self.queues.retries.pop_front();
                if self.pool.awaits(Some(connection), RequestId::Call(call)) {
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
                self.assign_write_id(call);
                self.start_attempt(call)
            }
            Next::OpenSession => {
                self.session.open_sent();
                if self.pool.awaits(Some(connection), RequestId::OpenSession) {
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
        self.pool.send(connection, id, request);
    }

    fn on_lost(&mut self, pending: Vec<RequestId>, reason: String) {
        for request in pending {
            match request {
                RequestId::Call(call) => self.on_attempt_lost(call, &reason),
                RequestId::OpenSession if self.pool.awaits(None, RequestId::OpenSession) => {}
                RequestId::OpenSession => self.on_open_failed(),
                RequestId::KeepAlive(_) => self.on_keepalive_failed(),
                // Doesn't try another server: the session will expire.
                RequestId::CloseSession(sid) if self.session.sid() == Some(sid) => self.close(),
                RequestId::CloseSession(_) => {}
            }
        }
        self.last_error = Some(reason);
        if self.phase == Phase::Closing && self.calls.is_empty() && self.pool.usable().next().is_none() {
            self.close();
        }
    }

    fn on_reply(&mut self, connection: ConnectionId, request: RequestId, sent_at: Duration, value: Reply) {
        match request {
            RequestId::Call(call) => self.on_call_reply(call, connection, sent_at, value),
            RequestId::OpenSession => self.on_open_reply(connection, sent_at, value),
            RequestId::KeepAlive(sid) => self.on_keepalive_reply(sid, sent_at, value),
            RequestId::CloseSession(sid) if self.session.sid() == Some(sid) => self.close(),
            RequestId::CloseSession(_) => {}
        }
    }

    /// Sends the pending requests of a silent server to another server, too.
    fn hedge(&mut self, pending: Vec<RequestId>) {
        for request in pending {
            match request {
                RequestId::Call(call) => self.hedge_call(call),
                RequestId::OpenSession => self.hedge_open(),
                RequestId::KeepAlive(_) => self.on_keepalive_failed(),
                // Doesn't try another server: the session will expire.
                RequestId::CloseSession(sid) if self.session.sid() == Some(sid) => self.close(),
                RequestId::CloseSession(_) => {}
            }
        }
    }

    fn close_if_done(&mut self) {
        let done = self.phase == Phase::Closing && self.calls.is_empty();
        if done && (!self.session.needs_closing() || self.pool.is_silent()) {
            self.close();
        }
    }

    fn close(&mut self) {
        if self.phase != Phase::Closed {
            self.phase = Phase::Closed;
            self.session = Session::None;
            self.timers.clear();
            self.pool.push_output(Output::Closed);
        }
    }

    fn check(&self) {
        assert!(self.active <= self.options.inflight_max, "{} calls are in flight", self.active);
        if let Session::Open(open) = &self.session {
            open.check(self.options.inflight_max);
        }
    }
}
