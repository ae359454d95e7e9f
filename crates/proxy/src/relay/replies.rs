//! A relay's handling of the frames that come from its server. Only a notice can say that an
//! attempt has failed. Each ordinary reply is final.

use std::{mem, time::Duration};

use bytes::Bytes;
use pontoon_connection::protocol::{Cause, Notice, ReportedState};
use pontoon_kv::CommandError;
use pontoon_resp::cluster::{Moved, ShardId, Slot};

use super::{
    Relay, UNKNOWN,
    lane::Received,
    link::{Deferred, Link},
    merge::{advise_split, is_error},
    place::{Scope, is_word},
    request::{PendingRequest, Progress},
};
use crate::Router;

const OVERTAKEN: Bytes =
    Bytes::from_static(b"-NOTREADY not executed: a later write of the connection came first\r\n");

/// After a deferred read, the relay numbers no trial reads for this long.
const TRIAL_PAUSE: Duration = Duration::from_secs(10);

impl Relay {
    pub(super) fn receive_replies(&mut self, now: Duration, router: &mut Router) {
        while let Some(received) = self.lane.receive(now, router) {
            match received {
                Received::Reply(frame) => self.on_reply(frame, now, router),
                Received::Notice(notice) => self.on_notice(notice, now, router),
                Received::Accepted => {}
                // With `BCAST`, other connections may have filled the cache meanwhile.
                Received::Restored => self.invalidate_cache(),
                Received::Broken => self.drop_link(now, |_, _| true),
                Received::Unrestorable => self.disconnect(now, router),
            }
            self.pass_own_replies(now, router);
        }
    }

    /// Passes on the replies that need no server.
    pub(super) fn pass_own_replies(&mut self, now: Duration, router: &mut Router) {
        while let Some(Progress::Answered(reply)) = self.queue.first().map(|first| &first.progress) {
            let reply = reply.clone();
            self.finish(&[reply], now, router);
        }
    }

    /// Passes on a shard's messages, but not before the confirmation of their subscription.
    pub(super) fn pass_messages(&mut self, shard: ShardId, messages: Bytes) {
        match &mut self.gather {
            Some(gather) if gather.is_unconfirmed(shard) && !messages.is_empty() => gather.hold(messages),
            _ => self.buffers.to_client.extend_from_slice(&messages),
        }
    }

    /// Passes on an invalidation, and again after a split command that may have read the key.
    pub(super) fn pass_invalidation(&mut self, push: Bytes) {
        self.buffers.to_client.extend_from_slice(&push);
        if let Some(gather) = self.gather.as_mut().filter(|gather| gather.has_values()) {
            gather.hold(push);
        }
    }

    fn on_reply(&mut self, frame: Bytes, now: Duration, router: &mut Router) {
        match self.queue.awaited() {
            Some(first) if first.kind.is_of_server() => self.deferred().replies.push(frame),
            _ if frame[0] == b'>' => self.buffers.to_client.extend_from_slice(&frame),
            // No blocking command replies with an integer. So the cancelled one has taken no data.
            Some(first) if first.is_cancelled() && frame[0] == b':' => self.restart_first(),
            Some(_) => self.finish(&[frame], now, router),
            None => self.drop_link(now, |_, _| true),
        }
    }

    fn on_notice(&mut self, notice: Notice, now: Duration, router: &mut Router) {
        let is_deferring =
            matches!(&self.lane.link, Link::Ready { deferred, .. } if !deferred.replies.is_empty());
        let first = self.queue.awaited();
        match notice {
            Notice::Messages(position, messages) if is_deferring => {
                self.deferred().pushes.push(messages);
                self.deferred().position = Some(position);
            }
            Notice::Messages(position, messages) => {
                self.pass_messages(self.lane.shard, messages);
                self.lane.position = position;
            }
            Notice::Invalidation(push) if is_deferring => self.deferred().pushes.push(push),
            Notice::Invalidation(push) => self.pass_invalidation(push),
            Notice::Pinned => self.context.is_pinned = true,
            Notice::State(state) if is_deferring => self.on_state(state, now, router),
            Notice::Resolved(words) if first.is_some_and(|first| first.kind.blocks()) => {
                self.restart_first();
                self.queue.reword_next(words);
            }
            Notice::Killed => {
                if is_deferring {
                    self.finish_deferred(now, router);
                }
                self.disconnect(now, router);
            }
            // The server has answered the request, and refuses only `PROXY STATE`.
            Notice::Refused(..) | Notice::Unknown(_) if is_deferring => self.drop_link(now, |_, _| true),
            Notice::Refused(cause, error) if first.is_some() => self.on_refusal(cause, &error, now, router),
            // No session protects this command, so it isn't repeated.
            Notice::Unknown(error)
                if first.is_some_and(|first| first.kind.is_of_server() && first.seq.is_none()) =>
            {
                self.on_reply(error_frame(&error), now, router);
            }
            // Another attempt will tell. The other notices don't fit the link's state.
            Notice::Unknown(_)
            | Notice::Refused(..)
            | Notice::State(_)
            | Notice::Resolved(_)
            | Notice::Status(_) => {
                self.drop_link(now, |_, _| true);
            }
        }
    }

    /// Ends the first request, together with the state that follows it.
    fn on_state(&mut self, state: ReportedState, now: Duration, router: &mut Router) {
        router.on_last_slot(self.lane.shard, state.slots.last);
        self.lane.last_slot = state.slots.last;
        let first = self.queue.first().expect("a reply has a request");
        if is_word(&first.words, 0, "client") && is_word(&first.words, 1, "id") {
            // A `REDIRECT` to this link may follow, and a move at that moment would break it.
            self.lane.link.stay_until(Duration::MAX);
        }
        let concerns_idle_lanes = !self.idle.is_empty() && !first.scope.is_wide();
        let words = concerns_idle_lanes.then(|| first.words.clone());
        self.finish_deferred(now, router);
        // The state of a request for all shards counts once the last shard has it.
        let has_changed = self.gather.is_none() && self.context.on_state(state);
        if let Some(words) = words.filter(|words| has_changed || is_word(words, 0, "reset")) {
            self.share_context(&words, now);
        }
    }

    /// Handles the notice that the present attempt of the first request wasn't executed.
    fn on_refusal(&mut self, cause: Cause, error: &[u8], now: Duration, router: &mut Router) {
        let first = self.queue.awaited().expect("a refusal has a request");
        match (cause, first.seq) {
            (Cause::Unavailable, _) | (Cause::OutsideWindow, Some(_)) => {
                router.counts.refused_attempts += 1;
                self.drop_link(now, |at, _| at > 0);
            }
            (Cause::Moved, _) => match Moved::parse(&String::from_utf8_lossy(error)) {
                Some(Moved { slot, .. }) => self.on_moved(slot, now, router),
                None => self.drop_link(now, |_, _| true),
            },
            (Cause::Deferred, Some(_)) => self.on_deferred(now),
            (Cause::SessionExpired, Some(_)) => self.on_session_expired(now, router),
            (Cause::Overtaken, Some(_)) => self.on_reply(OVERTAKEN, now, router),
            // An earlier attempt may have been executed, and no attempt can tell.
            (Cause::Rejected, Some(_)) if first.may_be_executed() => {
                router.counts.unknown_requests += 1;
                self.lane.session.keep();
                self.on_reply(UNKNOWN, now, router);
            }
            // Without a number, a refusal by a session is about one of the client's own.
            (Cause::Rejected, Some(_)) | (_, None) => self.on_reply(error_frame(error), now, router),
        }
    }

    /// Sends the first request to the shard of this slot. A session answers before it looks at the
    /// slot. So no attempt was executed here, and none will be.
    fn on_moved(&mut self, slot: Slot, now: Duration, router: &mut Router) {
        if let Some(last) = slot.previous() {
            router.on_last_slot(self.lane.shard, last);
        }
        let first = self.queue.awaited().expect("a refusal has a request");
        if first.slot.is_some_and(|earlier| earlier != slot) {
            // Each of two shards has named a slot of the other.
            return self.on_reply(error_frame(CommandError::CROSS_SLOT.to_string().as_bytes()), now, router);
        }
        router.counts.refused_attempts += 1;
        // Later writes wait in the session for the first one. But if an earlier link may have
        // executed one, they all keep their numbers, and each must get its own answer here.
        let must_settle = self.queue.behind(0).any(PendingRequest::may_be_recorded);
        if self.queue.sent() > 1 || first.kind.is_of_server() {
            if let Some(stream) = self.lane.link.stream_mut() {
                stream.failures = 0;
            }
            self.drop_link(now, |at, later| at > 0 && (must_settle || later.seq.is_none()));
        }
        self.restart_first();
        let (shard, requests) = (self.lane.shard, self.queue.unsent());
        requests[0].slot = Some(slot);
        if !must_settle {
            requests.iter_mut().filter(|later| later.shard == shard).for_each(|later| later.seq = None);
            self.lane.session.acknowledge_all();
        }
    }

    /// Sends the first request again as a plain read, for which the later writes wait. Their
    /// present numbers are never executed, because the session gets no acknowledgement among them.
    fn on_deferred(&mut self, now: Duration) {
        self.tries_from = now + TRIAL_PAUSE;
        if let Some(stream) = self.lane.link.stream_mut() {
            stream.failures = 0;
        }
        // The server may have executed later requests that change the state of the link.
        self.drop_link(now, |_, request| request.seq.is_none());
        let shard = self.lane.shard;
        for request in self.queue.unsent().iter_mut().filter(|request| request.shard == shard) {
            request.seq = None;
        }
        self.lane.session.acknowledge_all();
    }

    fn restart_first(&mut self) {
        let seq = self.queue.restart_first();
        self.lane.session.acknowledge(seq);
    }

    /// Ends the writes that the expired session may have executed, because another session would
    /// execute them again. Outside of transactions, the other requests go on.
    fn on_session_expired(&mut self, now: Duration, router: &mut Router) {
        // The session refuses the later writes of this link, too.
        self.drop_link(now, |_, request| request.seq.is_none());
        let shard = self.lane.shard;
        self.lane.session.on_expired(router.shard_mut(shard));
        let is_lost = |request: &PendingRequest| {
            request.shard == shard && request.may_be_recorded() && request.kind.writes()
        };
        // A transaction must not go on without one of its commands.
        let requests = self.queue.unsent();
        let may_be_in_transaction =
            self.context.is_in_transaction() || requests.iter().any(|request| request.kind.is_of_server());
        if may_be_in_transaction && requests.iter().any(is_lost) {
            return self.give_up(now, router);
        }
        for request in self.queue.unsent().iter_mut().filter(|request| request.shard == shard) {
            if is_lost(request) {
                router.counts.unknown_requests += 1;
                request.answer(UNKNOWN);
            }
            request.seq = None;
        }
    }

    fn deferred(&mut self) -> &mut Deferred {
        let Link::Ready { deferred, .. } = &mut self.lane.link else {
            unreachable!("only a ready link has requests")
        };
        deferred
    }

    fn finish_deferred(&mut self, now: Duration, router: &mut Router) {
        let Deferred { replies, pushes, position } = mem::take(self.deferred());
        self.lane.position = position.unwrap_or(self.lane.position);
        self.finish(&replies, now, router);
        for push in pushes {
            self.pass_messages(self.lane.shard, push);
        }
    }

    /// Ends the first request. A command that a server answers itself may have several replies.
    fn finish(&mut self, replies: &[Bytes], now: Duration, router: &mut Router) {
        let request = self.queue.pop();
        if self.failover.is_some() {
            self.end_failover(request.kind, now, router);
        }
        if let Some(stream) = self.lane.link.stream_mut() {
            stream.failures = 0;
            stream.replies.increment();
        }
        self.deadline.on_reply(now);
        self.lane.session.acknowledge(request.seq);
        self.context.on_reply(&request.words, &replies[0]);
        if !router.is_unsharded() {
            self.scripts.on_reply(&request.words, &replies[0], self.lane.shard);
        }
        let may_be_recorded = request.may_be_recorded();
        match request.scope {
            Scope::Every(merge) => {
                let reply = if let [only] = replies { only.clone() } else { replies.concat().into() };
                self.on_visit((request, merge), reply, now, router);
            }
            Scope::Part => self.on_part(&request, replies[0].clone()),
            _ if request.wants_reply
                && is_error(&replies[0])
                && let Some(advised) = advise_split(&replies[0], &request.words) =>
            {
                self.buffers.to_client.extend_from_slice(&advised);
            }
            Scope::One | Scope::Slots => {
                for reply in &replies[usize::from(!request.wants_reply)..] {
                    self.buffers.to_client.extend_from_slice(reply);
                }
            }
        }
        // The session may have recorded this reply before the present link tracked any key.
        if may_be_recorded {
            self.invalidate_cache();
        }
    }
}

fn error_frame(error: &[u8]) -> Bytes {
    let text = error.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte });
    [b'-'].into_iter().chain(text).chain(*b"\r\n").collect()
}
