//! A link: a relay's connection to a server, and its buffers.

mod state;

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pontoon_clerk::machine::Endpoint;
use pontoon_connection::protocol::{Cause, Greeting, Notice, PROXY, VERSION};
use pontoon_kv::NodeId;
use pontoon_resp::{cluster::ShardId, encode_request};

pub(super) use self::state::{Deferred, State};
use super::{Env, context::Context};
use crate::router::RouteId;

#[derive(Debug)]
pub(super) struct Link {
    shard: ShardId,
    pub(super) state: State,
    pub(super) from_server: BytesMut,
    pub(super) to_server: BytesMut,
}

/// The driver's view of one server connection.
#[derive(Debug)]
pub struct LinkEnd<'a> {
    /// The connection's id, which is unique across all relays.
    pub id: u64,
    /// The server to connect to.
    pub server: &'a Endpoint,
    /// The buffer to which the driver appends received bytes.
    pub from_server: &'a mut BytesMut,
    /// Bytes to send, even if the connection isn't open yet.
    pub to_server: &'a mut BytesMut,
    /// Whether to stop reading, because too many replies are queued behind another shard's, or
    /// because a subscriber is moving to another server.
    pub is_paused: bool,
}

/// The meaning of a frame from a server.
pub(super) enum Received {
    Reply(Bytes),
    Notice(Notice),
    /// An internal request succeeded, or the reply is no longer needed.
    Accepted,
    /// The client's context has been restored on a new link.
    Restored,
    /// The link is useless, and must be replaced.
    Broken,
    /// The client's credentials or permissions are no longer valid, or it has missed messages. A
    /// server would disconnect it too.
    Unrestorable,
}

impl Link {
    pub(super) fn new(shard: ShardId) -> Link {
        Link { shard, state: State::Down(None), from_server: BytesMut::new(), to_server: BytesMut::new() }
    }

    pub(super) fn end(&mut self, is_paused: bool) -> Option<LinkEnd<'_>> {
        let Link { state, from_server, to_server, .. } = self;
        let stream = state.stream()?;
        Some(LinkEnd { id: stream.id, server: &stream.server, from_server, to_server, is_paused })
    }

    /// Whether the server has said that the link needs a login.
    pub(super) fn is_anonymous(&self) -> bool {
        self.state.stream().is_some_and(|stream| stream.is_anonymous)
    }

    pub(super) fn member(&self) -> Option<NodeId> {
        self.state.stream()?.member
    }

    pub(super) fn has_id(&self, id: u64) -> bool {
        self.state.stream().is_some_and(|stream| stream.id == id)
    }

    pub(super) fn bytes(&self) -> usize {
        self.from_server.len() + self.to_server.len() + self.state.bytes()
    }

    /// Opens the link if it's down, and if the route suits the client. Returns whether it did. Then
    /// the caller must [restore](Self::restore) the client's state.
    pub(super) fn open(&mut self, route_id: RouteId, context: &Context, env: &mut Env) -> bool {
        let route = env.router.shard(self.shard).find_route(route_id);
        if !route.is_some_and(|route| self.state.may_open(route.id, env.now) && context.may_use(route)) {
            return false;
        }
        let id = env.router.new_link_id();
        let (route, cluster) = env
            .router
            .shard(self.shard)
            .find_route(route_id)
            .zip(env.router.cluster_id())
            .expect("a route is verified");
        let client = env.router.client_ids.of(context.relay).to_string();
        let begin = [
            PROXY,
            "BEGIN",
            &VERSION.to_string(),
            cluster,
            &self.shard.to_string(),
            &client,
            &env.router.secret,
        ];
        encode_request(&begin, &mut self.to_server);
        self.state.open(id, route, env.now);
        true
    }

    /// Applies context changes to the link, if it is open. A link that hasn't been accepted yet
    /// might lead to another cluster, so it is closed instead.
    pub(super) fn update(&mut self, requests: impl IntoIterator<Item = Vec<Bytes>>, now: Duration) {
        for words in requests {
            match self.state {
                State::Down(_) => {}
                State::Opening { .. } => _ = self.close(now),
                State::Restoring { .. } | State::Ready { .. } => self.restore(&words),
            }
        }
    }

    /// Sends a request about the client's context. The client's own requests wait for its reply.
    pub(super) fn restore(&mut self, words: &[Bytes]) {
        encode_request(words, &mut self.to_server);
        self.state.on_restoring();
    }

    /// Takes the next frame that has arrived.
    #[inline]
    pub(super) fn receive(&mut self, env: &mut Env) -> Option<Received> {
        let stream = self.state.stream_mut()?;
        let received = match stream.frames.parse(&mut self.from_server).transpose()? {
            Ok(frame) if stream.ignored > 0 && is_answer(&frame) => {
                stream.ignored -= 1;
                Received::Accepted
            }
            Ok(frame) if frame[0] != b'>' && self.state.is_ready() => Received::Reply(frame),
            Ok(frame) => self.interpret(frame, env),
            Err(error) => {
                self.on_lost(&error.to_string(), env);
                Received::Broken
            }
        };
        // The position reports of an idle subscriber reveal nothing.
        if !matches!(&received, Received::Notice(Notice::Messages(_, messages)) if messages.is_empty()) {
            env.router.shard_mut(self.shard).local_reads.on_frame(self.member());
        }
        Some(received)
    }

    fn interpret(&mut self, frame: Bytes, env: &mut Env) -> Received {
        let is_opening = matches!(self.state, State::Opening { .. });
        match (Notice::decode(&frame), frame.strip_prefix(b"-")) {
            (Some(Ok(Notice::Refused(Cause::Rejected, _))), _) if !self.state.is_ready() => {
                Received::Unrestorable
            }
            (Some(Ok(notice)), _) => Received::Notice(notice),
            (Some(Err(unknown)), _) => {
                self.report(Err(unknown.to_string()), env);
                Received::Broken
            }
            (None, _) if self.state.is_ready() => Received::Reply(frame),
            // The server is full, belongs to another cluster, or has another version.
            (None, Some(error)) if is_opening => {
                self.on_lost(String::from_utf8_lossy(error).trim_end(), env);
                Received::Broken
            }
            (None, Some(_)) => Received::Unrestorable,
            (None, None) => {
                if is_opening && let Some(stream) = self.state.stream_mut() {
                    let greeting = Greeting::parse(&frame);
                    stream.is_anonymous = greeting.is_anonymous;
                    stream.member = greeting.member;
                    env.router.logins.are_required = stream.is_anonymous;
                    self.report(Ok(()), env);
                }
                if self.state.on_restored() { Received::Restored } else { Received::Accepted }
            }
        }
    }

    /// Whether the link takes too long to open, or the client must leave its server.
    #[inline]
    pub(super) fn must_close(&self, context: &Context, env: &mut Env) -> bool {
        let Some(stream) = self.state.stream() else { return false };
        if env.router.shard(self.shard).find_route(stream.route).is_none_or(|route| !context.may_use(route)) {
            return true;
        }
        let is_late = self.state.wake_at().is_some_and(|at| at <= env.now);
        if is_late {
            self.on_lost("connection attempt timed out", env);
        }
        is_late
    }

    /// Tells the router if the link has failed before it was open.
    pub(super) fn on_lost(&self, reason: &str, env: &mut Env) {
        if let State::Opening { .. } = self.state {
            self.report(Err(reason.to_string()), env);
        }
    }

    /// Gives up the link. Returns whether the client's cache has relied on it.
    pub(super) fn close(&mut self, now: Duration) -> bool {
        let was_restored = self.state.stream().is_some_and(|stream| stream.is_restored);
        self.state.close(now);
        self.from_server = BytesMut::new();
        self.to_server = BytesMut::new();
        was_restored
    }

    fn report(&self, outcome: Result<(), String>, env: &mut Env) {
        env.router.counts.link_failures += u64::from(outcome.is_err());
        if let Some(stream) = self.state.stream() {
            env.router.shard_mut(self.shard).on_link_outcome(stream.route, outcome, env.now);
        }
    }
}

/// Whether a frame is the reply to a command on data, or a notice in its place.
fn is_answer(frame: &[u8]) -> bool {
    frame[0] != b'>' || matches!(Notice::decode(frame), Some(Ok(Notice::Refused(..) | Notice::Unknown(_))))
}
