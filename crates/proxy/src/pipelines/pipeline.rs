//! One shared link, and the reads in flight on it.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use pontoon_connection::protocol::{Envelope, Notice, PROXY, Position};
use pontoon_resp::cluster::ShardId;

use super::{
    PipelineLimits,
    clients::{ClientHandle, Clients, Outcome},
};
use crate::{
    RelayId, Router, local_reads,
    relay::{Context, Env, Identity, Link, LinkEnd, Received, allows_sharing, is_error},
    router::RouteId,
};

/// Carries the reads of the clients that have the same identity and route. It never reconnects.
///
/// Invariants:
///
/// - `reads[i]` is read number `first + i`, or `None` if that has ended. The front is never `None`.
/// - `reads` is empty unless the link is ready.
#[derive(Debug)]
pub(super) struct Pipeline {
    identity: Identity,
    route: RouteId,
    context: Context,
    link: Link,
    closed_at: Option<Duration>,
    first: u64,
    reads: VecDeque<Option<InFlight>>,
    /// The number of the read to which the next reply belongs.
    expected: u64,
    /// The highest number that the server has answered.
    newest_answered: u64,
    busy_at: Duration,
}

#[derive(Debug)]
struct InFlight {
    handle: ClientHandle,
    sent_at: Duration,
    /// The proxy's position when the read was sent, if the read is linearizable.
    confirms: Option<local_reads::Position>,
}

impl Pipeline {
    pub(super) fn open(id: RelayId, identity: Identity, route: RouteId, env: &mut Env) -> Pipeline {
        let context = Context::with_identity(id, identity.clone());
        let mut link = Link::new(ShardId::default());
        let closed_at = if link.open(route, &context, env) {
            context.requests(Position::PRESENT).for_each(|words| link.restore(&words));
            None
        } else {
            Some(env.now)
        };
        Pipeline {
            identity,
            route,
            context,
            link,
            closed_at,
            first: 0,
            reads: VecDeque::new(),
            expected: 0,
            newest_answered: 0,
            busy_at: env.now,
        }
    }

    pub(super) fn id(&self) -> RelayId {
        self.context.relay()
    }

    pub(super) fn suits(&self, identity: &Identity, route: RouteId) -> bool {
        self.route == route && self.identity == *identity
    }

    pub(super) fn is_ready(&self) -> bool {
        self.link.is_ready()
    }

    pub(super) fn closed_at(&self) -> Option<Duration> {
        self.closed_at
    }

    pub(super) fn has_link(&self, id: u64) -> bool {
        self.link.id() == Some(id)
    }

    pub(super) fn end(&mut self) -> Option<LinkEnd<'_>> {
        self.link.end(false)
    }

    /// Sends a read, and returns its number.
    pub(super) fn send(
        &mut self,
        handle: ClientHandle,
        words: &[Bytes],
        now: Duration,
        router: &Router,
    ) -> u64 {
        let local_reads = &router.shard(ShardId::default()).local_reads;
        let is_local = local_reads.is_enabled(self.context.database())
            && self.link.member().is_some_and(|server| local_reads.allows(server));
        self.link.send(Envelope { is_local, ..Envelope::default() }, words);
        let number = self.first + self.reads.len() as u64;
        let confirms = (!is_local).then(|| local_reads.position());
        self.reads.push_back(Some(InFlight { handle, sent_at: now, confirms }));
        number
    }

    pub(super) fn advance(&mut self, clients: &mut Clients, limits: &PipelineLimits, env: &mut Env) {
        if self.reads.len() >= limits.readers_min.div_ceil(4) {
            self.busy_at = env.now;
        }
        while let Some(received) = self.link.receive(env) {
            self.on_frame(received, clients, env);
        }
        // Until then, a client's own relay would only wait too.
        self.hand_back_late_reads(clients, env.router.slow_after, env.now);
        if self.link.must_close(&self.context, env)
            || !allows_sharing(self.route, env.now, env.router)
            || self.busy_at + limits.pause <= env.now
        {
            self.close(clients, env.now);
        }
    }

    /// Drops the link, and hands back all reads.
    pub(super) fn close(&mut self, clients: &mut Clients, now: Duration) {
        self.link.close(now);
        self.closed_at.get_or_insert(now);
        while !self.reads.is_empty() {
            self.finish(self.first, Outcome::HandedBack, clients);
        }
    }

    fn on_frame(&mut self, received: Received, clients: &mut Clients, env: &mut Env) {
        match received {
            Received::Accepted => {}
            Received::Restored => self.link.restore(&[PROXY.into(), "UNORDERED".into()]),
            // An error may concern only the shared link, so no client gets one from here.
            Received::Reply(frame) if is_error(&frame) => self.on_answer(Outcome::HandedBack, clients, env),
            Received::Notice(Notice::Refused(..) | Notice::Unknown(_)) if self.is_ready() => {
                self.on_answer(Outcome::HandedBack, clients, env);
            }
            Received::Reply(frame) if frame[0] != b'>' => self.on_answer(Outcome::Reply(frame), clients, env),
            Received::Notice(Notice::Seek(offset)) => {
                self.expected = self.expected.wrapping_add_signed(offset)
            }
            Received::Unrestorable => {
                if let Some(login) = self.context.login_digest() {
                    env.router.logins.remove(login);
                }
                self.close(clients, env.now);
            }
            Received::Reply(_) | Received::Notice(_) | Received::Broken | Received::Denied => {
                self.close(clients, env.now)
            }
        }
    }

    fn on_answer(&mut self, outcome: Outcome, clients: &mut Clients, env: &mut Env) {
        let number = self.expected;
        if number >= self.first + self.reads.len() as u64 {
            return self.close(clients, env.now);
        }
        self.expected += 1;
        self.newest_answered = self.newest_answered.max(number);
        let is_reply = matches!(outcome, Outcome::Reply(_));
        let Some(read) = self.finish(number, outcome, clients) else { return };
        if is_reply {
            env.router.counts.pipelined_reads += 1;
            self.link.on_request_ended();
            if let Some(position) = read.confirms {
                env.router.shard_mut(ShardId::default()).local_reads.on_linearizable_read(position);
            }
        }
    }

    /// If no other read has overtaken a late one, the whole link is late, and is closed.
    fn hand_back_late_reads(&mut self, clients: &mut Clients, timeout: Duration, now: Duration) {
        while let Some(Some(oldest)) = self.reads.front()
            && oldest.sent_at + timeout <= now
        {
            if self.first < self.newest_answered {
                self.finish(self.first, Outcome::HandedBack, clients);
            } else {
                self.close(clients, now);
            }
        }
    }

    /// Ends a read. Returns `None` if it has already ended.
    fn finish(&mut self, number: u64, outcome: Outcome, clients: &mut Clients) -> Option<InFlight> {
        let read = self.reads[number.checked_sub(self.first)? as usize].take()?;
        clients.finish(read.handle, self.id(), number, outcome);
        while let Some(None) = self.reads.front() {
            self.reads.pop_front();
            self.first += 1;
        }
        Some(read)
    }
}
