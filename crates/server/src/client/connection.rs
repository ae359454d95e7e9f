//! A client's connection: requests in, batches to the core, replies out.
//!
//! A connection runs one loop. It submits the requests that have arrived, writes the replies that
//! are ready, and waits for the socket or the core. While a client has too many unanswered
//! requests, the connection doesn't read from the socket, so TCP slows the client down.
//!
//! Many clients send a whole pipeline before they read the first reply. If the connection didn't
//! read the rest of the pipeline until then, both sides would wait forever. So the connection
//! **reads ahead** into its input buffer, as long as all clients together use less than half of
//! their memory limit.

mod closing;
pub(crate) mod held;
pub(crate) mod input;
pub(crate) mod memory;
pub(crate) mod output;
mod refusal;
mod submission;
pub(crate) mod time_slice;

use std::{io, pin::pin, time::Duration};

use pontoon_connection::{
    notify::{Delivery, Subscription},
    order,
    pipeline::Pipeline,
    reply::Outcome,
    timer::{self, RequestTimer},
};
use pontoon_replica::{NotExecuted, Request};
use pontoon_wire::resp::{Parsed, Value};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    net::TcpStream,
    sync::watch,
    time::{Instant, sleep_until},
};

use self::{held::HeldRequest, input::Input, memory::Share, output::Output, time_slice::TimeSlice};
use super::{
    clients::Registration,
    command::{self, Action, Reject, pubsub},
    reply,
    service::Service,
    state::ConnectionState,
    tls::Stream,
};
use crate::{
    core::{ClientHandle, admission::Permit},
    net::{future::wait, unauthenticated::Unauthenticated},
    stats::slow_log,
};

/// The connection closes after it has waited this long for only one thing: that the client reads
/// its replies.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Serves a client until it leaves or breaks the protocol. After `stop` turns true, requests in
/// flight are still answered.
pub(crate) async fn serve(
    stream: TcpStream,
    client: Registration,
    unauthenticated: Option<Unauthenticated>,
    service: &Service,
    core: ClientHandle,
    stop: watch::Receiver<bool>,
) {
    let address = client.address;
    let served = async {
        let accepted = accept(stream, &client, unauthenticated.as_ref(), service, stop.clone()).await?;
        let mut connection = Connection::new(service, core, &client, unauthenticated);
        match accepted {
            None => Ok(()),
            Some(Stream::Plain(mut stream)) => {
                let (reader, writer) = stream.split();
                let served = connection.run(reader, writer, stop).await;
                connection.close(stream);
                served
            }
            Some(Stream::Tls(stream)) => {
                connection.output = Output::for_buffered_writer();
                let (mut reader, mut writer) = tokio::io::split(stream);
                let served = connection.run(&mut reader, &mut writer, stop).await;
                connection.close((reader, writer));
                served
            }
        }
    };
    match served.await {
        Ok(()) => {}
        // Errors of this kind come from this server, not from the socket.
        Err(error) if error.kind() == io::ErrorKind::Other => service.log_closed(address, &error.to_string()),
        Err(error) => tracing::debug!(%address, %error, "client connection lost"),
    }
}

/// Performs the TLS handshake if the client wants TLS. Returns `None` if the server stops, or
/// the client is killed meanwhile.
async fn accept(
    stream: TcpStream,
    client: &Registration,
    unauthenticated: Option<&Unauthenticated>,
    service: &Service,
    mut stop: watch::Receiver<bool>,
) -> io::Result<Option<Stream>> {
    let Some(tls) = &service.tls else { return Ok(Some(Stream::Plain(stream))) };
    tokio::select! {
        accepted = tls.accept(stream, client.address) => Ok(Some(accepted?)),
        () = wait(unauthenticated.map(Unauthenticated::evicted)) => Err(evicted()),
        () = client.killed() => Ok(None),
        _ = stop.wait_for(|stop| *stop) => Ok(None),
    }
}

fn evicted() -> io::Error {
    io::Error::other("too many clients that haven't authenticated")
}

struct Connection<'a> {
    service: &'a Service,
    core: ClientHandle,
    state: ConnectionState,
    /// Set until the client has authenticated, if the server requires that.
    unauthenticated: Option<Unauthenticated>,
    input: Input,
    /// The request that later requests wait for, if there is one.
    held: Option<HeldRequest>,
    /// Submitted and answered requests whose replies haven't been encoded yet.
    pipeline: Pipeline,
    output: Output,
    memory: Share<'a>,
    time_slice: TimeSlice,
    /// Number of the oldest request in the pipeline, and the time since which it's the oldest.
    oldest: Option<(u32, Instant)>,
    /// Set while new requests are refused: briefly after another refusal, or permanently if the
    /// server is stopping.
    refusal: Option<NotExecuted>,
    /// Set after a refusal. Next, the connection refuses the requests that have already arrived
    /// behind the refused one.
    pending_refusal: Option<NotExecuted>,
    /// Whether the connection closes after the replies to the requests so far. Later requests are
    /// ignored.
    is_closing: bool,
    /// Whether the connection closes without waiting for the client: see [`Connection::eject`].
    is_ejected: bool,
    /// Whether this client has stopped the server with `SHUTDOWN`.
    has_stopped_server: bool,
}

/// If a request has waited this long for its answer, the arguments of later requests are copied.
/// Otherwise even a short argument would keep an input buffer of up to 512 KiB in memory.
const COPY_AFTER: Duration = Duration::from_millis(100);

/// While a command waits for data, the connection reads ahead up to this many bytes. So it notices
/// when the client disconnects, and doesn't pop elements that nobody would receive.
const BLOCKED_INPUT_BYTES_MAX: usize = 64 << 10;

/// A request on its way to the core, with its number in the pipeline. A large write also has a
/// permit.
type Submission = (u32, Request, Option<Permit>);

/// The event that lets a connection process its next request.
#[derive(PartialEq, Eq)]
enum Next {
    /// The client sends more bytes.
    Bytes,
    /// The core answers, a permit is granted, or the client takes replies.
    Progress,
    /// No event: the time slice ended before all requests were processed.
    TimeSlice,
}

impl<'a> Connection<'a> {
    fn new(
        service: &'a Service,
        core: ClientHandle,
        client: &Registration,
        unauthenticated: Option<Unauthenticated>,
    ) -> Connection<'a> {
        let state = ConnectionState::new(client.client(), service);
        Connection {
            service,
            core,
            unauthenticated: unauthenticated.filter(|_| !state.is_authenticated()),
            input: Input::new(service.limits(), state.is_authenticated()),
            state,
            held: None,
            pipeline: Pipeline::default(),
            output: Output::default(),
            memory: service.memory.open(),
            time_slice: TimeSlice::default(),
            oldest: None,
            refusal: None,
            pending_refusal: None,
            is_closing: false,
            is_ejected: false,
            has_stopped_server: false,
        }
    }

    async fn run(
        &mut self,
        mut reader: impl AsyncRead + Unpin,
        mut writer: impl AsyncWrite + Unpin,
        mut stop: watch::Receiver<bool>,
    ) -> io::Result<()> {
        // An error means that the server has dropped the sender, which also means stop.
        let mut stopped = pin!(async { drop(stop.wait_for(|stop| *stop).await) });
        let client = self.state.client.clone();
        let mut killed = pin!(client.killed());
        loop {
            if self.state.users.has_changed().unwrap_or(false) {
                self.on_users_changed();
            }
            let next = match self.pending_refusal.take().filter(|_| !self.is_stopping()) {
                Some(refusal) => self.refuse_arrived(refusal, &mut reader).await?,
                None => self.process_requests(),
            };
            if self.pending_refusal.is_some() {
                continue;
            }
            if self.is_closing && !self.is_ejected && self.pipeline.is_empty() && self.output.is_empty() {
                return tokio::select! {
                    closed = self.shut_down(reader, writer, stopped) => closed,
                    () = killed => Ok(()),
                };
            }
            if self.time_slice.is_over() {
                self.yield_to_others().await;
            }
            let stalled_since = self.stalled_since(&next);
            let is_blocked = matches!(self.held, Some(HeldRequest::Blocked(..)));
            if is_blocked && self.closes_while_blocked() {
                return Ok(());
            }
            let reads = next == Next::Bytes
                || (stalled_since.is_some() && self.may_read_ahead())
                || (is_blocked && self.input.buffer.len() < BLOCKED_INPUT_BYTES_MAX);
            if reads {
                self.input.make_room();
            }
            tokio::select! {
                biased;
                evicted = self.memory.evicted(), if !self.is_ejected => self.eject(Some(&evicted.to_string())),
                () = &mut killed, if !self.is_ejected => self.eject(None),
                written = self.output.write(&mut writer), if self.output.needs_socket() => {
                    let written = written?;
                    self.core.reactor.counters.sent_bytes.add(written as u64);
                    self.output.on_written(written)?;
                }
                () = std::future::ready(()), if self.is_ejected && !is_blocked => return Ok(()),
                Some(answers) = self.core.answers.recv(), if self.pipeline.is_waiting() => {
                    self.on_answers(answers);
                }
                bytes = reader.read_buf(&mut self.input.buffer), if reads => self.on_read(bytes?),
                deliveries = wait(self.state.subscription.as_ref().map(Subscription::deliveries)), if !self.is_ejected => {
                    self.on_deliveries(deliveries);
                }
                ready = HeldRequest::ready(&mut self.held) => self.on_ready(ready),
                Ok(()) = self.state.users.changed() => self.on_users_changed(),
                () = wait(stalled_since.map(|since| sleep_until(since + STALL_TIMEOUT))) => {
                    return Err(io::Error::other("the client has taken no replies for a minute"));
                }
                () = wait(self.unauthenticated.as_ref().map(Unauthenticated::evicted)) => {
                    return Err(evicted());
                }
                () = &mut stopped, if !self.is_stopping() => self.on_stop(&next, &mut reader).await?,
                () = std::future::ready(()), if next == Next::TimeSlice => {}
                never = self.time_slice.pause() => match never {},
            }
        }
    }

    /// The time since which the connection has waited only for the client to read replies.
    fn stalled_since(&mut self, next: &Next) -> Option<Instant> {
        let awaits_permit = matches!(self.held, Some(HeldRequest::LargeWrite(..)));
        let awaits_client = *next == Next::Progress && !self.pipeline.is_waiting() && !awaits_permit;
        self.output.stalled_since().filter(|_| awaits_client)
    }

    /// Whether the oldest request has waited for its answer for at least [`COPY_AFTER`].
    fn waits_long(&mut self) -> bool {
        let Some(number) = self.pipeline.oldest() else {
            self.oldest = None;
            return false;
        };
        let now = self.time_slice.started();
        let (_, since) = *self.oldest.get_or_insert((number, now));
        if self.oldest != Some((number, since)) {
            self.oldest = Some((number, now));
            return false;
        }
        now.duration_since(since) >= COPY_AFTER
    }

    fn may_read_ahead(&self) -> bool {
        !self.is_closing && !self.input.has_ended && self.memory.is_ample()
    }

    /// Lets the other connections of this thread run.
    async fn yield_to_others(&mut self) {
        self.time_slice.end();
        self.core.reactor.yield_to_others().await;
    }

    fn is_stopping(&self) -> bool {
        self.refusal == Some(NotExecuted::Stopping)
    }

    /// Submits or answers the requests that have arrived, until the pipeline is full or the time
    /// slice ends. Also encodes the replies that are ready.
    fn process_requests(&mut self) -> Next {
        let now = self.time_slice.start();
        let limits = self.service.limits();
        if limits != self.input.limits {
            self.input.set_limits(limits, self.state.is_authenticated());
        }
        let postponed = self.pipeline.resume(self.output.len(), now);
        let mut batch = postponed.into_iter().map(|(number, read)| (number, read, None)).collect();
        let mut commands = 0;
        let next = loop {
            if self.is_closing || !self.pipeline.has_room(self.output.len()) {
                break Next::Progress;
            }
            if let Some(request) = self.held.take() {
                if self.admit(request, &mut batch) {
                    continue;
                }
                break Next::Progress;
            }
            match self.input.next_request() {
                Ok(Some((parsed, bytes))) => {
                    commands += 1;
                    self.state.on_request(bytes + self.input.buffer.len());
                    self.on_request(parsed);
                    if self.time_slice.is_over_after(bytes) {
                        break Next::TimeSlice;
                    }
                }
                Ok(None) if self.is_stopping() || self.input.has_ended => self.is_closing = true,
                Ok(None) => break Next::Bytes,
                Err(error) => {
                    self.complete(reply::error(format_args!("ERR {error}")));
                    self.is_closing = true;
                }
            }
        };
        self.submit(batch);
        self.pipeline.encode(&mut self.output);
        let held_bytes = self.held.as_ref().map_or(0, HeldRequest::bytes)
            + self.state.transaction.bytes() as usize
            + self.state.subscription.as_ref().map_or(0, Subscription::bytes);
        let bytes = self.input.bytes() + held_bytes + self.pipeline.bytes() + self.output.len();
        self.memory.set(bytes, self.output.stalled_since());
        if commands > 0 {
            self.core.reactor.counters.requests.add(commands);
            self.state.publish(now, bytes);
        }
        next
    }

    /// Answers a request, or leaves it in `held` for [`Connection::admit`].
    fn on_request(&mut self, parsed: Parsed) {
        let arguments = match parsed {
            Parsed::Request(arguments) => arguments,
            Parsed::TooLarge { .. } if !self.state.is_authenticated() => {
                return self.complete(reply::error(Reject::NoAuth));
            }
            Parsed::TooLarge { bytes } => {
                self.state.transaction.refuse_command();
                return self.complete(reply::too_large(bytes, &self.input.limits));
            }
        };
        if command::is_http(&arguments) {
            self.service
                .log_closed(self.state.client.address, "the client speaks HTTP, perhaps for a web page");
            self.is_closing = true;
            return;
        }
        let is_copied = self.waits_long();
        let arguments = if is_copied { timer::copies(&arguments) } else { arguments };
        let was_authenticated = self.state.is_authenticated();
        let action = command::interpret(&arguments, &mut self.state, self.service);
        self.on_login(was_authenticated);
        let timer = RequestTimer::new(self.state.command, slow_log::first_words(arguments));
        let timer = if is_copied { timer.detached() } else { timer };
        match action {
            Ok(Action::Reply(reply)) => self.end(&timer, Outcome::of(&reply), reply),
            Ok(Action::Queued) => {
                self.count(&timer, None, Outcome::Done);
                self.complete(Value::Simple("QUEUED".into()));
            }
            Ok(Action::Request(request)) => self.hold(request, None, timer),
            Ok(Action::Continued(request, continuation)) => self.hold(request, Some(continuation), timer),
            Ok(Action::Deferred(deferred)) => {
                self.held = Some(HeldRequest::Deferred(deferred, timer.detached()));
            }
            Ok(Action::Replies(replies)) => {
                self.count(&timer, Some(Duration::ZERO), Outcome::Done);
                replies.into_iter().for_each(|reply| self.complete(reply));
            }
            Err(reject) => self.end(&timer, reject.outcome(), reply::error(reject)),
        }
        // If the request is held, the connection closes after its reply.
        self.is_closing |= self.state.leaving && self.held.is_none();
    }

    /// Adapts the connection's limits if the client has just logged in or out.
    fn on_login(&mut self, was_authenticated: bool) {
        if self.state.is_authenticated() != was_authenticated {
            self.unauthenticated = None;
            self.input.set_limits(self.input.limits, self.state.is_authenticated());
        }
    }

    /// Handles a read from the socket. 0 bytes mean that the client has closed its side.
    fn on_read(&mut self, bytes: usize) {
        self.core.reactor.counters.received_bytes.add(bytes as u64);
        self.input.on_read(bytes);
    }

    fn on_deliveries(&mut self, deliveries: Result<Vec<Delivery>, &'static str>) {
        let deliveries = deliveries.map_err(io::Error::other);
        if let Err(error) = deliveries.and_then(|all| pubsub::encode(all, &self.state, &mut self.output)) {
            self.eject(Some(&error.to_string()));
        }
    }

    /// Answers a request without the core.
    fn end(&mut self, timer: &RequestTimer, outcome: Outcome, reply: Value) {
        self.count(timer, Some(Duration::ZERO), outcome);
        self.complete(reply);
    }

    fn count(&self, timer: &RequestTimer, time: Option<Duration>, outcome: Outcome) {
        self.core.reactor.counters.on_answered(timer.command, time, outcome);
        let slow = time.filter(|time| self.service.slow_log.is_slow(*time) && outcome != Outcome::Rejected);
        if let Some(time) = slow
            && !timer.words.is_empty()
        {
            let name = self.state.client.labels().name.clone();
            self.service.slow_log.add(&timer.words, time, self.state.client.address, name);
        }
    }

    fn complete(&mut self, reply: Value) {
        self.count_error(&reply);
        let protocol = match reply {
            Value::Push(_) => Some(self.state.protocol),
            _ => self.state.reply_protocol(),
        };
        self.pipeline.complete(reply, protocol);
    }
}
