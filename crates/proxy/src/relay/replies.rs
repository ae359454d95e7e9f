//! A relay's handling of the frames that come from its server. Only a notice can say that an
//! attempt has failed. Each ordinary reply is final.

use std::{mem, time::Duration};

use bytes::Bytes;
use pontoon_connection::protocol::{Cause, Notice};

use super::{
    Relay, UNKNOWN,
    link::{Deferred, Link},
    request::Progress,
};
use crate::Router;

const OVERTAKEN: Bytes =
    Bytes::from_static(b"-NOTREADY not executed: a later write of the connection came first\r\n");

impl Relay {
    pub(super) fn receive_replies(&mut self, now: Duration, router: &mut Router) {
        while let Some(stream) = self.link.stream_mut() {
            let route = stream.route;
            let frame = match stream.frames.parse(&mut self.buffers.from_server) {
                Ok(Some(frame)) => frame,
                Ok(None) => return,
                Err(error) => return self.on_link_lost(&error.to_string(), now, router),
            };
            match Notice::decode(&frame) {
                None if self.link.is_ready() => self.on_reply(frame, now),
                None => self.on_restoring_reply(&frame, now, router),
                Some(Ok(notice)) => self.on_notice(notice, now, router),
                Some(Err(unknown)) => {
                    router.on_link_outcome(route, Err(unknown.to_string()), now);
                    self.drop_link(now, |_, _| true);
                }
            }
            self.pass_own_replies(now);
        }
    }

    /// Passes on the replies that need no server.
    pub(super) fn pass_own_replies(&mut self, now: Duration) {
        while let Some(Progress::Answered(reply)) = self.queue.first().map(|first| &first.progress) {
            let reply = reply.clone();
            self.finish(&[reply], now);
        }
    }

    fn on_restoring_reply(&mut self, frame: &[u8], now: Duration, router: &mut Router) {
        match (&self.link, frame.strip_prefix(b"-")) {
            // The server is full, belongs to another cluster, or has another version.
            (Link::Opening { .. }, Some(error)) => {
                return self.on_link_lost(String::from_utf8_lossy(error).trim_end(), now, router);
            }
            (Link::Opening { stream, .. }, None) => router.on_link_outcome(stream.route, Ok(()), now),
            // The client has lost its login, a right, or messages. A server would close, too.
            (_, Some(_)) => return self.disconnect(now, router),
            (_, None) => {}
        }
        self.link.on_restored();
        if self.link.is_ready() {
            // With `BCAST`, other connections may have filled the cache meanwhile.
            self.invalidate_cache();
        }
    }

    fn on_reply(&mut self, frame: Bytes, now: Duration) {
        match self.queue.awaited() {
            Some(first) if first.kind.is_of_server() => self.deferred().frames.push(frame),
            _ if frame[0] == b'>' => self.buffers.to_client.extend_from_slice(&frame),
            // No blocking command replies with an integer. So the cancelled one has taken no data.
            Some(first) if first.is_cancelled() && frame[0] == b':' => {
                let seq = self.queue.restart_blocking(None);
                self.session.acknowledge(seq);
            }
            Some(_) => self.finish(&[frame], now),
            None => self.drop_link(now, |_, _| true),
        }
    }

    fn on_notice(&mut self, notice: Notice, now: Duration, router: &mut Router) {
        let is_deferring = matches!(&self.link, Link::Ready { deferred, .. } if !deferred.frames.is_empty());
        let first = self.queue.awaited();
        match notice {
            Notice::Messages(position, messages) if is_deferring => {
                self.deferred().frames.push(messages);
                self.deferred().position = Some(position);
            }
            Notice::Messages(position, messages) => {
                self.buffers.to_client.extend_from_slice(&messages);
                self.context.position = position;
            }
            Notice::Invalidation(push) if is_deferring => self.deferred().frames.push(push),
            Notice::Invalidation(push) => self.buffers.to_client.extend_from_slice(&push),
            Notice::Pinned => self.context.is_pinned = true,
            Notice::State(state) if is_deferring => {
                self.finish_deferred(now);
                self.context.on_state(state);
            }
            Notice::Resolved(words) if first.is_some_and(|first| first.kind.blocks()) => {
                let seq = self.queue.restart_blocking(Some(words));
                self.session.acknowledge(seq);
            }
            Notice::Killed => {
                if is_deferring {
                    self.finish_deferred(now);
                }
                self.disconnect(now, router);
            }
            // The server has answered the request, and refuses only `PROXY STATE`.
            Notice::Refused(..) | Notice::Unknown(_) if is_deferring => self.drop_link(now, |_, _| true),
            // The context can't be restored.
            Notice::Refused(Cause::Rejected, _) if !self.link.is_ready() => self.disconnect(now, router),
            Notice::Refused(cause, error) if first.is_some() => self.on_refusal(cause, &error, now, router),
            // No session protects this command, so it isn't repeated.
            Notice::Unknown(error)
                if first.is_some_and(|first| first.kind.is_of_server() && first.seq.is_none()) =>
            {
                self.on_reply(error_frame(&error), now);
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

    /// Handles the notice that the present attempt of the first request wasn't executed.
    fn on_refusal(&mut self, cause: Cause, error: &[u8], now: Duration, router: &mut Router) {
        let first = self.queue.awaited().expect("a refusal has a request");
        match (cause, first.seq) {
            (Cause::Unavailable, _) | (Cause::OutsideWindow, Some(_)) => {
                router.counts.refused_attempts += 1;
                self.drop_link(now, |at, _| at > 0);
            }
            (Cause::SessionExpired, Some(_)) => self.on_session_expired(now, router),
            (Cause::Overtaken, Some(_)) => self.on_reply(OVERTAKEN, now),
            // An earlier attempt may have been executed, and no attempt can tell.
            (Cause::Rejected, Some(_)) if first.may_be_executed() => {
                router.counts.unknown_requests += 1;
                self.session.keep();
                self.on_reply(UNKNOWN, now);
            }
            // Without a number, a refusal by a session is about one of the client's own.
            (Cause::Rejected | Cause::Moved, Some(_)) | (_, None) => self.on_reply(error_frame(error), now),
        }
    }

    /// Ends the writes that the expired session may have executed, because another session would
    /// execute them again. Outside of transactions, the other requests go on.
    fn on_session_expired(&mut self, now: Duration, router: &mut Router) {
        // The session refuses the later writes of this link, too.
        self.drop_link(now, |_, request| request.seq.is_none());
        self.session.on_expired(router);
        let is_lost = |request: &super::PendingRequest| request.may_be_recorded() && request.kind.writes();
        // A transaction must not go on without one of its commands.
        let requests = self.queue.unsent();
        let may_be_in_transaction =
            self.context.is_in_transaction() || requests.iter().any(|request| request.kind.is_of_server());
        if may_be_in_transaction && requests.iter().any(is_lost) {
            return self.give_up(now, router);
        }
        for request in self.queue.unsent() {
            if is_lost(request) {
                router.counts.unknown_requests += 1;
                request.answer(UNKNOWN);
            }
            request.seq = None;
        }
    }

    fn deferred(&mut self) -> &mut Deferred {
        let Link::Ready { deferred, .. } = &mut self.link else {
            unreachable!("only a ready link has requests")
        };
        deferred
    }

    fn finish_deferred(&mut self, now: Duration) {
        let Deferred { frames, position } = mem::take(self.deferred());
        self.context.position = position.unwrap_or(self.context.position);
        self.finish(&frames, now);
    }

    /// Ends the first request. `frames` has its reply, and then further replies and messages.
    fn finish(&mut self, frames: &[Bytes], now: Duration) {
        let request = self.queue.pop();
        for frame in &frames[usize::from(!request.wants_reply)..] {
            self.buffers.to_client.extend_from_slice(frame);
        }
        // The session may have recorded this reply before the present link tracked any key.
        if request.may_be_recorded() {
            self.invalidate_cache();
        }
        if let Some(stream) = self.link.stream_mut() {
            stream.failures = 0;
        }
        self.deadline.on_reply(now);
        self.session.acknowledge(request.seq);
        self.context.on_reply(&request.words, &frames[0]);
    }
}

fn error_frame(error: &[u8]) -> Bytes {
    let text = error.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte });
    [b'-'].into_iter().chain(text).chain(*b"\r\n").collect()
}
