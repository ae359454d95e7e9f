//! The monitor: a Clerk that chooses the server for all relays, and manages their sessions.
//!
//! A relay can't judge its server, because its client may wait for data, or run a slow command. So
//! the monitor sends **heartbeats**: linearizable reads, which only a server with a majority
//! answers. The Clerk asks the route's server first, and another one if that fails or is silent.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use pontoon_clerk::{
    ClerkError, ClerkOptions, Value,
    machine::{CallId, ClerkMachine, Endpoint, Input, Output, Request},
};
use pontoon_connection::protocol::PROXY;
use pontoon_kv::SessionId;

use crate::sessions::Sessions;

/// Pause between the end of a heartbeat and the next one.
const HEARTBEAT_PAUSE: Duration = Duration::from_millis(100);

/// Time after which a silent server's heartbeat also goes to another server. An election takes
/// about as long.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// Number of consecutive heartbeats that other servers must answer before the route changes. After
/// a stall of the whole cluster, any server may be the first to answer.
const MISSES_MAX: u32 = 2;

/// Time limit of a call. After it, [`Monitor::error`] has the reason, in time for the errors of
/// clients.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum interval at which unused sessions are closed, and the others are kept alive.
const SWEEP_PERIOD_MAX: Duration = Duration::from_secs(20);

/// Interval at which the monitor asks for the members, so that it knows of new servers.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(5);

/// The state machine that all relays of a proxy share.
///
/// Drive it like a [`ClerkMachine`]: perform the [`outputs`](Monitor::outputs) after each
/// [`step`](Monitor::step), and step again at [`wake_at`](Monitor::wake_at). A relay may move that
/// time.
#[derive(Debug)]
pub struct Monitor {
    clerk: ClerkMachine,
    pub(crate) sessions: Sessions,
    route: Option<Endpoint>,
    /// Number of consecutive heartbeats that the route's server hasn't answered, but others have.
    misses: u32,
    /// The time of the latest answer of the route's server to a heartbeat.
    heard_at: Duration,
    /// `None`: a heartbeat is in flight, or the monitor is closing.
    heartbeat_at: Option<Duration>,
    members_at: Duration,
    sweep_at: Duration,
    sweep_period: Duration,
    /// The cluster's `session-window`: the maximum number of a relay's unanswered writes.
    pub(crate) window: u64,
    /// No session is opened before this time, because the last attempt has failed.
    opens_at: Duration,
    calls: BTreeMap<CallId, Purpose>,
    next_call: u64,
    is_closing: bool,
    /// The error of the latest heartbeat or new session, until the next success of that kind.
    errors: [Option<String>; 2],
    outputs: Vec<Output>,
}

#[derive(Debug, Clone, Copy)]
enum Purpose {
    Heartbeat,
    Open,
    KeepAlive(SessionId),
    Close,
}

impl Monitor {
    /// Creates a monitor without a route. It logs in as the user of the options, who needs the
    /// rights `+session` and `+pontoon|members`.
    ///
    /// # Panics
    ///
    /// The options fail [`ClerkOptions::check`].
    pub fn new(options: ClerkOptions, seed: u64) -> Monitor {
        Monitor {
            clerk: ClerkMachine::new(ClerkOptions { hedge_after: SILENCE_MAX, ..options }, seed),
            sessions: Sessions::default(),
            route: None,
            misses: 0,
            heard_at: Duration::ZERO,
            heartbeat_at: Some(Duration::ZERO),
            members_at: MEMBERS_INTERVAL,
            sweep_at: SWEEP_PERIOD_MAX,
            sweep_period: SWEEP_PERIOD_MAX,
            window: 1,
            opens_at: Duration::ZERO,
            calls: BTreeMap::new(),
            next_call: 0,
            is_closing: false,
            errors: [None, None],
            outputs: Vec::new(),
        }
    }

    /// Processes an event of the Clerk's connections, a tick, or [`Input::Close`], which closes the
    /// sessions. `now` is the time since any fixed moment, the same as for the relays.
    pub fn step(&mut self, now: Duration, input: Input) {
        if matches!(input, Input::Close) {
            (self.is_closing, self.heartbeat_at) = (true, None);
            self.sessions.take_all().into_iter().for_each(|id| self.close_session(id, now));
        }
        self.step_clerk(now, input);
        if self.is_closing {
            return;
        }
        if self.heartbeat_at.take_if(|at| *at <= now).is_some() {
            self.route.iter().for_each(|route| self.clerk.prefer(&route.name));
            self.call(Purpose::Heartbeat, &[PROXY, "PING"], now);
        }
        let wanted = if self.opens_at <= now { self.sessions.start_opening() } else { 0 };
        for _ in 0..wanted {
            self.call(Purpose::Open, &["SESSION", "OPEN"], now);
        }
        if self.sweep_at <= now {
            self.sweep_at = now + self.sweep_period;
            let [unused, used] = self.sessions.sweep();
            unused.into_iter().for_each(|id| self.close_session(id, now));
            for id in used {
                self.call(Purpose::KeepAlive(id), &["SESSION", "KEEPALIVE", &id.to_string()], now);
            }
        }
    }

    /// Returns the actions on connections since the last call, and [`Output::Closed`] at the end.
    pub fn outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// The Clerk, which knows the addresses of the servers in the outputs.
    pub fn clerk(&self) -> &ClerkMachine {
        &self.clerk
    }

    /// Returns the time of the next [`Input::Tick`], which may have passed.
    pub fn wake_at(&self) -> Option<Duration> {
        let own = if self.sessions.are_wanted() { self.opens_at } else { self.sweep_at };
        [self.clerk.wake_at(), self.heartbeat_at, Some(own).filter(|_| !self.is_closing)]
            .into_iter()
            .flatten()
            .min()
    }

    /// The server that relays use. `None`: no server has answered yet.
    pub fn route(&self) -> Option<&Endpoint> {
        self.route.as_ref()
    }

    /// The reason why no server answers heartbeats, or no session can be opened.
    pub fn error(&self) -> Option<&str> {
        self.errors.iter().flatten().next().map(String::as_str)
    }

    /// Whether the route's server has just shown that it can serve.
    pub(crate) fn is_serving(&self, now: Duration) -> bool {
        self.route.is_some() && now < self.heard_at + SILENCE_MAX
    }

    fn close_session(&mut self, id: SessionId, now: Duration) {
        self.call(Purpose::Close, &["SESSION", "CLOSE", &id.to_string()], now);
    }

    /// Makes a call that may be repeated freely. At worst, an unused session expires.
    fn call(&mut self, purpose: Purpose, words: &[&str], now: Duration) {
        self.next_call += 1;
        let call = CallId(self.next_call);
        self.calls.insert(call, purpose);
        let request =
            Request::Read(words.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect());
        self.step_clerk(now, Input::Submit { call, request, deadline: now + CALL_TIMEOUT });
    }

    fn step_clerk(&mut self, now: Duration, input: Input) {
        let connection = if let Input::Reply(connection, _) = input { Some(connection) } else { None };
        let sender = connection.and_then(|connection| self.clerk.endpoint(connection));
        self.clerk.step(now, input);
        if let Some(connection) = connection.filter(|_| self.members_at <= now) {
            self.members_at = now + MEMBERS_INTERVAL;
            self.clerk.ask_for_members(connection);
        }
        for output in self.clerk.outputs() {
            match output {
                Output::Finish { call, outcome } => self.on_outcome(call, outcome, sender.clone(), now),
                output => self.outputs.push(output),
            }
        }
    }

    fn on_outcome(
        &mut self,
        call: CallId,
        outcome: Result<Value, ClerkError>,
        sender: Option<Endpoint>,
        now: Duration,
    ) {
        // Whether the monitor's own call was executed says nothing about a client's request.
        let error = outcome.as_ref().err().map(|error| match error {
            ClerkError::NotExecuted { reason } | ClerkError::Unknown { reason } => reason.clone(),
            error => error.to_string(),
        });
        match self.calls.remove(&call).expect("a call has one outcome") {
            Purpose::Heartbeat => {
                self.heartbeat_at = Some(now + HEARTBEAT_PAUSE).filter(|_| !self.is_closing);
                if let Ok(Value::Array(limits)) = &outcome
                    && let [Value::Integer(ttl_ms @ 1..), Value::Integer(window @ 1..)] = limits[..]
                {
                    self.sweep_period =
                        SWEEP_PERIOD_MAX.min(Duration::from_millis(ttl_ms.cast_unsigned()) / 3);
                    self.sweep_at = self.sweep_at.min(now + self.sweep_period);
                    self.window = window.cast_unsigned();
                    self.on_heartbeat(sender, now);
                }
                self.errors[0] = error;
            }
            Purpose::Open => {
                let id =
                    if let Ok(Value::Bulk(id)) = &outcome { pontoon_resp::parse_integer(id) } else { None };
                self.sessions.on_opened(id.map(|id| SessionId(id.cast_unsigned())));
                self.opens_at = if id.is_some() { now } else { now + HEARTBEAT_PAUSE };
                self.errors[1] = error.map(|error| format!("no session: {error}"));
            }
            Purpose::KeepAlive(id) if error.is_some_and(|error| error.contains("SESSIONEXPIRED")) => {
                self.sessions.forget(id);
            }
            Purpose::KeepAlive(_) | Purpose::Close => {}
        }
    }

    fn on_heartbeat(&mut self, sender: Option<Endpoint>, now: Duration) {
        self.misses += 1;
        if self.route.is_none() || self.route == sender || self.misses == MISSES_MAX {
            (self.route, self.misses, self.heard_at) = (sender, 0, now);
        }
    }
}
