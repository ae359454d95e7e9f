//! Decides when a lane's first request is slow, and when it has timed out.

use std::{mem, time::Duration};

use super::outbox::Outbox;
use crate::{
    Router,
    relay::{client::Client, env::Env, link::Link, queue::Queue, request::PendingRequest},
    timing::GRACE,
};

/// A request fails once its link has moved no data for this many timeouts, even if the server is
/// answering heartbeats.
const SILENT_TIMEOUTS_MAX: u32 = 3;

/// The timestamps that determine when a lane's first request times out.
#[derive(Debug, Default)]
pub(super) struct Deadline {
    progress_at: Duration,
    receiving_at: Duration,
    was_client_slow: bool,
    /// When the request was first found to be overdue and not being served.
    grace_from: Option<Duration>,
    /// The lengths of the link's buffers, and when either of them last changed.
    input_bytes: usize,
    output_bytes: usize,
    transferred_at: Duration,
}

/// The time limit of the first request.
struct Limit {
    timeout: Duration,
    /// The start of the grace period at the end of the timeout.
    overdue_at: Duration,
}

impl Deadline {
    /// Starts the clock anew, because another request has reached the head of the queue.
    pub(super) fn restart(&mut self, now: Duration) {
        self.progress_at = now;
        self.grace_from = None;
    }

    /// Records whether the client is leaving its replies unread, and whether the link has moved any
    /// data.
    #[inline]
    pub(super) fn observe(&mut self, is_client_slow: bool, link: &Link, now: Duration) {
        if mem::replace(&mut self.was_client_slow, is_client_slow) || is_client_slow {
            self.restart(now);
        }
        if link.input_bytes() != self.input_bytes || link.output_bytes() != self.output_bytes {
            if link.input_bytes() > self.input_bytes {
                self.receiving_at = now;
            }
            self.input_bytes = link.input_bytes();
            self.output_bytes = link.output_bytes();
            self.transferred_at = now;
        }
    }

    /// When the last reply arrived, or when the client was last behind on reading its replies.
    pub(super) fn progress_at(&self) -> Duration {
        self.progress_at
    }

    /// When a part of a reply last arrived.
    pub(super) fn receiving_at(&self) -> Duration {
        self.receiving_at
    }

    /// Returns when the first request reached the head of the queue.
    pub(super) fn began_at(&self, first: &PendingRequest) -> Duration {
        first.received_at.max(self.progress_at)
    }

    /// Returns the time before which the first request needs neither a retry nor an error.
    pub(super) fn slow_at(&self, queue: &Queue, router: &Router) -> Option<Duration> {
        Some(self.began_at(queue.first()?) + router.slow_after)
    }

    /// Whether the first request must fail. An overdue request keeps waiting while its server is
    /// available, because the server enforces its own timeout.
    pub(super) fn has_passed(&mut self, outbox: &Outbox, link: &Link, client: &Client, env: &Env) -> bool {
        let Some(Limit { timeout, overdue_at }) = self.limit(outbox, env.router) else { return false };
        if env.now < overdue_at {
            return false;
        }
        let is_silent = env.now >= overdue_at.max(self.transferred_at) + timeout * (SILENT_TIMEOUTS_MAX - 1);
        (is_silent || !is_served(outbox, link, client, env))
            && env.now >= *self.grace_from.get_or_insert(env.now) + GRACE
    }

    /// Returns when to call [`has_passed`](Self::has_passed) next.
    pub(super) fn wake_at(&self, outbox: &Outbox, now: Duration, router: &Router) -> Option<Duration> {
        let times = [Some(self.limit(outbox, router)?.overdue_at), self.grace_from.map(|at| at + GRACE)];
        Some(times.into_iter().flatten().filter(|at| *at > now).min().unwrap_or(now + GRACE))
    }

    /// Blocking commands have no time limit unless they can't get a session, because any data they
    /// took would be lost, and errors make some workers exit.
    fn limit(&self, outbox: &Outbox, router: &Router) -> Option<Limit> {
        let first = outbox.queue().first()?;
        let lacks_session = outbox.awaits_session() && router.shard(outbox.shard()).is_refused_sessions();
        if first.kind.blocks() && !lacks_session {
            return None;
        }
        let timeout = router.request_timeout?;
        Some(Limit { timeout, overdue_at: self.began_at(first) + timeout.saturating_sub(GRACE) })
    }
}

/// Whether an available server is handling the first request. Waiting at a barrier counts only if
/// the client has disconnected, since it would never see a refusal.
fn is_served(outbox: &Outbox, link: &Link, client: &Client, env: &Env) -> bool {
    let route = link.route().and_then(|id| env.router.shard(outbox.shard()).find_route(id));
    link.is_ready()
        && !outbox.awaits_session()
        && (!outbox.is_at_barrier() || client.lifecycle().has_left())
        && route.is_some_and(|route| route.is_serving(env.now))
}
