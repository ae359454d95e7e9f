//! Handles the frames that a lane receives from its server. Only a notice can report a failed
//! attempt; an ordinary reply is always final.

use std::{mem, time::Duration};

use bytes::Bytes;
use pontoon_connection::protocol::{Cause, Notice, ReportedState};
use pontoon_kv::CommandError;
use pontoon_resp::cluster::{Moved, Slot};

use super::{
    Env,
    client::{Client, UNKNOWN},
    context::QUEUED,
    lane::{Cursor, Lane},
    link::{Deferred, Received, State},
    place::{Scope, is_word},
    queue::InFlight,
    request::{Kind, PendingRequest, Progress},
};

const OVERTAKEN: Bytes =
    Bytes::from_static(b"-NOTREADY not executed: a later write on this connection came first\r\n");

/// After a deferred read, the relay numbers no trial reads for this long.
const TRIAL_PAUSE: Duration = Duration::from_secs(10);

impl Lane {
    pub(super) fn receive_replies(&mut self, client: &mut Client, env: &mut Env) {
        if self.holds_messages() {
            return;
        }
        while !self.withholds_pop(client)
            && self.held_state().is_none()
            && let Some(received) = self.link.receive(env)
        {
            match received {
                Received::Reply(frame) => self.on_reply(frame, client, env),
                Received::Notice(notice) => self.on_notice(notice, client, env),
                Received::Accepted => {}
                // With `BCAST`, other connections may have filled the cache meanwhile.
                Received::Restored => client.invalidate_cache(),
                Received::Broken => self.drop_link(client, env.now, InFlight::MayHaveRun),
                Received::Unrestorable if self.needs_link(client) => self.disconnect(client, env.now),
                // The client may never use this shard.
                Received::Unrestorable => self.drop_link(client, env.now, InFlight::MayHaveRun),
            }
            self.pass_own_replies(client, env);
        }
    }

    /// Passes on the replies that need no server.
    pub(super) fn pass_own_replies(&mut self, client: &mut Client, env: &mut Env) {
        while let Some(Progress::Answered(reply)) = self.queue.first().map(|first| &first.progress) {
            let reply = reply.clone();
            self.finish(&[reply], client, env);
        }
    }

    fn on_reply(&mut self, frame: Bytes, client: &mut Client, env: &mut Env) {
        match self.queue.awaited() {
            Some(_) if frame[0] == b'-' && self.retries_transaction() => self.give_up(client, env),
            Some(first) if first.kind.is_of_server() => {
                if let Some(user) = first.refused_user(&frame) {
                    client.refused_user = Some(user);
                }
                self.deferred().replies.push(frame);
            }
            _ if frame[0] == b'>' => client.buffers.to_client.extend_from_slice(&frame),
            // No blocking command replies with an integer. So the cancelled one has taken no data.
            Some(first) if first.is_cancelled() && frame[0] == b':' => self.restart_first(),
            Some(first) => {
                // A server refuses or queues a read without asking a quorum.
                if let Some((position, sent_at)) =
                    self.confirming.take_if(|(position, _)| *position <= first.position)
                    && position == first.position
                    && frame[0] != b'-'
                    && frame != QUEUED
                {
                    env.router.shard_mut(self.shard).local_reads.on_linearizable_read(sent_at);
                }
                self.finish(&[frame], client, env);
            }
            None => self.drop_link(client, env.now, InFlight::MayHaveRun),
        }
    }

    /// Whether the first request is part of a transaction that an earlier link may have executed.
    /// If it fails now, the server would abort the `EXEC` without asking the session.
    fn retries_transaction(&self) -> bool {
        let is_exec = |request: &&PendingRequest| matches!(request.kind, Kind::Exec { .. });
        self.queue.first().is_some_and(|first| {
            first.is_uncertain()
                && !is_exec(&first)
                && (self.transaction.is_open() || first.kind == Kind::Multi)
        }) && self.queue.iter().find(is_exec).is_some_and(PendingRequest::may_be_recorded)
    }

    fn on_notice(&mut self, notice: Notice, client: &mut Client, env: &mut Env) {
        let is_deferring =
            matches!(&self.link.state, State::Ready { deferred, .. } if !deferred.replies.is_empty());
        let first = self.queue.awaited();
        match notice {
            Notice::Messages(position, messages) if is_deferring => {
                self.deferred().messages.push(messages);
                self.deferred().position = Some(position);
            }
            Notice::Messages(position, messages) => {
                client.buffers.to_client.extend_from_slice(&messages);
                self.cursor = Cursor::At(position);
            }
            Notice::Invalidation(push) if is_deferring => self.deferred().invalidations.push(push),
            Notice::Invalidation(push) => client.pass_invalidation(push),
            Notice::Redirect => client.context.has_redirect = true,
            Notice::State(state) if is_deferring => self.on_state(state, client, env),
            Notice::Resolved(words) if first.is_some_and(|first| first.kind.blocks()) => {
                self.restart_first();
                self.queue.reword_next(words);
            }
            Notice::Evicted if self.failover.get_or_insert_default().survives_eviction() => {
                self.drop_link(client, env.now, InFlight::MayHaveRun);
            }
            Notice::Killed | Notice::Evicted => {
                if is_deferring && !self.has_subscription_change() {
                    self.finish_deferred(client, env);
                }
                self.disconnect(client, env.now);
            }
            // The server has answered the request, and refuses only `PROXY STATE`.
            Notice::Refused(..) | Notice::Unknown(_) if is_deferring => {
                self.drop_link(client, env.now, InFlight::MayHaveRun)
            }
            Notice::Refused(cause, error) if first.is_some() => self.on_refusal(cause, &error, client, env),
            // No session protects this command, so it isn't retried.
            Notice::Unknown(error)
                if first.is_some_and(|first| first.kind.is_of_server() && first.seq.is_none()) =>
            {
                self.on_reply(error_frame(&error), client, env);
            }
            // A retry will reveal the outcome. The other notices are unexpected in this state.
            Notice::Unknown(_)
            | Notice::Refused(..)
            | Notice::State(_)
            | Notice::Resolved(_)
            | Notice::Seek(_)
            | Notice::Status(_) => {
                self.drop_link(client, env.now, InFlight::MayHaveRun);
            }
        }
    }

    /// Ends the first request, together with the state that follows it.
    fn on_state(&mut self, mut state: ReportedState, client: &mut Client, env: &mut Env) {
        env.router.on_last_slot(self.shard, state.slots.last);
        let first = self.queue.first().expect("a reply has a request");
        if first.scope == Scope::Copy {
            self.deferred().state = Some(Box::new(state));
            return;
        }
        match first.login() {
            Some(login) if state.login.is_some() => env.router.logins.insert(login),
            Some(login) => env.router.logins.remove(login),
            None => {}
        }
        if is_word(&first.words, 0, "client") && is_word(&first.words, 1, "id") {
            // A `REDIRECT` to this link may follow, and a failover at that moment would break it.
            self.link.state.stay_until(Duration::MAX);
        }
        if client.multi_shard.is_gathering() {
            self.transaction.on_state(&mut state);
            client.multi_shard.hold_state(state);
            return self.finish_deferred(client, env);
        }
        let is_reset = is_word(&first.words, 0, "reset");
        let words = (client.multi_shard.lane_count() > 1).then(|| first.words.clone());
        self.finish_deferred(client, env);
        self.transaction.on_state(&mut state);
        let has_changed = client.context.on_state(state) || is_reset;
        if has_changed && let Some(words) = words {
            client.multi_shard.share(words);
        }
    }

    /// Handles the notice that the present attempt of the first request wasn't executed.
    fn on_refusal(&mut self, cause: Cause, error: &[u8], client: &mut Client, env: &mut Env) {
        let first = self.queue.awaited().expect("a refusal has a request");
        match (cause, first.seq) {
            (Cause::Unavailable, _) | (Cause::OutsideWindow, Some(_)) => {
                env.router.counts.refused_attempts += 1;
                self.drop_link(client, env.now, InFlight::FirstRefused);
            }
            (Cause::Moved, _) => match Moved::parse(&String::from_utf8_lossy(error)) {
                Some(Moved { slot, .. }) => self.on_moved(slot, client, env),
                None => self.drop_link(client, env.now, InFlight::MayHaveRun),
            },
            (Cause::Deferred, Some(_)) => self.on_deferred(client, env.now),
            (Cause::SessionExpired, Some(_)) => self.on_session_expired(client, env),
            (Cause::Overtaken, Some(_)) => self.on_reply(OVERTAKEN, client, env),
            // An earlier attempt may have been executed, and no attempt can tell.
            (Cause::Rejected, Some(_)) if first.may_be_executed() => {
                env.router.counts.unknown_requests += 1;
                self.session.keep();
                self.on_reply(UNKNOWN, client, env);
            }
            // For an unnumbered request, a session error refers to the client's own session.
            (Cause::Rejected, Some(_)) | (_, None) => self.on_reply(error_frame(error), client, env),
        }
    }

    /// Redirects the first request to the shard that owns `slot`. Servers check the session before
    /// the slot, so the request never was and never will be executed in this shard.
    fn on_moved(&mut self, slot: Slot, client: &mut Client, env: &mut Env) {
        if let Some(last) = slot.previous() {
            env.router.on_last_slot(self.shard, last);
        }
        let first = self.queue.awaited().expect("a refusal has a request");
        if !first.scope.is_wide() && first.slot.is_some_and(|earlier| earlier != slot) {
            // Each of two shards has named a slot of the other.
            return self.on_reply(error_frame(CommandError::CROSS_SLOT.to_string().as_bytes()), client, env);
        }
        env.router.counts.refused_attempts += 1;
        // Later writes wait in the session for the first one. But if an earlier link may have
        // executed one, they all keep their numbers, and each must get its own answer here.
        let must_settle = (self.queue.iter().skip(1).chain(client.inbox.iter()))
            .any(|later| later.shard == self.shard && later.may_be_recorded());
        if self.queue.sent() > 1 || first.kind.is_of_server() || self.transaction.is_open() {
            if let Some(stream) = self.link.state.stream_mut() {
                stream.failures = 0;
            }
            let in_flight =
                if must_settle { InFlight::FirstRefused } else { InFlight::FirstAndNumberedRefused };
            self.drop_link(client, env.now, in_flight);
        }
        self.restart_first();
        if !must_settle {
            self.forget_numbers(client);
        }
        if let Scope::Every(policy) = self.queue.unsent()[0].scope {
            return client.on_visit_moved(self.queue.pop(), policy, slot, env);
        }
        self.queue.unsent()[0].slot = Some(slot);
        self.hand_back(client);
    }

    /// Resends the first request as a plain read, which later writes wait for. Their current
    /// sequence numbers can never execute, because the session receives no acknowledgement within
    /// that range.
    fn on_deferred(&mut self, client: &mut Client, now: Duration) {
        self.tries_from = now + TRIAL_PAUSE;
        if self.queue.first().is_some_and(|first| first.kind == Kind::QuickRead) {
            self.quick_reads_from = client.intake.count;
        }
        let stream = self.link.state.stream_mut().expect("a refusal has a link");
        stream.failures = 0;
        if self.queue.in_flight().any(|later| later.kind.is_of_server() || later.kind == Kind::Unknown) {
            // The server may have executed later requests that change the state of the link.
            self.drop_link(client, now, InFlight::FirstAndNumberedRefused);
        } else {
            stream.ignored = self.queue.in_flight().skip(1).filter(|later| later.kind != Kind::Own).count();
            self.queue.rewind(InFlight::FirstAndNumberedRefused);
        }
        self.forget_numbers(client);
    }

    fn forget_numbers(&mut self, client: &mut Client) {
        self.numbered(client).for_each(|request| request.seq = None);
        self.session.acknowledge_below(None);
    }

    fn restart_first(&mut self) {
        let seq = self.queue.restart_first();
        self.session.acknowledge(seq);
    }

    /// Fails the writes that the expired session may have executed, since a new session would
    /// execute them again. Earlier reads fail too, because a retry could observe those writes.
    /// Outside a transaction, the remaining requests continue.
    fn on_session_expired(&mut self, client: &mut Client, env: &mut Env) {
        // The session refuses the later writes of this link, too.
        self.drop_link(client, env.now, InFlight::FirstAndNumberedRefused);
        self.session.on_expired(env.router.shard_mut(self.shard));
        let is_lost = |request: &PendingRequest| request.may_be_recorded() && request.kind.writes();
        // A transaction must not go on without one of its commands.
        let may_be_in_transaction = self.transaction.is_open()
            || self.queue.iter().chain(client.inbox.iter()).any(|request| request.kind.is_of_server());
        let last_lost = self.numbered(client).filter(|it| is_lost(it)).map(|it| it.position).max();
        if may_be_in_transaction && last_lost.is_some() {
            return self.give_up(client, env);
        }
        for request in self.numbered(client) {
            if is_lost(request) {
                env.router.counts.unknown_requests += 1;
                request.answer(UNKNOWN);
            } else if Some(request.position) < last_lost {
                env.router.counts.refused_requests += 1;
                request.answer(OVERTAKEN);
            }
            request.seq = None;
        }
    }

    pub(super) fn deferred(&mut self) -> &mut Deferred {
        let State::Ready { deferred, .. } = &mut self.link.state else {
            unreachable!("only a ready link has requests")
        };
        deferred
    }

    pub(super) fn finish_deferred(&mut self, client: &mut Client, env: &mut Env) {
        let Deferred { replies, messages, invalidations, position, .. } = mem::take(self.deferred());
        self.cursor = position.map_or(self.cursor, Cursor::At);
        self.finish(&replies, client, env);
        messages.iter().for_each(|messages| client.buffers.to_client.extend_from_slice(messages));
        invalidations.into_iter().for_each(|push| client.pass_invalidation(push));
    }

    /// Ends the first request. A command that a server answers itself may have several replies.
    pub(super) fn finish(&mut self, replies: &[Bytes], client: &mut Client, env: &mut Env) {
        let mut request = self.queue.pop();
        if self.failover.is_some() {
            self.end_failover(request.kind, env);
        }
        if let Some(stream) = self.link.state.stream_mut() {
            stream.failures = 0;
            stream.replies.increment();
        }
        self.deadline.on_reply(env.now);
        self.session.acknowledge(request.seq);
        self.transaction.on_reply(&request.words, &replies[0]);
        client.finish(&mut request, replies, env);
    }

    /// Ends the link, and lets the relay close its client's connection.
    fn disconnect(&mut self, client: &mut Client, now: Duration) {
        self.drop_link(client, now, InFlight::MayHaveRun);
        client.lifecycle.abort();
    }
}

fn error_frame(error: &[u8]) -> Bytes {
    let text = error.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte });
    [b'-'].into_iter().chain(text).chain(*b"\r\n").collect()
}
