//! The relay of one client: it passes requests and replies on, and moves to another server.
//!
//! - A write gets a number in a session when it's first sent, and keeps that number. The session
//!   executes the numbers in order, and each once.
//! - A write isn't sent before the reads in front of it are answered. So a repeated read doesn't
//!   see a later write. A quick read between writes gets a number instead.
//! - A reply that changes the connection's state reaches the client only together with the
//!   server's report of that state. So the [`Context`] always fits the replies.
//! - If a link breaks, a server refuses a request, or the route changes, the relay gives up the
//!   link. The next link gets the context, and then all unanswered requests.
//! - A client that caches keys misses invalidations between two links. So it's told to empty its
//!   cache when the old link ends, and again when the new one is ready.

mod context;
mod deadline;
mod replies;
mod request;

use std::{collections::VecDeque, time::Duration};

use bytes::{Bytes, BytesMut};
use pontoon_clerk::machine::Endpoint;
use pontoon_connection::{
    is_http,
    protocol::{Envelope, PROXY, Position},
};
use pontoon_kv::{
    Seq,
    limits::COMMAND_PARTS_MAX,
    mutants::{Mutant, planted},
};
use pontoon_resp::{FrameParser, Parsed, RequestLimits, RequestParser, encode_request};

use self::{
    context::Context,
    deadline::Deadline,
    request::{Classifier, Request},
};
use crate::{Monitor, sessions::Lease};

/// Maximum number of unanswered requests, and their memory. Above that, the client has to wait.
const REQUESTS_MAX: usize = 1024;
const REQUEST_BYTES_MAX: usize = 16 << 20;

/// With this many bytes that the client hasn't taken, the server has to wait.
const REPLY_BYTES_MAX: usize = 16 << 20;

/// While the relay takes no requests, it reads this many bytes ahead. So it notices if the client
/// of a blocking command leaves.
const READ_AHEAD_BYTES: usize = 64 << 10;

/// Pauses before the next link to the same server. The pause doubles with each failure.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The state machine of one client of the proxy. See the [crate](crate).
///
/// The driver moves bytes between the four buffers and the sockets. It calls
/// [`advance`](Relay::advance) after each event, at [`wake_at`](Relay::wake_at), when the route has
/// changed, and after each step of the monitor while the relay [lacks a
/// session](Relay::lacks_session). Then it makes its connection to a server match
/// [`link`](Relay::link).
#[derive(Debug)]
pub struct Relay {
    /// Bytes that the client has sent.
    pub from_client: BytesMut,
    /// Bytes for the client.
    pub to_client: BytesMut,
    /// Bytes that have arrived on the present link.
    pub from_server: BytesMut,
    /// Bytes for the present link, even if that isn't open yet.
    pub to_server: BytesMut,
    timeout: Duration,
    parser: RequestParser,
    classifier: Classifier,
    requests: VecDeque<Request>,
    request_bytes: usize,
    /// Whether the client sends no more bytes.
    has_input_ended: bool,
    /// Whether the relay takes no more requests, and ends after the replies to those that it has.
    is_closing: bool,
    context: Context,
    link: Option<Link>,
    links: u64,
    /// Number of links that have failed since the last reply.
    failures: u32,
    /// The server of the last link, and the time before which it gets no new one.
    pause: Option<(Endpoint, Duration)>,
    /// Whether a link has ended that no other can replace.
    has_lost_pinned_link: bool,
    lease: Option<Lease>,
    /// Whether a write has ended as unknown. Then the relay keeps its session, because only that
    /// prevents the write from overtaking a later one.
    keeps_lease: bool,
    lacks_session: bool,
    deadline: Deadline,
    /// The reply to new requests, from a failure until the client's input has run dry. Otherwise
    /// the end of a long pipeline could be executed after its beginning was refused.
    refusal: Option<Bytes>,
}

/// A connection to a server, open or not.
#[derive(Debug)]
struct Link {
    id: u64,
    server: Endpoint,
    frames: FrameParser,
    /// Number of unanswered requests of the context. The client's requests wait for them, because
    /// they must not run as another user or in another database.
    restoring: usize,
    /// Number of the relay's first requests that this link has sent, or that need no server.
    sent: usize,
    /// Number of those requests that later writes wait for.
    reads: usize,
    /// Replies to the first request, and messages behind them, that wait for the state.
    held: Vec<Bytes>,
    held_position: Option<Position>,
    /// Whether the server has sent [`Notice::Pinned`](pontoon_connection::protocol::Notice::Pinned).
    is_pinned: bool,
}

impl Relay {
    /// Creates the relay of a new client. While no server serves, a request ends with an error
    /// after `timeout`.
    pub fn new(timeout: Duration) -> Relay {
        // The server checks its own limits.
        let limits = RequestLimits {
            arguments_max: 2 * COMMAND_PARTS_MAX,
            bulk_bytes_max: usize::MAX,
            request_bytes_max: usize::MAX,
            ..RequestLimits::default()
        };
        Relay {
            from_client: BytesMut::new(),
            to_client: BytesMut::new(),
            from_server: BytesMut::new(),
            to_server: BytesMut::new(),
            timeout,
            parser: RequestParser::new(limits),
            classifier: Classifier::default(),
            requests: VecDeque::new(),
            request_bytes: 0,
            has_input_ended: false,
            is_closing: false,
            context: Context::default(),
            link: None,
            links: 0,
            failures: 0,
            pause: None,
            has_lost_pinned_link: false,
            lease: None,
            keeps_lease: false,
            lacks_session: false,
            deadline: Deadline::default(),
            refusal: None,
        }
    }

    /// Processes the bytes that have arrived, and fills the buffers for the client and the server.
    pub fn advance(&mut self, now: Duration, monitor: &mut Monitor) {
        self.receive_replies(now, monitor);
        if self.link.as_ref().is_some_and(|link| Some(&link.server) != monitor.route()) {
            self.on_link_lost(now);
        }
        if self.is_late(now, monitor) {
            self.give_up(now, monitor.error());
        }
        if std::mem::take(&mut self.has_lost_pinned_link) {
            self.disconnect(now);
        }
        // Requests that need no server make room for others.
        while self.pass_own_replies(now) | self.receive_requests(now) {}
        if self.is_abandoned() && self.link.is_none() && (self.failures > 0 || monitor.route().is_none()) {
            // On the next link, the command would take data that nobody receives.
            self.close();
        }
        self.open_link(now, monitor);
        self.send_requests(now, monitor);
        if let Some(lease) = self.lease.take_if(|lease| lease.ack == lease.next && !self.keeps_lease) {
            monitor.sessions.release(lease);
        }
    }

    /// The id and the server of the connection that the relay needs. If the id changes, close the
    /// old connection, and ignore its bytes.
    pub fn link(&self) -> Option<(u64, &Endpoint)> {
        self.link.as_ref().map(|link| (link.id, &link.server))
    }

    /// Reports that the present link has ended, or can't be opened.
    pub fn on_link_lost(&mut self, now: Duration) {
        self.drop_link(now, |_, _| true);
    }

    /// Reports that the client sends no more bytes. Its requests so far are still executed.
    pub fn on_input_ended(&mut self) {
        self.has_input_ended = true;
    }

    /// Whether the relay has refused all requests so far, and goes on until
    /// [`on_input_idle`](Relay::on_input_idle).
    pub fn is_refusing(&self) -> bool {
        self.refusal.is_some() && self.from_client.is_empty()
    }

    /// Reports that all bytes which the client has sent so far have been passed to the relay.
    pub fn on_input_idle(&mut self) {
        self.refusal = None;
    }

    /// Takes no more requests, because the proxy stops.
    pub fn stop(&mut self) {
        (self.has_input_ended, self.is_closing) = (true, true);
    }

    /// Returns the relay's session to the monitor.
    pub fn end(&mut self, monitor: &mut Monitor) {
        self.lease.take().into_iter().for_each(|lease| monitor.sessions.release(lease));
    }

    /// Whether the client has ended its input while its command waits for data. Close the sending
    /// side of the link: then the server ends the wait, unless it's taking data.
    pub fn has_client_left(&self) -> bool {
        self.is_abandoned() && self.link.as_ref().is_some_and(|link| link.sent > 0)
    }

    /// Whether the client's connection must close, once the client has its bytes.
    pub fn is_done(&self) -> bool {
        self.is_closing && self.requests.is_empty()
    }

    /// Whether to read from the client.
    pub fn takes_requests(&self) -> bool {
        // Many clients send a whole pipeline before they read the first reply.
        let has_room = !self.is_closing && (self.has_room() || !self.takes_replies());
        (has_room || self.from_client.len() < READ_AHEAD_BYTES) && !self.has_input_ended
    }

    /// Whether to read from the link.
    pub fn takes_replies(&self) -> bool {
        self.to_client.len() < REPLY_BYTES_MAX
    }

    /// Whether a write waits for the monitor to open a session.
    pub fn lacks_session(&self) -> bool {
        self.lacks_session
    }

    /// The memory of the relay's buffers and requests, in bytes.
    pub fn bytes(&self) -> usize {
        let buffers = [&self.from_client, &self.to_client, &self.from_server, &self.to_server];
        let held = self.link.iter().flat_map(|link| &link.held).map(Bytes::len);
        let bytes = buffers.map(BytesMut::len).into_iter().chain(held).sum::<usize>();
        bytes + self.parser.bytes() + self.request_bytes + self.context.bytes()
    }

    fn is_abandoned(&self) -> bool {
        self.has_input_ended && self.requests.front().is_some_and(|first| first.class.blocks)
    }

    fn has_room(&self) -> bool {
        self.requests.len() < REQUESTS_MAX && self.request_bytes < REQUEST_BYTES_MAX && self.takes_replies()
    }

    /// Returns whether a request has arrived.
    fn receive_requests(&mut self, now: Duration) -> bool {
        let before = self.requests.len();
        while self.has_room() && !self.is_closing {
            let mut request = match self.parser.parse(&mut self.from_client) {
                Ok(Some(Parsed::Request(words))) if !is_http(&words) => self.classifier.request(words, now),
                Ok(None) if !self.has_input_ended => break,
                Ok(_) => {
                    self.is_closing = true;
                    break;
                }
                Err(error) => {
                    self.is_closing = true;
                    Request {
                        reply: Some(format!("-ERR {error}\r\n").into()),
                        ..Request::new(Vec::new(), now)
                    }
                }
            };
            self.is_closing |= self.classifier.has_quit;
            if let Some(refusal) = self.refusal.as_ref().filter(|_| request.reply.is_none()) {
                request.refuse(refusal.clone(), &mut self.is_closing);
            }
            self.request_bytes += request::bytes(&request.words);
            self.requests.push_back(request);
        }
        self.requests.len() > before
    }

    fn open_link(&mut self, now: Duration, monitor: &Monitor) {
        let listens = self.context.is_subscriber() || self.context.has_cache;
        let is_needed = !self.requests.is_empty() || listens && !self.is_closing;
        let Some(server) = monitor.route().filter(|_| is_needed && self.link.is_none()) else { return };
        if self.pause.as_ref().is_some_and(|(last, until)| last == server && now < *until) {
            return;
        }
        self.links += 1;
        self.link = Some(Link {
            id: self.links,
            server: server.clone(),
            frames: FrameParser::default(),
            restoring: self.context.restore(&mut self.to_server),
            sent: 0,
            reads: 0,
            held: Vec::new(),
            held_position: None,
            is_pinned: false,
        });
    }

    fn send_requests(&mut self, now: Duration, monitor: &mut Monitor) {
        /// Number of requests behind a quick read among which a write makes it worth a number.
        const LOOKAHEAD: usize = 16;
        self.lacks_session = false;
        let Some(link) = self.link.as_mut().filter(|link| link.restoring == 0) else { return };
        while let Some(request) = self.requests.get(link.sent) {
            // Behind another request, a blocking command would share that request's deadline.
            if link.sent > 0 && (request.class.blocks || self.requests[0].class.blocks) {
                return;
            }
            let is_between_writes = request.class.is_quick
                && link.reads == 0
                && self.lease.as_ref().is_some_and(|lease| lease.ack < lease.next)
                && self
                    .requests
                    .range(link.sent..)
                    .take(LOOKAHEAD)
                    .any(|later| later.class.writes && later.seq.is_none());
            let request = &mut self.requests[link.sent];
            let mut envelope = Envelope::default();
            if request.class.writes || request.seq.is_some() || is_between_writes {
                if link.reads > 0 && !planted(Mutant::ProxyWritesPassReads) {
                    return;
                }
                self.lease = self.lease.take().or_else(|| monitor.sessions.lease());
                self.lacks_session = self.lease.is_none();
                let Some(Lease { session, ack, next }) = &mut self.lease else { return };
                let seq = request.seq.unwrap_or(*next);
                if seq.0 >= ack.0 + monitor.window {
                    return;
                }
                (request.seq, *next) = (Some(seq), Seq(next.0.max(seq.0 + 1)));
                envelope.write = Some((*session, seq, *ack));
            }
            let is_repeated = request.is_uncertain || request.class.blocks;
            envelope.age = request.sent_at.filter(|_| is_repeated).map(|at| now - at);
            request.sent_at.get_or_insert(now);
            link.sent += 1;
            link.reads += usize::from(request.holds_writes());
            if request.reply.is_none() {
                envelope
                    .encode(if request.is_cancelled() { &[] } else { &request.words }, &mut self.to_server);
            }
            if request.class.is_of_server {
                encode_request(&[PROXY, "STATE"], &mut self.to_server);
            }
        }
    }

    /// Gives up the link. `is_uncertain` says of each sent request, with its position, whether this
    /// link may have executed it.
    fn drop_link(&mut self, now: Duration, is_uncertain: impl Fn(usize, &Request) -> bool) {
        let Some(link) = self.link.take() else { return };
        for (at, request) in self.requests.iter_mut().enumerate().take(link.sent) {
            request.is_uncertain |= is_uncertain(at, request);
            let pops = request.class.blocks && planted(Mutant::ProxyForgetsPop);
            if pops || planted(Mutant::ProxyRenumbers) {
                request.seq = None;
            }
        }
        self.has_lost_pinned_link |= link.is_pinned;
        if link.restoring == 0 {
            self.invalidate_cache();
        }
        (self.from_server, self.to_server) = (BytesMut::new(), BytesMut::new());
        self.pause = Some((link.server, now + PAUSE_MAX.min(PAUSE_MIN * (1 << self.failures.min(10)))));
        self.failures += 1;
    }

    /// Tells a client that caches keys to forget them all.
    fn invalidate_cache(&mut self) {
        if self.context.has_cache && !planted(Mutant::ProxyKeepsCache) {
            self.to_client.extend_from_slice(b">2\r\n$10\r\ninvalidate\r\n_\r\n");
        }
    }

    /// Ends the relay without further replies.
    fn close(&mut self) {
        (self.is_closing, self.request_bytes, self.link) = (true, 0, None);
        self.requests.clear();
    }
}
