//! Voluntary failover, for when the route works but another server would be faster.
//!
//! The closest server is preferred. Among equally close servers, the leader wins because it saves
//! each write a hop. The old route keeps its links until their relays have switched.

use std::time::Duration;

use pontoon_connection::protocol::{Condition, Role};

use super::{
    Counts, FailoverReason, Route, RouteId, Shard,
    latency::{Summary, WINDOW},
    probe::Probe,
};
use crate::timing::SUSPECT_AFTER;

/// How long another server must stay better. By then, all older samples have left the window.
pub(super) const HOLD_TIME: Duration = WINDOW.saturating_add(Duration::from_secs(1));

/// The best round trips to servers in one zone differ by less than this.
const ZONE_MARGIN: Duration = Duration::from_micros(150);

/// Like [`ZONE_MARGIN`], for the few samples of one window.
const WINDOW_MARGIN: Duration = Duration::from_micros(500);

/// A latency difference that is significant even if the samples are few or include server time.
const NOISE_MARGIN: Duration = Duration::from_millis(10);

/// The route that another server is outperforming, and since when.
#[derive(Debug, Default)]
pub(super) struct Choice(Option<(RouteId, Duration)>);

impl Choice {
    pub(super) fn is_pending(&self) -> bool {
        self.0.is_some()
    }
}

impl Shard {
    /// Whether some links may still be using a route other than the current one.
    pub(crate) fn has_several_routes(&self) -> bool {
        self.routes.len() > 1
    }

    /// Returns the route to which a link on `own` should move, if any. `member` is the server that
    /// the client requires for a `REDIRECT`.
    pub(crate) fn destination(&self, own: RouteId, member: Option<u64>, now: Duration) -> Option<&Route> {
        let route = match self.routes.iter().rfind(|route| Some(route.endpoint.member) == member) {
            Some(route) => route,
            None if self.find_route(own)?.keeps_links => return None,
            None => self.route()?,
        };
        (route.id != own && self.is_steady(route.id, now)).then_some(route)
    }

    pub(super) fn review_choice(&mut self, now: Duration, counts: &mut Counts) {
        let earlier = self.choice.0.take();
        let Some(route) = self.route() else { return };
        let Some(own) = self.probe_at(&route.endpoint) else { return };
        let candidates = self.probes.values().filter(|other| self.is_candidate(own, other, now));
        let better = candidates.filter_map(|other| Some((drawback(own, other)?, other)));
        let rank = |other: &Probe| {
            let is_nearest = self.probes.values().all(|third| !is_farther(other, third));
            let is_avoided = self.ejections.contains(other.endpoint.member, now);
            (
                is_avoided,
                !is_nearest,
                other.role() != Some(Role::Leader),
                other.round_trips.summary.map(|it| it.min),
            )
        };
        let Some((reason, best)) = better.min_by_key(|(_, other)| rank(other)) else { return };
        let since = earlier.filter(|(id, _)| *id == route.id).map_or(now, |(_, since)| since);
        if now < since + reason.hold_time() {
            self.choice = Choice(Some((route.id, since)));
        } else {
            self.leave(self.routes.len() - 1, reason, best.endpoint.clone(), now, counts);
        }
    }

    /// Whether a single sample suffices to tell that another server is nearer.
    pub(super) fn is_far(&self, probe: &Probe, now: Duration) -> bool {
        let steady = self.probes.values().filter(|other| !other.is_stalled(now));
        let mut others = steady.filter_map(|other| other.round_trips.summary);
        probe
            .round_trips
            .summary
            .is_none_or(|own| others.any(|other| own.floor > other.min * 2 + NOISE_MARGIN))
    }

    fn is_candidate(&self, own: &Probe, other: &Probe, now: Duration) -> bool {
        let is_healthy = other.is_steady(now) && other.condition() == Condition::Healthy;
        // A lost packet costs at least TCP's timeout.
        let is_lossless = other.round_trips.summary.is_some_and(|it| it.max < it.min + SUSPECT_AFTER);
        let is_trusted =
            is_lossless && !other.is_half_full() && !self.ejections.contains(other.endpoint.member, now);
        other.endpoint.member != own.endpoint.member
            && is_healthy
            && (is_trusted || own.condition() == Condition::Slow)
    }
}

/// Returns why the healthy server `other` is better than `own`, if it is. The thresholds for
/// leaving and returning differ, which prevents flapping.
fn drawback(own: &Probe, other: &Probe) -> Option<FailoverReason> {
    if own.condition() == Condition::Slow {
        return Some(FailoverReason::Slow);
    }
    let (own_trips, other_trips) = own.round_trips.summary.zip(other.round_trips.summary)?;
    let (own_reads, other_reads) = own.reads.summary.zip(other.reads.summary)?;
    let is_as_near = |other: Duration, own: Duration| other <= own + own / 8 + WINDOW_MARGIN / 2;
    if is_farther(own, other) && other_reads.min <= own_reads.min + NOISE_MARGIN {
        Some(FailoverReason::Far)
    } else if other.role() != Some(Role::Leader) {
        None
    } else if own_reads.floor > other_reads.min * 2 + NOISE_MARGIN {
        // The follower is near the proxy, but far from the leader.
        Some(FailoverReason::Far)
    } else {
        // The leader has more work than a follower, so its queues must not count.
        let is_near_now =
            is_as_near(other_trips.floor, own_trips.min) && other_trips.min <= own_trips.min + NOISE_MARGIN;
        let is_same_zone = is_as_near(other_trips.min_ever, own_trips.min_ever)
            && detour(other_trips, own_trips) <= ZONE_MARGIN / 2;
        (is_near_now && is_same_zone).then_some(FailoverReason::Follower)
    }
}

/// Whether `one` is in a farther zone than `other`, or its network has degraded.
fn is_farther(one: &Probe, other: &Probe) -> bool {
    let (Some(trips), Some(other_trips)) = (one.round_trips.summary, other.round_trips.summary) else {
        return false;
    };
    // A server that has been overloaded all along has a poor best time too, but its samples vary.
    let is_in_farther_zone =
        detour(trips, other_trips) > ZONE_MARGIN.max(trips.noise) && trips.min > other_trips.min;
    is_in_farther_zone || trips.floor > other_trips.min + other_trips.min / 2 + WINDOW_MARGIN
}

/// Returns the time that a round trip loses by going to `one` instead of `other`, beyond a
/// tolerance. This compares the best times ever, so moving load around can't change it.
fn detour(one: Summary, other: Summary) -> Duration {
    one.min_ever.saturating_sub(other.min_ever + other.min_ever / 4)
}
