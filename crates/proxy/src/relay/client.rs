//! The client's side of a relay, which all of its lanes share.
//!
//! ```text
//!   from_client ──► intake ──► inbox ──► (lanes)
//!                                ▲          │ replies
//!                     next shard └─ gather ◄┤
//!                                     │     ├─► splits
//!                                     ▼     ▼     │
//!   to_client ◄───────────────────── reorder ◄────┘
//! ```
//!
//! [`Client`] knows nothing about lanes or links. It lends out the parts that guard their own
//! invariants, such as the inbox. The others have to change together, so they are read-only, and
//! change only through its methods.

mod gather;
mod intake;
mod lifecycle;
mod login;
mod redirect;
mod reorder;
mod scripts;
mod splits;
mod subscription_changes;

use std::{mem, time::Duration};

use bytes::{Bytes, BytesMut};
use pontoon_connection::protocol::{PROXY, ReportedState};
use pontoon_kv::registry::ResponsePolicy;
use pontoon_resp::cluster::Slot;

use self::{
    gather::Gather, intake::Intake, lifecycle::Lifecycle, login::Login, redirect::Redirect, reorder::Reorder,
    scripts::ClientScripts, splits::Splits, subscription_changes::SubscriptionChanges,
};
pub(super) use self::{
    login::{UNAUTHENTICATED_BYTES_MAX, pending_login},
    subscription_changes::Change,
};
use super::{
    admission::Admission,
    context::Context,
    env::Env,
    frames::{INVALIDATE_ALL, INVALIDATE_ALL_MESSAGE, NO_AUTH, QUEUED, is_error, joined},
    merge::advise_split,
    queue::Queue,
    request::{Kind, PendingRequest, Scope},
    sharing::Eligibility,
    words::is_word,
};
use crate::{RelayId, Router};

/// The relay stops reading from servers once this many reply bytes are unread or waiting to be
/// reordered.
pub(super) const REPLY_BYTES_MAX: usize = 16 << 20;

/// The buffers between a relay and its client's socket.
#[derive(Debug, Default)]
pub struct Buffers {
    /// Input from the client that hasn't been parsed yet.
    pub from_client: BytesMut,
    /// Output that hasn't been written to the client yet.
    pub to_client: BytesMut,
}

/// Parses a client's requests, and passes on their replies in order.
///
/// Invariant: the context matches the replies that have been passed on.
#[derive(Debug)]
pub(super) struct Client {
    buffers: Buffers,
    intake: Intake,
    /// Requests that haven't been assigned to a lane.
    inbox: Queue,
    reorder: Reorder,
    gather: Gather,
    splits: Splits,
    subscription_changes: SubscriptionChanges,
    context: Context,
    /// The requests that have changed the context on one link, and not yet on the others.
    context_changes: Vec<Vec<Bytes>>,
    scripts: ClientScripts,
    lifecycle: Lifecycle,
    login: Login,
    redirect: Redirect,
    sharing: Eligibility,
    /// The position of the client's last request, if that's a non-blocking pop that has timed out.
    timed_out_pop: Option<u64>,
    /// See [`Relay::set_paused`](crate::Relay::set_paused).
    is_paused: bool,
}

// Access to the parts.
impl Client {
    pub(super) fn new(id: RelayId) -> Client {
        Client {
            buffers: Buffers::default(),
            intake: Intake::new(),
            inbox: Queue::default(),
            reorder: Reorder::default(),
            gather: Gather::default(),
            splits: Splits::default(),
            subscription_changes: SubscriptionChanges::default(),
            context: Context::new(id),
            context_changes: Vec::new(),
            scripts: ClientScripts::default(),
            lifecycle: Lifecycle::OPEN,
            login: Login::default(),
            redirect: Redirect::default(),
            sharing: Eligibility::default(),
            timed_out_pop: None,
            is_paused: false,
        }
    }

    pub(super) fn id(&self) -> RelayId {
        self.context.relay()
    }

    pub(super) fn buffers(&self) -> &Buffers {
        &self.buffers
    }

    pub(super) fn buffers_mut(&mut self) -> &mut Buffers {
        &mut self.buffers
    }

    pub(super) fn inbox(&self) -> &Queue {
        &self.inbox
    }

    pub(super) fn inbox_mut(&mut self) -> &mut Queue {
        &mut self.inbox
    }

    pub(super) fn lifecycle(&self) -> &Lifecycle {
        &self.lifecycle
    }

    pub(super) fn lifecycle_mut(&mut self) -> &mut Lifecycle {
        &mut self.lifecycle
    }

    pub(super) fn login(&self) -> &Login {
        &self.login
    }

    pub(super) fn login_mut(&mut self) -> &mut Login {
        &mut self.login
    }

    pub(super) fn subscription_changes(&self) -> &SubscriptionChanges {
        &self.subscription_changes
    }

    pub(super) fn subscription_changes_mut(&mut self) -> &mut SubscriptionChanges {
        &mut self.subscription_changes
    }

    pub(super) fn intake(&self) -> &Intake {
        &self.intake
    }

    pub(super) fn reorder(&self) -> &Reorder {
        &self.reorder
    }

    pub(super) fn gather(&self) -> &Gather {
        &self.gather
    }

    pub(super) fn context(&self) -> &Context {
        &self.context
    }

    pub(super) fn scripts(&self) -> &ClientScripts {
        &self.scripts
    }

    pub(super) fn redirect(&self) -> &Redirect {
        &self.redirect
    }

    pub(super) fn sharing(&self) -> &Eligibility {
        &self.sharing
    }

    pub(super) fn sharing_mut(&mut self) -> &mut Eligibility {
        &mut self.sharing
    }
}

// Admission.
impl Client {
    pub(super) fn set_admission(&mut self, admission: Admission) {
        self.context.set_admission(admission);
        if admission == Admission::Never {
            self.deny();
        }
    }

    /// Asks the relay to close the connection, and to [tell the client why](Self::send_refusal).
    pub(super) fn deny(&mut self) {
        self.login.deny();
        self.lifecycle.abort();
    }

    /// Sends a denied client its error, after the replies to all requests that may have run.
    pub(super) fn send_refusal(&mut self) {
        if self.login.is_denied() {
            self.pass_messages(self.context.admission().refusal().as_bytes());
        }
    }
}

// Flow control.
impl Client {
    /// Number of requests whose replies haven't been passed on.
    #[inline]
    pub(super) fn unanswered(&self) -> u64 {
        self.intake.count() - self.reorder.next()
    }

    /// Whether the client has room for more replies.
    pub(super) fn takes_replies(&self) -> bool {
        !self.is_paused && self.login.allows(self.buffers.to_client.len(), REPLY_BYTES_MAX)
    }

    /// Whether the proxy's memory limit is keeping the relay from taking replies.
    pub(super) fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub(super) fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    /// Returns the memory used on the client's side of the relay.
    pub(super) fn bytes(&self) -> usize {
        let requests = self.buffers.from_client.len() + self.intake.bytes() + self.inbox.bytes();
        let replies = self.buffers.to_client.len() + self.reorder.bytes();
        requests + replies + self.context.bytes() + self.scripts.bytes()
    }
}

// Requests.
impl Client {
    /// Parses the next request, which the caller must add to the inbox or a lane.
    #[inline]
    pub(super) fn next_request(&mut self, env: &Env) -> Option<PendingRequest> {
        let overlaps = self.unanswered() > 0 && self.intake.received_at() < env.now;
        let mut request = self.intake.next(&mut self.buffers.from_client, &mut self.lifecycle, env)?;
        if overlaps {
            self.sharing.on_overlap(env.now);
        }
        if !self.login.is_done() && is_word(&request.words, 0, PROXY) {
            request.answer(NO_AUTH);
        }
        Some(request)
    }

    /// Handles a request that is too large for an unauthenticated client. The first call queues a
    /// silent `PING`, whose link reveals whether a login is needed. The second refuses the client.
    pub(super) fn on_oversized_request(&mut self, now: Duration) {
        let mut request = self.intake.insert(vec!["PING".into()], now);
        if self.login.begin_probe() {
            request.wants_reply = false;
        } else {
            request.answer(NO_AUTH);
            self.lifecycle.close();
        }
        self.inbox.push(request);
    }

    /// See [`Relay::on_sharing_ended`](super::Relay::on_sharing_ended).
    pub(super) fn on_sharing_ended(&mut self, received_at: Duration, unanswered: Option<BytesMut>) {
        self.intake.on_shared_request(received_at, unanswered.is_some());
        if let Some(mut input) = unanswered {
            input.extend_from_slice(&self.buffers.from_client);
            self.buffers.from_client = input;
        }
    }

    /// Gives a position to a write that a shared pipeline has handed back.
    pub(super) fn resume_write(&mut self, words: Vec<Bytes>) -> PendingRequest {
        self.intake.insert(words, self.intake.received_at())
    }

    /// Replaces the inbox's first request by one for each of its slots.
    pub(super) fn split_first(&mut self, policy: ResponsePolicy) {
        let parts = self.splits.split(self.inbox.pop(), policy);
        for part in parts.into_iter().rev() {
            self.inbox.push_first(part);
        }
    }

    /// Records that the client has closed after waiting in vain for the pop at this position.
    pub(super) fn on_pop_timed_out(&mut self, position: u64) {
        self.timed_out_pop = Some(position);
    }

    /// Whether the request is a pop that has timed out, and no other request is unanswered.
    pub(super) fn has_timed_out_on(&self, request: &PendingRequest) -> bool {
        self.timed_out_pop == Some(request.position) && self.reorder.next() == request.position
    }

    /// Records that a request has been assigned to the lane of its shard.
    pub(super) fn on_assigned(&mut self, request: &PendingRequest) {
        if let Scope::Every(_) = request.scope {
            self.gather.begin();
        } else {
            self.scripts.on_assigned(request);
        }
    }
}

// Replies and pushes.
impl Client {
    /// Takes one shard's replies to a request.
    #[inline]
    pub(super) fn finish(&mut self, request: &mut PendingRequest, replies: &[Bytes], env: &mut Env) {
        let may_be_recorded = request.may_be_recorded();
        self.sharing.on_reply(request, &replies[0], env);
        if !env.router.is_unsharded() && !is_error(&replies[0]) && replies[0] != QUEUED {
            self.scripts.on_executed(request, env.router);
        }
        match request.scope {
            Scope::Every(policy) => self.on_visit(request.take(), policy, joined(replies), env),
            Scope::Part(index) => {
                let whole = self.splits.on_reply(request, index, replies[0].clone(), &mut self.reorder);
                if let Some(whole) = whole {
                    self.reply(request, &[whole]);
                }
            }
            Scope::Copy => self.subscription_changes.on_copy_ended(request, &replies[0], env.router),
            _ if is_error(&replies[0])
                && let Some(advised) = advise_split(&replies[0], &request.words) =>
            {
                self.reply(request, &[advised]);
            }
            Scope::One | Scope::Slots(_) => self.reply(request, replies),
        }
        // The session may have recorded this reply before the present link tracked any key.
        if may_be_recorded {
            self.invalidate_cache();
        }
    }

    /// Ends the oldest subscription change with this reply.
    pub(super) fn finish_oldest_change(&mut self, reply: Bytes) {
        let request = self.subscription_changes.pop_oldest();
        self.reply(&request, &[reply]);
    }

    /// Handles a `MOVED` which reveals that a request for all shards concerns a pinned database.
    pub(super) fn on_visit_moved(
        &mut self,
        mut request: PendingRequest,
        policy: ResponsePolicy,
        pin: Slot,
        env: &mut Env,
    ) {
        if self.gather.has_visited() {
            // Only the database's shard can have answered.
            self.end_gather(&request, policy, env);
        } else {
            self.gather.cancel();
            request.narrow();
            self.inbox.push_first(request.for_slot(pin));
        }
    }

    /// Passes on pub/sub messages, or other pushes that needn't be ordered with held replies.
    pub(super) fn pass_messages(&mut self, messages: &[u8]) {
        self.buffers.to_client.extend_from_slice(messages);
    }

    /// Passes on an invalidation, and repeats it after any replies that it overtakes.
    pub(super) fn pass_invalidation(&mut self, push: Bytes) {
        self.reorder.invalidate(push, &mut self.buffers.to_client);
    }

    /// Tells a client that caches keys to forget them all.
    pub(super) fn invalidate_cache(&mut self) {
        if self.context.has_redirect() {
            self.redirect.mark_stale();
        }
        if self.context.has_cache() {
            self.pass_invalidation(INVALIDATE_ALL);
        }
    }

    #[inline]
    fn reply(&mut self, request: &PendingRequest, replies: &[Bytes]) {
        let wanted = &replies[usize::from(!request.wants_reply)..];
        self.reorder.pass(request.position, wanted, &mut self.buffers.to_client);
    }

    /// Takes one shard's reply to a request for all shards, and goes on to the next shard.
    fn on_visit(&mut self, mut request: PendingRequest, policy: ResponsePolicy, reply: Bytes, env: &mut Env) {
        match self.gather.on_reply(&request, policy, reply, &mut self.reorder, env.router) {
            Some(next) => {
                (request.kind, _) = Kind::of(&request.words);
                self.inbox.push_first(request.for_slot(next));
            }
            None => self.end_gather(&request, policy, env),
        }
    }

    fn end_gather(&mut self, request: &PendingRequest, policy: ResponsePolicy, env: &mut Env) {
        let gathered = self.gather.end(request, policy, &mut self.reorder, env.now);
        self.reply(request, std::slice::from_ref(&gathered.reply));
        if !is_error(&gathered.reply) {
            self.scripts.on_broadcast(&request.words, gathered.reached_only, env.router);
        }
        if let Some(state) = gathered.state {
            self.context.on_state(state);
        }
    }
}

// The connection state.
impl Client {
    /// Applies a server's report of the connection state. If other links have yet to follow,
    /// `cause` is the request that preceded the report.
    pub(super) fn on_state(&mut self, state: ReportedState, cause: Option<Vec<Bytes>>) {
        let has_changed = self.context.on_state(state);
        if let Some(words) = cause
            && (has_changed || is_word(&words, 0, "reset"))
        {
            self.context_changes.push(words);
        }
    }

    /// Keeps a report until the request that is visiting all shards has finished.
    pub(super) fn hold_state(&mut self, state: ReportedState) {
        self.gather.hold_state(state);
    }

    /// Takes the requests that have changed the context on one link, and not yet on the others.
    pub(super) fn take_context_changes(&mut self) -> Vec<Vec<Bytes>> {
        mem::take(&mut self.context_changes)
    }

    /// Records that the connection is one end of a `REDIRECT`.
    pub(super) fn on_redirect(&mut self) {
        self.context.on_redirect();
    }

    /// Tracks the target of the client's `REDIRECT`. Returns whether the client must drop its link,
    /// because the target's link has changed.
    pub(super) fn follow_redirect_target(&mut self, router: &mut Router) -> bool {
        self.redirect.follow_target(&self.context, &mut router.client_ids)
    }

    /// Empties the cache behind a `REDIRECT` if either end may have missed an invalidation.
    pub(super) fn flush_redirected_cache(&mut self, router: &mut Router) {
        if !self.redirect.propagate_flush(self.context.relay(), &mut router.client_ids) {
            return;
        }
        if self.context.is_resp3() {
            self.pass_invalidation(INVALIDATE_ALL);
        } else if self.context.is_subscriber() {
            self.pass_invalidation(INVALIDATE_ALL_MESSAGE);
        }
    }

    /// Removes the client from the router's tables of client ids and redirects.
    pub(super) fn unregister(&mut self, router: &mut Router) {
        self.redirect.end(self.context.relay(), &mut router.client_ids);
        router.client_ids.on_end(self.context.relay());
    }
}
