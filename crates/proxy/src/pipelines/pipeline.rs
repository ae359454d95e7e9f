//! One shared link, and the requests in flight on it.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use pontoon_connection::protocol::{Cause, Envelope, Notice, PROXY, Position};
use pontoon_resp::cluster::ShardId;

use super::{
    PipelineLimits,
    clients::{ClientHandle, Clients, Outcome},
};
use crate::{
    local_reads,
    relay::{Access, Context, Env, Identity, Link, LinkEnd, Received, allows_sharing, is_error},
    router::RouteId,
    sessions::{Claim, RelayId},
};

/// A pipeline closes rather than receive more of a single reply to a write. The client then fetches
/// it on its own link, where it delays nobody and counts toward that client's memory.
/// Tested by `proxy/tests/pipelines.rs: a_huge_reply_moves_to_its_clients_link`.
const WRITE_REPLY_BYTES_MAX: usize = 64 << 10;

/// Carries either the reads or the writes of the clients that have the same identity and route. It
/// never reconnects.
///
/// Invariants:
///
/// - `requests[i]` is request number `first + i`, or `None` if that has ended. The front is never
///   `None`.
/// - `requests` is empty unless the link is ready.
#[derive(Debug)]
pub(super) struct Pipeline {
    identity: Identity,
    route: RouteId,
    access: Access,
    context: Context,
    link: Link,
    state: State,
    first: u64,
    requests: VecDeque<Option<InFlight>>,
    /// The number of the request to which the next reply belongs.
    expected: u64,
    /// The highest number that the server has answered.
    newest_answered: u64,
    busy_at: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// The pipeline takes no more writes, but waits for its replies, so that no outcome is in doubt.
    Draining,
    Closed(Duration),
}

#[derive(Debug)]
struct InFlight {
    handle: ClientHandle,
    sent_at: Duration,
    /// The proxy's position when a linearizable read was sent.
    confirms: Option<local_reads::Position>,
}

impl Pipeline {
    pub(super) fn open(
        id: RelayId,
        identity: Identity,
        route: RouteId,
        access: Access,
        env: &mut Env,
    ) -> Pipeline {
        let context = Context::with_identity(id, identity.clone());
        let mut link = Link::new(ShardId::default());
        let state = if link.open(route, &context, env) {
            context.requests(Position::PRESENT).for_each(|words| link.restore(&words));
            State::Open
        } else {
            State::Closed(env.now)
        };
        Pipeline {
            identity,
            route,
            access,
            context,
            link,
            state,
            first: 0,
            requests: VecDeque::new(),
            expected: 0,
            newest_answered: 0,
            busy_at: env.now,
        }
    }

    pub(super) fn id(&self) -> RelayId {
        self.context.relay()
    }

    pub(super) fn access(&self) -> Access {
        self.access
    }

    pub(super) fn suits(&self, identity: &Identity, route: RouteId, access: Access) -> bool {
        self.access == access && self.route == route && self.identity == *identity
    }

    pub(super) fn takes_requests(&self) -> bool {
        self.state == State::Open && self.link.is_ready()
    }

    pub(super) fn closed_at(&self) -> Option<Duration> {
        if let State::Closed(at) = self.state { Some(at) } else { None }
    }

    pub(super) fn has_link(&self, id: u64) -> bool {
        self.link.id() == Some(id)
    }

    pub(super) fn end(&mut self) -> Option<LinkEnd<'_>> {
        self.link.end(false)
    }

    /// Sends a request, and returns its number, and a write's claim. Returns `None` for a write
    /// that can't be sent at once.
    pub(super) fn send(
        &mut self,
        handle: ClientHandle,
        words: &[Bytes],
        env: &mut Env,
    ) -> Option<(u64, Option<Claim>)> {
        let shard = env.router.shard(ShardId::default());
        let mut envelope = Envelope::default();
        let mut request = InFlight { handle, sent_at: env.now, confirms: None };
        let claim = match self.access {
            Access::Read => {
                let local_reads = &shard.local_reads;
                envelope.is_local = local_reads.is_enabled(self.context.database())
                    && self.link.member().is_some_and(|server| local_reads.allows(server));
                request.confirms = (!envelope.is_local).then(|| local_reads.position());
                None
            }
            Access::Write if shard.is_blocked_by_long_write(env.now) => return None,
            Access::Write => {
                let (claim, ack) = env.router.claim_shared_write(self.id())?;
                envelope.write = Some((claim.session, claim.seq, ack));
                Some(claim)
            }
        };
        self.link.send(envelope, words);
        let number = self.first + self.requests.len() as u64;
        self.requests.push_back(Some(request));
        Some((number, claim))
    }

    pub(super) fn advance(&mut self, clients: &mut Clients, limits: &PipelineLimits, env: &mut Env) {
        if self.requests.len() >= limits.clients_min(self.access).div_ceil(4) {
            self.busy_at = env.now;
        }
        while let Some(received) = self.link.receive(env) {
            self.on_frame(received, clients, env);
        }
        // Until then, a client's own relay would only wait too.
        self.hand_back_late_requests(clients, env.router.slow_after, env.now);
        if !allows_sharing(self.route, env.now, env.router) || self.busy_at + limits.pause <= env.now {
            self.drain();
        }
        let must_close = match self.access {
            Access::Read => self.state == State::Draining,
            Access::Write => {
                self.state == State::Draining && self.requests.is_empty()
                    || self.link.input_bytes() > WRITE_REPLY_BYTES_MAX
            }
        };
        if must_close || self.link.must_close(&self.context, env) {
            self.close(clients, env.now);
        }
    }

    /// Drops the link, and hands back all requests.
    pub(super) fn close(&mut self, clients: &mut Clients, now: Duration) {
        self.link.close(now);
        self.state = State::Closed(self.closed_at().unwrap_or(now));
        while !self.requests.is_empty() {
            self.finish(self.first, Outcome::Unknown, clients);
        }
    }

    fn drain(&mut self) {
        if self.state == State::Open {
            self.state = State::Draining;
        }
    }

    fn on_frame(&mut self, received: Received, clients: &mut Clients, env: &mut Env) {
        let outcome = match received {
            Received::Accepted => return,
            Received::Restored => return self.link.restore(&[PROXY.into(), "UNORDERED".into()]),
            Received::Notice(Notice::Seek(offset)) => {
                self.expected = self.expected.wrapping_add_signed(offset);
                return;
            }
            // The error may concern only the shared link, and a read is free to run again.
            Received::Reply(frame) if is_error(&frame) && self.access == Access::Read => Outcome::Refused,
            Received::Reply(frame) if frame[0] != b'>' => {
                // The server may count this failure against the link, and throttle it after more.
                if is_error(&frame) {
                    self.drain();
                }
                Outcome::Reply(frame)
            }
            Received::Notice(Notice::Refused(cause, _)) if self.link.is_ready() => {
                // The session refuses each write whose predecessor on the link is missing.
                if self.access == Access::Write && cause != Cause::Rejected {
                    self.drain();
                }
                Outcome::Refused
            }
            Received::Notice(Notice::Unknown(_)) if self.link.is_ready() => Outcome::Unknown,
            Received::Unrestorable => {
                if let Some(login) = self.context.login_digest() {
                    env.router.logins.remove(login);
                }
                return self.close(clients, env.now);
            }
            Received::Reply(_) | Received::Notice(_) | Received::Broken | Received::Denied => {
                return self.close(clients, env.now);
            }
        };
        self.on_answer(outcome, clients, env);
    }

    fn on_answer(&mut self, outcome: Outcome, clients: &mut Clients, env: &mut Env) {
        let number = self.expected;
        if number >= self.first + self.requests.len() as u64 {
            return self.close(clients, env.now);
        }
        self.expected += 1;
        self.newest_answered = self.newest_answered.max(number);
        let is_reply = matches!(outcome, Outcome::Reply(_));
        let Some(request) = self.finish(number, outcome, clients) else { return };
        if is_reply {
            match self.access {
                Access::Read => env.router.counts.pipelined_reads += 1,
                Access::Write => env.router.counts.pipelined_writes += 1,
            }
            self.link.on_request_ended();
            if let Some(position) = request.confirms {
                env.router.shard_mut(ShardId::default()).local_reads.on_linearizable_read(position);
            }
        }
    }

    /// If no other request has overtaken a late one, the whole link is late, and is closed.
    fn hand_back_late_requests(&mut self, clients: &mut Clients, timeout: Duration, now: Duration) {
        while let Some(Some(oldest)) = self.requests.front()
            && oldest.sent_at + timeout <= now
        {
            if self.first < self.newest_answered {
                self.finish(self.first, Outcome::Unknown, clients);
            } else {
                self.close(clients, now);
            }
        }
    }

    /// Ends a request. Returns `None` if it has already ended.
    fn finish(&mut self, number: u64, outcome: Outcome, clients: &mut Clients) -> Option<InFlight> {
        let request = self.requests[number.checked_sub(self.first)? as usize].take()?;
        clients.finish(request.handle, self.id(), number, outcome);
        while let Some(None) = self.requests.front() {
            self.requests.pop_front();
            self.first += 1;
        }
        Some(request)
    }
}
