//! The relay of one client: it passes requests and replies on, and moves to another server.
//!
//! - A write gets a number in a session when it's first sent, and keeps that number. The session
//!   executes the numbers in order, and each once.
//! - A write isn't sent before the reads in front of it are answered. So a repeated read doesn't
//!   see a later write. A small read between writes gets a number instead.
//! - A reply that changes the connection's state reaches the client only together with the
//!   server's report of that state. So the [`Context`] always fits the replies.
//! - If a link breaks, a server refuses a request, or the router leaves the server, the relay gives
//!   up the link. The next link gets the context, and then all unanswered requests.
//! - A link that works is replaced in a [`failover`]: if a request stalls, or for a better route.
//! - A client that caches keys misses invalidations between two links. So it's told to empty its
//!   cache when the old link ends, and again when the new one is ready.
//! - The relay has a [`Lane`] for each shard that it uses. [`steering`] chooses among them, and
//!   [`gather`] collects the replies of several.

mod context;
mod deadline;
mod drain;
mod failover;
mod gather;
mod intake;
mod lane;
mod link;
mod merge;
mod place;
mod queue;
mod replies;
mod request;
mod scripts;
mod session;
mod steering;
mod succession;

use std::{iter, time::Duration};

use bytes::{Bytes, BytesMut};
use pontoon_connection::protocol::{Envelope, PROXY};
use pontoon_resp::{cluster::ShardId, encode_request};

use self::{
    context::Context,
    deadline::Deadline,
    failover::Failover,
    gather::Gather,
    intake::{Admission, Intake},
    lane::Lane,
    link::Link,
    queue::{Dispatch, Queue},
    request::{Kind, PendingRequest, Progress},
    scripts::Scripts,
    session::Session,
    succession::{Arrival, Departure},
};
pub(crate) use self::{deadline::GRACE, drain::DRAIN_TIME_MAX};
pub use self::{
    drain::Drain,
    lane::{LinkEnd, Links},
};
use crate::{
    Router,
    sessions::{Need, RelayId},
};

/// With this many bytes that the client hasn't taken, the server has to wait.
const REPLY_BYTES_MAX: usize = 16 << 20;

/// While the relay takes no requests, it reads this many bytes ahead. So it notices if the client
/// of a blocking command leaves.
const READ_AHEAD_BYTES: usize = 64 << 10;

const UNKNOWN: Bytes = Bytes::from_static(
    b"-UNKNOWN the proxy got no result from the cluster: the request may have been executed, or may be \
      soon; look at the data before you repeat it\r\n",
);

const NOT_READY: Bytes = Bytes::from_static(
    b"-NOTREADY not executed: the proxy got no result from the cluster; don't repeat the requests after \
      this one\r\n",
);

/// The state machine of one client of the proxy. See the [crate](crate).
///
/// The driver moves bytes between the buffers and the sockets. It calls
/// [`advance`](Relay::advance) after each event, at [`wake_at`](Relay::wake_at), and when the
/// router has [woken](Router::take_woken) the relay. Then it makes its connections to servers match
/// the relay's [`Links`].
#[derive(Debug)]
pub struct Relay {
    /// The bytes on their way from and to the client.
    pub buffers: Buffers,
    intake: Intake,
    queue: Queue,
    context: Context,
    /// The active lane. Only its link has requests of the queue.
    lane: Lane,
    idle: Vec<Lane>,
    gather: Option<Box<Gather>>,
    scripts: Scripts,
    deadline: Deadline,
    /// Set while the first request is slow, or changes its server.
    failover: Option<Box<Failover>>,
    /// No trial read gets a number before this time, because one was deferred.
    tries_from: Duration,
    arrival: Arrival,
    departure: Option<Box<Departure>>,
}

/// The bytes between a relay and its client's socket.
#[derive(Debug, Default)]
pub struct Buffers {
    /// Bytes that the client has sent.
    pub from_client: BytesMut,
    /// Bytes for the client.
    pub to_client: BytesMut,
}

impl Relay {
    /// Creates the relay of a new client, with an id that no other relay of its router has.
    pub fn new(id: RelayId) -> Relay {
        Relay {
            buffers: Buffers::default(),
            intake: Intake::new(),
            queue: Queue::default(),
            context: Context::new(id),
            lane: Lane::new(ShardId::default()),
            idle: Vec::new(),
            gather: None,
            scripts: Scripts::default(),
            deadline: Deadline::default(),
            failover: None,
            tries_from: Duration::ZERO,
            arrival: Arrival::Silent,
            departure: None,
        }
    }

    /// Processes the bytes that have arrived, and fills the buffers for the client and the servers.
    pub fn advance(&mut self, now: Duration, router: &mut Router) {
        self.receive_replies(now, router);
        if self.lane.must_close(&self.context, now, router) {
            self.drop_link(now, |_, _| true);
        }
        self.deadline.observe(!self.takes_replies(), self.link_bytes(), now);
        if self.slow_at(router).is_some_and(|at| at <= now) {
            match self.is_late(now, router) {
                true => self.give_up(now, router),
                false => self.retry_if_stalled(now, router),
            }
        }
        if self.context.is_pinned && self.lane.link.stream().is_none() {
            self.disconnect(now, router);
        }
        self.receive_requests(now, router);
        if self.is_abandoned() && self.has_lost_link(router) {
            // On the next link, the command would take data that nobody receives.
            self.intake.close();
            self.queue.truncate_after(|_, _| false);
        }
        if !router.is_unsharded() {
            self.tend_idle_lanes(now, router);
            self.steer(now, router);
            self.open_idle_links(now, router);
        } else if self.queue.first().is_some_and(|first| first.scope.is_wide()) {
            self.steer(now, router);
        }
        if self.arrival != Arrival::Clear {
            self.review_arrival(now, router);
        }
        if self.departure.is_some() {
            self.review_departure(now, router);
        }
        let may_fail_over = self.failover.is_some() || router.shard(self.lane.shard).has_several_routes();
        if may_fail_over && self.advance_failover(now, router) {
            return;
        }
        if self.lane.link.stream().is_none() && self.needs_link() {
            self.lane.open(&self.context, true, now, router);
        }
        if !self.send_requests(now, router) {
            self.lane.release_session(router);
        }
    }

    /// The time of the next call of [`advance`](Relay::advance), unless an event comes first.
    pub fn wake_at(&self, now: Duration, router: &Router) -> Option<Duration> {
        let deadline = match self.slow_at(router) {
            Some(at) if at <= now || self.failover.is_some() => {
                let deadline = self.time_limit(router).map(|limit| self.deadline.wake_at(limit, now));
                deadline.into_iter().chain(self.failover_wake_at(now, router)).min()
            }
            at => at,
        };
        let earlier = |at: Option<Duration>, lane: &Lane| match lane.link.wake_at() {
            Some(own) if own > now => Some(at.map_or(own, |at| at.min(own))),
            _ => at,
        };
        self.idle.iter().fold(earlier(deadline, &self.lane), earlier)
    }

    /// Lends the client's buffers, and the connections to servers that the relay needs.
    pub fn ends(&mut self) -> (&mut Buffers, Links<'_>) {
        let has_client_left = self.is_abandoned() && self.queue.awaited().is_some();
        let successor = self.failover.as_mut().and_then(|failover| failover.successor_mut());
        (
            &mut self.buffers,
            Links { successor, active: &mut self.lane, idle: &mut self.idle, has_client_left },
        )
    }

    /// Reports that the link with this id has ended, or can't be opened, for this reason.
    pub fn on_link_lost(&mut self, id: u64, reason: &str, now: Duration, router: &mut Router) {
        let is_meant = |lane: &Lane| lane.link.stream().is_some_and(|stream| stream.id == id);
        if is_meant(&self.lane) {
            self.lane.on_lost(reason, now, router);
            let had_request = self.queue.sent() > 0;
            self.drop_link(now, |_, _| true);
            if had_request {
                self.retry_if_links_break(now, router);
            }
        } else if let Some(lane) = self.failover.as_mut().and_then(|failover| failover.successor_mut())
            && is_meant(lane)
        {
            lane.on_lost(reason, now, router);
            lane.close(now);
        } else if let Some(lane) = self.idle.iter_mut().find(|lane| is_meant(lane)) {
            lane.on_lost(reason, now, router);
            if lane.close(now) {
                self.invalidate_cache();
            }
        }
    }

    /// Whether the relay has refused all requests so far, and goes on until
    /// [`on_input_idle`](Relay::on_input_idle).
    pub fn is_refusing(&self) -> bool {
        matches!(self.intake.admission, Admission::Refusing(_)) && self.buffers.from_client.is_empty()
    }

    /// Reports that all bytes which the client has sent so far have been passed to the relay.
    pub fn on_input_idle(&mut self) {
        if !self.intake.is_closed() {
            self.intake.admission = Admission::Open;
        }
    }

    /// Whether the client's connection must close, once the client has its bytes.
    pub fn is_done(&self) -> bool {
        self.intake.is_closed() && self.queue.first().is_none()
    }

    /// Whether to read from the client.
    pub fn takes_requests(&self) -> bool {
        // Many clients send a whole pipeline before they read the first reply.
        let has_room = !self.intake.is_closed() && (self.queue.has_room() || !self.takes_replies());
        (has_room || self.buffers.from_client.len() < READ_AHEAD_BYTES) && !self.intake.has_ended
    }

    /// Whether to read from the links.
    pub fn takes_replies(&self) -> bool {
        self.buffers.to_client.len() < REPLY_BYTES_MAX
    }

    /// The memory of the relay's buffers and requests, in bytes.
    pub fn bytes(&self) -> usize {
        let buffers = self.buffers.from_client.len() + self.buffers.to_client.len();
        let lanes: usize = self.lanes().map(Lane::bytes).sum();
        let gathered = self.gather.as_deref().map_or(0, Gather::bytes);
        let state =
            self.context.bytes() + self.scripts.bytes() + self.failover.as_deref().map_or(0, Failover::bytes);
        buffers + lanes + gathered + state + self.intake.bytes() + self.queue.bytes()
    }

    /// The lengths of the active link's buffers: from the server, and to it.
    pub(crate) fn link_bytes(&self) -> [usize; 2] {
        [self.lane.from_server.len(), self.lane.to_server.len()]
    }

    fn lanes(&self) -> impl Iterator<Item = &Lane> {
        iter::once(&self.lane).chain(&self.idle)
    }

    fn is_abandoned(&self) -> bool {
        self.intake.has_ended && self.queue.first().is_some_and(|first| first.kind.blocks())
    }

    fn has_lost_link(&self, router: &Router) -> bool {
        let has_route = router.shard(self.lane.shard).route().is_some();
        matches!(self.lane.link, Link::Down(pause) if pause.is_some() || !has_route)
    }

    fn needs_link(&self) -> bool {
        // The context lacks the subscriptions that an unconfirmed lane must renew.
        let is_unconfirmed =
            self.gather.as_ref().is_some_and(|gather| gather.is_unconfirmed(self.lane.shard));
        !is_unconfirmed
            && (self.queue.first().is_some() || self.context.listens() && !self.intake.is_closed())
    }

    /// The arrival and the timeout of the first request, if it has one. A blocking command has
    /// none: the data that it may have taken would be lost, and errors make some workers exit.
    fn time_limit(&self, router: &Router) -> Option<(Duration, Duration)> {
        let first = self.queue.first()?;
        let is_hopeless = matches!(self.lane.session, Session::Wanted(_))
            && router.shard(self.lane.shard).is_refused_sessions();
        (!first.kind.blocks() || is_hopeless).then_some((first.received_at, router.request_timeout?))
    }

    /// The time before which the first request needs neither a retry nor an error.
    fn slow_at(&self, router: &Router) -> Option<Duration> {
        Some(self.deadline.began_at(self.queue.first()?.received_at) + router.slow_after)
    }

    fn is_late(&mut self, now: Duration, router: &Router) -> bool {
        let Some(limit) = self.time_limit(router) else { return false };
        self.deadline.is_overdue(limit, now) && {
            let is_served = self.is_served(now, router);
            self.deadline.has_passed(limit, is_served, now)
        }
    }

    /// Whether the first request is with a server that serves. At a barrier, that counts only for
    /// a client that has closed, and so wouldn't learn of a refusal.
    fn is_served(&self, now: Duration, router: &Router) -> bool {
        let (Link::Ready { stream, .. }, Some(first)) = (&self.lane.link, self.queue.first()) else {
            return false;
        };
        !matches!(self.lane.session, Session::Wanted(_))
            && (!self.is_at_barrier() || self.departure.is_some())
            && (self.queue.sent() > 0 || self.target(first, 0, router).is_some())
            && router.shard(self.lane.shard).find_route(stream.route).is_some_and(|it| it.is_serving(now))
    }

    fn receive_requests(&mut self, now: Duration, router: &mut Router) {
        // Requests that need no server make room for others.
        self.pass_own_replies(now, router);
        while self.queue.has_room()
            && self.takes_replies()
            && let Some(request) = self.intake.next(&mut self.buffers.from_client, now, router)
        {
            self.queue.push(request);
            self.pass_own_replies(now, router);
        }
    }

    /// Sends the requests that needn't wait. Returns whether the next one needs the session.
    fn send_requests(&mut self, now: Duration, router: &mut Router) -> bool {
        let shard = self.lane.shard;
        while self.lane.link.takes_request(self.queue.sent())
            && let Some((request, dispatch)) =
                self.queue.next(self.lane.session.has_writes_in_flight(), || self.may_try(now))
            && !self.arrival.holds(dispatch)
        {
            if !router.is_unsharded() {
                if self.target(request, self.queue.sent(), router) != Some(shard) {
                    break;
                }
                if let Some(words) = self.scripts.with_text(&request.words, shard) {
                    self.queue.reword_next(words);
                    continue;
                }
            }
            let mut envelope = Envelope { has_range: request.has_range(), ..Envelope::default() };
            if dispatch == Dispatch::Numbered {
                let need = if request.kind == Kind::Pop { Need::Pop } else { Need::Write };
                envelope.write =
                    self.lane.session.number(request.seq, (self.context.relay, need), shard, router);
                if envelope.write.is_none() {
                    return true;
                }
            }
            let began_at = self.deadline.began_at(request.received_at);
            let request = self.queue.send(shard, envelope.write.map(|(_, seq, _)| seq), began_at);
            envelope.age = match request.progress {
                Progress::Answered(_) => continue,
                Progress::Uncertain(at) => Some(now - at),
                // The command's own timeout counts from then.
                Progress::Tried(at) if request.kind.blocks() && at < now => Some(now - at),
                Progress::Tried(_) | Progress::New => None,
            };
            router.counts.repeated_writes += u64::from(request.may_be_recorded() && request.kind.writes());
            envelope
                .encode(if request.is_cancelled() { &[] } else { &request.words }, &mut self.lane.to_server);
            if request.kind.is_of_server() {
                encode_request(&[PROXY, "STATE"], &mut self.lane.to_server);
            }
        }
        false
    }

    /// Whether a trial read is worth the risk: if it's deferred, the relay needs another link.
    fn may_try(&self, now: Duration) -> bool {
        self.tries_from <= now && !self.context.is_bound_to_server() && !self.context.has_cache
    }

    /// Gives up the active link. `may_have_run` says of each sent request, with its position,
    /// whether this link may have executed it.
    fn drop_link(&mut self, now: Duration, may_have_run: impl Fn(usize, &PendingRequest) -> bool) {
        if self.lane.close(now) {
            self.invalidate_cache();
        }
        self.queue.rewind(may_have_run);
    }

    /// Tells a client that caches keys to forget them all.
    fn invalidate_cache(&mut self) {
        if self.context.has_cache {
            self.pass_invalidation(Bytes::from_static(b">2\r\n$10\r\ninvalidate\r\n_\r\n"));
        }
    }

    /// Closes the client's connection. The client is told only about writes that may have been
    /// executed, because many clients repeat the unanswered ones.
    fn disconnect(&mut self, now: Duration, router: &mut Router) {
        self.drop_link(now, |_, _| true);
        self.close_idle_links(now);
        let begun = self.gather.as_deref().map_or(0, Gather::requests);
        self.queue.truncate_after(|at, request| {
            at < begun || request.is_uncertain() && request.kind.writes() && !request.kind.blocks()
        });
        self.intake.close();
        self.give_up(now, router);
    }

    /// Ends all requests with an error that says whether they may have been executed.
    fn give_up(&mut self, now: Duration, router: &mut Router) {
        self.drop_link(now, |_, _| true);
        let reason = router.problem_of(router.shard(self.lane.shard), now).or_else(|| router.problem(now));
        let reason = reason.unwrap_or_else(|| "no server has answered in time".to_string());
        let refusal = Bytes::from(format!(
            "-NOREPLICAS not executed: try again, or run `pontoon status`; the proxy says: {}\r\n",
            reason.replace(['\r', '\n'], " ")
        ));
        let requests = self.queue.unsent();
        let last_unknown = requests.iter().rposition(PendingRequest::may_be_executed);
        for (at, request) in requests.iter_mut().enumerate().filter(|(_, request)| request.kind != Kind::Own)
        {
            let (error, count) = match request.may_be_executed() {
                true => (UNKNOWN, &mut router.counts.unknown_requests),
                // Some clients repeat a whole pipeline if they find `NOREPLICAS` in an error.
                false if Some(at) < last_unknown => (NOT_READY, &mut router.counts.refused_requests),
                false => (refusal.clone(), &mut router.counts.refused_requests),
            };
            *count += 1;
            self.intake.fail(request, error);
        }
        for Lane { session, .. } in iter::once(&mut self.lane).chain(&mut self.idle) {
            session.acknowledge_all();
            if last_unknown.is_some() {
                session.keep();
            }
        }
        if !self.intake.is_closed() {
            self.intake.admission = Admission::Refusing(refusal);
        }
        self.pass_own_replies(now, router);
    }
}
