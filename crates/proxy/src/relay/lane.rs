//! A lane gets one client's requests to one shard, and brings back the replies.
//!
//! - The lane drops its link if the link breaks, the server refuses a request, or the router leaves
//!   the server. On the next link, it restores the [`context`] and resends its [`outbox`].
//! - A working link is replaced by a [`failover`] when a request stalls or a better route appears.
//! - Only a notice can report [`refusals`] and other failed attempts. A reply is always final.
//! - Once the [`deadline`] has passed, the lane fails its requests. In a sharded cluster, an
//!   [`outage`] leaves the connection open where possible, so that other shards remain usable.

mod context;
mod deadline;
mod failover;
mod outage;
mod outbox;
mod reads;
mod refusals;
mod session;

use std::{mem, time::Duration};

use bytes::Bytes;
use pontoon_connection::protocol::{Cause, Notice, QueueReport, ReportedState};
use pontoon_resp::cluster::{ShardId, Slot};

use self::{
    context::{Cursor, LaneContext},
    deadline::Deadline,
    failover::{Failover, Handover, LaneView},
    outbox::Outbox,
    refusals::{RefusedAttempt, Verdict},
};
use super::{
    client::Client,
    context::Transaction,
    env::Env,
    frames::{Unavailable, error_frame, is_error},
    link::{HeldFrames, Link, LinkEnd, Received},
    queue::{InFlight, Queue},
    request::{Kind, PendingRequest, Progress, Scope},
    words::is_word,
};
use crate::{
    Router,
    barriers::{Barrier, Stamp},
    sessions::Claim,
};

/// A client's requests, link and session for one shard. A lane doesn't know about other lanes.
#[derive(Debug)]
pub(super) struct Lane {
    outbox: Outbox,
    link: Link,
    context: LaneContext,
    deadline: Deadline,
    failover: Failover,
    /// The errors given to new requests after a failure, until the client's input is drained.
    /// Otherwise the tail of a long pipeline could be executed after its head was refused.
    refusal: Option<Box<Unavailable>>,
    /// See [`LinkEnd::is_paused`].
    is_paused: bool,
}

// Read-only access.
impl Lane {
    pub(super) fn new(shard: ShardId) -> Lane {
        Lane {
            outbox: Outbox::new(shard),
            link: Link::new(shard),
            context: LaneContext::new(shard),
            deadline: Deadline::default(),
            failover: Failover::default(),
            refusal: None,
            is_paused: false,
        }
    }

    pub(super) fn shard(&self) -> ShardId {
        self.outbox.shard()
    }

    /// The lane's unanswered requests.
    pub(super) fn queue(&self) -> &Queue {
        self.outbox.queue()
    }

    pub(super) fn link(&self) -> &Link {
        &self.link
    }

    /// The client's watched keys and open transaction, if they are on this lane.
    pub(super) fn transaction(&self) -> &Transaction {
        self.context.transaction()
    }

    /// When the last reply arrived, or when the client was last behind on reading its replies.
    pub(super) fn progress_at(&self) -> Duration {
        self.deadline.progress_at()
    }

    /// Returns the memory used by the lane's requests and links.
    pub(super) fn bytes(&self) -> usize {
        self.link.bytes() + self.failover.bytes() + self.queue().bytes() + self.transaction().bytes()
    }
}

// The steps of a relay.
impl Lane {
    /// Processes the server's bytes, and the time limits.
    #[inline]
    pub(super) fn receive(&mut self, client: &mut Client, env: &mut Env) {
        self.receive_frames(client, env);
        if self.link.must_close(client.context(), env) {
            self.drop_link(client, env.now);
        }
        self.deadline.observe(self.is_paused || !client.takes_replies(), &self.link, env.now);
        if self.deadline.slow_at(self.queue(), env.router).is_some_and(|at| at <= env.now) {
            self.on_slow_request(client, env);
        }
        if self.failover.is_active() {
            self.advance_failover(client, env);
            // Frames may be waiting on whichever link remains.
            self.receive_frames(client, env);
        }
    }

    /// Reacts to the shard's availability. Only a sharded cluster needs this, because a request for
    /// a shard that is down mustn't hold up those for others.
    pub(super) fn review_shard(&mut self, pin: Option<Slot>, client: &mut Client, env: &mut Env) {
        self.skip_visit_if_down(client, env);
        let shard = env.router.shard(self.shard());
        if self.context.cursor() == Cursor::Missed {
            if !client.subscription_changes().are_pending() && !client.context().is_subscriber() {
                self.context.set_cursor(Cursor::FromStart);
            } else if !shard.is_down() {
                // The shard is back, and the subscriber may have missed its messages.
                client.lifecycle_mut().abort();
            }
        }
        let Some(first) = self.queue().first().filter(|first| !self.waits_for_data(first)) else { return };
        if shard.is_dead() && !outage::awaits_long_write(&self.outbox, env) {
            self.give_up(client, env);
        } else if shard.is_down()
            && outage::may_use_any_shard(first, self.queue(), pin)
            && env.router.shards().any(|other| !other.is_down())
        {
            self.drop_link(client, env.now);
            self.hand_back(client);
        }
    }

    /// Adds a request, and answers it at once if it needs no server or must be refused.
    #[inline]
    pub(super) fn push(&mut self, request: PendingRequest, client: &mut Client, env: &mut Env) {
        self.outbox.push(request);
        if self.refusal.is_some() {
            self.refuse_all(client, env);
        } else if self.queue().first().is_some_and(|first| matches!(first.kind, Kind::Proxy)) {
            self.pass_proxy_replies(client, env);
        }
    }

    /// Like [`push`](Self::push), for a request that may bring its transaction from another lane,
    /// or find this shard down.
    pub(super) fn assign(&mut self, mut request: PendingRequest, client: &mut Client, env: &mut Env) {
        if let Some(transaction) = request.transaction.take() {
            self.replace_transaction(*transaction, client, env);
        }
        if self.queue().is_empty() {
            self.deadline.restart(env.now);
            let is_dead = env.router.shard(self.shard()).is_dead();
            if is_dead && self.refusal.is_none() && !self.waits_for_data(&request) {
                self.give_up(client, env);
            }
        }
        self.push(request, client, env);
        self.skip_visit_if_down(client, env);
    }

    /// See [`Outbox::resume_write`].
    pub(super) fn resume_write(&mut self, write: PendingRequest, claim: Option<Claim>) {
        self.outbox.resume_write(write, claim);
    }

    /// Opens the link if it's needed, and sends the requests that needn't wait.
    #[inline]
    pub(super) fn send(&mut self, client: &Client, env: &mut Env) {
        if self.failover.is_active() || env.router.shard(self.shard()).has_several_routes() {
            let (failover, lane) = self.failover_and_view(client);
            if failover.follow_better_route(&lane, env) {
                return;
            }
        }
        if self.link.is_down() && self.needs_link(client) {
            self.open_link(client, env);
        }
        self.outbox.send(&mut self.link, |request| self.deadline.began_at(request), client, env);
    }

    /// Returns when to call [`receive`](Self::receive) and [`send`](Self::send) next.
    #[inline]
    pub(super) fn wake_at(&self, now: Duration, router: &Router) -> Option<Duration> {
        let slow_at = self.deadline.slow_at(self.queue(), router);
        let for_request = if self.failover.is_active() || slow_at.is_some_and(|at| at <= now) {
            let failover = self.failover.wake_at(self.queue(), &self.deadline, now, router);
            self.deadline.wake_at(&self.outbox, now, router).into_iter().chain(failover).min()
        } else {
            slow_at
        };
        match self.link.wake_at() {
            Some(for_link) if for_link > now => Some(for_request.map_or(for_link, |at| at.min(for_link))),
            _ => for_request,
        }
    }
}

// Links.
impl Lane {
    /// Returns the driver's view of the link and its successor, if any.
    pub(super) fn ends(&mut self) -> impl Iterator<Item = LinkEnd<'_>> {
        let is_paused = self.is_paused || self.failover.holds_messages();
        self.link.end(is_paused).into_iter().chain(self.failover.successor_end())
    }

    /// Whether the lane has stopped reading, because it's ahead of the other lanes.
    pub(super) fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub(super) fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    /// Opens a link if there's none, and if a route suits the client.
    pub(super) fn open_link(&mut self, client: &Client, env: &mut Env) {
        if let Some(route) = client.redirect().route(env.router.shard(self.shard()))
            && self.context.open_link(&mut self.link, route, client, env)
        {
            self.register_link(client, env.router);
        }
    }

    /// Closes the link. The next one gets all unanswered requests again.
    pub(super) fn drop_link(&mut self, client: &mut Client, now: Duration) {
        self.outbox.drop_link(&mut self.link, InFlight::MayHaveRun, client, now);
    }

    /// Handles the loss of link `id`, if it belongs to this lane.
    pub(super) fn on_link_lost(&mut self, id: u64, reason: &str, client: &mut Client, env: &mut Env) {
        if self.link.id() != Some(id) {
            return self.failover.on_link_lost(id, reason, env);
        }
        self.link.on_lost(reason, env);
        let had_request = self.queue().sent() > 0;
        self.drop_link(client, env.now);
        if had_request {
            let (failover, lane) = self.failover_and_view(client);
            failover.retry_if_links_break(&lane, env);
        }
    }

    /// Brings the idle link up to date after a request has changed the context on another lane.
    pub(super) fn follow_context_change(&mut self, words: &[Bytes], client: &mut Client, now: Duration) {
        if is_repeatable(words) {
            self.link.update([words.to_vec()], now);
        } else {
            self.drop_link(client, now);
            self.link = Link::new(self.shard());
        }
    }

    /// Gives the lane another transaction, while it has no requests. Returns the old one.
    pub(super) fn replace_transaction(
        &mut self,
        new: Transaction,
        client: &Client,
        env: &Env,
    ) -> Transaction {
        self.context.replace_transaction(new, &mut self.link, client, env)
    }

    fn needs_link(&self, client: &Client) -> bool {
        self.context.needs_link(self.queue(), client)
    }

    /// Tells the router where a `REDIRECT` finds the client.
    fn register_link(&self, client: &Client, router: &mut Router) {
        if let Some(location) = self.link.location() {
            router.client_ids.on_link(client.id(), location);
        }
    }

    /// Closes the link, and asks the relay to close its client's connection.
    fn abort(&mut self, client: &mut Client, now: Duration) {
        self.drop_link(client, now);
        client.lifecycle_mut().abort();
    }

    fn failover_and_view<'a>(&'a mut self, client: &'a Client) -> (&'a mut Failover, LaneView<'a>) {
        let Lane { outbox, link, context, deadline, failover, .. } = self;
        (failover, LaneView { outbox, context, deadline, link, client })
    }

    #[cold]
    fn on_slow_request(&mut self, client: &mut Client, env: &mut Env) {
        if self.deadline.has_passed(&self.outbox, &self.link, client, env)
            && !outage::awaits_long_write(&self.outbox, env)
        {
            self.give_up(client, env);
        } else {
            let (failover, lane) = self.failover_and_view(client);
            failover.retry_if_stalled(&lane, env);
        }
    }

    #[cold]
    fn advance_failover(&mut self, client: &mut Client, env: &mut Env) {
        let (failover, lane) = self.failover_and_view(client);
        match failover.advance(&lane, env) {
            Some(Handover::Ready(successor)) => {
                self.link = successor;
                self.register_link(client, env.router);
                self.outbox.rewind(InFlight::MayHaveRun);
                client.invalidate_cache();
            }
            Some(Handover::Failed { stay_until }) => self.link.stay_until(stay_until),
            None => {}
        }
    }
}

// Frames from the server.
impl Lane {
    fn receive_frames(&mut self, client: &mut Client, env: &mut Env) {
        if self.failover.holds_messages() {
            return;
        }
        while !self.withholds_pop(client)
            && self.confirmation().is_none()
            && let Some(received) = self.link.receive(env)
        {
            match received {
                Received::Reply(frame) => self.on_reply(frame, client, env),
                Received::Notice(notice) => self.on_notice(notice, client, env),
                Received::Accepted => {}
                // With `BCAST`, other connections may have filled the cache meanwhile.
                Received::Restored => client.invalidate_cache(),
                Received::Broken => self.drop_link(client, env.now),
                Received::Unrestorable if self.needs_link(client) => self.abort(client, env.now),
                // The client may never use this shard.
                Received::Unrestorable => self.drop_link(client, env.now),
                Received::Denied => {
                    self.drop_link(client, env.now);
                    client.deny();
                }
            }
            self.pass_proxy_replies(client, env);
        }
    }

    /// Passes on the replies that need no server.
    fn pass_proxy_replies(&mut self, client: &mut Client, env: &mut Env) {
        while let Some(Progress::Answered(reply)) = self.queue().first().map(|first| &first.progress) {
            let reply = reply.clone();
            self.finish(&[reply], client, env);
        }
    }

    fn on_reply(&mut self, frame: Bytes, client: &mut Client, env: &mut Env) {
        match self.queue().awaited() {
            Some(_) if is_error(&frame) && self.retries_transaction() => self.give_up(client, env),
            Some(first) if first.kind.is_server_local() => {
                client.login_mut().on_reply(first, &frame);
                self.link.held_mut().replies.push(frame);
            }
            _ if frame[0] == b'>' => client.pass_messages(&frame),
            // No blocking command replies with an integer. So the cancelled one has taken no data.
            Some(first) if first.is_cancelled() && frame[0] == b':' => self.outbox.restart_first(),
            Some(_) => {
                self.outbox.on_reply(&frame, env.router);
                self.finish(&[frame], client, env);
            }
            None => self.drop_link(client, env.now),
        }
    }

    /// Whether the first request is part of a transaction that an earlier link may have executed.
    /// If it fails now, the server would abort the `EXEC` without asking the session.
    fn retries_transaction(&self) -> bool {
        let is_exec = |request: &&PendingRequest| matches!(request.kind, Kind::Exec { .. });
        self.queue().first().is_some_and(|first| {
            first.is_uncertain()
                && !is_exec(&first)
                && (self.transaction().is_open() || first.kind == Kind::Multi)
        }) && self.queue().iter().find(is_exec).is_some_and(PendingRequest::may_be_recorded)
    }

    fn on_notice(&mut self, notice: Notice, client: &mut Client, env: &mut Env) {
        let holds_replies = self.link.held().is_some_and(|held| !held.replies.is_empty());
        let first = self.outbox.queue().awaited();
        match notice {
            Notice::Messages(position, messages) if holds_replies => {
                let held = self.link.held_mut();
                held.messages.push(messages);
                held.position = Some(position);
            }
            Notice::Messages(position, messages) => {
                client.pass_messages(&messages);
                self.context.set_cursor(Cursor::At(position));
            }
            Notice::Invalidation(push) if holds_replies => self.link.held_mut().invalidations.push(push),
            Notice::Invalidation(push) => client.pass_invalidation(push),
            Notice::Redirect => client.on_redirect(),
            Notice::State(state) if holds_replies => self.on_state(state, client, env),
            Notice::Resolved(words) if first.is_some_and(|first| first.kind.blocks()) => {
                self.outbox.restart_first_as(words);
            }
            Notice::Evicted if self.failover.survives_eviction() => self.drop_link(client, env.now),
            Notice::Killed | Notice::Evicted => {
                if holds_replies && !self.queue().has_subscription_change() {
                    self.finish_held(client, env);
                }
                self.abort(client, env.now);
            }
            // The server has answered the request, and refuses only `PROXY STATE`.
            Notice::Refused(..) | Notice::Unknown(_) if holds_replies => self.drop_link(client, env.now),
            Notice::Refused(cause, error) if first.is_some() => self.on_refusal(cause, &error, client, env),
            // No session protects this command, so it isn't retried.
            Notice::Unknown(error)
                if first.is_some_and(|first| first.kind.is_server_local() && first.seq.is_none()) =>
            {
                self.on_reply(error_frame(&error), client, env);
            }
            // A retry will reveal the outcome. The other notices are unexpected in this state.
            Notice::Unknown(_)
            | Notice::Refused(..)
            | Notice::State(_)
            | Notice::Resolved(_)
            | Notice::Seek(_)
            | Notice::Status(_) => self.drop_link(client, env.now),
        }
    }

    /// Ends the first request, together with the state that follows it.
    fn on_state(&mut self, mut state: ReportedState, client: &mut Client, env: &mut Env) {
        env.router.on_last_slot(self.shard(), state.slots.last);
        let first = self.outbox.queue().first().expect("a reply has a request");
        if first.scope == Scope::Copy {
            self.link.held_mut().state = Some(Box::new(state));
            return;
        }
        match first.login() {
            Some(login) if state.login.is_some() => env.router.logins.insert(login),
            Some(login) => env.router.logins.remove(login),
            None => {}
        }
        if is_word(&first.words, 0, "client") && is_word(&first.words, 1, "id") {
            // A `REDIRECT` to this link may follow, and a failover at that moment would break it.
            self.link.stay_until(Duration::MAX);
        }
        if client.gather().is_active() {
            self.context.transaction_mut().on_state(&mut state);
            client.hold_state(state);
            return self.finish_held(client, env);
        }
        // The other shards would refuse it too, which would break their links.
        let is_refused = is_repeatable(&first.words)
            && self.link.held().and_then(|held| held.replies.last()).is_some_and(|reply| is_error(reply));
        let cause = (!env.router.is_unsharded() && !is_refused).then(|| first.words.clone());
        self.finish_with_state(state, cause, client, env);
    }

    /// Ends the first request with its held replies, and applies the state that followed them.
    fn finish_with_state(
        &mut self,
        mut state: ReportedState,
        cause: Option<Vec<Bytes>>,
        client: &mut Client,
        env: &mut Env,
    ) {
        self.finish_held(client, env);
        self.context.transaction_mut().on_state(&mut state);
        client.on_state(state, cause);
    }

    /// Ends the first request with its held replies, and passes on the pushes behind them.
    fn finish_held(&mut self, client: &mut Client, env: &mut Env) {
        let HeldFrames { replies, messages, invalidations, position, .. } = mem::take(self.link.held_mut());
        if let Some(position) = position {
            self.context.set_cursor(Cursor::At(position));
        }
        self.finish(&replies, client, env);
        messages.iter().for_each(|messages| client.pass_messages(messages));
        invalidations.into_iter().for_each(|push| client.pass_invalidation(push));
    }

    /// Ends the first request. A command that a server answers itself may have several replies.
    fn finish(&mut self, replies: &[Bytes], client: &mut Client, env: &mut Env) {
        let mut request = self.outbox.pop(env.router);
        if self.failover.is_active() {
            let shard = env.router.shard_mut(self.shard());
            self.failover.on_request_ended(request.kind, &mut self.link, shard, env.now);
        }
        self.link.on_request_ended();
        self.deadline.restart(env.now);
        self.context.transaction_mut().on_reply(&request.words, &replies[0]);
        client.finish(&mut request, replies, env);
    }
}

// Attempts that the server has refused.
impl Lane {
    #[cold]
    fn on_refusal(&mut self, cause: Cause, error: &[u8], client: &mut Client, env: &mut Env) {
        let Lane { outbox, link, context, .. } = self;
        let attempt = RefusedAttempt { outbox, link, transaction: context.transaction(), client };
        match attempt.resolve(cause, error, env) {
            Verdict::Retry => {}
            Verdict::Fail(error) => self.on_reply(error, client, env),
            Verdict::HandBack => self.hand_back(client),
            Verdict::GiveUp => self.give_up(client, env),
        }
    }

    /// Returns all requests to the inbox, so that each can go to another shard. An open
    /// transaction goes with them, so the link must not have it.
    fn hand_back(&mut self, client: &mut Client) {
        self.failover.cancel();
        if let Some(first) = self.outbox.first_mut()
            && self.context.transaction().is_open()
        {
            first.transaction = Some(Box::new(mem::take(self.context.transaction_mut())));
        }
        self.outbox.move_to(client.inbox_mut());
    }
}

// Failing requests when the shard doesn't respond.
impl Lane {
    /// Whether the lane has given up on its shard, and is still refusing new requests.
    pub(super) fn is_refusing(&self) -> bool {
        self.refusal.is_some()
    }

    /// Lets new requests try the shard again.
    pub(super) fn stop_refusing(&mut self) {
        self.refusal = None;
    }

    /// Ends all requests with an error that says whether they may have been executed.
    #[cold]
    pub(super) fn refuse_all(&mut self, client: &mut Client, env: &mut Env) {
        self.drop_link(client, env.now);
        self.refuse_oldest(self.queue().iter().len(), client, env);
    }

    /// Like [`refuse_all`](Self::refuse_all), including a request from the inbox.
    pub(super) fn refuse(&mut self, request: PendingRequest, client: &mut Client, env: &mut Env) {
        self.outbox.push(request);
        self.refuse_all(client, env);
    }

    /// Drops the requests at position `end` and later, without replies. None may be in flight.
    pub(super) fn truncate(&mut self, end: u64) {
        self.outbox.truncate(end);
    }

    /// Ends the requests that only this shard can answer, and refuses further ones for now.
    #[cold]
    fn give_up(&mut self, client: &mut Client, env: &mut Env) {
        self.refusal = Some(Box::new(Unavailable::new(self.shard(), env)));
        if env.router.is_unsharded() || self.queue().has_subscription_change() {
            return self.refuse_all(client, env);
        }
        self.drop_link(client, env.now);
        let last_numbered = self.queue().iter().rposition(|request| request.seq.is_some());
        self.refuse_oldest(last_numbered.map_or(0, |last| last + 1), client, env);
        self.hand_back(client);
    }

    /// Fails the first `count` requests, after the link has been dropped.
    fn refuse_oldest(&mut self, count: usize, client: &mut Client, env: &mut Env) {
        assert_eq!(self.queue().sent(), 0, "a link has requests");
        let refusal = self.refusal.as_deref().cloned().unwrap_or_else(|| Unavailable::new(self.shard(), env));
        let last_unknown = self.queue().iter().take(count).rposition(PendingRequest::may_be_executed);
        self.outbox.keep_session_if_uncertain(client.inbox_mut());
        if client.lifecycle().has_left() {
            self.outbox.abandon_refused_pop(count, client);
        }
        for at in 0..count {
            let others_may_run =
                Some(at) < last_unknown || outage::may_run_later_requests(client, env.router);
            let error = if others_may_run { &refusal.for_request } else { &refusal.for_pipeline };
            self.refuse_first(error.clone(), client, env);
        }
        self.outbox.acknowledge_ended(client.inbox_mut());
    }

    fn refuse_first(&mut self, error: Bytes, client: &mut Client, env: &mut Env) {
        let first = self.outbox.first_mut().expect("the caller has counted it");
        let kind = first.kind;
        let begins_transaction = outage::begins_transaction(kind, &self.context, env.router);
        let reply = outage::fail(first, error, &mut self.context, client, env.router);
        self.finish(&[reply], client, env);
        match kind {
            Kind::Multi if begins_transaction => self.context.transaction_mut().begin(),
            Kind::Exec { .. } => *self.context.transaction_mut() = Transaction::default(),
            _ => {}
        }
    }

    fn skip_visit_if_down(&mut self, client: &mut Client, env: &mut Env) {
        if outage::skips_visit(&self.outbox, env.router) {
            self.refuse_all(client, env);
        }
    }
}

// Subscription changes, which all lanes confirm in lockstep.
impl Lane {
    /// Returns the server's replies to the oldest change and the report that followed them, while
    /// the lane is waiting for the other lanes.
    #[inline]
    pub(super) fn confirmation(&self) -> Option<(&[Bytes], &ReportedState)> {
        let held = self.link.held()?;
        Some((&held.replies, held.state.as_deref()?))
    }

    /// Moves past the oldest change, if the lane has a [`confirmation`](Self::confirmation).
    pub(super) fn finish_change(&mut self, client: &mut Client, env: &mut Env) {
        if self.confirmation().is_some()
            && let Some(state) = self.link.held_mut().state.take()
        {
            self.finish_with_state(*state, None, client, env);
        }
    }
}

// Blocking commands and pops.
impl Lane {
    /// Whether the request would block in this lane. Inside a transaction, no command does.
    pub(super) fn waits_for_data(&self, request: &PendingRequest) -> bool {
        request.kind.blocks() && !self.transaction().is_open()
    }

    /// Whether the first request is a pop whose elements go back unless the client can take them: a
    /// blocking pop, or one for which the client has timed out.
    #[inline]
    pub(super) fn has_requeueable_pop(&self, client: &Client) -> bool {
        self.outbox.has_requeueable_pop()
            && self.queue().first().is_some_and(|first| first.kind.blocks() || client.has_timed_out_on(first))
            && !self.transaction().is_open()
    }

    /// Whether to leave the link's frames unread, because the client couldn't take a pop's reply
    /// now. Once that reply is in the client's buffer, the elements can't be requeued.
    #[inline]
    pub(super) fn withholds_pop(&self, client: &Client) -> bool {
        self.has_requeueable_pop(client)
            && self.queue().sent() > 0
            && (!client.buffers().to_client.is_empty() || client.lifecycle().has_left())
    }

    /// Drops all requests if the first is a pop that the router can requeue.
    pub(super) fn abandon_pop(&mut self, client: &mut Client, now: Duration) {
        if self.has_requeueable_pop(client) {
            self.drop_link(client, now);
            self.outbox.abandon_pop();
            client.inbox_mut().truncate(0);
        }
    }
}

// Write ordering across connections.
impl Lane {
    /// The strictest barrier at which the lane waits for earlier connections.
    pub(super) fn barrier(&self) -> Option<Barrier> {
        self.outbox.barrier()
    }

    pub(super) fn set_barrier(&mut self, barrier: Option<Barrier>) {
        self.outbox.set_barrier(barrier);
    }

    /// Whether the lane's next write would wait for its reads, its shared write or a session.
    pub(super) fn queues_writes(&self) -> bool {
        self.link.is_ready() && self.barrier().is_none() && self.outbox.queues_writes()
    }

    /// See [`Link::report_queue`].
    pub(super) fn report(&mut self, report: &QueueReport) -> Option<u64> {
        self.link.report_queue(report)
    }

    /// Whether a server may still execute one of the lane's writes.
    pub(super) fn has_undecided_write(&self) -> bool {
        self.outbox.has_undecided_write()
    }

    /// Returns the lane's session to the router. See [`Outbox::end_session`].
    pub(super) fn end_session(&mut self, closed: Stamp, router: &mut Router) {
        self.outbox.end_session(closed, router);
    }
}

/// Whether other links follow this change of context by repeating it, instead of being replaced.
/// These requests are common, and a new link would need the password again.
fn is_repeatable(words: &[Bytes]) -> bool {
    let names = [(0, "select"), (0, "auth"), (1, "setname"), (1, "setinfo")];
    names.iter().any(|(at, name)| is_word(words, *at, name))
}
