//! A relay's handling of the frames that come from its server.

use std::time::Duration;

use bytes::Bytes;
use pontoon_clerk::machine::Verdict;
use pontoon_connection::protocol::Notice;
use pontoon_kv::Seq;
use pontoon_resp::Value;

use super::{Relay, Request, request};
use crate::Monitor;

const UNKNOWN: &[u8] = b"-UNKNOWN the proxy got no result from the cluster: the request may have been \
    executed, or may be soon; look at the data before you repeat it\r\n";

const NOT_READY: &[u8] = b"-NOTREADY not executed: the proxy got no result from the cluster; don't \
    repeat the requests after this one\r\n";

/// The meaning of a reply to the first request.
enum Meaning {
    /// The client gets the reply.
    Final,
    /// This attempt wasn't executed, and another one may succeed.
    Refused,
    /// This attempt may have been executed, and another one would tell.
    Unknown,
    /// This attempt wasn't executed, and no other would be. An earlier one may have been.
    Unknowable,
    SessionExpired,
}

impl Relay {
    pub(super) fn receive_replies(&mut self, now: Duration, monitor: &mut Monitor) {
        while let Some(link) = &mut self.link {
            match link.frames.parse(&mut self.from_server) {
                Ok(Some(frame)) => self.on_frame(frame, now, monitor),
                Ok(None) => return,
                Err(_) => return self.on_link_lost(now),
            }
            self.pass_own_replies(now);
        }
    }

    fn on_frame(&mut self, frame: Bytes, now: Duration, monitor: &mut Monitor) {
        if let Some(notice) = Notice::decode(&frame) {
            return self.on_notice(notice, now);
        }
        let link = self.link.as_mut().expect("frames come from a link");
        if link.restoring > 0 {
            link.restoring -= 1;
            return match verdict(&frame) {
                // With `BCAST`, other connections may have filled the cache meanwhile.
                None if link.restoring == 0 => self.invalidate_cache(),
                None => {}
                Some(Verdict::Retry { .. } | Verdict::Unknown(_)) => self.on_link_lost(now),
                // The client has lost its login, a right, or messages. A server would close, too.
                Some(_) => self.disconnect(now),
            };
        }
        let first = self.requests.front().filter(|_| link.sent > 0);
        if frame[0] == b'>' && !first.is_some_and(|first| first.class.is_of_server) {
            return self.to_client.extend_from_slice(&frame);
        }
        let Some(first) = first else { return self.on_link_lost(now) };
        let session = self.lease.as_ref().map(|lease| lease.session);
        let (mut frame, runs_script) = (frame, first.class.runs_script);
        let meaning = meaning(&frame, first, || session.map(|id| id.to_string()));
        if matches!(meaning, Meaning::Unknowable) {
            (frame, self.keeps_lease) = (UNKNOWN.into(), true);
        }
        match meaning {
            // The server closes the connection, without reporting its state.
            Meaning::Final if frame.starts_with(b"-ERR Protocol error") && !runs_script => {
                self.finish(&[frame], now);
                self.disconnect(now);
            }
            Meaning::Final | Meaning::Unknowable if first.class.is_of_server => link.held.push(frame),
            // No blocking command replies with an integer. So the cancelled one has taken no data.
            Meaning::Final if first.is_cancelled() && frame[0] == b':' => {
                (link.sent, link.reads) = (0, 0);
                let first = &mut self.requests[0];
                first.is_uncertain = false;
                let seq = first.seq.take();
                self.acknowledge(seq);
            }
            Meaning::Final | Meaning::Unknowable => self.finish(&[frame], now),
            // A script may have returned that text after its writes.
            Meaning::Refused => self.drop_link(now, |at, _| at > 0 || runs_script),
            Meaning::Unknown => self.drop_link(now, |_, _| true),
            Meaning::SessionExpired => {
                // The session refuses the later writes of this link, too.
                self.drop_link(now, |_, request| request.seq.is_none());
                self.lease.take().into_iter().for_each(|lease| monitor.sessions.forget(lease.session));
                if self.requests.iter().any(|request| request.is_uncertain && request.seq.is_some()) {
                    self.give_up(now, None);
                }
                self.requests.iter_mut().for_each(|request| request.seq = None);
                self.keeps_lease = false;
            }
        }
    }

    fn on_notice(&mut self, notice: Notice, now: Duration) {
        let link = self.link.as_mut().expect("frames come from a link");
        match notice {
            Notice::Messages(position, messages) if link.held.is_empty() => {
                self.to_client.extend_from_slice(&messages);
                self.context.position = position;
            }
            Notice::Messages(position, messages) => {
                link.held.push(messages);
                link.held_position = Some(position);
            }
            Notice::Invalidation(push) if link.held.is_empty() => self.to_client.extend_from_slice(&push),
            Notice::Invalidation(push) => link.held.push(push),
            Notice::Pinned => link.is_pinned = true,
            Notice::State(_) if link.held.is_empty() => self.on_link_lost(now),
            Notice::State(state) => {
                self.finish_held(now);
                self.context.on_state(state);
            }
            Notice::Resolved(words) if link.sent == 1 => {
                (link.sent, link.reads) = (0, 0);
                self.request_bytes += request::bytes(&words);
                self.request_bytes -= request::bytes(&std::mem::replace(&mut self.requests[0].words, words));
            }
            Notice::Resolved(_) => self.on_link_lost(now),
            Notice::Killed => {
                self.finish_held(now);
                self.disconnect(now);
            }
        }
    }

    fn finish_held(&mut self, now: Duration) {
        let Some(link) = self.link.as_mut().filter(|link| !link.held.is_empty()) else { return };
        self.context.position = link.held_position.take().unwrap_or(self.context.position);
        let frames = std::mem::take(&mut link.held);
        self.finish(&frames, now);
    }

    /// Passes on the replies that need no server. Returns whether there were any.
    pub(super) fn pass_own_replies(&mut self, now: Duration) -> bool {
        let before = self.requests.len();
        while let Some(reply) = self.requests.front_mut().and_then(|first| first.reply.take()) {
            self.finish(&[reply], now);
        }
        self.requests.len() < before
    }

    /// Ends the first request. `frames` has its reply, and then further replies and messages.
    fn finish(&mut self, frames: &[Bytes], now: Duration) {
        let request = self.requests.pop_front().expect("a reply has a request");
        if let Some(link) = self.link.as_mut().filter(|link| link.sent > 0) {
            link.sent -= 1;
            link.reads -= usize::from(request.holds_writes());
        }
        for frame in &frames[usize::from(!request.wants_reply)..] {
            self.to_client.extend_from_slice(frame);
        }
        // The session may have recorded this reply before the present link tracked any key.
        if request.is_uncertain && request.seq.is_some() {
            self.invalidate_cache();
        }
        self.deadline.on_reply(now);
        self.failures = 0;
        self.request_bytes -= request::bytes(&request.words);
        self.acknowledge(request.seq);
        self.context.on_reply(&request.words, &frames[0]);
    }

    fn acknowledge(&mut self, seq: Option<Seq>) {
        if let (Some(lease), Some(seq)) = (&mut self.lease, seq) {
            lease.ack = Seq(seq.0 + 1);
        }
    }

    /// Closes the client's connection. The client is told only about writes that may have been
    /// executed, because many clients repeat the unanswered ones.
    pub(super) fn disconnect(&mut self, now: Duration) {
        self.drop_link(now, |_, _| true);
        let is_told =
            |request: &Request| request.is_uncertain && request.class.writes && !request.class.blocks;
        self.requests.truncate(self.requests.iter().rposition(is_told).map_or(0, |last| last + 1));
        self.give_up(now, None);
        self.close();
    }

    /// Ends all requests with an error that says whether they may have been executed. `reason` is
    /// the monitor's error.
    pub(super) fn give_up(&mut self, now: Duration, reason: Option<&str>) {
        self.drop_link(now, |_, _| true);
        let last_unknown = self.requests.iter().rposition(Request::may_be_executed);
        let reason = reason.unwrap_or("no server has answered in time").replace(['\r', '\n'], " ");
        let refusal = Bytes::from(format!(
            "-NOREPLICAS not executed: try again, or run `pontoon status`; the proxy says: {reason}\r\n"
        ));
        self.keeps_lease |= last_unknown.is_some();
        for (at, request) in self.requests.iter_mut().enumerate().filter(|(_, own)| own.reply.is_none()) {
            // Some clients repeat a whole pipeline if they find `NOREPLICAS` in an error.
            let may_repeat = last_unknown.is_none_or(|last| last < at);
            let error = match request.may_be_executed() {
                true => UNKNOWN.into(),
                false if may_repeat => refusal.clone(),
                false => NOT_READY.into(),
            };
            request.refuse(error, &mut self.is_closing);
        }
        self.refusal = Some(refusal);
        self.pass_own_replies(now);
    }
}

/// Returns the Clerk's verdict on an error reply.
fn verdict(frame: &[u8]) -> Option<Verdict> {
    Some(Verdict::of(Value::Error(error(frame)?.to_string().into())))
}

fn error(frame: &[u8]) -> Option<&str> {
    std::str::from_utf8(frame.strip_prefix(b"-")?).ok()
}

/// `session` returns the id of the relay's session.
fn meaning(frame: &[u8], request: &Request, session: impl Fn() -> Option<String>) -> Meaning {
    // Scripts fail with codes of their own choice, but hardly with the words of a server. If one
    // does, its repetition gets the recorded error, until the deadline.
    let is_of_server = |text: &&str| match text.split_once(' ').unwrap_or_default() {
        ("UNKNOWN", rest) => rest.contains("may have been executed"),
        (code, rest) => rest.starts_with("not executed") || code == "NOPERM" || code == "NOAUTH",
    };
    let Some(text) = error(frame).filter(is_of_server) else { return Meaning::Final };
    let is_numbered = request.seq.is_some();
    match verdict(frame) {
        // The session's own answer: a later write has come first, so no attempt is executed.
        _ if is_numbered && text.starts_with("NOTREADY not executed: a later write") => Meaning::Final,
        Some(Verdict::Retry { elsewhere: true, .. }) => Meaning::Refused,
        Some(Verdict::Retry { .. }) if is_numbered && text.starts_with("OUTSIDEWINDOW") => Meaning::Refused,
        Some(Verdict::Unknown(_)) if is_numbered || !request.class.is_of_server => Meaning::Unknown,
        Some(Verdict::SessionExpired(_)) if is_numbered && session().is_some_and(|id| text.contains(&id)) => {
            Meaning::SessionExpired
        }
        // The server has said this before it looked at the session.
        Some(Verdict::Refused(_) | Verdict::AuthFailed(_) | Verdict::Retry { .. })
            if request.may_be_executed() && is_numbered =>
        {
            Meaning::Unknowable
        }
        _ => Meaning::Final,
    }
}
