//! The router: chooses the servers for all relays, and manages their sessions.
//!
//! A relay can't judge its server, because its client may wait for data, or run a slow command. So
//! the router sends **heartbeats** to all members: linearizable reads, which only a server with a
//! majority answers. Until it answers, a server keeps sending its status. That tells a busy server
//! from a silent one. [`routes`] has the rules for leaving a server.

mod probe;
mod report;
mod routes;

use std::{collections::BTreeMap, mem, time::Duration};

use bytes::Bytes;
use pontoon_clerk::{
    ClerkOptions, Reply,
    machine::{ConnectionId, Event, Input, Output, Pool, Verdict, WireRequest},
};
use pontoon_connection::protocol::{Notice, PROXY, UnknownNotice, VERSION};
use pontoon_kv::SessionId;

use self::probe::Probe;
pub use self::report::Counts;
pub(crate) use self::routes::{Route, RouteId};
use crate::sessions::{Call, RelayId, Sessions};

/// Interval at which the router looks at its clock.
const TICK: Duration = Duration::from_millis(25);

/// Interval of heartbeats to a server in use, and to all servers while one in use is in doubt.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

/// Interval of all other heartbeats.
const STANDBY_INTERVAL: Duration = Duration::from_secs(1);

/// A server is in doubt if it has been silent for this long, or a heartbeat takes this long.
const DOUBT_AFTER: Duration = Duration::from_millis(150);

/// The connection to a server that has been silent for this long is replaced.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Maximum number of unanswered calls about sessions on one connection.
const CALLS_MAX: usize = 512;

/// Maximum interval at which unused sessions are closed, and the others are kept alive.
const SWEEP_PERIOD_MAX: Duration = Duration::from_secs(20);

/// Bounds of the time for which clients may keep their caches without a served heartbeat.
const CACHE_LEASE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(4));

/// The state machine that all relays of a proxy share.
///
/// Perform the [`outputs`](Router::outputs) after each [`step`](Router::step), and step again at
/// [`wake_at`](Router::wake_at). Advance the [woken](Router::take_woken) relays. A relay may move
/// that time, and wake other relays.
#[derive(Debug)]
pub struct Router {
    pool: Pool<Purpose>,
    /// The heartbeats of each connection that is ready.
    probes: BTreeMap<ConnectionId, Probe>,
    /// The servers in use. New links go to the last one.
    routes: Vec<Route>,
    /// The last id of a route or a link.
    last_id: u64,
    pub(crate) sessions: Sessions,
    /// The cluster's `session-window`: the maximum number of a relay's unanswered writes.
    pub(crate) window: u64,
    /// The time after which a request ends with an error while no server serves. `None`: it waits.
    pub(crate) request_timeout: Option<Duration>,
    pub(crate) counts: Counts,
    /// The error with which a server that works has refused the latest session.
    session_refusal: Option<String>,
    /// No call about sessions is made before this time, because the last one has failed.
    calls_at: Duration,
    swept_at: Duration,
    sweep_period: Duration,
    tick_at: Duration,
    wakes_all: bool,
    is_closing: bool,
}

/// The relays that must [advance](crate::Relay::advance).
#[derive(Debug, PartialEq, Eq)]
pub enum Woken {
    /// The routes have changed.
    All,
    /// These relays have got their sessions.
    Only(Vec<RelayId>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Heartbeat,
    Session(Call),
}

impl Router {
    /// Creates a router without a route. It logs in as the user of the options, who needs the
    /// rights `+session` and `+pontoon|members`. Without a `request_timeout`, requests wait for a
    /// majority.
    pub fn new(options: ClerkOptions, request_timeout: Option<Duration>, seed: u64) -> Router {
        Router {
            pool: Pool::new(
                ClerkOptions { hedge_after: DOUBT_AFTER, silence_max: SILENCE_MAX, ..options },
                seed,
            ),
            probes: BTreeMap::new(),
            routes: Vec::new(),
            last_id: 0,
            sessions: Sessions::default(),
            window: 1,
            request_timeout,
            counts: Counts::default(),
            session_refusal: None,
            calls_at: Duration::ZERO,
            swept_at: Duration::ZERO,
            sweep_period: SWEEP_PERIOD_MAX,
            tick_at: Duration::ZERO,
            wakes_all: false,
            is_closing: false,
        }
    }

    /// Processes an event of the router's connections, a tick, or [`Input::Close`], which closes
    /// the sessions. `now` is the time since any fixed moment, the same as for the relays.
    pub fn step(&mut self, now: Duration, input: Input) {
        if matches!(input, Input::Close) {
            self.is_closing = true;
            self.sessions.close_all();
        }
        if self.tick_at <= now {
            self.tick_at = now + TICK;
        }
        self.pool.step(now, input);
        while let Some(event) = self.pool.next_event() {
            self.on_event(event, now);
        }
        self.probes.retain(|connection, _| self.pool.is_ready(*connection));
        if !self.is_closing {
            self.pool.maintain();
            self.review_routes(now);
            self.send_heartbeats(now);
        }
        if self.swept_at + self.sweep_period <= now {
            self.swept_at = now;
            self.sessions.sweep();
        }
        self.send_calls(now);
        if self.is_closing && self.probes.values().all(|probe| probe.calls == 0) {
            self.pool.push_output(Output::Closed);
        }
    }

    /// Returns the actions on connections since the last call, and [`Output::Closed`] at the end.
    pub fn outputs(&mut self) -> Vec<Output> {
        self.pool.outputs()
    }

    /// Returns the time of the next [`Input::Tick`], which may have passed.
    pub fn wake_at(&self) -> Duration {
        self.pool.wake_at().map_or(self.tick_at, |at| at.min(self.tick_at))
    }

    /// Whether a relay has asked for a step at once.
    pub fn is_needed(&self) -> bool {
        self.tick_at.is_zero()
    }

    /// Returns the relays that were woken since the last call.
    pub fn take_woken(&mut self) -> Woken {
        let granted = mem::take(&mut self.sessions.woken);
        if mem::take(&mut self.wakes_all) { Woken::All } else { Woken::Only(granted) }
    }

    /// Asks for a step, because a relay has begun to wait for a session.
    pub(crate) fn on_session_wanted(&mut self) {
        self.tick_at = Duration::ZERO;
    }

    /// Whether the cluster works, but gives the proxy no more sessions.
    pub(crate) fn is_refused_sessions(&self) -> bool {
        self.session_refusal.is_some()
    }

    pub(crate) fn cluster_id(&self) -> Option<&str> {
        self.pool.cluster_id()
    }

    pub(crate) fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn cache_lease(&self) -> Duration {
        self.request_timeout.unwrap_or(Duration::MAX).clamp(CACHE_LEASE.0, CACHE_LEASE.1)
    }

    fn send_heartbeats(&mut self, now: Duration) {
        let has_doubt = self.routes.is_empty() || self.routes.iter().any(Route::is_in_doubt);
        let mut due = Vec::new();
        for (connection, endpoint) in self.pool.usable() {
            let is_used = self.routes.iter().any(|route| route.endpoint == *endpoint);
            let interval = if is_used || has_doubt { HEARTBEAT_INTERVAL } else { STANDBY_INTERVAL };
            if self.probes.entry(connection).or_default().begin_heartbeat(now, interval) {
                due.push(connection);
            }
        }
        for connection in due {
            let words = [PROXY.into(), "PING".into(), Bytes::from(VERSION.to_string())];
            self.pool.send(connection, Purpose::Heartbeat, WireRequest::Plain(words.into()));
        }
    }

    /// Any call may be repeated. At worst, an unused session expires.
    fn send_calls(&mut self, now: Duration) {
        let Some(connection) = self.route().and_then(|route| self.connection_of(route)) else { return };
        let probe = self.probes.entry(connection).or_default();
        // Waiting clients must leave room for the renewal of the open sessions.
        let opening_max = if self.session_refusal.is_some() { 1 } else { CALLS_MAX / 2 };
        while self.calls_at <= now
            && probe.calls < CALLS_MAX
            && let Some(call) = self.sessions.next_call(probe.opening, opening_max)
        {
            probe.calls += 1;
            probe.opening += usize::from(call == Call::Open);
            let request = match call {
                Call::Open => WireRequest::OpenSession,
                Call::KeepAlive(session) => WireRequest::KeepAlive { sid: session.0 },
                Call::Close(session) => WireRequest::CloseSession { sid: session.0 },
            };
            self.pool.send(connection, Purpose::Session(call), request);
        }
    }

    fn on_event(&mut self, event: Event<Purpose>, now: Duration) {
        match event {
            Event::Reply { connection, request: Purpose::Heartbeat, value, .. } => {
                self.on_heartbeat(connection, value, now);
            }
            Event::Reply { connection, request: Purpose::Session(call), value, .. } => {
                let probe = self.probes.entry(connection).or_default();
                probe.calls -= 1;
                probe.opening -= usize::from(call == Call::Open);
                self.on_call_reply(call, value, now);
            }
            Event::Push(connection, elements) => {
                let probe = self.probes.entry(connection).or_default();
                match elements.get(1).and_then(Notice::of_array) {
                    Some(Notice::Status(status)) => probe.status = Some((status, now)),
                    // The connection ends next.
                    Some(_) => {}
                    None => probe.error = Some(UnknownNotice.to_string()),
                }
            }
            Event::Lost(pending, _) | Event::Silent(pending) => {
                for purpose in pending {
                    if let Purpose::Session(call) = purpose {
                        self.sessions.on_call_failed(call);
                    }
                }
            }
            // `Router::problem` has the reason.
            Event::Refused(_) | Event::Shards(_) => {}
        }
    }

    fn on_heartbeat(&mut self, connection: ConnectionId, reply: Reply, now: Duration) {
        let probe = self.probes.entry(connection).or_default();
        if let Reply::Array(limits) = &reply
            && let [Reply::Integer(ttl_ms @ 1..), Reply::Integer(window @ 1..)] = limits[..]
        {
            probe.on_served(now);
            self.sweep_period = SWEEP_PERIOD_MAX.min(Duration::from_millis(ttl_ms.cast_unsigned()) / 3);
            self.window = window.cast_unsigned();
        } else {
            probe.on_refused(reply, now);
        }
    }

    fn on_call_reply(&mut self, call: Call, reply: Reply, now: Duration) {
        match (call, Verdict::of(reply)) {
            (Call::Open, Verdict::Result(Reply::Bytes(id)))
                if let Some(id) = pontoon_resp::parse_integer(&id) =>
            {
                self.session_refusal = None;
                self.sessions.on_opened(SessionId(id.cast_unsigned()));
            }
            (Call::KeepAlive(session), Verdict::SessionExpired(_)) => self.sessions.forget(session),
            (Call::KeepAlive(_), Verdict::Result(_)) | (Call::Close(_), _) => {}
            (Call::Open, Verdict::Retry { reason, elsewhere: false } | Verdict::Refused(reason)) => {
                // Blocking commands now have a deadline.
                self.wakes_all |= self.session_refusal.replace(reason).is_none();
                self.calls_at = now + HEARTBEAT_INTERVAL;
            }
            _ => {
                self.session_refusal = None;
                self.sessions.on_call_failed(call);
                self.calls_at = now + HEARTBEAT_INTERVAL;
            }
        }
    }
}
