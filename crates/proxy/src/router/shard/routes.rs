//! The rules for choosing and leaving servers.
//!
//! A failover flushes client caches and may close the ends of a `REDIRECT`, so the router leaves a
//! server only after a [`FailoverReason`] has persisted while another server did better. Being
//! first to answer isn't enough, because any server may be first after the proxy or the whole
//! cluster stalls.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use pontoon_clerk::machine::{ConnectionId, Endpoint};
use pontoon_connection::protocol::{ApplyState, Condition, Role, Status};
use pontoon_kv::mutants::{Mutant, planted};
use tracing::info;

use super::{Counts, Shard, choice, probe::Probe, retries::FailureCount};
use crate::timing::{RECENT, SILENCE_MAX};

/// A server under load may be silent for this many times its recent jitter: up to 0.9 s.
const SILENT_JITTERS_MAX: u32 = 6;

/// This many client replies show that a server with missing heartbeats is merely under load. The
/// allowance lasts at most [`RECENT`], because the server may be losing only large packets.
const LOADED_REPLIES_MIN: u64 = 16;

/// Identifies a route. A server gets a new id each time it comes back into use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RouteId(u64);

/// A server in use.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) id: RouteId,
    pub(crate) endpoint: Endpoint,
    /// Whether the server has recently proved that it is up to date, so that clients may cache
    /// keys.
    pub(crate) allows_caches: bool,
    /// The start of the current cache lease.
    confirmed_at: Duration,
    /// The time of the latest reply to a heartbeat that the server has executed.
    served_at: Option<Duration>,
    /// The time and the reason of a failure to open a link, unless a link has opened since.
    link_failure: Option<(Duration, String)>,
    suspicion: Option<Suspicion>,
    pub(super) failures: FailureCount,
    /// When the server came into use, or last became the route for new links.
    pub(super) since: Duration,
    /// Whether existing links may stay, because the server was left only for being full.
    pub(super) keeps_links: bool,
    /// Each link has a clone. A route that takes no new links ends with its last one.
    pub(crate) links: Arc<ReplyCount>,
}

/// Number of replies on the links of a route. Only one thread at a time uses it.
#[derive(Debug, Default)]
pub(crate) struct ReplyCount(AtomicU64);

/// A reason for leaving a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FailoverReason {
    /// The server is silent, or has no connection.
    Unreachable,
    /// The server has no leader, or sends its clients away.
    Unfit,
    /// The server isn't accepting new links. Existing links stay.
    Full,
    /// The server isn't completing heartbeats, because it is behind on applying its log.
    Busy,
    /// The server isn't completing heartbeats for another reason, such as an unresponsive disk.
    Late,
    /// The server reports a fault of its own.
    Faulty,
    /// The server completes heartbeats, but stalls on requests that another server answers
    /// promptly.
    Failing,
    /// The server reports that it's several times slower than the others.
    Slow,
    /// Another server is nearer.
    Far,
    /// The server is a follower, and the leader is just as close.
    Follower,
}

/// A reason for leaving a route that hasn't lasted long enough yet.
#[derive(Debug, Clone, Copy)]
struct Suspicion {
    reason: FailoverReason,
    since: Duration,
    /// The time since which another server has done better.
    outperformed_since: Option<Duration>,
    /// The route's [`ReplyCount`] at `since`, or when replies last showed that the server is up.
    replies: u64,
    /// When the server stopped serving, if it claimed to lead at that time.
    led_until: Option<Duration>,
}

impl ReplyCount {
    pub(crate) fn increment(&self) {
        self.0.store(self.get() + 1, Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

impl FailoverReason {
    pub(crate) const ALL: [FailoverReason; 10] = [
        FailoverReason::Unreachable,
        FailoverReason::Unfit,
        FailoverReason::Full,
        FailoverReason::Busy,
        FailoverReason::Late,
        FailoverReason::Faulty,
        FailoverReason::Failing,
        FailoverReason::Slow,
        FailoverReason::Far,
        FailoverReason::Follower,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            FailoverReason::Unreachable => "unreachable",
            FailoverReason::Unfit => "unfit",
            FailoverReason::Full => "full",
            FailoverReason::Busy => "busy",
            FailoverReason::Late => "late",
            FailoverReason::Faulty => "faulty",
            FailoverReason::Failing => "failing",
            FailoverReason::Slow => "slow",
            FailoverReason::Far => "far",
            FailoverReason::Follower => "follower",
        }
    }

    /// The time for which another server must do better.
    pub(super) fn hold_time(self) -> Duration {
        Duration::from_millis(match self {
            FailoverReason::Unreachable
            | FailoverReason::Unfit
            | FailoverReason::Full
            | FailoverReason::Failing => 125,
            FailoverReason::Faulty => 1_000,
            FailoverReason::Late => 2_000,
            // Servers can end the same slow write seconds apart. Retries bridge the time.
            FailoverReason::Busy => 8_000,
            FailoverReason::Slow | FailoverReason::Far | FailoverReason::Follower => {
                return choice::HOLD_TIME;
            }
        })
    }

    /// Returns the minimum ejection time after leaving for this reason. Ejections are longer when
    /// heartbeats may not show whether the problem is over.
    fn ejection(self) -> Option<Duration> {
        Some(Duration::from_secs(match self {
            FailoverReason::Follower => return None,
            FailoverReason::Unreachable
            | FailoverReason::Unfit
            | FailoverReason::Full
            | FailoverReason::Far => 10,
            FailoverReason::Busy | FailoverReason::Late | FailoverReason::Faulty | FailoverReason::Slow => 60,
            FailoverReason::Failing => 300,
        }))
    }

    /// Whether all links must leave at once, whatever that costs their clients.
    fn ends_links(self) -> bool {
        !matches!(
            self,
            FailoverReason::Full | FailoverReason::Slow | FailoverReason::Far | FailoverReason::Follower
        )
    }

    /// Whether one problem continues the other. A server that sends its clients away also closes
    /// the router's connections.
    fn continues(self, other: FailoverReason) -> bool {
        let is_failure = |reason| matches!(reason, FailoverReason::Unreachable | FailoverReason::Unfit);
        self == other || is_failure(self) && is_failure(other)
    }
}

impl Route {
    /// Whether the server has just shown that it can serve.
    pub(crate) fn is_serving(&self, now: Duration) -> bool {
        self.served_at.is_some_and(|at| now < at + RECENT)
    }

    pub(crate) fn is_suspected(&self) -> bool {
        self.suspicion.is_some()
    }

    pub(super) fn link_failure(&self, now: Duration) -> Option<&str> {
        self.link_failure.as_ref().filter(|(at, _)| now < *at + RECENT).map(|(_, reason)| &**reason)
    }
}

impl Shard {
    /// The server for new links. `None`: no server has served yet.
    pub(crate) fn server(&self) -> Option<&Endpoint> {
        self.route().map(|route| &route.endpoint)
    }

    /// The route for new links.
    pub(crate) fn route(&self) -> Option<&Route> {
        self.routes.last()
    }

    /// Returns `None` if the links of this route must move.
    pub(crate) fn find_route(&self, id: RouteId) -> Option<&Route> {
        self.routes.iter().rfind(|route| route.id == id)
    }

    /// Records that a link has opened, or the reason why it hasn't.
    pub(crate) fn on_link_outcome(&mut self, id: RouteId, outcome: Result<(), String>, now: Duration) {
        if let Some(route) = self.routes.iter_mut().find(|route| route.id == id) {
            route.link_failure = outcome.err().map(|reason| (now, reason));
        }
    }

    /// The router's connection to a server, unless that server is silent.
    pub(super) fn connection_of(&self, server: &Endpoint) -> Option<ConnectionId> {
        self.pool.usable().find(|(_, endpoint)| *endpoint == server).map(|(connection, _)| connection)
    }

    pub(super) fn probe_of(&self, route: &Route) -> Option<&Probe> {
        self.probes.get(&self.connection_of(&route.endpoint)?)
    }

    /// Returns a server's probe even if the server is silent, as a distant server briefly is during
    /// every heartbeat.
    pub(super) fn probe_at(&self, server: &Endpoint) -> Option<&Probe> {
        self.probes.values().find(|probe| probe.endpoint == *server)
    }

    /// Ends the routes to earlier generations at once, even if no other server is available.
    pub(in crate::router) fn leave_predecessors(&mut self) {
        let is_old = |route: &Route| route.endpoint.generation < self.pool.generation();
        if self.routes.iter().any(is_old) {
            info!(shard = self.name(), "leaving the servers that a recovery or restore has superseded");
            // All routes have the same generation.
            self.routes.clear();
            self.local_reads.on_change();
            self.wakes_all = true;
        }
    }

    pub(super) fn review_routes(&mut self, now: Duration, counts: &mut Counts) {
        if self.routes.is_empty() {
            self.choose_first_route(now);
        }
        let newest = self.route().map(|route| route.id);
        self.routes.retain(|route| {
            Some(route.id) == newest
                || Arc::strong_count(&route.links) > 1
                || route.link_failure(now).is_some()
        });
        for at in (0..self.routes.len()).rev() {
            self.renew_cache_lease(at, now);
            if let Some((reason, better)) = self.review(at, now) {
                return self.leave(at, reason, better, now, counts);
            }
        }
    }

    /// Chooses the initial route once some server has served a heartbeat and every responsive
    /// server has reported.
    fn choose_first_route(&mut self, now: Duration) {
        let has_spoken = |connection| {
            self.probes
                .get(&connection)
                .is_some_and(|probe: &Probe| probe.status.is_some() || probe.error.is_some())
        };
        if self.probes.values().any(|probe| probe.served.is_some())
            && self.pool.usable().all(|(connection, _)| has_spoken(connection))
            && let Some(endpoint) = self.best_server(now, |_, _| true)
        {
            self.use_server(endpoint, now);
        }
    }

    fn renew_cache_lease(&mut self, at: usize, now: Duration) {
        let served = self.probe_of(&self.routes[at]).and_then(|probe| probe.served);
        let route = &mut self.routes[at];
        if let Some(served) = served {
            route.confirmed_at = route.confirmed_at.max(served.sent_at);
            route.served_at = Some(served.answered_at);
        }
        let allows_caches = now < route.confirmed_at + self.cache_lease;
        self.wakes_all |= allows_caches != route.allows_caches;
        route.allows_caches = allows_caches;
    }

    /// Re-evaluates a route. Returns a better server once the problem has lasted long enough.
    fn review(&mut self, at: usize, now: Duration) -> Option<(FailoverReason, Endpoint)> {
        let earlier = self.routes[at].suspicion.take();
        let reason = self.reason_to_leave(at, now)?;
        let replies = self.routes[at].links.get();
        let leads = self.probe_of(&self.routes[at]).and_then(Probe::role) == Some(Role::Leader);
        let led_until = match reason {
            FailoverReason::Late | FailoverReason::Unfit => {
                earlier.and_then(|earlier| earlier.led_until).or(leads.then_some(now))
            }
            _ => None,
        };
        if let Some(better) = led_until.and_then(|since| self.after_election(at, since, now)) {
            return Some((FailoverReason::Unfit, better));
        }
        let mut suspicion = match earlier {
            Some(suspicion) if reason.continues(suspicion.reason) => {
                Suspicion { reason, led_until, ..suspicion }
            }
            _ => Suspicion { reason, since: now, outperformed_since: None, replies, led_until },
        };
        if reason == FailoverReason::Unreachable
            && replies >= suspicion.replies + LOADED_REPLIES_MIN
            && now < suspicion.since + RECENT
        {
            suspicion = Suspicion { outperformed_since: None, replies, ..suspicion };
        }
        let own = &self.routes[at].endpoint;
        let better = self.best_server(now, |endpoint, probe| {
            endpoint != own && self.outperforms(probe, own, suspicion, now)
        });
        suspicion.outperformed_since = better.as_ref().map(|_| suspicion.outperformed_since.unwrap_or(now));
        let tolerated_silence = match self.probe_at(own).and_then(|probe| probe.round_trips.summary) {
            // The server may be encoding a huge reply, which would silence the next one, too.
            Some(_) if reason == FailoverReason::Unreachable && self.has_long_write(now) => SILENCE_MAX,
            Some(trips) if reason == FailoverReason::Unreachable => trips.jitter * SILENT_JITTERS_MAX,
            _ => Duration::ZERO,
        };
        self.routes[at].suspicion = Some(suspicion);
        if suspicion.outperformed_since? + reason.hold_time() <= now
            && suspicion.since + tolerated_silence <= now
        {
            Some((reason, better?))
        } else {
            None
        }
    }

    /// Returns a server to use if another has replaced a leader that stopped serving at `since`.
    /// That proves the old leader wrong, so there's no need to wait for more evidence.
    fn after_election(&self, at: usize, since: Duration, now: Duration) -> Option<Endpoint> {
        let serves = |endpoint: &Endpoint, probe: &Probe| {
            endpoint.member != self.routes[at].endpoint.member
                && probe.served.is_some_and(|served| served.answered_at >= since)
                && !planted(Mutant::ProxyKeepsOldLeader)
        };
        self.best_server(now, |endpoint, probe| {
            serves(endpoint, probe) && probe.role() == Some(Role::Leader)
        })?;
        self.best_server(now, serves)
    }

    fn reason_to_leave(&self, at: usize, now: Duration) -> Option<FailoverReason> {
        let route = &self.routes[at];
        let Some(probe @ Probe { status: Some((status, _)), .. }) = self.probe_of(route) else {
            return Some(FailoverReason::Unreachable);
        };
        let takes_new_links = at + 1 == self.routes.len();
        let has_alternative = || self.alternative(&route.endpoint, now).is_some();
        match status.role {
            Role::Leaderless | Role::Leaving => Some(FailoverReason::Unfit),
            _ if route.failures.end_route(now) && has_alternative() => Some(FailoverReason::Failing),
            _ if probe.condition() == Condition::Faulty && has_alternative() => Some(FailoverReason::Faulty),
            _ if takes_new_links && self.is_full(&route.endpoint, status, now) => Some(FailoverReason::Full),
            _ if !probe.is_late(now) => None,
            _ if status.apply_state != ApplyState::Current => Some(FailoverReason::Busy),
            _ => Some(FailoverReason::Late),
        }
    }

    /// Whether a server has done better than a suspected one.
    fn outperforms(&self, probe: &Probe, own: &Endpoint, suspicion: Suspicion, now: Duration) -> bool {
        let endpoint = &probe.endpoint;
        let Some((status, heard_at)) = &probe.status else { return false };
        let serves =
            probe.served.is_some_and(|it| it.sent_at >= suspicion.since && now < it.answered_at + RECENT);
        match suspicion.reason {
            // If the silent server is the leader, no other one serves before an election.
            FailoverReason::Unreachable => *heard_at >= suspicion.since,
            FailoverReason::Unfit | FailoverReason::Busy | FailoverReason::Late => serves,
            FailoverReason::Full => serves && !self.is_full(endpoint, status, now),
            _ => serves && probe.is_steady(now) && endpoint.member != own.member,
        }
    }

    fn is_full(&self, endpoint: &Endpoint, status: &Status, now: Duration) -> bool {
        let refuses = |route: &Route| route.endpoint == *endpoint && route.link_failure(now).is_some();
        status.connections >= status.connections_max || self.routes.iter().any(refuses)
    }

    /// Chooses among the servers that qualify. The leader saves each request a hop, but not all
    /// proxies should use it. Among equals, the pool's random order decides.
    pub(super) fn best_server(
        &self,
        now: Duration,
        qualifies: impl Fn(&Endpoint, &Probe) -> bool,
    ) -> Option<Endpoint> {
        let drawbacks = self.pool.usable().filter_map(|(connection, endpoint)| {
            let probe = self.probes.get(&connection).filter(|probe| qualifies(endpoint, probe))?;
            let (status, _) = probe.status.as_ref().filter(|(status, _)| status.role != Role::Leaving)?;
            let drawbacks = [
                status.role == Role::Leaderless,
                self.is_full(endpoint, status, now),
                probe.condition() == Condition::Faulty,
                probe.is_stalled(now),
                probe.condition() == Condition::Slow,
                self.ejections.contains(endpoint.member, now),
                probe.is_late(now),
                probe.is_half_full(),
                self.is_far(probe, now),
                status.role != Role::Leader,
            ];
            Some((drawbacks, endpoint))
        });
        drawbacks.min_by_key(|(drawbacks, _)| *drawbacks).map(|(_, endpoint)| endpoint.clone())
    }

    pub(super) fn leave(
        &mut self,
        at: usize,
        reason: FailoverReason,
        better: Endpoint,
        now: Duration,
        counts: &mut Counts,
    ) {
        let took_new_links = at + 1 == self.routes.len();
        info!(
            shard = self.name(),
            server = self.routes[at].endpoint.name,
            reason = reason.name(),
            "leaving server"
        );
        self.wakes_all = true;
        if let Some(length) = reason.ejection() {
            self.ejections.add(self.routes[at].endpoint.member, length, now);
        }
        self.routes[at].keeps_links = reason == FailoverReason::Full;
        if reason.ends_links() {
            self.routes.remove(at);
        }
        if took_new_links {
            *counts.failovers.entry(reason.name()).or_default() += 1;
            self.use_server(better, now);
        }
    }

    fn use_server(&mut self, endpoint: Endpoint, now: Duration) {
        info!(shard = self.name(), server = endpoint.name, "using server");
        let at = self.add_route(endpoint, now);
        self.routes[at].since = now;
        self.routes[at..].rotate_left(1);
        self.wakes_all = true;
    }

    /// Returns the position of a server's route. A new one comes first, and so takes no new links.
    pub(super) fn add_route(&mut self, endpoint: Endpoint, now: Duration) -> usize {
        if let Some(at) = self.routes.iter().position(|route| route.endpoint == endpoint) {
            return at;
        }
        self.last_route += 1;
        let route = Route {
            id: RouteId(self.last_route),
            endpoint,
            allows_caches: true,
            confirmed_at: now,
            served_at: None,
            link_failure: None,
            suspicion: None,
            failures: FailureCount::None,
            since: now,
            keeps_links: false,
            links: Arc::default(),
        };
        self.routes.insert(0, route);
        0
    }
}
