//! Prepares the next attempt after a server has refused a lane's first request.

use std::time::Duration;

use bytes::Bytes;
use pontoon_connection::protocol::Cause;
use pontoon_kv::CommandError;
use pontoon_resp::cluster::{Moved, Slot};

use super::outbox::Outbox;
use crate::relay::{
    client::Client,
    context::Transaction,
    env::Env,
    frames::{OVERTAKEN, UNKNOWN, error_frame},
    link::Link,
    queue::InFlight,
    request::{Kind, PendingRequest, Scope},
};

/// The parts of a lane whose first request wasn't executed in its present attempt.
pub(super) struct RefusedAttempt<'a> {
    pub(super) outbox: &'a mut Outbox,
    pub(super) link: &'a mut Link,
    pub(super) transaction: &'a Transaction,
    pub(super) client: &'a mut Client,
}

/// What the lane must do after a refusal.
pub(super) enum Verdict {
    /// Send the remaining requests again.
    Retry,
    /// End the first request with this error.
    Fail(Bytes),
    /// Return all requests to the inbox, because the first belongs to another shard.
    HandBack,
    /// Fail all requests.
    GiveUp,
}

impl RefusedAttempt<'_> {
    /// Updates the link and the sequence numbers. `error` is the reply for a direct client.
    pub(super) fn resolve(mut self, cause: Cause, error: &[u8], env: &mut Env) -> Verdict {
        let first = self.first();
        match (cause, first.seq) {
            (Cause::Unavailable, _) | (Cause::OutsideWindow, Some(_)) => {
                env.router.counts.refused_attempts += 1;
                self.drop_link(InFlight::FirstRefused, env.now);
                Verdict::Retry
            }
            (Cause::Moved, _) => match Moved::parse(&String::from_utf8_lossy(error)) {
                Some(Moved { slot, .. }) => self.on_moved(slot, env),
                None => {
                    self.drop_link(InFlight::MayHaveRun, env.now);
                    Verdict::Retry
                }
            },
            (Cause::Deferred, Some(_)) => {
                self.on_deferred(env.now);
                Verdict::Retry
            }
            (Cause::SessionExpired, Some(_)) => self.on_session_expired(env),
            // The later write is another client's, so this one can start over in its own session.
            (Cause::Overtaken, Some(_)) if self.outbox.has_shared_write() => {
                self.outbox.restart_first();
                Verdict::Retry
            }
            (Cause::Overtaken, Some(_)) => Verdict::Fail(OVERTAKEN),
            // An earlier attempt may have been executed, and no attempt can tell.
            (Cause::Rejected, Some(_)) if first.may_be_executed() => {
                env.router.counts.unknown_requests += 1;
                self.outbox.keep_session();
                Verdict::Fail(UNKNOWN)
            }
            // For an unnumbered request, a session error refers to the client's own session.
            (Cause::Rejected, Some(_)) | (_, None) => Verdict::Fail(error_frame(error)),
        }
    }

    /// Redirects the first request to the shard that owns `slot`. Servers check the session before
    /// the slot, so the request never was and never will be executed in this shard.
    fn on_moved(&mut self, slot: Slot, env: &mut Env) -> Verdict {
        let shard = self.outbox.shard();
        if let Some(last) = slot.previous() {
            env.router.on_last_slot(shard, last);
        }
        let first = self.first();
        if !first.scope.fans_out() && first.slot.is_some_and(|earlier| earlier != slot) {
            // Each of two shards has named a slot of the other.
            return Verdict::Fail(error_frame(CommandError::CROSS_SLOT.to_string().as_bytes()));
        }
        env.router.counts.refused_attempts += 1;
        // Later writes wait in the session for the first one. But if an earlier link may have
        // executed one, they all keep their numbers, and each must get its own answer here.
        let keeps_numbers =
            self.requests().skip(1).any(|later| later.shard == shard && later.may_be_recorded());
        if self.outbox.queue().sent() > 1 || first.kind.is_server_local() || self.transaction.is_open() {
            self.link.set_failures(0);
            let in_flight =
                if keeps_numbers { InFlight::FirstRefused } else { InFlight::FirstAndNumberedRefused };
            self.drop_link(in_flight, env.now);
        }
        self.outbox.restart_first();
        if !keeps_numbers {
            self.outbox.forget_numbers(self.client.inbox_mut());
        }
        let first = self.outbox.first_mut().expect("a refusal has a request");
        if let Scope::Every(policy) = first.scope {
            self.client.on_visit_moved(self.outbox.pop(env.router), policy, slot, env);
            return Verdict::Retry;
        }
        first.slot = Some(slot);
        Verdict::HandBack
    }

    /// Resends the first request as a plain read, which later writes wait for. Their current
    /// sequence numbers can never execute, because the session receives no acknowledgement within
    /// that range.
    fn on_deferred(&mut self, now: Duration) {
        self.outbox.on_deferred(self.client.intake().count(), now);
        self.link.set_failures(0);
        let queue = self.outbox.queue();
        if queue.in_flight().any(|later| later.kind.is_server_local() || later.kind == Kind::Unknown) {
            // The server may have executed later requests that change the state of the link.
            self.drop_link(InFlight::FirstAndNumberedRefused, now);
        } else {
            self.link
                .ignore_answers(queue.in_flight().skip(1).filter(|later| later.kind != Kind::Proxy).count());
            self.outbox.rewind(InFlight::FirstAndNumberedRefused);
        }
        self.outbox.forget_numbers(self.client.inbox_mut());
    }

    /// Fails the writes that the expired session may have executed. Outside a transaction, the
    /// remaining requests continue in a new session.
    fn on_session_expired(&mut self, env: &mut Env) -> Verdict {
        // The session refuses the later writes of this link, too.
        self.drop_link(InFlight::FirstAndNumberedRefused, env.now);
        let last_lost = self.outbox.on_session_expired(self.client.inbox_mut(), env.router);
        // A transaction must not go on without one of its commands.
        let may_be_in_transaction =
            self.transaction.is_open() || self.requests().any(|request| request.kind.is_server_local());
        if may_be_in_transaction && last_lost.is_some() {
            return Verdict::GiveUp;
        }
        self.outbox.fail_lost_writes(last_lost, self.client.inbox_mut(), env.router);
        Verdict::Retry
    }

    fn first(&self) -> &PendingRequest {
        self.outbox.queue().awaited().expect("a refusal has a request")
    }

    /// The lane's requests, followed by those that have no lane yet.
    fn requests(&self) -> impl Iterator<Item = &PendingRequest> {
        self.outbox.queue().iter().chain(self.client.inbox().iter())
    }

    fn drop_link(&mut self, in_flight: InFlight, now: Duration) {
        self.outbox.drop_link(self.link, in_flight, self.client, now);
    }
}
