//! A lane's unanswered requests, and the sequence numbers that make retrying them safe.
//!
//! - A write is assigned a sequence number when it is first sent, and keeps it across retries. The
//!   session executes sequence numbers in order and exactly once.
//! - A write isn't sent until the reads before it are answered, so a retried read can't observe a
//!   later write. A small read before a write is numbered instead.
//! - A write from a shared pipeline keeps its number in the shared session, and is retried alone.
//!   Another client's write may have overtaken it there, in which case it gets a new number.
//! - After a split, numbered requests may be back in the client's inbox, so the methods that change
//!   sequence numbers take the inbox too.

use std::time::Duration;

use bytes::Bytes;
use pontoon_connection::protocol::Envelope;
use pontoon_resp::cluster::ShardId;

use super::{
    reads::{CatchUp, ReadNumbering},
    session::{Fate, Session},
};
use crate::{
    Router,
    barriers::{Barrier, Stamp},
    relay::{
        client::Client,
        env::Env,
        frames::{OVERTAKEN, UNKNOWN},
        link::Link,
        queue::{Dispatch, InFlight, Queue},
        request::{PendingRequest, Progress, Scope},
    },
    sessions::{Claim, Need},
};

/// The requests that one shard has yet to answer, whether or not they have been sent.
///
/// Invariant: the session stays borrowed for as long as any request has a sequence number.
#[derive(Debug)]
pub(super) struct Outbox {
    shard: ShardId,
    queue: Queue,
    session: Session,
    barrier: Option<Barrier>,
    read_numbering: ReadNumbering,
    catch_up: CatchUp,
}

// Queueing and sending.
impl Outbox {
    pub(super) fn new(shard: ShardId) -> Outbox {
        Outbox {
            shard,
            queue: Queue::default(),
            session: Session::None,
            barrier: None,
            read_numbering: ReadNumbering::default(),
            catch_up: CatchUp::default(),
        }
    }

    pub(super) fn shard(&self) -> ShardId {
        self.shard
    }

    pub(super) fn queue(&self) -> &Queue {
        &self.queue
    }

    /// Lends the first request, whose words must not change.
    pub(super) fn first_mut(&mut self) -> Option<&mut PendingRequest> {
        self.queue.first_mut()
    }

    #[inline]
    pub(super) fn push(&mut self, request: PendingRequest) {
        self.queue.push(request);
    }

    /// Takes over a write from a shared pipeline. With a claim, it may have been executed.
    pub(super) fn resume_write(&mut self, mut write: PendingRequest, claim: Option<Claim>) {
        assert!(self.queue.is_empty() && matches!(self.session, Session::None), "a busy client has shared");
        if let Some(claim) = claim {
            write.seq = Some(claim.seq);
            write.progress = Progress::Uncertain(write.received_at);
            self.session = Session::Shared(claim, Fate::Pending);
        }
        self.queue.push(write);
    }

    /// Removes the first request, and acknowledges its sequence number.
    #[inline]
    pub(super) fn pop(&mut self, router: &mut Router) -> PendingRequest {
        let request = self.queue.pop();
        self.session.on_delivery(request.seq, &mut router.journal);
        self.session.acknowledge(request.seq);
        request
    }

    /// Drops the requests at position `end` and later. No request may be in flight.
    pub(super) fn truncate(&mut self, end: u64) {
        self.queue.truncate(end);
    }

    /// Moves all requests to the front of the inbox. No request may be in flight.
    pub(super) fn move_to(&mut self, inbox: &mut Queue) {
        self.queue.move_to(inbox);
    }

    /// The strictest barrier at which the requests wait for earlier connections.
    pub(super) fn barrier(&self) -> Option<Barrier> {
        self.barrier
    }

    pub(super) fn set_barrier(&mut self, barrier: Option<Barrier>) {
        self.barrier = barrier;
    }

    /// Whether the first request is waiting for other connections, and not for a server.
    pub(super) fn is_at_barrier(&self) -> bool {
        self.barrier.is_some() && self.queue.sent() == 0
    }

    /// Whether the next write would wait for reads, for a shared write or for a session.
    pub(super) fn queues_writes(&self) -> bool {
        self.queue.has_reads_in_flight() || self.has_shared_write() || self.awaits_session()
    }

    /// Sends the requests that needn't wait, and returns the session to the pool if it's idle.
    /// `began_at` tells when a request's first attempt counts as having begun.
    #[inline]
    pub(super) fn send(
        &mut self,
        link: &mut Link,
        began_at: impl Fn(&PendingRequest) -> Duration,
        client: &Client,
        env: &mut Env,
    ) {
        self.session.settle(Some(client.id()), self.shard, env.router);
        let needs_session = self.send_requests(link, began_at, client, env);
        if !needs_session && !self.session.is_undecided() && !matches!(self.session, Session::None) {
            self.session.end(env.router.shard_mut(self.shard));
        }
    }

    /// Takes note of a server's reply to the first request, which is about to be removed.
    #[inline]
    pub(super) fn on_reply(&mut self, reply: &[u8], router: &mut Router) {
        let first = self.queue.first().expect("a reply has a request");
        if let Some(sent_at) = self.catch_up.on_reply(first.position, reply) {
            router.shard_mut(self.shard).local_reads.on_linearizable_read(sent_at);
        }
    }

    /// Returns whether the next request needs the session.
    fn send_requests(
        &mut self,
        link: &mut Link,
        began_at: impl Fn(&PendingRequest) -> Duration,
        client: &Client,
        env: &mut Env,
    ) -> bool {
        let context = client.context();
        let may_number = |read: &PendingRequest| self.read_numbering.allows(read, context, env.now);
        // A refusal leaves the outcome of the requests behind it uncertain, so don't pipeline them.
        let may_pipeline = !env.router.shard(self.shard).is_blocked_by_long_write(env.now)
            && !self.session.has_shared_write();
        while link.takes_request(self.queue.sent())
            && (may_pipeline || self.queue.sent() == 0)
            && let Some((request, dispatch)) = self.queue.next(
                self.session.has_writes_in_flight(),
                || may_pipeline && self.may_lead(client, env),
                may_number,
            )
            && self.barrier.is_none_or(|barrier| barrier != Barrier::Requests && dispatch == Dispatch::Plain)
        {
            let mut envelope = Envelope { has_range: request.has_range(), ..Envelope::default() };
            // The server refuses an unauthenticated client's write, so that needs no session.
            let will_be_refused =
                || !client.login().is_done() && request.seq.is_none() && link.is_anonymous();
            if dispatch == Dispatch::Numbered && !will_be_refused() {
                let need = if request.kind.blocks() { Need::Pop(context.user()) } else { Need::Write };
                envelope.write = self.session.number(request, client.id(), need, self.shard, env.router);
                if envelope.write.is_none() {
                    return true;
                }
            }
            let began_at = began_at(request);
            let request = self.queue.send(envelope.write.map(|(_, seq, _)| seq), began_at);
            envelope.replays = request.scope == Scope::Copy && request.subscribes();
            envelope.age = match request.progress {
                Progress::Answered(_) => continue,
                _ if envelope.replays => client.subscription_changes().delay_of(request.position, env.now),
                Progress::Uncertain(at) => Some(env.now - at),
                // The command's own timeout counts from then.
                Progress::Tried(at) if request.kind.blocks() && at < env.now => Some(env.now - at),
                Progress::Tried(_) | Progress::New => None,
            };
            env.router.counts.retried_writes += u64::from(request.may_be_recorded() && request.kind.writes());
            let local_reads = &env.router.shard(self.shard).local_reads;
            envelope.is_local = self.catch_up.on_send(request, link, context.database(), local_reads);
            if !env.router.is_unsharded()
                && let Some(words) = client.scripts().expand(&request.words, self.shard, env.router)
            {
                link.send(envelope, &words);
            } else {
                link.send(envelope, if request.is_cancelled() { &[] } else { &request.words });
            }
            if request.kind.is_server_local() {
                link.request_state();
            }
        }
        false
    }

    /// Whether a read may get a number although no write precedes it. It must not wait for anything
    /// that only writes need, and a local read is faster outside the log.
    fn may_lead(&self, client: &Client, env: &Env) -> bool {
        let shard = env.router.shard(self.shard);
        self.barrier.is_none()
            && self.session.is_at_hand(&shard.sessions)
            && !shard.local_reads.is_enabled(client.context().database())
            && self.read_numbering.allows_trials(client.context(), env.now)
    }
}

// Retrying.
impl Outbox {
    /// Marks all requests as unsent, so that they are sent again with the same sequence numbers.
    pub(super) fn rewind(&mut self, in_flight: InFlight) {
        self.queue.rewind(in_flight);
    }

    /// Closes the link, so that the next one gets all unanswered requests again.
    pub(super) fn drop_link(
        &mut self,
        link: &mut Link,
        in_flight: InFlight,
        client: &mut Client,
        now: Duration,
    ) {
        if link.close(now) {
            client.invalidate_cache();
        }
        if self.queue.first().is_some_and(|first| first.kind.only_reads() && first.seq.is_some()) {
            self.read_numbering.back_off(now);
        }
        self.rewind(in_flight);
    }

    /// Marks the first request as unsent, and gives up its sequence number. The request must have
    /// had no effect, and no later request may be in flight.
    pub(super) fn restart_first(&mut self) {
        let seq = self.queue.restart_first();
        self.session.acknowledge(seq);
    }

    /// Like [`restart_first`](Self::restart_first), but the next attempt has different words.
    pub(super) fn restart_first_as(&mut self, words: Vec<Bytes>) {
        self.restart_first();
        self.queue.reword_next(words);
    }

    /// Gives up all sequence numbers, none of which may ever execute. No request may be in flight.
    pub(super) fn forget_numbers(&mut self, inbox: &mut Queue) {
        self.numbered(inbox).for_each(|request| request.seq = None);
        self.session.acknowledge_below(None);
    }

    /// Records that the shard has deferred the first request, a numbered read, whose pipeline ends
    /// before position `pipeline_end`.
    pub(super) fn on_deferred(&mut self, pipeline_end: u64, now: Duration) {
        let read = self.queue.first().expect("a refusal has a request");
        self.read_numbering.on_deferred(read, pipeline_end, now);
    }

    /// Iterates over the requests numbered in this session. None of them may be in flight.
    fn numbered<'a>(&'a mut self, inbox: &'a mut Queue) -> impl Iterator<Item = &'a mut PendingRequest> {
        let shard = self.shard;
        let requests = self.queue.unsent().iter_mut().chain(inbox.unsent());
        requests.filter(move |request| request.shard == shard && request.seq.is_some())
    }
}

// The session.
impl Outbox {
    /// Whether a write is waiting for the pool to provide a session.
    pub(super) fn awaits_session(&self) -> bool {
        match self.session {
            Session::Wanted(_) => true,
            Session::Fencing(_) => self.queue.sent() == 0,
            _ => false,
        }
    }

    /// Whether the first request has its number from a shared pipeline.
    pub(super) fn has_shared_write(&self) -> bool {
        self.session.has_shared_write()
    }

    /// Whether a server may still execute one of the session's writes.
    pub(super) fn has_undecided_write(&self) -> bool {
        self.session.is_undecided()
    }

    /// Keeps the session, so that a write with an unknown outcome can't execute after a later one.
    pub(super) fn keep_session(&mut self) {
        self.session.keep();
    }

    /// Keeps the session if any numbered request may have been executed.
    pub(super) fn keep_session_if_uncertain(&mut self, inbox: &mut Queue) {
        if self.session.has_writes_in_flight()
            && self.numbered(inbox).any(|request| request.may_be_executed())
        {
            self.session.keep();
        }
    }

    /// Acknowledges the sequence numbers of all requests that have ended. The session must keep the
    /// replies to the others.
    pub(super) fn acknowledge_ended(&mut self, inbox: &mut Queue) {
        let unanswered = self.numbered(inbox).filter_map(|request| request.seq).min();
        self.session.acknowledge_below(unanswered);
    }

    /// Drops the expired session. Returns the position of the last write that it may have executed.
    pub(super) fn on_session_expired(&mut self, inbox: &mut Queue, router: &mut Router) -> Option<u64> {
        self.session.on_expired(router.shard_mut(self.shard));
        self.numbered(inbox).filter(|request| is_lost(request)).map(|request| request.position).max()
    }

    /// Fails the writes that an expired session may have executed, since a new session would
    /// execute them again. Numbered requests before `last_lost` fail too, because a retry could
    /// observe those writes. The others will get new sequence numbers.
    pub(super) fn fail_lost_writes(
        &mut self,
        last_lost: Option<u64>,
        inbox: &mut Queue,
        router: &mut Router,
    ) {
        for request in self.numbered(inbox) {
            if is_lost(request) {
                router.counts.unknown_requests += 1;
                request.answer(UNKNOWN);
            } else if Some(request.position) < last_lost {
                router.counts.refused_requests += 1;
                request.answer(OVERTAKEN);
            }
            request.seq = None;
        }
    }

    /// Whether the first request is a numbered pop that a requeue would undo.
    #[inline]
    pub(super) fn has_requeueable_pop(&self) -> bool {
        self.queue.first().is_some_and(|first| self.session.is_last_pop(first.seq))
    }

    /// Drops all requests, the first of which is a pop that the router will requeue.
    pub(super) fn abandon_pop(&mut self) {
        self.session.abandon_pop();
        self.queue.truncate(0);
    }

    /// Makes the router requeue a pop among the first `count` requests, which are about to fail
    /// although their client has left. It may have been executed behind an unanswered write.
    pub(super) fn abandon_refused_pop(&mut self, count: usize, client: &Client) {
        let is_abandoned = |request: &PendingRequest| {
            let is_last = request.position + 1 == client.intake().count();
            self.session.is_last_pop(request.seq) && (request.kind.blocks() || is_last)
        };
        if self.queue.iter().take(count).any(is_abandoned) {
            self.session.abandon_pop();
        }
    }

    /// Returns the session to the router. If a write may still execute, the router fences the
    /// session, and connections that came after `closed` wait for that.
    pub(super) fn end_session(&mut self, closed: Stamp, router: &mut Router) {
        self.session.settle(None, self.shard, router);
        if self.session.is_undecided() {
            self.session.fence(closed, router.shard_mut(self.shard));
            router.ask_for_step();
        } else {
            self.session.end(router.shard_mut(self.shard));
        }
    }
}

/// Whether a request is a write whose outcome only its session knew.
fn is_lost(request: &PendingRequest) -> bool {
    request.may_be_recorded() && request.kind.writes()
}
