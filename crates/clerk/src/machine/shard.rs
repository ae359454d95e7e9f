//! The per-shard state of a Clerk: its calls, session and connections.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pontoon_resp::{
    Reply,
    cluster::{Shards, Slot, SlotRange},
};

use super::{
    CallId, ConnectionId, Event, Input, Pool, WireRequest,
    backoff::Backoff,
    calls::{Call, Job, Queues},
    session::Session,
};
use crate::ClerkOptions;

/// After this many failures in a row, a shard may have servers that the Clerk doesn't know.
const SUSPICIOUS_FAILURES: u32 = 8;

/// The part of a [`ClerkMachine`](super::ClerkMachine) for one shard.
#[derive(Debug)]
pub(super) struct Shard {
    pub(super) options: ClerkOptions,
    pub(super) now: Duration,
    pub(super) backoff: Backoff,
    /// The shard's slots according to the Clerk's map. The last ones may have been split off.
    pub(super) slots: SlotRange,
    /// The pin of database 0 according to that map.
    pub(super) pin: Option<Slot>,
    pub(super) pool: Pool<RequestId>,
    pub(super) session: Session,
    pub(super) calls: BTreeMap<CallId, Call>,
    pub(super) queues: Queues,
    /// Number of calls without an outcome that have been sent in their present session.
    pub(super) active: usize,
    pub(super) timers: BTreeSet<(Duration, Timer)>,
    pub(super) phase: Phase,
    pub(super) last_error: Option<String>,
    /// Errors and lost connections since the last successful reply or [`Shard::take_suspicion`].
    failures: u32,
    /// The error from the latest shard map request, if it failed.
    pub(super) map_error: Option<String>,
    /// Maps that servers have sent since the last step.
    pub(super) maps: Vec<Shards>,
    /// Calls for other shards. This one has not executed them, and never will.
    pub(super) leaving: Vec<(CallId, Job)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Serving,
    /// No shard has calls any more, and the session is being closed.
    Closing,
    Closed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    Deadline(CallId),
    Retry(CallId),
    OpenSession,
    KeepAlive,
}

/// Identifies a request on a connection. A number is the id of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestId {
    Call(CallId),
    /// The keepalive which proves that the session was still alive when this call got `MOVED`.
    Proof(CallId),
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

impl Shard {
    pub(super) fn new(options: ClerkOptions, pool: Pool<RequestId>, slots: SlotRange, seed: u64) -> Shard {
        Shard {
            now: Duration::ZERO,
            backoff: Backoff::new(seed),
            slots,
            pin: None,
            pool,
            session: Session::None,
            calls: BTreeMap::new(),
            queues: Queues::default(),
            active: 0,
            timers: BTreeSet::new(),
            phase: Phase::Serving,
            last_error: None,
            failures: 0,
            map_error: None,
            maps: Vec::new(),
            leaving: Vec::new(),
            options,
        }
    }

    /// Processes an event. A new call needs [`Shard::submit`], and then a tick.
    pub(super) fn step(&mut self, now: Duration, input: Input) {
        self.now = self.now.max(now);
        match input {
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
                    self.failures =
                        if matches!(value, Reply::Error(_)) { self.failures.saturating_add(1) } else { 0 };
                    self.on_reply(connection, request, sent_at, value);
                }
                Event::Push(..) => {}
                Event::Shards(Ok(map)) => {
                    self.map_error = None;
                    self.maps.push(map);
                    self.rotate_if_idle();
                }
                Event::Shards(Err(error)) => self.map_error = Some(error),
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

    /// Takes the next map from another server. A removed server's map never changes, and without
    /// calls, nothing would reveal that it was removed.
    fn rotate_if_idle(&mut self) {
        let preferred = self.pool.usable().next().map(|(connection, _)| connection);
        if self.calls.is_empty()
            && let Some(connection) = preferred
        {
            self.pool.avoid(connection);
        }
    }

    /// Whether the shard has a connection, and no failure since its last reply.
    pub(super) fn is_serving(&self) -> bool {
        self.failures == 0 && self.pool.usable().next().is_some()
    }

    /// Whether calls keep failing, so that other shards should be asked for this one's servers.
    pub(super) fn take_suspicion(&mut self) -> bool {
        let is_suspicious = self.failures >= SUSPICIOUS_FAILURES && !self.calls.is_empty();
        if is_suspicious {
            self.failures = 0;
        }
        is_suspicious
    }

    pub(super) fn wake_at(&self) -> Option<Duration> {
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

    /// Sends all requests that are ready. Connections are opened only if there is something to
    /// send.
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
        let read = self.queues.read(&self.calls);
        let write = self.queues.write(&self.calls);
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
            Phase::Closing if !open.closing => Some(Next::CloseSession(open.sid)),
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
                RequestId::Call(call) | RequestId::Proof(call) => self.on_attempt_lost(call, &reason),
                RequestId::OpenSession if self.pool.awaits(None, RequestId::OpenSession) => {}
                RequestId::OpenSession => self.on_open_failed(),
                RequestId::KeepAlive(_) => self.on_keepalive_failed(),
                // Doesn't try another server: the session will expire.
                RequestId::CloseSession(sid) if self.session.sid() == Some(sid) => self.close(),
                RequestId::CloseSession(_) => {}
            }
        }
        self.last_error = Some(reason);
        self.failures = self.failures.saturating_add(1);
        if self.phase == Phase::Closing && self.pool.usable().next().is_none() {
            self.close();
        }
    }

    fn on_reply(&mut self, connection: ConnectionId, request: RequestId, sent_at: Duration, value: Reply) {
        match request {
            RequestId::Call(call) => self.on_call_reply(call, connection, sent_at, value),
            RequestId::Proof(call) => self.on_proof_reply(call, connection, value),
            RequestId::OpenSession => self.on_open_reply(connection, sent_at, value),
            RequestId::KeepAlive(sid) => self.on_keepalive_reply(connection, sid, sent_at, value),
            RequestId::CloseSession(sid) if self.session.sid() == Some(sid) => self.close(),
            RequestId::CloseSession(_) => {}
        }
    }

    /// Sends the pending requests of a silent server to another server, too.
    fn hedge(&mut self, pending: Vec<RequestId>) {
        for request in pending {
            match request {
                RequestId::Call(call) | RequestId::Proof(call) => self.hedge_call(call),
                RequestId::OpenSession => self.hedge_open(),
                RequestId::KeepAlive(_) => self.on_keepalive_failed(),
                // Doesn't try another server: the session will expire.
                RequestId::CloseSession(sid) if self.session.sid() == Some(sid) => self.close(),
                RequestId::CloseSession(_) => {}
            }
        }
    }

    fn close_if_done(&mut self) {
        if self.phase == Phase::Closing && (!self.session.needs_closing() || self.pool.is_silent()) {
            self.close();
        }
    }

    fn close(&mut self) {
        self.phase = Phase::Closed;
        self.session = Session::None;
        self.timers.clear();
    }

    fn check(&self) {
        assert!(self.active <= self.options.inflight_max, "{} calls are in flight", self.active);
        if let Session::Open(open) = &self.session {
            open.check(self.options.inflight_max);
        }
    }
}
