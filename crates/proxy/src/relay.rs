//! The relay of one client: it passes requests and replies on, and moves to another server.
//!
//! - A write gets a number in a session when it's first sent, and keeps that number. The session
//!   executes the numbers in order, and each once.
//! - A write isn't sent before the reads in front of it are answered. So a repeated read doesn't
//!   see a later write. A quick read between writes gets a number instead.
//! - A reply that changes the connection's state reaches the client only together with the
//!   server's report of that state. So the [`Context`] always fits the replies.
//! - If a link breaks, a server refuses a request, or the router leaves the server, the relay gives
//!   up the link. The next link gets the context, and then all unanswered requests.
//! - A client that caches keys misses invalidations between two links. So it's told to empty its
//!   cache when the old link ends, and again when the new one is ready.

mod context;
mod deadline;
mod intake;
mod link;
mod queue;
mod replies;
mod request;
mod session;

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pontoon_clerk::machine::Endpoint;
use pontoon_connection::protocol::{Envelope, PROXY, VERSION};
use pontoon_resp::encode_request;

use self::{
    context::Context,
    deadline::Deadline,
    intake::{Admission, Intake},
    link::Link,
    queue::{Dispatch, Queue},
    request::{Kind, PendingRequest, Progress},
    session::Session,
};
use crate::{
    Router,
    router::Route,
    sessions::{Need, RelayId},
};

/// With this many bytes that the client hasn't taken, the server has to wait.
const REPLY_BYTES_MAX: usize = 16 << 20;

/// While the relay takes no requests, it reads this many bytes ahead. So it notices if the client
/// of a blocking command leaves.
const READ_AHEAD_BYTES: usize = 64 << 10;

const UNKNOWN: Bytes = Bytes::from_static(
    b"-UNKNOWN the proxy got no result from the cluster: the request may have been executed, or may be \
      soon; look at the data before you repeat it\r\n",
);

const NOT_READY: Bytes = Bytes::from_static(
    b"-NOTREADY not executed: the proxy got no result from the cluster; don't repeat the requests after \
      this one\r\n",
);

/// The state machine of one client of the proxy. See the [crate](crate).
///
/// The driver moves bytes between the buffers and the sockets. It calls
/// [`advance`](Relay::advance) after each event, at [`wake_at`](Relay::wake_at), and when the
/// router has [woken](Router::take_woken) the relay. Then it makes its connection to a server match
/// [`link`](Relay::link).
#[derive(Debug)]
pub struct Relay {
    /// The bytes on their way from and to the sockets.
    pub buffers: Buffers,
    id: RelayId,
    intake: Intake,
    queue: Queue,
    context: Context,
    link: Link,
    session: Session,
    deadline: Deadline,
}

/// The bytes between a relay and its two sockets.
#[derive(Debug, Default)]
pub struct Buffers {
    /// Bytes that the client has sent.
    pub from_client: BytesMut,
    /// Bytes for the client.
    pub to_client: BytesMut,
    /// Bytes that have arrived on the present link.
    pub from_server: BytesMut,
    /// Bytes for the present link, even if that isn't open yet.
    pub to_server: BytesMut,
}

impl Relay {
    /// Creates the relay of a new client, with an id that no other relay of its router has.
    pub fn new(id: RelayId) -> Relay {
        Relay {
            buffers: Buffers::default(),
            id,
            intake: Intake::new(),
            queue: Queue::default(),
            context: Context::default(),
            link: Link::Down(None),
            session: Session::None,
            deadline: Deadline::default(),
        }
    }

    /// Processes the bytes that have arrived, and fills the buffers for the client and the server.
    pub fn advance(&mut self, now: Duration, router: &mut Router) {
        self.receive_replies(now, router);
        self.check_link(now, router);
        if self.is_late(now, router) {
            self.give_up(now, router);
        }
        if self.context.is_pinned && self.link.stream().is_none() {
            self.disconnect(now, router);
        }
        self.receive_requests(now, router);
        let has_lost_link =
            matches!(self.link, Link::Down(pause) if pause.is_some() || router.route().is_none());
        if self.is_abandoned() && has_lost_link {
            // On the next link, the command would take data that nobody receives.
            self.intake.close();
            self.queue.truncate_after(|_| false);
        }
        self.open_link(now, router);
        let needs_session = self.send_requests(now, router);
        if !needs_session && !self.session.has_writes_in_flight() && !matches!(self.session, Session::Kept(_))
        {
            self.session.end(router);
        }
    }

    /// The time of the next call of [`advance`](Relay::advance), unless an event comes first.
    pub fn wake_at(&self, now: Duration, router: &Router) -> Option<Duration> {
        let deadline = self.time_limit(router).map(|limit| self.deadline.wake_at(limit, now));
        deadline.into_iter().chain(self.link.wake_at().filter(|at| *at > now)).min()
    }

    /// The id and the server of the connection that the relay needs. If the id changes, close the
    /// old connection, and ignore its bytes.
    pub fn link(&self) -> Option<(u64, &Endpoint)> {
        self.link.stream().map(|stream| (stream.id, &stream.server))
    }

    /// Reports that the present link has ended, or can't be opened, for this reason.
    pub fn on_link_lost(&mut self, reason: &str, now: Duration, router: &mut Router) {
        if let Link::Opening { stream, .. } = &self.link {
            router.on_link_outcome(stream.route, Err(reason.to_string()), now);
        }
        self.drop_link(now, |_, _| true);
    }

    /// Reports that the client sends no more bytes. Its requests so far are still executed.
    pub fn on_input_ended(&mut self) {
        self.intake.has_ended = true;
    }

    /// Whether the relay has refused all requests so far, and goes on until
    /// [`on_input_idle`](Relay::on_input_idle).
    pub fn is_refusing(&self) -> bool {
        matches!(self.intake.admission, Admission::Refusing(_)) && self.buffers.from_client.is_empty()
    }

    /// Reports that all bytes which the client has sent so far have been passed to the relay.
    pub fn on_input_idle(&mut self) {
        if !self.intake.is_closed() {
            self.intake.admission = Admission::Open;
        }
    }

    /// Takes no more requests, because the proxy stops.
    pub fn stop(&mut self) {
        self.intake.has_ended = true;
        self.intake.close();
    }

    /// Returns the relay's session to the router.
    pub fn end(&mut self, router: &mut Router) {
        self.session.end(router);
    }

    /// Whether the client has ended its input while its command waits for data. Close the sending
    /// side of the link: then the server ends the wait, unless it's taking data.
    pub fn has_client_left(&self) -> bool {
        self.is_abandoned() && self.queue.awaited().is_some()
    }

    /// Whether the client's connection must close, once the client has its bytes.
    pub fn is_done(&self) -> bool {
        self.intake.is_closed() && self.queue.first().is_none()
    }

    /// Whether to read from the client.
    pub fn takes_requests(&self) -> bool {
        // Many clients send a whole pipeline before they read the first reply.
        let has_room = !self.intake.is_closed() && (self.queue.has_room() || !self.takes_replies());
        (has_room || self.buffers.from_client.len() < READ_AHEAD_BYTES) && !self.intake.has_ended
    }

    /// Whether to read from the link.
    pub fn takes_replies(&self) -> bool {
        self.buffers.to_client.len() < REPLY_BYTES_MAX
    }

    /// The memory of the relay's buffers and requests, in bytes.
    pub fn bytes(&self) -> usize {
        let Buffers { from_client, to_client, from_server, to_server } = &self.buffers;
        let buffers = from_client.len() + to_client.len() + from_server.len() + to_server.len();
        buffers + self.link.bytes() + self.intake.bytes() + self.queue.bytes() + self.context.bytes()
    }

    fn is_abandoned(&self) -> bool {
        self.intake.has_ended && self.queue.first().is_some_and(|first| first.kind.blocks())
    }

    /// Whether a route suits this client. A cache is only as fresh as its server.
    fn may_use(&self, route: &Route) -> bool {
        route.allows_caches || !(self.context.has_cache || self.context.is_pinned)
    }

    /// Gives up a link that takes too long to open, or whose server the client must leave.
    fn check_link(&mut self, now: Duration, router: &mut Router) {
        let Some(stream) = self.link.stream() else { return };
        if router.find_route(stream.route).is_none_or(|route| !self.may_use(route)) {
            self.drop_link(now, |_, _| true);
        } else if self.link.wake_at().is_some_and(|at| at <= now) {
            self.on_link_lost("it did not answer a new connection in time", now, router);
        }
    }

    /// The arrival and the timeout of the first request, if it has one. A blocking command has
    /// none: the data that it may have taken would be lost, and errors make some workers exit.
    fn time_limit(&self, router: &Router) -> Option<(Duration, Duration)> {
        let first = self.queue.first()?;
        let is_hopeless = matches!(self.session, Session::Wanted(_)) && router.is_refused_sessions();
        (!first.kind.blocks() || is_hopeless).then_some((first.received_at, router.request_timeout?))
    }

    fn is_late(&mut self, now: Duration, router: &Router) -> bool {
        let buffers = [self.buffers.from_server.len(), self.buffers.to_server.len()];
        self.deadline.observe(!self.takes_replies(), buffers, now);
        let Some(limit) = self.time_limit(router) else { return false };
        let is_served = || match (&self.link, &self.session) {
            (_, Session::Wanted(_)) => false,
            (Link::Ready { stream, .. }, _) => {
                router.find_route(stream.route).is_some_and(|it| it.is_serving(now))
            }
            _ => false,
        };
        self.deadline.has_passed(limit, is_served, now)
    }

    fn receive_requests(&mut self, now: Duration, router: &mut Router) {
        // Requests that need no server make room for others.
        self.pass_own_replies(now);
        while self.queue.has_room()
            && self.takes_replies()
            && let Some(request) = self.intake.next(&mut self.buffers.from_client, now, router)
        {
            self.queue.push(request);
            self.pass_own_replies(now);
        }
    }

    fn open_link(&mut self, now: Duration, router: &mut Router) {
        let listens = self.context.is_subscriber() || self.context.has_cache;
        let is_needed = self.queue.first().is_some() || listens && !self.intake.is_closed();
        let suits = |route: &Route| self.link.may_open(route.id, now) && self.may_use(route);
        if !is_needed || !router.route().is_some_and(suits) {
            return;
        }
        let id = router.new_id();
        let (route, cluster) = router.route().zip(router.cluster_id()).expect("a route is verified");
        encode_request(&[PROXY, "BEGIN", &VERSION.to_string(), cluster], &mut self.buffers.to_server);
        let requests = self.context.restore(&mut self.buffers.to_server);
        self.link.open(id, route, requests, now);
    }

    /// Sends the requests that needn't wait. Returns whether the next one needs the session.
    fn send_requests(&mut self, now: Duration, router: &mut Router) -> bool {
        while self.link.is_ready()
            && let Some((request, dispatch)) = self.queue.next(self.session.has_writes_in_flight())
        {
            let mut envelope = Envelope::default();
            if dispatch == Dispatch::Numbered {
                let need = if request.kind == Kind::Pop { Need::Pop } else { Need::Write };
                envelope.write = self.session.number(request.seq, (self.id, need), router);
                if envelope.write.is_none() {
                    return true;
                }
            }
            let began_at = self.deadline.began_at(request.received_at);
            let request = self.queue.send(envelope.write.map(|(_, seq, _)| seq), began_at);
            envelope.age = match request.progress {
                Progress::Answered(_) => continue,
                Progress::Uncertain(at) => Some(now - at),
                // The command's own timeout counts from then.
                Progress::Tried(at) if request.kind.blocks() && at < now => Some(now - at),
                Progress::Tried(_) | Progress::New => None,
            };
            router.counts.repeated_writes += u64::from(request.may_be_recorded() && request.kind.writes());
            envelope.encode(
                if request.is_cancelled() { &[] } else { &request.words },
                &mut self.buffers.to_server,
            );
            if request.kind.is_of_server() {
                encode_request(&[PROXY, "STATE"], &mut self.buffers.to_server);
            }
        }
        false
    }

    /// Gives up the link. `may_have_run` says of each sent request, with its position, whether this
    /// link may have executed it.
    fn drop_link(&mut self, now: Duration, may_have_run: impl Fn(usize, &PendingRequest) -> bool) {
        if self.link.is_ready() {
            self.invalidate_cache();
        }
        self.link.close(now);
        self.queue.rewind(may_have_run);
        self.buffers.from_server = BytesMut::new();
        self.buffers.to_server = BytesMut::new();
    }

    /// Tells a client that caches keys to forget them all.
    fn invalidate_cache(&mut self) {
        if self.context.has_cache {
            self.buffers.to_client.extend_from_slice(b">2\r\n$10\r\ninvalidate\r\n_\r\n");
        }
    }

    /// Closes the client's connection. The client is told only about writes that may have been
    /// executed, because many clients repeat the unanswered ones.
    fn disconnect(&mut self, now: Duration, router: &mut Router) {
        self.drop_link(now, |_, _| true);
        self.queue.truncate_after(|request| {
            request.is_uncertain() && request.kind.writes() && !request.kind.blocks()
        });
        self.intake.close();
        self.give_up(now, router);
    }

    /// Ends all requests with an error that says whether they may have been executed.
    fn give_up(&mut self, now: Duration, router: &mut Router) {
        self.drop_link(now, |_, _| true);
        let reason = router.problem(now).unwrap_or_else(|| "no server has answered in time".to_string());
        let refusal = Bytes::from(format!(
            "-NOREPLICAS not executed: try again, or run `pontoon status`; the proxy says: {}\r\n",
            reason.replace(['\r', '\n'], " ")
        ));
        let requests = self.queue.unsent();
        let last_unknown = requests.iter().rposition(PendingRequest::may_be_executed);
        for (at, request) in requests.iter_mut().enumerate().filter(|(_, request)| request.kind != Kind::Own)
        {
            let (error, count) = match request.may_be_executed() {
                true => (UNKNOWN, &mut router.counts.unknown_requests),
                // Some clients repeat a whole pipeline if they find `NOREPLICAS` in an error.
                false if Some(at) < last_unknown => (NOT_READY, &mut router.counts.refused_requests),
                false => (refusal.clone(), &mut router.counts.refused_requests),
            };
            *count += 1;
            self.intake.fail(request, error);
        }
        self.session.acknowledge_all();
        if last_unknown.is_some() {
            self.session.keep();
        }
        if !self.intake.is_closed() {
            self.intake.admission = Admission::Refusing(refusal);
        }
        self.pass_own_replies(now);
    }
}
