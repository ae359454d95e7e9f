//! A relay's lane: its link to one shard, and its session there.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pontoon_clerk::machine::Endpoint;
use pontoon_connection::protocol::{Cause, Notice, PROXY, Position, VERSION};
use pontoon_resp::{
    cluster::{ShardId, Slot},
    encode_request,
};

use super::{context::Context, link::Link, session::Session};
use crate::{Router, router::RouteId};

#[derive(Debug)]
pub(super) struct Lane {
    pub(super) shard: ShardId,
    pub(super) link: Link,
    pub(super) session: Session,
    /// The position up to which a subscriber has this shard's messages. A shard that is younger
    /// than the subscriptions has all of them since its origin.
    pub(super) position: Position,
    /// The shard's last slot, as of the link's latest report of its state.
    pub(super) last_slot: Slot,
    pub(super) from_server: BytesMut,
    pub(super) to_server: BytesMut,
}

/// The connections that a [`Relay`](super::Relay) needs: one for each shard, and one more during a
/// failover. Close all others, and ignore their bytes.
#[derive(Debug)]
pub struct Links<'a> {
    pub(super) active: &'a mut Lane,
    pub(super) idle: &'a mut [Lane],
    pub(super) successor: Option<&'a mut Lane>,
    pub(super) has_client_left: bool,
}

/// A connection to a server, with its bytes.
#[derive(Debug)]
pub struct LinkEnd<'a> {
    /// Identifies the connection among those of all relays.
    pub id: u64,
    /// The server to connect to.
    pub server: &'a Endpoint,
    /// Bytes that have arrived.
    pub from_server: &'a mut BytesMut,
    /// Bytes to send, even if the connection isn't open yet.
    pub to_server: &'a mut BytesMut,
    /// Whether to close the sending side after these bytes, because the client has left while its
    /// command waits for data. Then the server ends the wait, unless it's taking data.
    pub is_last: bool,
}

/// The meaning of a frame from a server.
pub(super) enum Received {
    Reply(Bytes),
    Notice(Notice),
    /// A request of the relay itself has succeeded.
    Accepted,
    /// A new link has got the client's context.
    Restored,
    /// The link is useless, and must be replaced.
    Broken,
    /// The client has lost its login, a right, or messages. A server would close, too.
    Unrestorable,
}

impl Links<'_> {
    /// Lends the connections. Their order changes only when the relay advances.
    pub fn each(&mut self) -> impl Iterator<Item = LinkEnd<'_>> {
        let idle =
            self.idle.iter_mut().chain(self.successor.as_deref_mut()).filter_map(|lane| lane.end(false));
        self.active.end(self.has_client_left).into_iter().chain(idle)
    }
}

impl Lane {
    pub(super) fn new(shard: ShardId) -> Lane {
        Lane {
            shard,
            link: Link::Down(None),
            session: Session::None,
            position: Position::ORIGIN,
            last_slot: Slot::LAST,
            from_server: BytesMut::new(),
            to_server: BytesMut::new(),
        }
    }

    fn end(&mut self, is_last: bool) -> Option<LinkEnd<'_>> {
        let Lane { link, from_server, to_server, .. } = self;
        link.stream().map(|stream| LinkEnd {
            id: stream.id,
            server: &stream.server,
            from_server,
            to_server,
            is_last,
        })
    }

    pub(super) fn bytes(&self) -> usize {
        self.from_server.len() + self.to_server.len() + self.link.bytes()
    }

    /// Opens a link if there's none, and if a route suits the client. Only the active lane gets the
    /// client's transaction.
    pub(super) fn open(&mut self, context: &Context, is_active: bool, now: Duration, router: &mut Router) {
        if let Some(route) = router.shard(self.shard).route() {
            self.open_on(route.id, context, is_active, now, router);
        }
        if is_active {
            self.note_member(context, router);
        }
    }

    /// Tells the router where a `REDIRECT` finds the client.
    pub(super) fn note_member(&self, context: &Context, router: &mut Router) {
        if let Some(stream) = self.link.stream() {
            router.client_ids.on_link(context.relay, stream.server.member);
        }
    }

    /// Opens a link like [`open`](Self::open), but on a given route.
    pub(super) fn open_on(
        &mut self,
        route_id: RouteId,
        context: &Context,
        is_active: bool,
        now: Duration,
        router: &mut Router,
    ) {
        let route = router.shard(self.shard).find_route(route_id);
        if !route.is_some_and(|route| self.link.may_open(route.id, now) && context.may_use(route)) {
            return;
        }
        let id = router.new_link_id();
        let (route, cluster) = router
            .shard(self.shard)
            .find_route(route_id)
            .zip(router.cluster_id())
            .expect("a route is verified");
        let client = router.client_ids.of(context.relay).to_string();
        let begin = [PROXY, "BEGIN", &VERSION.to_string(), cluster, &self.shard.to_string(), &client];
        encode_request(&begin, &mut self.to_server);
        self.link.open(id, route, now);
        context.requests(self.position).for_each(|words| self.restore(&words));
        if is_active {
            context.transaction_requests().for_each(|words| self.restore(&words));
        }
    }

    /// Sends requests that change the client's context on the link, if there is one. A link that
    /// isn't accepted yet may lead to another cluster, so it's closed instead.
    pub(super) fn update(&mut self, requests: impl IntoIterator<Item = Vec<Bytes>>, now: Duration) {
        for words in requests {
            match self.link {
                Link::Down(_) => {}
                Link::Opening { .. } => _ = self.close(now),
                Link::Restoring { .. } | Link::Ready { .. } => self.restore(&words),
            }
        }
    }

    /// Sends a request about the client's context. The client's own requests wait for its reply.
    fn restore(&mut self, words: &[Bytes]) {
        encode_request(words, &mut self.to_server);
        self.link.on_restoring();
    }

    /// Takes the next frame that has arrived.
    #[inline]
    pub(super) fn receive(&mut self, now: Duration, router: &mut Router) -> Option<Received> {
        Some(match self.link.stream_mut()?.frames.parse(&mut self.from_server).transpose()? {
            Ok(frame) if frame[0] != b'>' && self.link.is_ready() => Received::Reply(frame),
            Ok(frame) => self.interpret(frame, now, router),
            Err(error) => {
                self.on_lost(&error.to_string(), now, router);
                Received::Broken
            }
        })
    }

    fn interpret(&mut self, frame: Bytes, now: Duration, router: &mut Router) -> Received {
        let is_opening = matches!(self.link, Link::Opening { .. });
        match (Notice::decode(&frame), frame.strip_prefix(b"-")) {
            (Some(Ok(Notice::Refused(Cause::Rejected, _))), _) if !self.link.is_ready() => {
                Received::Unrestorable
            }
            (Some(Ok(notice)), _) => Received::Notice(notice),
            (Some(Err(unknown)), _) => {
                self.report(Err(unknown.to_string()), now, router);
                Received::Broken
            }
            (None, _) if self.link.is_ready() => Received::Reply(frame),
            // The server is full, belongs to another cluster, or has another version.
            (None, Some(error)) if is_opening => {
                self.on_lost(String::from_utf8_lossy(error).trim_end(), now, router);
                Received::Broken
            }
            (None, Some(_)) => Received::Unrestorable,
            (None, None) => {
                if is_opening {
                    self.report(Ok(()), now, router);
                }
                if self.link.on_restored() { Received::Restored } else { Received::Accepted }
            }
        }
    }

    /// Whether the link takes too long to open, or the client must leave its server.
    #[inline]
    pub(super) fn must_close(&self, context: &Context, now: Duration, router: &mut Router) -> bool {
        let Some(stream) = self.link.stream() else { return false };
        if router.shard(self.shard).find_route(stream.route).is_none_or(|route| !context.may_use(route)) {
            return true;
        }
        let is_late = self.link.wake_at().is_some_and(|at| at <= now);
        if is_late {
            self.on_lost("it did not answer a new connection in time", now, router);
        }
        is_late
    }

    /// Tells the router if the link has failed before it was open.
    pub(super) fn on_lost(&self, reason: &str, now: Duration, router: &mut Router) {
        if let Link::Opening { .. } = self.link {
            self.report(Err(reason.to_string()), now, router);
        }
    }

    /// Gives up the link. Returns whether the client's cache has relied on it.
    pub(super) fn close(&mut self, now: Duration) -> bool {
        let was_restored = self.link.stream().is_some_and(|stream| stream.is_restored);
        self.link.close(now);
        self.from_server = BytesMut::new();
        self.to_server = BytesMut::new();
        was_restored
    }

    /// Returns the session to the router, unless it has unanswered or unknown writes.
    pub(super) fn release_session(&mut self, router: &mut Router) {
        if !self.session.is_undecided() && !matches!(self.session, Session::None) {
            self.session.end(router.shard_mut(self.shard));
        }
    }

    fn report(&self, outcome: Result<(), String>, now: Duration, router: &mut Router) {
        router.counts.link_failures += u64::from(outcome.is_err());
        if let Some(stream) = self.link.stream() {
            router.shard_mut(self.shard).on_link_outcome(stream.route, outcome, now);
        }
    }
}
