//! The session: opened for the first write, kept alive while idle, closed at the end.

use std::{collections::BTreeSet, time::Duration};

use pontoon_resp::Reply;

use super::{
    CallId, ConnectionId, WireRequest,
    disposition::Disposition,
    shard::{RequestId, Shard, Timer},
};

/// A write's place in a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WriteId {
    pub(super) sid: u64,
    pub(super) seq: u64,
}

#[derive(Debug)]
pub(super) enum Session {
    /// There is no session, or it has expired. The next write opens one.
    None,
    Opening(Opening),
    Open(Open),
}

#[derive(Debug)]
pub(super) struct Opening {
    /// Whether `SESSION OPEN` has been sent and no reply has come.
    sent: bool,
    failures: u32,
    retry_at: Duration,
}

/// An open session.
///
/// - `ack` is the lowest unanswered seq, and all unanswered ones are below `next_seq`.
/// - `next_seq <= ack + window`.
/// - No new seq is taken until `ack` has passed `given_up`, the highest seq that was given up.
///   Otherwise, servers could execute the given-up write after a newer one.
#[derive(Debug)]
pub(super) struct Open {
    pub(super) sid: u64,
    next_seq: u64,
    /// Seqs without a reply that were not given up.
    unanswered: BTreeSet<u64>,
    /// The highest seq that was given up although an attempt may still be executed. 0: none.
    given_up: u64,
    /// The time of the next keepalive, unless a write comes earlier.
    keepalive_at: Duration,
    keepalive_sent: bool,
    /// Whether `SESSION CLOSE` has been sent.
    pub(super) closing: bool,
}

impl Session {
    pub(super) fn sid(&self) -> Option<u64> {
        match self {
            Session::Open(open) => Some(open.sid),
            _ => None,
        }
    }

    pub(super) fn open_sent(&mut self) {
        let failures = if let Session::Opening(opening) = self { opening.failures } else { 0 };
        *self = Session::Opening(Opening { sent: true, failures, retry_at: Duration::ZERO });
    }

    pub(super) fn keepalive_sent(&mut self) {
        if let Session::Open(open) = self {
            open.keepalive_sent = true;
        }
    }

    pub(super) fn close_sent(&mut self) {
        if let Session::Open(open) = self {
            open.closing = true;
        }
    }

    /// Whether a session is open, or may be soon.
    pub(super) fn needs_closing(&self) -> bool {
        match self {
            Session::None => false,
            Session::Opening(opening) => opening.sent,
            Session::Open(_) => true,
        }
    }
}

impl Opening {
    pub(super) fn is_due(&self, now: Duration) -> bool {
        !self.sent && now >= self.retry_at
    }
}

impl Open {
    /// Returns the lowest seq that has no reply and was not given up.
    pub(super) fn ack(&self) -> u64 {
        self.unanswered.first().copied().unwrap_or(self.next_seq)
    }

    pub(super) fn has_room(&self, window: usize) -> bool {
        let ack = self.ack();
        self.given_up < ack && self.next_seq < ack + window as u64
    }

    pub(super) fn take_write_id(&mut self) -> WriteId {
        let seq = self.next_seq;
        self.next_seq += 1;
        self.unanswered.insert(seq);
        WriteId { sid: self.sid, seq }
    }

    /// Releases a seq whose write has an outcome.
    pub(super) fn release(&mut self, seq: u64) {
        assert!(self.unanswered.remove(&seq), "seq {seq} was released twice");
    }

    /// Releases a seq although an attempt may still be executed.
    pub(super) fn give_up(&mut self, seq: u64) {
        self.release(seq);
        self.given_up = self.given_up.max(seq);
    }

    pub(super) fn keepalive_is_due(&self, now: Duration) -> bool {
        !self.keepalive_sent && now >= self.keepalive_at
    }

    pub(super) fn check(&self, window: usize) {
        let ack = self.ack();
        let next_seq = self.next_seq;
        assert!(next_seq <= ack + window as u64, "seq {next_seq} is outside of the window from {ack}");
    }
}

fn session_id(reply: &Reply) -> Option<u64> {
    let Reply::Bytes(text) = reply else { return None };
    std::str::from_utf8(text).ok()?.parse().ok()
}

impl Shard {
    pub(super) fn on_open_reply(&mut self, connection: ConnectionId, sent_at: Duration, value: Reply) {
        let disposition = Disposition::of(value);
        if !matches!(self.session, Session::Opening(_)) {
            // Another server replied earlier, so this session isn't needed.
            if let Disposition::Result(value) = disposition
                && let Some(sid) = session_id(&value)
            {
                let id = RequestId::CloseSession(sid);
                let request = WireRequest::CloseSession { sid };
                self.pool.send(connection, id, request);
            }
            return;
        }
        match disposition {
            Disposition::Result(value) => {
                let Some(sid) = session_id(&value) else {
                    self.session = Session::None;
                    return self.reject_new_writes("the server doesn't support sessions: is it Pontoon?");
                };
                self.session = Session::Open(Open {
                    sid,
                    next_seq: 1,
                    unanswered: BTreeSet::new(),
                    given_up: 0,
                    keepalive_at: sent_at + self.options.session_ttl / 3,
                    keepalive_sent: false,
                    closing: false,
                });
                self.arm_keepalive();
            }
            // If the server has opened a session, its id is unknown. So the session is never used,
            // and expires.
            Disposition::Unknown(reason) | Disposition::Retry { reason, elsewhere: true } => {
                self.pool.avoid(connection);
                self.last_error = Some(reason);
                self.on_open_failed();
            }
            Disposition::Moved(_) => {
                self.pool.avoid(connection);
                self.on_open_failed();
            }
            Disposition::Retry { reason, elsewhere: false } => {
                self.last_error = Some(reason);
                self.on_open_failed();
            }
            Disposition::AuthFailed(error) => {
                self.on_open_failed();
                self.pool.on_password_refused(connection, error);
            }
            Disposition::Rejected(error)
            | Disposition::Refused(error)
            | Disposition::SessionExpired(error)
            | Disposition::ReplyLost(error)
            | Disposition::Stale(error) => {
                self.session = Session::None;
                self.reject_new_writes(&error);
            }
        }
    }

    /// Opens a session on another server, too, because the first one is silent.
    pub(super) fn hedge_open(&mut self) {
        if let Session::Opening(opening) = &mut self.session {
            opening.sent = false;
        }
    }

    pub(super) fn on_open_failed(&mut self) {
        let Session::Opening(opening) = &mut self.session else { return };
        let retry_at = self.now + self.backoff.pause(&self.options, opening.failures);
        *opening = Opening { sent: false, failures: opening.failures + 1, retry_at };
        self.timers.insert((retry_at, Timer::OpenSession));
    }

    pub(super) fn on_keepalive_reply(
        &mut self,
        connection: ConnectionId,
        sid: u64,
        sent_at: Duration,
        value: Reply,
    ) {
        let Session::Open(open) = &mut self.session else { return };
        if open.sid != sid {
            return;
        }
        match Disposition::of(value) {
            Disposition::Result(_) => {
                open.keepalive_sent = false;
                open.keepalive_at = sent_at + self.options.session_ttl / 3;
                self.arm_keepalive();
            }
            Disposition::SessionExpired(_) => {
                let write_id = WriteId { sid, seq: 0 };
                self.on_session_expired(Some(write_id));
            }
            Disposition::Unknown(_) | Disposition::Retry { elsewhere: true, .. } => {
                self.pool.avoid(connection);
                self.on_keepalive_failed();
            }
            _ => self.on_keepalive_failed(),
        }
    }

    pub(super) fn on_keepalive_failed(&mut self) {
        let Session::Open(open) = &mut self.session else { return };
        open.keepalive_sent = false;
        open.keepalive_at = self.now + self.options.backoff_max;
        self.arm_keepalive();
    }

    /// Postpones the keepalive: an executed write has kept the session alive.
    pub(super) fn on_session_used(&mut self, call: CallId, sent_at: Duration) {
        let write_id = self.write_id_of(call);
        if let (Session::Open(open), Some(write_id)) = (&mut self.session, write_id)
            && open.sid == write_id.sid
        {
            // The timer still fires at the old time, and is then set again.
            open.keepalive_at = open.keepalive_at.max(sent_at + self.options.session_ttl / 3);
        }
    }

    pub(super) fn arm_keepalive(&mut self) {
        if let Session::Open(open) = &self.session
            && open.keepalive_at > self.now
        {
            self.timers.insert((open.keepalive_at, Timer::KeepAlive));
        }
    }

    /// Ends the session if this write id belongs to it.
    pub(super) fn on_session_expired(&mut self, write_id: Option<WriteId>) {
        if let (Session::Open(open), Some(write_id)) = (&self.session, write_id)
            && open.sid == write_id.sid
        {
            self.session = Session::None;
            self.leave_session(write_id.sid);
        }
    }
}
