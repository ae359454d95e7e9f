//! A relay's own change of servers: to retry a request that stalls, or to follow a better route.
//!
//! The old link may be sound, so the change must not harm the client. The relay first opens a
//! **successor**, and restores the context there. Only then does it give up the old link. If the
//! successor fails, as with a password that has changed since the login, the client stays.

use std::{mem, time::Duration};

use pontoon_connection::protocol::Notice;

use super::{
    Relay,
    lane::{Lane, Received},
    request::{self, Kind, PendingRequest},
    session::Session,
};
use crate::{Router, router::RouteId};

/// Time limit for getting a successor ready.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval at which a stalled request asks for another server.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A request gets a further millisecond for this many bytes. Its upload shows no progress.
const BYTES_PER_MS: u64 = 4 << 10;

/// Time for which a link stays after a retry, so that the rest of a pipeline doesn't stall, too.
const STAY_AFTER_RETRY: Duration = Duration::from_secs(3);

/// Time for which a link stays after its successor has failed.
const STAY_AFTER_FAILURE: Duration = Duration::from_secs(60);

/// The state of a failover. It ends with the first request, whose reply may change the context.
#[derive(Debug, Default)]
pub(super) struct Failover {
    successor: Option<Successor>,
    retry: Option<Retry>,
    /// Whether the request has waited long for a server's reply.
    is_slow: bool,
    /// A stall counts from this time at the earliest.
    restarted_at: Duration,
}

#[derive(Debug)]
struct Successor {
    lane: Lane,
    reason: Reason,
    timeout_at: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reason {
    Retry,
    Choice,
}

/// The latest attempt on another server.
#[derive(Debug, Clone, Copy)]
struct Retry {
    /// The id of the attempt's link.
    link: u64,
    sent_at: Duration,
    /// The route and the beginning of the failed attempt, if its heartbeats were fine.
    suspect: Option<(RouteId, Duration)>,
}

impl Failover {
    pub(super) fn successor_mut(&mut self) -> Option<&mut Lane> {
        self.successor.as_mut().map(|successor| &mut successor.lane)
    }

    pub(super) fn bytes(&self) -> usize {
        self.successor.as_ref().map_or(0, |successor| successor.lane.bytes())
    }
}

impl Relay {
    /// Looks at a first request that is slow. Refusals and new links aren't progress.
    #[cold]
    pub(super) fn retry_if_stalled(&mut self, now: Duration, router: &mut Router) {
        let (Some(first), Some(stalled_at)) = (self.queue.first(), self.stalled_at(router)) else { return };
        let awaits_server = !matches!(self.lane.session, Session::Wanted(_))
            && !self.is_at_barrier()
            && (self.queue.sent() > 0 || self.target(first, 0, router) == Some(self.lane.shard));
        let is_slow = self.deadline.began_at(first.received_at) + router.stall_timeout / 2 <= now;
        let failover = self.failover.get_or_insert_default();
        failover.is_slow = awaits_server && is_slow;
        if now < stalled_at {
            return;
        }
        // A command that is slow on two servers must be allowed to end on one.
        let is_slow_everywhere =
            failover.retry.zip(self.lane.link.stream()).is_some_and(|(retry, stream)| {
                retry.link == stream.id && router.shard(self.lane.shard).is_steady(stream.route, now)
            });
        if !awaits_server {
            failover.restarted_at = now;
        } else if !is_slow_everywhere {
            self.retry(now, router);
        }
    }

    /// Retries elsewhere if the second link in a row has broken. One says little about its server.
    pub(super) fn retry_if_links_break(&mut self, now: Duration, router: &mut Router) {
        if self.lane.link.failures() == 2 {
            self.retry(now, router);
        }
    }

    /// Returns whether the requests must wait for a successor.
    #[cold]
    pub(super) fn advance_failover(&mut self, now: Duration, router: &mut Router) -> bool {
        if let Some(successor) = self.failover.as_mut().and_then(|failover| failover.successor.take()) {
            self.advance_successor(successor, now, router);
        } else if let Some(route) = self.better_route(now, router) {
            // A client that always has requests in flight would otherwise never follow.
            if self.queue.sent() > 0 {
                return true;
            }
            self.open_successor(route, Reason::Choice, now, router);
        }
        self.successor().is_some()
    }

    pub(super) fn failover_wake_at(&self, now: Duration, router: &Router) -> Option<Duration> {
        match self.successor() {
            Some(successor) => Some(successor.timeout_at),
            None => self.stalled_at(router).map(|at| if now < at { at } else { now + POLL_INTERVAL }),
        }
    }

    /// Tells the router how the first request, which was of this kind, has ended.
    #[cold]
    pub(super) fn end_failover(&mut self, kind: Kind, now: Duration, router: &mut Router) {
        let (Some(failover), Some(stream)) = (self.failover.take(), self.lane.link.stream()) else { return };
        let shard = router.shard_mut(self.lane.shard);
        match failover.retry {
            _ if kind == Kind::Own || kind.blocks() => {}
            Some(Retry { link, sent_at, suspect }) if link == stream.id => {
                shard.on_retry_answered(suspect, &stream.server, now - sent_at, now);
                self.lane.link.stay_until(now + STAY_AFTER_RETRY);
            }
            _ if failover.is_slow => shard.on_slow_reply(now),
            _ => {}
        }
    }

    fn successor(&self) -> Option<&Successor> {
        self.failover.as_ref()?.successor.as_ref()
    }

    /// The time at which the first request has stalled. A blocking command never has.
    fn stalled_at(&self, router: &Router) -> Option<Duration> {
        let first = self.queue.first().filter(|first| !first.kind.blocks())?;
        let restarted_at = self.failover.as_ref().map_or(Duration::ZERO, |failover| failover.restarted_at);
        let since =
            self.deadline.began_at(first.received_at).max(self.deadline.receiving_at).max(restarted_at);
        let upload = Duration::from_millis(request::bytes(&first.words) as u64 / BYTES_PER_MS);
        Some(since + router.stall_timeout + upload)
    }

    fn retry(&mut self, now: Duration, router: &mut Router) {
        if self.successor().is_none()
            && self.may_leave_link()
            && let Some(failed) = self.lane.link.route()
            && let Some(route) = router.shard_mut(self.lane.shard).route_for_retry(failed, now)
        {
            self.open_successor(route, Reason::Retry, now, router);
        }
    }

    /// Whether another link can take over without an error for the client.
    fn may_leave_link(&self) -> bool {
        self.needs_link()
            && !self.is_abandoned()
            && !self.context.is_bound_to_server()
            && self.queue.in_flight().all(PendingRequest::is_retryable)
    }

    /// The route for the next request, if that's another one, and the client wouldn't notice.
    fn better_route(&self, now: Duration, router: &Router) -> Option<RouteId> {
        let stream = self.lane.link.stream().filter(|stream| stream.stays_until <= now)?;
        let route =
            router.shard(self.lane.shard).destination(stream.route, self.intake.redirect_member, now)?;
        let is_between_requests = self.lane.link.is_ready()
            && self.queue.has_unsent()
            && self.failover.is_none()
            && self.gather.is_none();
        let has_state = self.context.listens() || self.context.may_have_transaction();
        (is_between_requests && !has_state && self.may_leave_link()).then_some(route.id)
    }

    fn open_successor(&mut self, route: RouteId, reason: Reason, now: Duration, router: &mut Router) {
        let mut lane = Lane::new(self.lane.shard);
        lane.open_on(route, &self.context, true, now, router);
        let Some(stream) = lane.link.stream_mut() else { return };
        stream.failures = self.lane.link.failures();
        let failover = self.failover.get_or_insert_default();
        failover.successor = Some(Successor { lane, reason, timeout_at: now + SUCCESSOR_TIMEOUT });
        if reason == Reason::Retry {
            failover.restarted_at = now;
        }
    }

    /// Lets a successor take over, drops it, or puts it back.
    fn advance_successor(&mut self, mut successor: Successor, now: Duration, router: &mut Router) {
        if !self.may_leave_link() || successor.lane.must_close(&self.context, now, router) {
            return;
        }
        let is_opening = successor.lane.link.stream().is_some() && now < successor.timeout_at;
        loop {
            match successor.lane.receive(now, router) {
                // The takeover empties the whole cache.
                Some(Received::Accepted | Received::Notice(Notice::Invalidation(_))) => {}
                Some(Received::Restored) => return self.take_over(successor, now, router),
                Some(Received::Unrestorable) => return self.lane.link.stay_until(Duration::MAX),
                None if is_opening => break,
                _ => return self.lane.link.stay_until(now + STAY_AFTER_FAILURE),
            }
        }
        self.failover.get_or_insert_default().successor = Some(successor);
    }

    fn take_over(&mut self, mut successor: Successor, now: Duration, router: &mut Router) {
        let failed = self.lane.link.route().filter(|id| router.shard(self.lane.shard).is_steady(*id, now));
        let began_at = self.queue.first().map(|first| self.deadline.began_at(first.received_at));
        if successor.reason == Reason::Retry
            && let Some(stream) = successor.lane.link.stream()
        {
            let retry = Retry { link: stream.id, sent_at: now, suspect: failed.zip(began_at) };
            self.failover.get_or_insert_default().retry = Some(retry);
        }
        successor.lane.session = mem::take(&mut self.lane.session);
        self.lane = Lane { position: self.lane.position, last_slot: self.lane.last_slot, ..successor.lane };
        self.lane.note_member(&self.context, router);
        self.queue.rewind(|_, _| true);
        self.invalidate_cache();
        // Notices may have arrived right behind the context.
        self.receive_replies(now, router);
    }
}
