//! A lane holds a relay's requests, link and session for one shard.
//!
//! - A write is assigned a sequence number when it is first sent, and keeps it across retries. The
//!   session executes sequence numbers in order and exactly once.
//! - A write isn't sent until the reads before it are answered, so a retried read can't observe a
//!   later write. A small read between writes is numbered instead.
//! - The lane drops its link if the link breaks, the server refuses a request, or the router leaves
//!   the server. On the next link, it restores the context and resends all unanswered requests.
//! - A working link is replaced by a [failover](super::failover) when a request stalls or a better
//!   route appears.

use std::{mem, time::Duration};

use bytes::Bytes;
use pontoon_connection::protocol::{Envelope, PROXY, Position};
use pontoon_resp::{cluster::ShardId, encode_request};

use super::{
    Env,
    client::Client,
    context::Transaction,
    deadline::Deadline,
    failover::Failover,
    link::{Link, LinkEnd, State},
    login::Login,
    place::Scope,
    queue::{Dispatch, InFlight, Queue},
    request::{Kind, PendingRequest, Progress},
    session::Session,
};
use crate::{Router, barriers::Barrier, local_reads, router::LinkPlace, sessions::Need};

#[derive(Debug)]
pub(super) struct Lane {
    pub(super) shard: ShardId,
    pub(super) queue: Queue,
    pub(super) link: Link,
    pub(super) session: Session,
    pub(super) transaction: Transaction,
    pub(super) cursor: Cursor,
    pub(super) deadline: Deadline,
    /// Set while the first request is slow, or changes its server.
    pub(super) failover: Option<Box<Failover>>,
    /// No trial read gets a number before this time, because one was deferred.
    pub(super) tries_from: Duration,
    /// No quick read before this position gets a number, because one in its pipeline was deferred.
    pub(super) quick_reads_from: u64,
    /// The strictest barrier at which the lane waits for earlier connections.
    pub(super) barrier: Option<Barrier>,
    /// The error given to new requests after a failure, until the client's input is drained.
    /// Otherwise the tail of a long pipeline could be executed after its head was refused.
    pub(super) refusal: Option<Bytes>,
    /// See [`LinkEnd::is_paused`].
    pub(super) is_paused: bool,
    /// A linearizable read in flight, whose reply will show that the server has caught up: the
    /// request's own position, and the proxy's at the time when it was sent.
    pub(super) confirming: Option<(u64, local_reads::Position)>,
}

/// A subscriber's place in the messages of one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cursor {
    /// The shard was created after the client subscribed, so all of its messages are wanted.
    FromStart,
    /// The subscriber has the messages up to this position.
    At(Position),
    /// The shard has missed a subscription.
    Missed,
}

impl Lane {
    pub(super) fn new(shard: ShardId) -> Lane {
        Lane {
            shard,
            queue: Queue::default(),
            link: Link::new(shard),
            session: Session::None,
            transaction: Transaction::default(),
            cursor: Cursor::FromStart,
            deadline: Deadline::default(),
            failover: None,
            tries_from: Duration::ZERO,
            quick_reads_from: 0,
            barrier: None,
            refusal: None,
            is_paused: false,
            confirming: None,
        }
    }

    /// Processes the server's bytes, and the time limits.
    #[inline]
    pub(super) fn receive(&mut self, client: &mut Client, env: &mut Env) {
        self.receive_replies(client, env);
        if self.link.must_close(&client.context, env) {
            self.drop_link(client, env.now, InFlight::MayHaveRun);
        }
        let buffers = [self.link.from_server.len(), self.link.to_server.len()];
        self.deadline.observe(self.is_paused || !client.takes_replies(), buffers, env.now);
        if self.slow_at(env.router).is_some_and(|at| at <= env.now) {
            match self.is_late(client, env) {
                true => self.give_up(client, env),
                false => self.retry_if_stalled(client, env),
            }
        }
        if self.failover.is_some() {
            self.advance_successor(client, env);
            // Frames may be waiting on whichever link remains.
            self.receive_replies(client, env);
        }
    }

    /// Answers a request that has just joined the queue, if it needs no server or is refused.
    #[inline]
    pub(super) fn on_request(&mut self, client: &mut Client, env: &mut Env) {
        if self.refusal.is_some() {
            self.refuse_all(client, env);
        } else if self.queue.first().is_some_and(|first| matches!(first.kind, Kind::Own)) {
            self.pass_own_replies(client, env);
        }
    }

    /// Opens the link if it's needed, and sends the requests that needn't wait.
    #[inline]
    pub(super) fn send(&mut self, client: &Client, env: &mut Env) {
        let may_fail_over = self.failover.is_some() || env.router.shard(self.shard).has_several_routes();
        if may_fail_over && self.awaits_successor(client, env) {
            return;
        }
        if self.link.state.stream().is_none() && self.needs_link(client) {
            self.open(client, env);
        }
        let awaits_session = self.send_requests(client, env);
        if !awaits_session && !self.session.is_undecided() && !matches!(self.session, Session::None) {
            self.session.end(env.router.shard_mut(self.shard));
        }
    }

    #[inline]
    pub(super) fn wake_at(&self, now: Duration, router: &Router) -> Option<Duration> {
        let deadline = match self.slow_at(router) {
            Some(at) if at <= now || self.failover.is_some() => {
                let deadline = self.time_limit(router).map(|limit| self.deadline.wake_at(limit, now));
                deadline.into_iter().chain(self.failover_wake_at(now, router)).min()
            }
            None if self.failover.is_some() => self.failover_wake_at(now, router),
            at => at,
        };
        match self.link.state.wake_at() {
            Some(own) if own > now => Some(deadline.map_or(own, |at| at.min(own))),
            _ => deadline,
        }
    }

    /// Returns the link and its successor, if any.
    pub(super) fn ends(&mut self) -> impl Iterator<Item = LinkEnd<'_>> {
        let is_paused = self.is_paused || self.holds_messages();
        let successor = self.failover.as_mut().and_then(|failover| failover.successor_mut()?.end(false));
        self.link.end(is_paused).into_iter().chain(successor)
    }

    pub(super) fn on_link_lost(&mut self, id: u64, reason: &str, client: &mut Client, env: &mut Env) {
        if self.link.has_id(id) {
            self.link.on_lost(reason, env);
            let had_request = self.queue.sent() > 0;
            self.drop_link(client, env.now, InFlight::MayHaveRun);
            if had_request {
                self.retry_if_links_break(client, env);
            }
        } else if let Some(link) = self.failover.as_mut().and_then(|failover| failover.successor_mut())
            && link.has_id(id)
        {
            link.on_lost(reason, env);
            link.close(env.now);
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let successor = self.failover.as_deref().map_or(0, Failover::bytes);
        self.link.bytes() + successor + self.queue.bytes() + self.transaction.bytes()
    }

    pub(super) fn needs_link(&self, client: &Client) -> bool {
        // A link would be restored from a context that still lacks the skipped change.
        !client.changes.oldest_has_skipped(self.shard)
            && self.cursor != Cursor::Missed
            && (!self.queue.is_empty() || client.context.listens() && !client.lifecycle.is_closing())
    }

    /// Opens a link if there's none, and if a route suits the client.
    pub(super) fn open(&mut self, client: &Client, env: &mut Env) {
        let route = match client.redirect {
            Some(redirect) => redirect.link.map(|link| link.route),
            None => env.router.shard(self.shard).route().map(|route| route.id),
        };
        if let Some(route) = route
            && self.link.open(route, &client.context, env)
        {
            self.restoring_requests(client, env.router).iter().for_each(|words| self.link.restore(words));
            self.note_member(client, env.router);
        }
    }

    /// The requests that give a new link the client's state.
    pub(super) fn restoring_requests(&self, client: &Client, router: &Router) -> Vec<Vec<Bytes>> {
        let shared = client.context.requests(match self.cursor {
            Cursor::FromStart | Cursor::Missed => Position::ORIGIN,
            Cursor::At(position) => position,
        });
        shared.chain(self.transaction_requests(client, router)).collect()
    }

    /// Gives the lane another transaction, while it has no requests. Returns the old one.
    pub(super) fn replace_transaction(
        &mut self,
        new: Transaction,
        client: &Client,
        env: &Env,
    ) -> Transaction {
        let old = mem::replace(&mut self.transaction, new);
        let discard = (!old.is_empty()).then(|| vec![PROXY.into(), "DISCARD".into()]);
        let requests = self.transaction_requests(client, env.router);
        self.link.update(discard.into_iter().chain(requests), env.now);
        old
    }

    fn transaction_requests(&self, client: &Client, router: &Router) -> Vec<Vec<Bytes>> {
        let with_script = |words: Vec<Bytes>| client.with_script(&words, self.shard, router).unwrap_or(words);
        self.transaction.requests().map(with_script).collect()
    }

    /// Tells the router where a `REDIRECT` finds the client.
    pub(super) fn note_member(&self, client: &Client, router: &mut Router) {
        if let Some(stream) = self.link.state.stream() {
            let link = LinkPlace { id: stream.id, route: stream.route, member: stream.server.member };
            router.client_ids.on_link(client.context.relay, link);
        }
    }

    /// Gives up the link. The next one gets all unanswered requests again.
    pub(super) fn drop_link(&mut self, client: &mut Client, now: Duration, in_flight: InFlight) {
        if self.link.close(now) {
            client.invalidate_cache();
        }
        self.queue.rewind(in_flight);
    }

    /// Returns all requests to the inbox, so that each can go to another shard. An open
    /// transaction goes with them, so the link must not have it.
    pub(super) fn hand_back(&mut self, client: &mut Client) {
        self.failover = None;
        if let Some(first) = self.queue.first_mut()
            && self.transaction.is_open()
        {
            first.transaction = Some(Box::new(mem::take(&mut self.transaction)));
        }
        self.queue.move_to(&mut client.inbox);
    }

    /// Iterates over the requests numbered in this lane's session. None of them may be in flight.
    pub(super) fn numbered<'a>(
        &'a mut self,
        client: &'a mut Client,
    ) -> impl Iterator<Item = &'a mut PendingRequest> {
        let (shard, requests) = (self.shard, self.queue.unsent().iter_mut().chain(client.inbox.unsent()));
        requests.filter(move |request| request.shard == shard && request.seq.is_some())
    }

    /// Whether the first request waits for other connections, and not for a server.
    pub(super) fn is_at_barrier(&self) -> bool {
        self.barrier.is_some() && self.queue.sent() == 0
    }

    /// Returns the arrival time and timeout of the first request. Blocking commands normally have
    /// no timeout, because any data they took would be lost, and errors make some workers exit.
    fn time_limit(&self, router: &Router) -> Option<(Duration, Duration)> {
        let first = self.queue.first()?;
        let is_hopeless =
            matches!(self.session, Session::Wanted(_)) && router.shard(self.shard).is_refused_sessions();
        (!first.kind.blocks() || is_hopeless).then_some((first.received_at, router.request_timeout?))
    }

    /// The time before which the first request needs neither a retry nor an error.
    fn slow_at(&self, router: &Router) -> Option<Duration> {
        Some(self.deadline.began_at(self.queue.first()?.received_at) + router.slow_after)
    }

    fn is_late(&mut self, client: &Client, env: &Env) -> bool {
        let Some(limit) = self.time_limit(env.router) else { return false };
        self.deadline.is_overdue(limit, env.now) && {
            let is_served = self.is_served(client, env);
            self.deadline.has_passed(limit, is_served, env.now) && !self.awaits_long_write(env)
        }
    }

    /// Whether the lane has a write that may be in the log while the shard executes a long write.
    /// Giving up would turn a result that is on its way into `-UNKNOWN`.
    pub(super) fn awaits_long_write(&self, env: &Env) -> bool {
        env.router.shard(self.shard).has_long_write(env.now)
            && (self.queue.in_flight().any(|request| request.kind.writes() || request.kind.is_of_server())
                || self.queue.iter().any(|request| request.kind.writes() && request.is_uncertain()))
    }

    /// Whether an available server is handling the first request. Waiting at a barrier counts only
    /// if the client has disconnected, since it would never see a refusal.
    fn is_served(&self, client: &Client, env: &Env) -> bool {
        let State::Ready { stream, .. } = &self.link.state else { return false };
        !matches!(self.session, Session::Wanted(_))
            && (!self.is_at_barrier() || client.lifecycle.has_left())
            && env.router.shard(self.shard).find_route(stream.route).is_some_and(|it| it.is_serving(env.now))
    }

    /// Returns whether the next request needs the session.
    fn send_requests(&mut self, client: &Client, env: &mut Env) -> bool {
        // If a read is deferred, the lane may need another link.
        let may_try = |read: &PendingRequest| match read.kind {
            Kind::QuickRead => self.quick_reads_from <= read.position && !client.context.has_redirect,
            _ => {
                self.tries_from <= env.now
                    && !client.context.is_bound_to_server()
                    && !client.context.has_cache
            }
        };
        // A refusal leaves the outcome of the requests behind it uncertain, so don't pipeline them.
        let may_pipeline = !env.router.shard(self.shard).is_blocked_by_long_write(env.now);
        while self.link.state.takes_request(self.queue.sent())
            && (may_pipeline || self.queue.sent() == 0)
            && let Some((request, dispatch)) = self.queue.next(self.session.has_writes_in_flight(), may_try)
            && self.barrier.is_none_or(|barrier| barrier != Barrier::Requests && dispatch == Dispatch::Plain)
        {
            let mut envelope = Envelope { has_range: request.has_range(), ..Envelope::default() };
            // The server refuses an unauthenticated client's write, so that needs no session.
            let is_doomed =
                || client.login != Login::Done && request.seq.is_none() && self.link.is_anonymous();
            if dispatch == Dispatch::Numbered && !is_doomed() {
                let need = if request.kind.blocks() { Need::Pop(client.context.user()) } else { Need::Write };
                envelope.write =
                    self.session.number(request.seq, (client.context.relay, need), self.shard, env.router);
                if envelope.write.is_none() {
                    return true;
                }
            }
            let began_at = self.deadline.began_at(request.received_at);
            let request = self.queue.send(envelope.write.map(|(_, seq, _)| seq), began_at);
            envelope.age = match request.progress {
                Progress::Answered(_) => continue,
                Progress::Uncertain(at) => Some(env.now - at),
                // The command's own timeout counts from then.
                Progress::Tried(at) if request.kind.blocks() && at < env.now => Some(env.now - at),
                Progress::Tried(_) | Progress::New => None,
            };
            env.router.counts.retried_writes += u64::from(request.may_be_recorded() && request.kind.writes());
            let local_reads = &env.router.shard(self.shard).local_reads;
            self.confirming.take_if(|(position, _)| request.position <= *position);
            // A numbered read may be answered with the recorded reply to an earlier attempt.
            if local_reads.is_enabled(client.context.database)
                && request.kind.only_reads()
                && request.seq.is_none()
            {
                envelope.is_local = self.link.member().is_some_and(|server| local_reads.allows(server));
                // The parts of a split command share one position.
                if !envelope.is_local && matches!(request.scope, Scope::One) {
                    self.confirming.get_or_insert((request.position, local_reads.position()));
                }
            }
            let out = &mut self.link.to_server;
            if !env.router.is_unsharded()
                && let Some(words) = client.with_script(&request.words, self.shard, env.router)
            {
                envelope.encode(&words, out);
            } else {
                envelope.encode(if request.is_cancelled() { &[] } else { &request.words }, out);
            }
            if request.kind.is_of_server() {
                encode_request(&[PROXY, "STATE"], out);
            }
        }
        false
    }
}
