//! Lane-initiated failover, either to retry a stalled request or to follow a better route.
//!
//! The old link may be healthy, so the switch must not disrupt the client. The relay first opens a
//! **successor** link and restores the context on it, and only then drops the old link. If the
//! successor fails, for example because the password has changed since the client logged in, the
//! client stays where it is.
//!
//! A subscriber's successor resumes at the lane's cursor, so the old link isn't read meanwhile.
//! Whichever link remains then continues from the same message.

use std::time::Duration;

use bytes::Bytes;
use pontoon_connection::protocol::Notice;
use pontoon_kv::registry::{self, QUERY};

use super::{
    context::{Cursor, LaneContext},
    deadline::Deadline,
    outbox::Outbox,
};
use crate::{
    Router,
    relay::{
        client::Client,
        env::Env,
        link::{Link, LinkEnd, Received},
        queue::Queue,
        request::{Kind, PendingRequest},
        words,
    },
    router::{RouteId, Shard},
    timing::{STAY_AFTER_FAILURE, STAY_AFTER_RETRY, SUCCESSOR_TIMEOUT},
};

/// Interval at which a stalled request asks for another server.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The assumed upload rate. A large request gets extra time, because its upload shows no progress.
const BYTES_PER_MS: u64 = 4 << 10;

/// Number of retries of a request after its link was evicted. The request may itself be the cause.
const EVICTIONS_MAX: u8 = 5;

/// Decides when a lane should change servers, and prepares the successor link.
///
/// A failover is active while the first request is slow or is changing servers. Its state is
/// discarded when that request completes, since the reply may change the context.
#[derive(Debug, Default)]
pub(super) struct Failover(Option<Box<State>>);

/// A read-only view of the rest of the lane, on which a failover bases its decisions.
pub(super) struct LaneView<'a> {
    pub(super) outbox: &'a Outbox,
    pub(super) context: &'a LaneContext,
    pub(super) deadline: &'a Deadline,
    pub(super) link: &'a Link,
    pub(super) client: &'a Client,
}

/// The outcome of preparing a successor.
#[expect(clippy::large_enum_variant, reason = "the value is only returned, never stored")]
pub(super) enum Handover {
    /// The successor has the client's state, and must replace the lane's link.
    Ready(Link),
    /// The successor has failed, so the lane's link should stay on its server for a while.
    Failed { stay_until: Duration },
}

#[derive(Debug, Default)]
struct State {
    successor: Option<Successor>,
    retry: Option<Retry>,
    /// Whether the request has waited long for a server's reply.
    is_slow: bool,
    /// A stall counts from this time at the earliest.
    restarted_at: Duration,
    evictions: u8,
}

#[derive(Debug)]
struct Successor {
    link: Link,
    reason: Reason,
    timeout_at: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reason {
    Retry,
    BetterRoute,
    /// A subscriber's messages from the old server are preventing local reads on the new one.
    LocalReads,
}

/// The latest attempt on another server.
#[derive(Debug, Clone, Copy)]
struct Retry {
    /// The id of the attempt's link.
    link: u64,
    sent_at: Duration,
    /// The route and start time of the failed attempt, if that route's heartbeats were healthy.
    suspect: Option<(RouteId, Duration)>,
}

impl Failover {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.0.is_some()
    }

    /// Retries the slow first request on another server if it has stalled. Refusals and new links
    /// don't count as progress.
    #[cold]
    pub(super) fn retry_if_stalled(&mut self, lane: &LaneView, env: &mut Env) {
        let queue = lane.outbox.queue();
        let Some(first) = queue.first() else { return };
        let Some(stalled_at) = self.stalled_at(queue, lane.deadline, env.router) else { return };
        if lane.is_running_query(first, env) {
            return;
        }
        let awaits_server = !lane.outbox.awaits_session() && !lane.outbox.is_at_barrier();
        let is_slow = lane.deadline.began_at(first) + env.router.stall_timeout / 2 <= env.now;
        let state = self.0.get_or_insert_default();
        state.is_slow = awaits_server && is_slow;
        if env.now < stalled_at {
            return;
        }
        // A command that is slow on two servers must be allowed to end on one.
        let is_slow_everywhere = state.retry.is_some_and(|retry| lane.link.id() == Some(retry.link))
            && (lane.steady_route(env).is_some() || lane.shard(env).has_long_write(env.now));
        if !awaits_server {
            state.restarted_at = env.now;
        } else if !is_slow_everywhere {
            self.retry(lane, env);
        }
    }

    /// Retries on another server after two links in a row have broken. A single broken link says
    /// little about the server.
    pub(super) fn retry_if_links_break(&mut self, lane: &LaneView, env: &mut Env) {
        if lane.link.failures() == 2 {
            self.retry(lane, env);
        }
    }

    /// Begins to switch to a better route, if there is one. Returns whether the lane's requests
    /// must wait for a successor.
    #[cold]
    pub(super) fn follow_better_route(&mut self, lane: &LaneView, env: &mut Env) -> bool {
        if let Some((route, reason)) = self.better_route(lane, env) {
            // A client that always has requests in flight would otherwise never follow.
            if lane.outbox.queue().sent() > 0 {
                return true;
            }
            self.open_successor(route, reason, lane, env);
        }
        self.successor().is_some()
    }

    /// Processes the successor's input. Returns `None` if it isn't ready yet, or isn't wanted.
    #[cold]
    pub(super) fn advance(&mut self, lane: &LaneView, env: &mut Env) -> Option<Handover> {
        let state = self.0.as_mut()?;
        let mut successor = state.successor.take()?;
        if !lane.may_leave_link(successor.reason) || successor.link.must_close(lane.client.context(), env) {
            return None;
        }
        let is_opening = !successor.link.is_down() && env.now < successor.timeout_at;
        loop {
            match successor.link.receive(env) {
                // The takeover empties the whole cache.
                Some(Received::Accepted | Received::Notice(Notice::Invalidation(_))) => {}
                Some(Received::Restored) => break,
                Some(Received::Unrestorable | Received::Denied) => {
                    return Some(Handover::Failed { stay_until: Duration::MAX });
                }
                None if is_opening => {
                    state.successor = Some(successor);
                    return None;
                }
                _ => return Some(Handover::Failed { stay_until: env.now + STAY_AFTER_FAILURE }),
            }
        }
        if successor.reason == Reason::Retry
            && let Some(link) = successor.link.id()
        {
            let began_at = lane.outbox.queue().first().map(|first| lane.deadline.began_at(first));
            state.retry =
                Some(Retry { link, sent_at: env.now, suspect: lane.steady_route(env).zip(began_at) });
        }
        Some(Handover::Ready(successor.link))
    }

    /// Ends the failover, and tells the router how the first request fared on `link`.
    #[cold]
    pub(super) fn on_request_ended(&mut self, kind: Kind, link: &mut Link, shard: &mut Shard, now: Duration) {
        let Some(state) = self.0.take() else { return };
        let Some(server) = link.server() else { return };
        match state.retry {
            _ if kind == Kind::Proxy || kind.blocks() => {}
            Some(retry) if link.id() == Some(retry.link) => {
                shard.on_retry_answered(retry.suspect, server, now - retry.sent_at, now);
                link.stay_until(now + STAY_AFTER_RETRY);
            }
            _ if state.is_slow => shard.on_slow_reply(now),
            _ => {}
        }
    }

    /// Ends the failover, because the first request is leaving the lane.
    pub(super) fn cancel(&mut self) {
        self.0 = None;
    }

    /// Counts an eviction of the lane's link, and returns whether to open another one.
    pub(super) fn survives_eviction(&mut self) -> bool {
        let state = self.0.get_or_insert_default();
        state.evictions = state.evictions.saturating_add(1);
        state.evictions <= EVICTIONS_MAX
    }

    /// Closes the successor if it's the link with this id.
    pub(super) fn on_link_lost(&mut self, id: u64, reason: &str, env: &mut Env) {
        if let Some(link) = self.successor_link()
            && link.id() == Some(id)
        {
            link.on_lost(reason, env);
            link.close(env.now);
        }
    }

    /// Returns the driver's view of the successor, if there is one.
    pub(super) fn successor_end(&mut self) -> Option<LinkEnd<'_>> {
        self.successor_link()?.end(false)
    }

    /// Whether the old link's frames must stay unread until its successor is ready or has failed.
    #[inline]
    pub(super) fn holds_messages(&self) -> bool {
        self.successor().is_some_and(|successor| successor.reason == Reason::LocalReads)
    }

    /// Returns when the successor times out, or else when to check the first request for a stall.
    pub(super) fn wake_at(
        &self,
        queue: &Queue,
        deadline: &Deadline,
        now: Duration,
        router: &Router,
    ) -> Option<Duration> {
        if let Some(successor) = self.successor() {
            return Some(successor.timeout_at);
        }
        let stalled_at = self.stalled_at(queue, deadline, router)?;
        Some(if now < stalled_at { stalled_at } else { now + POLL_INTERVAL })
    }

    /// Returns the memory used by the successor.
    pub(super) fn bytes(&self) -> usize {
        self.successor().map_or(0, |successor| successor.link.bytes())
    }

    fn successor(&self) -> Option<&Successor> {
        self.0.as_ref()?.successor.as_ref()
    }

    fn successor_link(&mut self) -> Option<&mut Link> {
        Some(&mut self.0.as_mut()?.successor.as_mut()?.link)
    }

    /// Returns when the first request counts as stalled. Blocking commands never do.
    fn stalled_at(&self, queue: &Queue, deadline: &Deadline, router: &Router) -> Option<Duration> {
        let first = queue.first().filter(|first| !first.kind.blocks())?;
        let restarted_at = self.0.as_ref().map_or(Duration::ZERO, |state| state.restarted_at);
        let since = deadline.began_at(first).max(deadline.receiving_at()).max(restarted_at);
        let upload = Duration::from_millis(words::bytes(&first.words) as u64 / BYTES_PER_MS);
        Some(since + router.stall_timeout + upload)
    }

    fn retry(&mut self, lane: &LaneView, env: &mut Env) {
        if self.successor().is_none()
            && lane.may_leave_link(Reason::Retry)
            && let Some(failed) = lane.link.route()
            && let Some(route) = env.router.shard_mut(lane.outbox.shard()).route_for_retry(failed, env.now)
        {
            self.open_successor(route, Reason::Retry, lane, env);
        }
    }

    /// Returns a better route, if the client wouldn't notice the switch. Most clients switch before
    /// their next request, but a subscriber may never send one.
    fn better_route(&self, lane: &LaneView, env: &Env) -> Option<(RouteId, Reason)> {
        let LaneView { outbox, context, link, client, .. } = lane;
        if !link.may_switch(env.now) {
            return None;
        }
        let shard = lane.shard(env);
        let route = shard.destination(link.route()?, client.intake().redirect_member(), env.now)?;
        let reason = if client.context().listens() { Reason::LocalReads } else { Reason::BetterRoute };
        let is_due = if reason == Reason::LocalReads {
            shard.local_reads.is_enabled_anywhere() && self.successor().is_none() && client.takes_replies()
        } else {
            outbox.queue().has_unsent() && !self.is_active()
        };
        let is_between_requests =
            link.is_ready() && context.transaction().is_empty() && !client.gather().has_visited();
        (is_due && is_between_requests && lane.may_leave_link(reason)).then_some((route.id, reason))
    }

    fn open_successor(&mut self, route: RouteId, reason: Reason, lane: &LaneView, env: &mut Env) {
        let mut link = Link::new(lane.outbox.shard());
        if !lane.context.open_link(&mut link, route, lane.client, env) {
            return;
        }
        link.set_failures(lane.link.failures());
        let state = self.0.get_or_insert_default();
        state.successor = Some(Successor { link, reason, timeout_at: env.now + SUCCESSOR_TIMEOUT });
        if reason == Reason::Retry {
            state.restarted_at = env.now;
        }
    }
}

impl LaneView<'_> {
    fn shard<'e>(&self, env: &'e Env) -> &'e Shard {
        env.router.shard(self.outbox.shard())
    }

    /// Returns the link's route, if its heartbeats show nothing wrong.
    fn steady_route(&self, env: &Env) -> Option<RouteId> {
        self.link.route().filter(|id| self.shard(env).is_steady(*id, env.now))
    }

    /// Whether the first request is a search query, or a read-only transaction with one, that a
    /// healthy server still has time to answer. A retry would only start it from the beginning.
    fn is_running_query(&self, first: &PendingRequest, env: &Env) -> bool {
        let is_query = |words: &[Bytes]| registry::find(&words[0]).is_some_and(|spec| spec.has(QUERY));
        let has_query = match first.kind {
            Kind::Exec { has_write: false } => {
                self.context.transaction().requests().any(|words| is_query(&words))
            }
            kind => kind == Kind::Read && is_query(&first.words),
        };
        has_query
            && self.outbox.queue().sent() > 0
            && self.link.failures() == 0
            && self.steady_route(env).is_some()
            && env
                .router
                .request_timeout
                .is_none_or(|timeout| env.now < self.deadline.began_at(first) + timeout)
    }

    /// Whether another link can take over without an error for the client.
    fn may_leave_link(&self, reason: Reason) -> bool {
        let keeps_pushes = match reason {
            Reason::Retry | Reason::BetterRoute => !self.client.context().is_bound_to_server(),
            Reason::LocalReads => self.may_resume_subscriptions(),
        };
        keeps_pushes
            && self.context.needs_link(self.outbox.queue(), self.client)
            && self.outbox.queue().in_flight().all(PendingRequest::is_retryable)
    }

    /// Whether the context and the cursor describe all pushes that the link would deliver.
    fn may_resume_subscriptions(&self) -> bool {
        let shared = self.client.context();
        shared.is_subscriber()
            && !(shared.has_cache() || shared.has_redirect())
            && matches!(self.context.cursor(), Cursor::At(_))
            && self.link.is_ready()
            && !self.client.gather().is_active()
            && !self.client.subscription_changes().are_pending()
    }
}
