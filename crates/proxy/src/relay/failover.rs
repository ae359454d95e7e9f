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
    Env,
    client::Client,
    lane::{Cursor, Lane},
    link::{Link, Received},
    queue::InFlight,
    request::{self, Kind, PendingRequest},
    session::Session,
};
use crate::{
    Router,
    router::RouteId,
    timing::{STAY_AFTER_FAILURE, STAY_AFTER_RETRY, SUCCESSOR_TIMEOUT},
};

/// Interval at which a stalled request asks for another server.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The assumed upload rate. A large request gets extra time, because its upload shows no progress.
const BYTES_PER_MS: u64 = 4 << 10;

/// Number of retries of a request after its link was evicted. The request may itself be the cause.
const EVICTIONS_MAX: u8 = 5;

/// The state of a failover. The state is discarded when the first request completes, since its
/// reply may change the context.
#[derive(Debug, Default)]
pub(super) struct Failover {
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
    Choice,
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
    /// Counts an eviction of the link, and returns whether to open another one.
    pub(super) fn survives_eviction(&mut self) -> bool {
        self.evictions = self.evictions.saturating_add(1);
        self.evictions <= EVICTIONS_MAX
    }

    pub(super) fn successor_mut(&mut self) -> Option<&mut Link> {
        self.successor.as_mut().map(|successor| &mut successor.link)
    }

    pub(super) fn bytes(&self) -> usize {
        self.successor.as_ref().map_or(0, |successor| successor.link.bytes())
    }
}

impl Lane {
    /// Retries the slow first request on another server if it has stalled. Refusals and new links
    /// don't count as progress.
    #[cold]
    pub(super) fn retry_if_stalled(&mut self, client: &Client, env: &mut Env) {
        let (Some(first), Some(stalled_at)) = (self.queue.first(), self.stalled_at(env.router)) else {
            return;
        };
        if self.is_running_query(first, env) {
            return;
        }
        let awaits_server = !matches!(self.session, Session::Wanted(_)) && !self.is_at_barrier();
        let is_slow = self.deadline.began_at(first.received_at) + env.router.stall_timeout / 2 <= env.now;
        let failover = self.failover.get_or_insert_default();
        failover.is_slow = awaits_server && is_slow;
        if env.now < stalled_at {
            return;
        }
        // A command that is slow on two servers must be allowed to end on one.
        let is_slow_everywhere =
            failover.retry.zip(self.link.state.stream()).is_some_and(|(retry, stream)| {
                let shard = env.router.shard(self.shard);
                retry.link == stream.id
                    && (shard.is_steady(stream.route, env.now) || shard.has_long_write(env.now))
            });
        if !awaits_server {
            failover.restarted_at = env.now;
        } else if !is_slow_everywhere {
            self.retry(client, env);
        }
    }

    /// Whether the first request is a search query, or a read-only transaction with one, that a
    /// healthy server still has time to answer. A retry would only start it from the beginning.
    fn is_running_query(&self, first: &PendingRequest, env: &Env) -> bool {
        let is_query = |words: &[Bytes]| registry::find(&words[0]).is_some_and(|spec| spec.has(QUERY));
        let has_query = match first.kind {
            Kind::Exec { has_write: false } => self.transaction.requests().any(|words| is_query(&words)),
            kind => kind == Kind::Read && is_query(&first.words),
        };
        let began_at = self.deadline.began_at(first.received_at);
        has_query
            && self.queue.sent() > 0
            && self.link.state.failures() == 0
            && self.link.state.route().is_some_and(|id| env.router.shard(self.shard).is_steady(id, env.now))
            && env.router.request_timeout.is_none_or(|timeout| env.now < began_at + timeout)
    }

    /// Retries on another server after two links in a row have broken. A single broken link says
    /// little about the server.
    pub(super) fn retry_if_links_break(&mut self, client: &Client, env: &mut Env) {
        if self.link.state.failures() == 2 {
            self.retry(client, env);
        }
    }

    /// Returns whether the requests must wait for a successor.
    #[cold]
    pub(super) fn awaits_successor(&mut self, client: &Client, env: &mut Env) -> bool {
        if let Some((route, reason)) = self.better_route(client, env) {
            // A client that always has requests in flight would otherwise never follow.
            if self.queue.sent() > 0 {
                return true;
            }
            self.open_successor(route, reason, client, env);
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
    pub(super) fn end_failover(&mut self, kind: Kind, env: &mut Env) {
        let (Some(failover), Some(stream)) = (self.failover.take(), self.link.state.stream()) else { return };
        let shard = env.router.shard_mut(self.shard);
        match failover.retry {
            _ if kind == Kind::Own || kind.blocks() => {}
            Some(Retry { link, sent_at, suspect }) if link == stream.id => {
                shard.on_retry_answered(suspect, &stream.server, env.now - sent_at, env.now);
                self.link.state.stay_until(env.now + STAY_AFTER_RETRY);
            }
            _ if failover.is_slow => shard.on_slow_reply(env.now),
            _ => {}
        }
    }

    /// Whether the link's frames must stay unread until its successor is ready or has failed.
    pub(super) fn holds_messages(&self) -> bool {
        self.successor().is_some_and(|successor| successor.reason == Reason::LocalReads)
    }

    fn successor(&self) -> Option<&Successor> {
        self.failover.as_ref()?.successor.as_ref()
    }

    /// Returns when the first request counts as stalled. Blocking commands never do.
    fn stalled_at(&self, router: &Router) -> Option<Duration> {
        let first = self.queue.first().filter(|first| !first.kind.blocks())?;
        let restarted_at = self.failover.as_ref().map_or(Duration::ZERO, |failover| failover.restarted_at);
        let since =
            self.deadline.began_at(first.received_at).max(self.deadline.receiving_at).max(restarted_at);
        let upload = Duration::from_millis(request::bytes(&first.words) as u64 / BYTES_PER_MS);
        Some(since + router.stall_timeout + upload)
    }

    fn retry(&mut self, client: &Client, env: &mut Env) {
        if self.successor().is_none()
            && self.may_leave_link(Reason::Retry, client)
            && let Some(failed) = self.link.state.route()
            && let Some(route) = env.router.shard_mut(self.shard).route_for_retry(failed, env.now)
        {
            self.open_successor(route, Reason::Retry, client, env);
        }
    }

    /// Whether another link can take over without an error for the client.
    fn may_leave_link(&self, reason: Reason, client: &Client) -> bool {
        let keeps_pushes = match reason {
            Reason::Retry | Reason::Choice => !client.context.is_bound_to_server(),
            Reason::LocalReads => self.may_resume_subscriptions(client),
        };
        keeps_pushes && self.needs_link(client) && self.queue.in_flight().all(PendingRequest::is_retryable)
    }

    /// Whether the context and the cursor describe all pushes that the link would deliver.
    fn may_resume_subscriptions(&self, client: &Client) -> bool {
        client.context.is_subscriber()
            && !(client.context.has_cache || client.context.has_redirect)
            && matches!(self.cursor, Cursor::At(_))
            && self.link.state.is_ready()
            && !client.multi_shard.is_gathering()
            && !client.changes.are_pending()
    }

    /// Returns a better route, if the client wouldn't notice the switch. Most clients switch before
    /// their next request, but a subscriber may never send one.
    fn better_route(&self, client: &Client, env: &Env) -> Option<(RouteId, Reason)> {
        let stream = self.link.state.stream().filter(|stream| stream.stays_until <= env.now)?;
        let shard = env.router.shard(self.shard);
        let route = shard.destination(stream.route, client.intake.redirect_member, env.now)?;
        let reason = if client.context.listens() { Reason::LocalReads } else { Reason::Choice };
        let is_due = if reason == Reason::LocalReads {
            shard.local_reads.is_enabled_anywhere() && self.successor().is_none() && client.takes_replies()
        } else {
            self.queue.has_unsent() && self.failover.is_none()
        };
        let is_between_requests =
            self.link.state.is_ready() && self.transaction.is_empty() && !client.multi_shard.has_visited();
        (is_due && is_between_requests && self.may_leave_link(reason, client)).then_some((route.id, reason))
    }

    fn open_successor(&mut self, route: RouteId, reason: Reason, client: &Client, env: &mut Env) {
        let mut link = Link::new(self.shard);
        if link.open(route, &client.context, env) {
            self.restoring_requests(client, env.router).iter().for_each(|words| link.restore(words));
        }
        let Some(stream) = link.state.stream_mut() else { return };
        stream.failures = self.link.state.failures();
        let failover = self.failover.get_or_insert_default();
        failover.successor = Some(Successor { link, reason, timeout_at: env.now + SUCCESSOR_TIMEOUT });
        if reason == Reason::Retry {
            failover.restarted_at = env.now;
        }
    }

    /// Lets the successor take over, drops it, or keeps it.
    #[cold]
    pub(super) fn advance_successor(&mut self, client: &mut Client, env: &mut Env) {
        let Some(mut successor) = self.failover.as_mut().and_then(|failover| failover.successor.take())
        else {
            return;
        };
        if !self.may_leave_link(successor.reason, client) || successor.link.must_close(&client.context, env) {
            return;
        }
        let is_opening = successor.link.state.stream().is_some() && env.now < successor.timeout_at;
        loop {
            match successor.link.receive(env) {
                // The takeover empties the whole cache.
                Some(Received::Accepted | Received::Notice(Notice::Invalidation(_))) => {}
                Some(Received::Restored) => return self.take_over(successor, client, env),
                Some(Received::Unrestorable) => return self.link.state.stay_until(Duration::MAX),
                None if is_opening => break,
                _ => return self.link.state.stay_until(env.now + STAY_AFTER_FAILURE),
            }
        }
        self.failover.get_or_insert_default().successor = Some(successor);
    }

    fn take_over(&mut self, successor: Successor, client: &mut Client, env: &mut Env) {
        let failed =
            self.link.state.route().filter(|id| env.router.shard(self.shard).is_steady(*id, env.now));
        let began_at = self.queue.first().map(|first| self.deadline.began_at(first.received_at));
        if successor.reason == Reason::Retry
            && let Some(stream) = successor.link.state.stream()
        {
            let retry = Retry { link: stream.id, sent_at: env.now, suspect: failed.zip(began_at) };
            self.failover.get_or_insert_default().retry = Some(retry);
        }
        self.link = successor.link;
        self.note_member(client, env.router);
        self.queue.rewind(InFlight::MayHaveRun);
        client.invalidate_cache();
    }
}
