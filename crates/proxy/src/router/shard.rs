//! Per-shard routing: server selection and session management.
//!
//! The router sends **heartbeats** to all members. A heartbeat is a linearizable read, so only a
//! server with a quorum can answer it. Until it answers, the server keeps sending its status, which
//! distinguishes a busy server from an unresponsive one and measures its [`latency`].
//!
//! [`routes`] decides when to leave a failing server, [`choice`] when to switch to a faster one,
//! and [`retries`] how the outcomes of real requests count.

mod availability;
mod choice;
mod ejection;
mod latency;
mod probe;
mod problems;
mod retries;
mod routes;

use std::{collections::BTreeMap, time::Duration};

use pontoon_clerk::{
    ClerkOptions, Reply,
    machine::{ConnectionId, Disposition, Event, Input, Pool, SUPERSEDED, WireRequest},
};
use pontoon_connection::protocol::{
    Announcement, ApplyState, CredentialStatus, Notice, PROXY, REQUEUES_NON_BLOCKING_POPS, Role,
    UnknownNotice,
};
use pontoon_kv::{Seq, SessionId};
use pontoon_resp::cluster::{ShardId, Shards, Slot, SlotRange};
use tracing::warn;

pub(crate) use self::routes::{ReplyCount, Route, RouteId};
pub(super) use self::{availability::Availability, routes::FailoverReason};
use self::{choice::Choice, ejection::Ejections, probe::Probe};
use super::Counts;
use crate::{
    barriers::Barriers,
    journal::Journal,
    local_reads::LocalReads,
    sessions::{Call, FENCE, Sessions},
    timing::{
        HEARTBEAT_INTERVAL, LONG_WRITE_TTL, SHARD_STALLED_AFTER, SILENCE_MAX, STANDBY_INTERVAL, SUSPECT_AFTER,
    },
};

/// Maximum number of unanswered calls about sessions on one connection.
const CALLS_MAX: usize = 2048;

/// Maximum interval at which unused sessions are closed, and the others are kept alive.
const SWEEP_PERIOD_MAX: Duration = Duration::from_secs(20);

/// Bounds of the time for which clients may keep their caches without a served heartbeat.
const CACHE_LEASE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(4));

#[derive(Debug)]
pub(crate) struct Shard {
    pub(super) pool: Pool<Purpose>,
    /// An upper bound on the shard's slots. The shard owns fewer after a split that the proxy
    /// hasn't seen yet.
    pub(crate) slots: SlotRange,
    /// The heartbeats of each connection that is ready.
    probes: BTreeMap<ConnectionId, Probe>,
    /// The servers in use. New links go to the last one.
    routes: Vec<Route>,
    last_route: u64,
    choice: Choice,
    ejections: Ejections,
    /// Until this time, the shard counts as overloaded rather than stalled, because slow requests
    /// are still being answered.
    overloaded_until: Duration,
    cache_lease: Duration,
    pub(crate) sessions: Sessions,
    pub(crate) barriers: Barriers,
    pub(crate) local_reads: LocalReads,
    /// The requeues that the router must take to the shards of these slots.
    pub(super) moved_requeues: Vec<(Slot, SessionId, Seq)>,
    /// The shard's `session-window`: the maximum number of a relay's unanswered writes.
    pub(crate) window: u64,
    /// False once a heartbeat has shown that the feature level can't undo a pop such as `LPOP`.
    pub(crate) requeues_non_blocking_pops: bool,
    /// The error from an otherwise available server that refused the latest session request.
    session_refusal: Option<String>,
    /// The end of the backoff after a failed session request.
    calls_at: Duration,
    swept_at: Duration,
    sweep_period: Duration,
    /// The time of the latest served heartbeat, or else of the first step.
    served_at: Option<Duration>,
    /// The time until which a long write explains missing replies.
    long_write_until: Duration,
    availability: Availability,
    request_timeout: Option<Duration>,
    /// The time of the next heartbeat, or zero if the shard needs ticks until then.
    pub(super) idle_until: Duration,
    pub(super) wakes_all: bool,
    is_closing: bool,
}

/// The parts of the router that a shard borrows for one step.
pub(super) struct Shared<'a> {
    pub(super) name: &'a str,
    pub(super) secret: &'a str,
    pub(super) journal: &'a mut Journal,
    pub(super) counts: &'a mut Counts,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Heartbeat,
    /// A report for the doctor, whose reply is ignored.
    Report,
    Session(Call),
}

impl Shard {
    /// Creates shard 0, without a route.
    pub(super) fn new(options: ClerkOptions, request_timeout: Option<Duration>, seed: u64) -> Shard {
        let options = ClerkOptions { hedge_after: SUSPECT_AFTER, silence_max: SILENCE_MAX, ..options };
        Shard::with_pool(Pool::new(options, seed), request_timeout)
    }

    /// Creates another shard of the same cluster.
    pub(super) fn sibling(&self, id: ShardId) -> Shard {
        Shard::with_pool(self.pool.for_shard(id), self.request_timeout)
    }

    fn with_pool(pool: Pool<Purpose>, request_timeout: Option<Duration>) -> Shard {
        Shard {
            slots: SlotRange { first: pool.shard().0, last: Slot::LAST },
            pool,
            probes: BTreeMap::new(),
            routes: Vec::new(),
            last_route: 0,
            choice: Choice::default(),
            ejections: Ejections::default(),
            overloaded_until: Duration::ZERO,
            cache_lease: request_timeout.unwrap_or(Duration::MAX).clamp(CACHE_LEASE.0, CACHE_LEASE.1),
            sessions: Sessions::default(),
            barriers: Barriers::default(),
            local_reads: LocalReads::default(),
            moved_requeues: Vec::new(),
            window: 1,
            requeues_non_blocking_pops: true,
            session_refusal: None,
            calls_at: Duration::ZERO,
            swept_at: Duration::ZERO,
            sweep_period: SWEEP_PERIOD_MAX,
            served_at: None,
            long_write_until: Duration::ZERO,
            availability: Availability::Up,
            request_timeout,
            idle_until: Duration::ZERO,
            wakes_all: false,
            is_closing: false,
        }
    }

    /// Processes an input. Returns the map of shards, or the error, if a server has sent one.
    pub(super) fn step(
        &mut self,
        now: Duration,
        input: Input,
        shared: &mut Shared,
    ) -> Option<Result<Shards, String>> {
        if matches!(input, Input::Close) {
            self.is_closing = true;
            self.sessions.close_all();
        }
        self.pool.step(now, input);
        self.leave_predecessors();
        let mut map = None;
        while let Some(event) = self.pool.next_event() {
            match event {
                Event::Shards(shards) => map = Some(shards),
                event => self.on_event(event, now, shared),
            }
        }
        self.probes.retain(|connection, _| self.pool.is_ready(*connection));
        self.idle_until = Duration::ZERO;
        if !self.is_closing {
            self.pool.maintain();
            self.review_routes(now, shared.counts);
            self.review_choice(now, shared.counts);
            self.send_heartbeats(shared.name, now);
            self.report_journal(shared.journal.problem().is_some());
        }
        if self.swept_at + self.sweep_period <= now {
            self.swept_at = now;
            self.sessions.sweep();
        }
        for session in self.sessions.ended.drain(..) {
            shared.journal.remove(session);
        }
        self.send_calls(shared, now);
        let served_at = *self.served_at.get_or_insert(now);
        self.barriers.set_stalled(self.is_stalled(now), now);
        self.wakes_all |=
            self.availability.update(served_at, self.request_timeout, now) && self.name().is_some();
        map
    }

    /// Whether a connected server has answered a heartbeat, which reports the shard's slots.
    pub(super) fn has_served(&self) -> bool {
        self.probes.values().any(|probe| probe.served.is_some())
    }

    /// Whether a server has answered a heartbeat recently.
    pub(super) fn is_serving(&self, now: Duration) -> bool {
        self.has_served() && !self.is_stalled(now)
    }

    /// Whether the proxy knows of a later generation than one of the shard's servers has.
    pub(super) fn refuses_predecessor(&self) -> bool {
        self.pool.failures().any(|(_, reason)| reason == SUPERSEDED)
    }

    /// The latest known generation.
    pub(crate) fn generation(&self) -> u64 {
        self.pool.generation()
    }

    /// Whether requests that any shard can answer avoid this one.
    pub(crate) fn is_down(&self) -> bool {
        self.availability != Availability::Up
    }

    /// Whether requests for this shard fail at once, so that they don't hold up those for others.
    pub(crate) fn is_dead(&self) -> bool {
        self.availability == Availability::Dead && self.name().is_some()
    }

    /// Whether the shard is executing a long write, or has just finished one.
    pub(crate) fn has_long_write(&self, now: Duration) -> bool {
        now < self.long_write_until
    }

    /// Whether a long write is keeping all servers from accepting requests.
    pub(crate) fn is_blocked_by_long_write(&self, now: Duration) -> bool {
        self.has_long_write(now) && self.is_stalled(now)
    }

    fn is_stalled(&self, now: Duration) -> bool {
        self.served_at.is_some_and(|at| at + SHARD_STALLED_AFTER <= now)
    }

    pub(crate) fn id(&self) -> ShardId {
        self.slots.shard()
    }

    /// The shard's name in logs and metrics. A single shard has none.
    pub(super) fn name(&self) -> Option<u16> {
        (self.slots != SlotRange::ALL).then(|| self.slots.first.number())
    }

    /// Records that the shard owns no slot after `last`.
    pub(super) fn shrink(&mut self, last: Slot) {
        if self.slots.first <= last && last < self.slots.last {
            self.slots.last = last;
            // A server that hasn't applied the split would still serve the keys that have moved.
            self.local_reads.on_change();
            self.wakes_all = true;
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closing && self.probes.values().all(|probe| probe.calls == 0)
    }

    /// Whether the shard is available but refuses to open more sessions for the proxy.
    pub(crate) fn is_refused_sessions(&self) -> bool {
        self.session_refusal.is_some()
    }

    /// Sends `status` on each connection that doesn't have it yet.
    pub(super) fn report_credentials(&mut self, status: CredentialStatus) {
        for (connection, probe) in &mut self.probes {
            if probe.credentials != status && self.pool.is_ready(*connection) {
                probe.credentials = status;
                let is_unusable = if status.is_unusable { "1" } else { "0" };
                let request = control(&["CREDENTIALS", &status.expiry_s.to_string(), is_unusable]);
                self.pool.send(*connection, Purpose::Report, request);
            }
        }
    }

    /// Sends the proxy's id on each connection that doesn't have it yet.
    pub(super) fn report_id(&mut self, id: &str) {
        for (connection, probe) in &mut self.probes {
            if !probe.has_reported_id && self.pool.is_ready(*connection) {
                probe.has_reported_id = true;
                self.pool.send(*connection, Purpose::Report, control(&["ID", id]));
            }
        }
    }

    fn report_journal(&mut self, is_missing: bool) {
        for (connection, probe) in &mut self.probes {
            if probe.is_journal_missing != is_missing && self.pool.is_ready(*connection) {
                probe.is_journal_missing = is_missing;
                let report = if is_missing { "NOJOURNAL" } else { "JOURNAL" };
                self.pool.send(*connection, Purpose::Report, control(&[report]));
            }
        }
    }

    fn send_heartbeats(&mut self, proxy_name: &str, now: Duration) {
        let is_evaluating =
            self.routes.is_empty() || self.routes.iter().any(Route::is_suspected) || self.choice.is_pending();
        // `pontoon split` waits until each proxy has reached the new servers.
        let visitor = || Announcement { name: proxy_name.to_string(), is_route: false };
        self.pool.visit_new_servers(|| WireRequest::Plain(visitor().into_ping(false).into()));
        let mut due = Vec::new();
        let mut idle_until = now + HEARTBEAT_INTERVAL;
        for (connection, endpoint) in self.pool.usable() {
            let is_used = self.routes.iter().any(|route| route.endpoint == *endpoint);
            let probe = self.probes.entry(connection).or_default();
            let interval = if is_used || is_evaluating || probe.is_new() {
                HEARTBEAT_INTERVAL
            } else {
                STANDBY_INTERVAL - probe.jitter()
            };
            if probe.begin_heartbeat(now, interval) {
                probe.endpoint.clone_from(endpoint);
                let is_route = self.routes.last().is_some_and(|route| route.endpoint == *endpoint);
                let announcement = Announcement { name: proxy_name.to_string(), is_route };
                due.push((connection, announcement.into_ping(probe.is_padded())));
            }
            idle_until = idle_until.min(probe.next_heartbeat_at(interval).unwrap_or_default());
        }
        if !is_evaluating {
            self.idle_until = idle_until;
        }
        for (connection, words) in due {
            self.pool.send(connection, Purpose::Heartbeat, WireRequest::Plain(words.into()));
        }
    }

    /// Sends the session requests that are due. All are safe to retry: at worst, an unused session
    /// expires.
    fn send_calls(&mut self, shared: &Shared, now: Duration) {
        let Some(connection) = self.connection_for_calls(now) else { return };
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
                Call::Open => control(&["OPEN", shared.secret]),
                Call::Requeue(session, seq) => {
                    let inherited =
                        shared.journal.inherited_secret(session).map(|secret| format!("{secret:x}"));
                    let secret = inherited.as_deref().unwrap_or(shared.secret);
                    control(&["REQUEUE", secret, &session.to_string(), &seq.to_string()])
                }
                Call::KeepAlive(session) => WireRequest::KeepAlive { sid: session.0 },
                Call::Close(session) => WireRequest::CloseSession { sid: session.0 },
            };
            self.pool.send(connection, Purpose::Session(call), request);
        }
    }

    fn on_event(&mut self, event: Event<Purpose>, now: Duration, shared: &mut Shared) {
        match event {
            Event::Reply { connection, request: Purpose::Heartbeat, value, .. } => {
                self.on_heartbeat(connection, value, now);
            }
            Event::Reply { connection, request: Purpose::Session(call), value, .. } => {
                let probe = self.probes.entry(connection).or_default();
                probe.calls -= 1;
                probe.opening -= usize::from(call == Call::Open);
                self.on_call_reply(call, value, now, shared);
            }
            Event::Reply { request: Purpose::Report, .. } => {}
            Event::Push(connection, elements) => {
                let probe = self.probes.entry(connection).or_default();
                match elements.get(1).and_then(Notice::of_array) {
                    Some(Notice::Status(status)) => {
                        probe.on_status(status, now);
                        // A removed server's member list and shard map never change.
                        if status.role == Role::Leaving {
                            self.pool.avoid(connection);
                        }
                        // A standby that is replaying its log delays nobody while the others serve.
                        let is_used = self.routes.iter().any(|route| route.endpoint == probe.endpoint);
                        if status.apply_state == ApplyState::LongWrite && (is_used || self.is_stalled(now)) {
                            self.long_write_until = now + LONG_WRITE_TTL;
                        }
                    }
                    // The connection ends next.
                    Some(_) => {}
                    None => probe.error = Some(UnknownNotice.to_string()),
                }
            }
            Event::Lost(pending, _) | Event::Silent(pending) => {
                for purpose in pending {
                    if let Purpose::Session(call) = purpose {
                        self.on_call_failed(call);
                    }
                }
            }
            // `Shard::problem` has the reason for a refusal, and `Shard::step` takes the map.
            Event::Refused(_) | Event::Shards(_) => {}
        }
    }

    fn on_heartbeat(&mut self, connection: ConnectionId, reply: Reply, now: Duration) {
        let probe = self.probes.entry(connection).or_default();
        if let Reply::Array(limits) = &reply
            && let [Reply::Integer(ttl_ms @ 1..), Reply::Integer(window @ 1..), Reply::Integer(last), ..] =
                limits[..]
            && let Some(last) = Slot::new(last)
        {
            probe.on_served(now);
            self.served_at = Some(now);
            self.shrink(last);
            self.sweep_period = SWEEP_PERIOD_MAX.min(Duration::from_millis(ttl_ms.cast_unsigned()) / 3);
            self.window = window.cast_unsigned();
            self.requeues_non_blocking_pops =
                limits[3..].contains(&Reply::Status(REQUEUES_NON_BLOCKING_POPS.into()));
            self.local_reads.set_databases(match limits[3..] {
                [.., Reply::Integer(databases)] => databases as u16,
                _ => 0,
            });
        } else {
            probe.on_refused(reply, now);
        }
    }

    fn on_call_failed(&mut self, call: Call) {
        match call {
            Call::Close(session) if self.barriers.is_fencing(session) => self.sessions.close(session),
            _ => self.sessions.on_call_failed(call),
        }
    }

    fn on_call_reply(&mut self, call: Call, reply: Reply, now: Duration, shared: &mut Shared) {
        let Shared { journal, counts, .. } = shared;
        let is_fence = matches!(call, Call::Requeue(session, _) | Call::Close(session)
            if self.barriers.is_fencing(session) || self.sessions.is_fencing(session));
        if is_fence {
            // The connections behind the barrier must see the abandoned write, if it was executed.
            self.local_reads.on_change();
        }
        match (call, Disposition::of(reply)) {
            (Call::Open, Disposition::Result(Reply::Bytes(id)))
                if let Some(id) = pontoon_resp::parse_integer(&id) =>
            {
                self.session_refusal = None;
                let session = SessionId(id.cast_unsigned());
                if !self.is_closing {
                    journal.insert(session, self.slots.first);
                }
                self.sessions.on_opened(session);
            }
            (Call::KeepAlive(session), Disposition::SessionExpired(_)) => self.sessions.forget(session),
            (Call::KeepAlive(_), Disposition::Result(_)) => {}
            // A call to a silent server is repeated elsewhere, and only the first result counts.
            (Call::Requeue(session, _), _) if !self.sessions.is_requeuing(session) => {}
            (
                Call::Requeue(session, seq),
                disposition @ (Disposition::Result(_)
                | Disposition::Moved(_)
                | Disposition::SessionExpired(_)
                | Disposition::Stale(_)
                | Disposition::Refused(_)
                | Disposition::Rejected(_)),
            ) => {
                match &disposition {
                    Disposition::Moved(moved) => journal.relocate(session, moved.slot),
                    _ => journal.remove(session),
                }
                match disposition {
                    Disposition::Result(Reply::Integer(elements)) => {
                        counts.requeued_elements += elements.cast_unsigned()
                    }
                    Disposition::Moved(moved) => {
                        self.shrink(moved.slot.previous().unwrap_or(Slot::LAST));
                        self.moved_requeues.push((moved.slot, session, seq));
                    }
                    _ if seq == FENCE => {}
                    failure => {
                        counts.failed_requeues += 1;
                        let error = match &failure {
                            Disposition::Result(Reply::Array(errors))
                                if let [Reply::Error(error)] = &errors[..] =>
                            {
                                error.as_ref()
                            }
                            Disposition::Refused(error) | Disposition::Rejected(error) => error.as_str(),
                            _ => "its session has ended",
                        };
                        warn!(error, "cannot requeue an undelivered pop: its elements may be lost");
                    }
                }
                self.barriers.on_session_closed(session);
                self.sessions.on_requeued(session);
            }
            (Call::Close(session), Disposition::Result(_) | Disposition::SessionExpired(_)) => {
                // After a redirected requeue, the entry belongs to another shard.
                if is_fence {
                    journal.remove(session);
                }
                self.sessions.on_closed(session);
                self.barriers.on_session_closed(session);
            }
            (
                Call::Open | Call::Close(_),
                Disposition::Retry { reason, elsewhere: false } | Disposition::Refused(reason),
            ) => {
                self.on_call_failed(call);
                // Blocking commands now have a deadline.
                self.wakes_all |= self.session_refusal.replace(reason).is_none();
                self.calls_at = now + HEARTBEAT_INTERVAL;
            }
            _ => {
                self.session_refusal = None;
                self.on_call_failed(call);
                self.calls_at = now + HEARTBEAT_INTERVAL;
            }
        }
    }
}

fn control(words: &[&str]) -> WireRequest {
    WireRequest::Plain([&PROXY].into_iter().chain(words).map(|word| word.to_string().into()).collect())
}
