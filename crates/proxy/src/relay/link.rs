//! A link: a connection to a server on behalf of one client, and its buffers.
//!
//! ```text
//!   Down ──► Opening ──► Restoring ◄──► Ready        Any state can return to Down.
//! ```

use std::{mem, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use pontoon_clerk::machine::Endpoint;
use pontoon_connection::protocol::{
    Cause, Envelope, Greeting, Notice, PROXY, Position, QueueReport, ReportedState, VERSION,
};
use pontoon_kv::NodeId;
use pontoon_resp::{FrameParser, cluster::ShardId, encode_request};

use super::{admission::Admission, context::Context, env::Env};
use crate::{
    router::{LinkLocation, ReplyCount, Route, RouteId},
    timing::OPEN_TIMEOUT,
};

/// Bounds on the backoff before reconnecting on the same route, which doubles with each failure.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// A connection to one of a shard's servers, which can be reopened after it has been closed. The
/// link performs the handshake and parses frames, but doesn't track the client's requests.
#[derive(Debug)]
pub(crate) struct Link {
    shard: ShardId,
    state: State,
    from_server: BytesMut,
    to_server: BytesMut,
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
pub(crate) enum Received {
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
    /// The server would serve the client without a login, which its [`Admission`] forbids.
    Denied,
}

/// Replies to the first request, and the pushes behind them, that are waiting for the server's
/// report of the connection state. They are discarded with their link.
#[derive(Debug, Default)]
pub(super) struct HeldFrames {
    pub(super) replies: Vec<Bytes>,
    pub(super) messages: Vec<Bytes>,
    pub(super) invalidations: Vec<Bytes>,
    /// The position of a subscriber after these messages.
    pub(super) position: Option<Position>,
    /// The report, while other lanes have yet to confirm the same subscription change.
    pub(super) state: Option<Box<ReportedState>>,
}

#[derive(Debug)]
enum State {
    /// There is no connection. A backoff from the previous connection may apply.
    Down(Option<Backoff>),
    /// The server hasn't accepted the link yet. `requests` counts the queued requests that restore
    /// the context.
    Opening {
        stream: Stream,
        timeout_at: Duration,
        requests: usize,
    },
    /// The link is waiting for `requests` replies to finish restoring the context. Client requests
    /// wait, so that they can't run as the wrong user or in the wrong database.
    Restoring {
        stream: Stream,
        requests: usize,
    },
    Ready {
        stream: Stream,
        held: HeldFrames,
    },
}

/// A connection to a server, open or not.
#[derive(Debug)]
struct Stream {
    id: u64,
    route: RouteId,
    server: Endpoint,
    frames: FrameParser,
    /// See [`Link::failures`].
    failures: u32,
    /// See [`Link::is_restored`].
    is_restored: bool,
    /// Whether the link needed a login when it was opened.
    is_anonymous: bool,
    admission: Admission,
    /// The server that has accepted the link, if it has named itself.
    member: Option<NodeId>,
    /// See [`Greeting::takes_reports`].
    takes_reports: bool,
    /// Number of answers to skip, because their requests have been sent again.
    ignored: usize,
    /// The link won't switch to a better route before this time.
    stays_until: Duration,
    /// See [`Route::links`].
    replies: Arc<ReplyCount>,
}

/// The backoff before another link may be opened on the same route.
#[derive(Debug, Clone, Copy)]
struct Backoff {
    route: RouteId,
    until: Duration,
    failures: u32,
}

// Opening and closing.
impl Link {
    /// Creates a link that is down.
    pub(crate) fn new(shard: ShardId) -> Link {
        Link { shard, state: State::Down(None), from_server: BytesMut::new(), to_server: BytesMut::new() }
    }

    /// Opens the link if it's down, and if the route suits the client. Returns whether it did, in
    /// which case the caller must [restore](Self::restore) the client's state.
    pub(crate) fn open(&mut self, route_id: RouteId, context: &Context, env: &mut Env) -> bool {
        let route = env.router.shard(self.shard).find_route(route_id);
        if !route.is_some_and(|route| self.state.may_open(route.id, env.now) && context.may_use(route)) {
            return false;
        }
        let id = env.router.new_link_id();
        let route = env.router.shard(self.shard).find_route(route_id).expect("the route was just found");
        let cluster = env.router.cluster_id().expect("a route is verified");
        let client = env.router.client_ids.of(context.relay()).to_string();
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
        let stream = Stream::new(id, route, context.admission(), self.failures(), env.now);
        self.state = State::Opening { stream, timeout_at: env.now + OPEN_TIMEOUT, requests: 0 };
        true
    }

    /// Sends a request about the client's context. The client's own requests wait for its reply.
    pub(crate) fn restore(&mut self, words: &[Bytes]) {
        encode_request(words, &mut self.to_server);
        self.state.on_restoring();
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

    /// Whether the link is taking too long to open, or the client must leave its server.
    #[inline]
    pub(crate) fn must_close(&self, context: &Context, env: &mut Env) -> bool {
        let Some(stream) = self.state.stream() else { return false };
        if env.router.shard(self.shard).find_route(stream.route).is_none_or(|route| !context.may_use(route)) {
            return true;
        }
        let is_late = self.wake_at().is_some_and(|at| at <= env.now);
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

    /// Closes the link. Returns whether the client's cache has relied on it.
    pub(crate) fn close(&mut self, now: Duration) -> bool {
        let was_restored = self.is_restored();
        if let Some(&Stream { route, failures, .. }) = self.state.stream() {
            let until = now + BACKOFF_MAX.min(BACKOFF_MIN * (1 << failures.min(10)));
            self.state = State::Down(Some(Backoff { route, until, failures: failures.saturating_add(1) }));
        }
        self.from_server = BytesMut::new();
        self.to_server = BytesMut::new();
        was_restored
    }

    /// Returns when the backoff ends, or the attempt to open the link times out.
    pub(super) fn wake_at(&self) -> Option<Duration> {
        match self.state {
            State::Down(backoff) => backoff.map(|backoff| backoff.until),
            State::Opening { timeout_at, .. } => Some(timeout_at),
            State::Restoring { .. } | State::Ready { .. } => None,
        }
    }

    fn report(&self, outcome: Result<(), String>, env: &mut Env) {
        env.router.counts.link_failures += u64::from(outcome.is_err());
        if let Some(stream) = self.state.stream() {
            env.router.shard_mut(self.shard).on_link_outcome(stream.route, outcome, env.now);
        }
    }
}

// Sending and receiving.
impl Link {
    /// Returns the driver's view of the link, unless it's down.
    pub(crate) fn end(&mut self, is_paused: bool) -> Option<LinkEnd<'_>> {
        let Link { state, from_server, to_server, .. } = self;
        let stream = state.stream()?;
        Some(LinkEnd { id: stream.id, server: &stream.server, from_server, to_server, is_paused })
    }

    /// Whether the link may send a request while this many are in flight. After two failed links,
    /// it sends only one until that is answered. Otherwise the copies of whole pipelines could keep
    /// an overloaded shard so far behind that each attempt times out.
    pub(super) fn takes_request(&self, in_flight: usize) -> bool {
        matches!(&self.state, State::Ready { stream, .. } if stream.failures < 2 || in_flight == 0)
    }

    /// Sends a client's request.
    #[inline]
    pub(crate) fn send(&mut self, envelope: Envelope, words: &[Bytes]) {
        envelope.encode(words, &mut self.to_server);
    }

    /// Asks the server to report the connection state after the preceding request.
    pub(super) fn request_state(&mut self) {
        encode_request(&[PROXY, "STATE"], &mut self.to_server);
    }

    /// Sends a report of the client's queued writes, if the server takes it. Returns the
    /// connection's id if so.
    pub(super) fn report_queue(&mut self, report: &QueueReport) -> Option<u64> {
        let id = self.state.stream().filter(|stream| stream.takes_reports && stream.is_restored)?.id;
        report.encode(&mut self.to_server);
        Some(id)
    }

    /// Takes the next frame that has arrived.
    #[inline]
    pub(crate) fn receive(&mut self, env: &mut Env) -> Option<Received> {
        let stream = self.state.stream_mut()?;
        let received = match stream.frames.parse(&mut self.from_server).transpose()? {
            Ok(frame) if stream.ignored > 0 && is_answer(&frame) => {
                stream.ignored -= 1;
                Received::Accepted
            }
            Ok(frame) if frame[0] != b'>' && self.is_ready() => Received::Reply(frame),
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

    /// Skips the next `count` answers, because their requests will be sent again.
    pub(super) fn ignore_answers(&mut self, count: usize) {
        self.state.stream_mut().expect("a link with answers is open").ignored = count;
    }

    /// Records that a request has ended, which shows that the link and its route are working.
    #[inline]
    pub(crate) fn on_request_ended(&mut self) {
        if let Some(stream) = self.state.stream_mut() {
            stream.failures = 0;
            stream.replies.increment();
        }
    }

    /// Returns the frames that are being held back, if the link is ready.
    #[inline]
    pub(super) fn held(&self) -> Option<&HeldFrames> {
        if let State::Ready { held, .. } = &self.state { Some(held) } else { None }
    }

    /// Like [`held`](Self::held), for a link that has a request in flight.
    pub(super) fn held_mut(&mut self) -> &mut HeldFrames {
        let State::Ready { held, .. } = &mut self.state else {
            unreachable!("only a ready link has requests")
        };
        held
    }

    /// Number of received bytes that haven't been parsed yet.
    pub(crate) fn input_bytes(&self) -> usize {
        self.from_server.len()
    }

    /// Number of bytes that the driver has yet to send.
    pub(super) fn output_bytes(&self) -> usize {
        self.to_server.len()
    }

    /// Returns the memory used by the buffers and the held frames.
    pub(super) fn bytes(&self) -> usize {
        self.input_bytes() + self.output_bytes() + self.held().map_or(0, HeldFrames::bytes)
    }

    fn interpret(&mut self, frame: Bytes, env: &mut Env) -> Received {
        let is_opening = matches!(self.state, State::Opening { .. });
        match (Notice::decode(&frame), frame.strip_prefix(b"-")) {
            (Some(Ok(Notice::Refused(Cause::Rejected, _))), _) if !self.is_ready() => Received::Unrestorable,
            (Some(Ok(notice)), _) => Received::Notice(notice),
            (Some(Err(unknown)), _) => {
                self.report(Err(unknown.to_string()), env);
                Received::Broken
            }
            (None, _) if self.is_ready() => Received::Reply(frame),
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
                    stream.takes_reports = greeting.takes_reports;
                    env.router.logins.are_required = stream.is_anonymous;
                    let is_admitted = stream.is_anonymous || stream.admission == Admission::Always;
                    self.report(Ok(()), env);
                    if !is_admitted {
                        return Received::Denied;
                    }
                }
                if self.state.on_restored() { Received::Restored } else { Received::Accepted }
            }
        }
    }
}

// The link's status, and its server.
impl Link {
    /// Whether the link has no connection, not even one that is being opened.
    pub(super) fn is_down(&self) -> bool {
        matches!(self.state, State::Down(_))
    }

    /// Whether the link has never been opened.
    pub(super) fn is_unused(&self) -> bool {
        matches!(self.state, State::Down(None))
    }

    /// Whether the link has the client's context, and accepts its requests.
    pub(crate) fn is_ready(&self) -> bool {
        matches!(self.state, State::Ready { .. })
    }

    /// Whether the current connection has ever been ready. Context updates don't reset this.
    pub(super) fn is_restored(&self) -> bool {
        self.state.stream().is_some_and(|stream| stream.is_restored)
    }

    /// Whether the server has said that the link needs a login.
    pub(super) fn is_anonymous(&self) -> bool {
        self.state.stream().is_some_and(|stream| stream.is_anonymous)
    }

    /// Returns the id of the current connection.
    pub(crate) fn id(&self) -> Option<u64> {
        Some(self.state.stream()?.id)
    }

    /// Returns the server that the current connection was opened to.
    pub(super) fn server(&self) -> Option<&Endpoint> {
        Some(&self.state.stream()?.server)
    }

    /// Returns the server that has accepted the link, if it has named itself.
    pub(crate) fn member(&self) -> Option<NodeId> {
        self.state.stream()?.member
    }

    /// Identifies the current connection and its server, for a `REDIRECT`.
    pub(super) fn location(&self) -> Option<LinkLocation> {
        let stream = self.state.stream()?;
        Some(LinkLocation { id: stream.id, route: stream.route, member: stream.server.member })
    }

    /// Returns the route of the current connection, or else of the previous one.
    pub(super) fn route(&self) -> Option<RouteId> {
        match self.state {
            State::Down(backoff) => backoff.map(|backoff| backoff.route),
            _ => self.state.stream().map(|stream| stream.route),
        }
    }

    /// Number of connections that have failed since the last reply from a server.
    pub(super) fn failures(&self) -> u32 {
        match self.state {
            State::Down(backoff) => backoff.map_or(0, |backoff| backoff.failures),
            _ => self.state.stream().map_or(0, |stream| stream.failures),
        }
    }

    /// Overrides the number of [`failures`](Self::failures), unless the link is down.
    pub(super) fn set_failures(&mut self, failures: u32) {
        if let Some(stream) = self.state.stream_mut() {
            stream.failures = failures;
        }
    }

    /// Whether the current connection may be replaced by one on a better route.
    pub(super) fn may_switch(&self, now: Duration) -> bool {
        self.state.stream().is_some_and(|stream| stream.stays_until <= now)
    }

    /// Prevents the link from switching to a better route before `until`.
    pub(super) fn stay_until(&mut self, until: Duration) {
        if let Some(stream) = self.state.stream_mut() {
            stream.stays_until = stream.stays_until.max(until);
        }
    }
}

impl HeldFrames {
    fn bytes(&self) -> usize {
        self.replies.iter().chain(&self.messages).chain(&self.invalidations).map(Bytes::len).sum()
    }
}

impl State {
    fn stream(&self) -> Option<&Stream> {
        match self {
            State::Down(_) => None,
            State::Opening { stream, .. } | State::Restoring { stream, .. } | State::Ready { stream, .. } => {
                Some(stream)
            }
        }
    }

    fn stream_mut(&mut self) -> Option<&mut Stream> {
        match self {
            State::Down(_) => None,
            State::Opening { stream, .. } | State::Restoring { stream, .. } | State::Ready { stream, .. } => {
                Some(stream)
            }
        }
    }

    /// Whether the link is down, and may be opened on this route now.
    fn may_open(&self, route: RouteId, now: Duration) -> bool {
        let State::Down(backoff) = self else { return false };
        backoff.is_none_or(|backoff| backoff.route != route || backoff.until <= now)
    }

    /// Counts a further request that restores the context. No client request is in flight.
    fn on_restoring(&mut self) {
        *self = match mem::replace(self, State::Down(None)) {
            State::Opening { stream, timeout_at, requests } => {
                State::Opening { stream, timeout_at, requests: requests + 1 }
            }
            State::Restoring { stream, requests } => State::Restoring { stream, requests: requests + 1 },
            State::Ready { stream, .. } => State::Restoring { stream, requests: 1 },
            down @ State::Down(_) => down,
        };
    }

    /// Counts a successful reply while the link isn't ready. Returns whether it's ready for the
    /// first time.
    fn on_restored(&mut self) -> bool {
        *self = match mem::replace(self, State::Down(None)) {
            State::Opening { stream, requests: 0, .. } | State::Restoring { stream, requests: 1 } => {
                State::Ready { stream, held: HeldFrames::default() }
            }
            State::Opening { stream, requests, .. } => State::Restoring { stream, requests },
            State::Restoring { stream, requests } => State::Restoring { stream, requests: requests - 1 },
            State::Down(_) | State::Ready { .. } => unreachable!("the link restores nothing"),
        };
        let State::Ready { stream, .. } = self else { return false };
        !mem::replace(&mut stream.is_restored, true)
    }
}

impl Stream {
    fn new(id: u64, route: &Route, admission: Admission, failures: u32, now: Duration) -> Stream {
        Stream {
            id,
            route: route.id,
            server: route.endpoint.clone(),
            frames: FrameParser::default(),
            failures,
            is_restored: false,
            is_anonymous: false,
            admission,
            member: None,
            takes_reports: false,
            ignored: 0,
            stays_until: now,
            replies: route.links.clone(),
        }
    }
}

/// Whether a frame is the reply to a command on data, or a notice in its place.
fn is_answer(frame: &[u8]) -> bool {
    frame[0] != b'>' || matches!(Notice::decode(frame), Some(Ok(Notice::Refused(..) | Notice::Unknown(_))))
}
