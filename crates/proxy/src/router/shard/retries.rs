//! The router's role in retries: choosing another server and learning from the outcome.
//!
//! A stall alone doesn't implicate a server, since the command may be slow or the cluster
//! overloaded. A retry therefore serves as an experiment, and the route's **failure count** goes up
//! only if the other server answers promptly. The router leaves the route on the second failure.

use std::time::Duration;

use pontoon_clerk::machine::{ConnectionId, Endpoint};
use pontoon_connection::protocol::Condition;

use super::{RouteId, Shard};
use crate::timing::SUSPECT_AFTER;

/// How long a failure counts against a route.
const FAILURE_TTL: Duration = Duration::from_secs(60);

/// For this long after a slow reply, other slow requests are assumed to be queued rather than
/// stuck.
const OVERLOAD_TTL: Duration = Duration::from_millis(750);

/// A route's failure count, with the time of the latest failure.
#[derive(Debug, Clone, Copy)]
pub(super) enum FailureCount {
    None,
    One(Duration),
    Two(Duration),
}

impl FailureCount {
    pub(super) fn end_route(self, now: Duration) -> bool {
        matches!(self, FailureCount::Two(at) if now < at + FAILURE_TTL)
    }

    /// Counts a failed request that started at `began_at`. Concurrent failures count only once.
    fn add(&mut self, began_at: Duration, now: Duration) {
        *self = match *self {
            FailureCount::One(at) if began_at < at => return,
            FailureCount::One(at) | FailureCount::Two(at) if now < at + FAILURE_TTL => FailureCount::Two(now),
            _ => FailureCount::One(now),
        };
    }
}

impl Shard {
    /// Returns a route for a request that fails on this one. `None`: no server is likely to do
    /// better, and a retry would only add to the load.
    pub(crate) fn route_for_retry(&mut self, failed: RouteId, now: Duration) -> Option<RouteId> {
        let own = &self.find_route(failed)?.endpoint;
        let is_healthy = self.probe_at(own).is_some_and(|probe| probe.condition() == Condition::Healthy);
        if is_healthy && now < self.overloaded_until {
            return None;
        }
        let other = self.alternative(own, now)?;
        let at = self.add_route(other, now);
        Some(self.routes[at].id)
    }

    /// Records that a request has got its reply after a long wait.
    pub(crate) fn on_slow_reply(&mut self, now: Duration) {
        self.overloaded_until = now + OVERLOAD_TTL;
    }

    /// Records that `server` answered a retry after `time`. `suspect` is the route and start time
    /// of the failed attempt, or `None` if the heartbeats already explain the failure.
    pub(crate) fn on_retry_answered(
        &mut self,
        suspect: Option<(RouteId, Duration)>,
        server: &Endpoint,
        time: Duration,
        now: Duration,
    ) {
        let reads = self.probe_at(server).and_then(|probe| probe.reads.summary);
        let has_helped = reads.is_some_and(|reads| time <= SUSPECT_AFTER + reads.min * 3);
        if !has_helped {
            self.on_slow_reply(now);
        }
        if let Some((id, began_at)) = suspect
            && let Some(route) =
                self.routes.iter_mut().find(|route| route.id == id && route.since <= began_at)
        {
            match has_helped {
                true => route.failures.add(began_at, now),
                false => route.failures = FailureCount::None,
            }
        }
    }

    /// Whether the heartbeats show nothing wrong with a route's server.
    pub(crate) fn is_steady(&self, id: RouteId, now: Duration) -> bool {
        self.find_route(id)
            .and_then(|route| self.probe_at(&route.endpoint))
            .is_some_and(|probe| probe.is_steady(now))
    }

    /// The connection for calls about sessions. A call that stalls holds up the next heartbeat, and
    /// is then made again on another server.
    pub(super) fn connection_for_calls(&self, now: Duration) -> Option<ConnectionId> {
        let own = self.server()?;
        let is_stalled = self.probe_at(own).is_some_and(|probe| probe.is_stalled(now));
        let other = if is_stalled { self.alternative(own, now) } else { None };
        self.connection_of(other.as_ref().unwrap_or(own))
    }

    /// The best steady server other than this one.
    pub(super) fn alternative(&self, own: &Endpoint, now: Duration) -> Option<Endpoint> {
        self.best_server(now, |endpoint, probe| endpoint.member != own.member && probe.is_steady(now))
    }
}
