//! A client's connection: requests in, batches to the core, replies out.
//!
//! A connection runs one loop around its [`ConnectionMachine`], which makes the decisions. The loop
//! passes on the requests that have arrived, writes the replies that are ready, and waits for the
//! socket or the core. While the machine takes no requests, the connection doesn't read from the
//! socket, so TCP slows the client down.
//!
//! Many clients send a whole pipeline before they read the first reply. If the connection didn't
//! read the rest of the pipeline until then, both sides would wait forever. So the connection
//! **reads ahead** into its input buffer, as long as all clients together use less than half of
//! their memory limit.

mod backup;
mod closing;
mod host;
mod input;
mod log;
mod lost;
mod meter;
mod output;
mod refusal;
mod requests;
mod signals;
mod streams;
mod time_slice;
mod upload;

use std::{
    future::poll_fn,
    io,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use pontoon_connection::{ConnectionMachine, End};
use pontoon_kv::acl::User;
use pontoon_net::{
    task::{Interrupt, if_ready},
    tls::Accepted,
    unauthenticated::Unauthenticated,
};
use pontoon_os::prefetch;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    net::TcpStream,
    sync::watch,
    time::{Instant, Sleep, sleep},
};

use self::{
    host::ServerHost,
    input::Input,
    output::Output,
    signals::Signals,
    streams::{Multiplexed, serve_transport},
    time_slice::TimeSlice,
    upload::Upload,
};
use super::{
    clients::Registration,
    listener::Admitted,
    placement::Assignment,
    service::Service,
    state::{ConnectionState, Exit},
};
use crate::{
    core::{ClientHandle, InTransit, memory::Share},
    net::future::wait,
};

/// Serves a client until it leaves or breaks the protocol. After `stop` turns true, requests in
/// flight are still answered.
pub(crate) async fn serve(
    stream: TcpStream,
    admitted: Admitted,
    assignment: Assignment,
    service: &Arc<Service>,
    stop: watch::Receiver<bool>,
) {
    let Admitted { place: _place, client, unauthenticated, core } = admitted;
    let address = client.address;
    let served = async {
        let accepted = accept(stream, &client, unauthenticated.as_ref(), service, stop.clone()).await?;
        let mut connection = Connection::new(service, core, &client, unauthenticated);
        let Some(mut socket) = accepted else { return Ok(()) };
        let served = match &mut socket {
            Accepted::Plain(stream) => {
                let (reader, writer) = stream.split();
                connection.run(reader, writer, stop.clone()).await
            }
            Accepted::Tls(stream, _) => {
                connection.host.output = Output::for_buffered_writer();
                let (reader, writer) = tokio::io::split(stream);
                connection.run(reader, writer, stop.clone()).await
            }
        };
        match connection.host.state.exit {
            Some(Exit::Streams) if served.is_ok() => {
                drop((client, assignment));
                return Box::pin(serve_transport(connection, socket, stop)).await;
            }
            Some(Exit::Shutdown) => std::mem::forget(socket),
            _ => {}
        }
        served
    };
    log_end(served.await, address, service);
}

fn log_end(served: io::Result<()>, address: SocketAddr, service: &Service) {
    match served {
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
) -> io::Result<Option<Accepted>> {
    let Some(tls) = &service.tls else { return Ok(Some(Accepted::Plain(stream))) };
    tokio::select! {
        accepted = tls.accept(stream, client.address) => Ok(Some(accepted?)),
        () = wait(unauthenticated.map(Unauthenticated::evicted)) => Err(evicted()),
        () = client.killed() => Ok(None),
        _ = stop.wait_for(|stop| *stop) => Ok(None),
    }
}

fn evicted() -> io::Error {
    io::Error::other("too many unauthenticated clients")
}

struct Connection<'a> {
    machine: ConnectionMachine<ConnectionState>,
    host: ServerHost<'a>,
    /// Set until the client has authenticated, if the server requires that.
    unauthenticated: Option<Unauthenticated>,
    input: Input,
    upload: Upload,
    /// The bytes that the client has sent or read, for [`Share::set_progress`].
    progress: u64,
    /// The version of the cluster's limits that `input` has.
    limits_version: Option<u32>,
    memory: Share<'a>,
    /// The unsent reply bytes that count toward the limit for large replies.
    large_reply_bytes: usize,
    /// Accounts for newly arrived replies until `memory` includes them.
    in_transit: Vec<Arc<InTransit>>,
    time_slice: TimeSlice,
    /// Number of the oldest request in the pipeline, and the time since which it's the oldest.
    oldest: Option<(u32, Instant)>,
    /// The user to whom the core attributes this connection's requests.
    sender: Option<Arc<User>>,
    /// Whether the machine wants to preview further requests, although it can't accept them.
    awaits_preview: bool,
    interrupt: Arc<Interrupt>,
    /// See [`Service::abandoned`].
    abandoned: Option<Arc<()>>,
    /// The socket error which showed that the client is gone: see [`lost`].
    lost: Option<io::Error>,
    /// Set if the connection is a stream of a proxy's transport.
    multiplexed: Option<Multiplexed<'a>>,
}

/// While a command waits for data, the connection reads ahead up to this many bytes. So it notices
/// when the client disconnects, and doesn't pop elements that nobody would receive.
const BLOCKED_INPUT_BYTES_MAX: usize = 64 << 10;

/// While other streams of its transport wait for memory, a stream gets only a sixteenth of its
/// window. That slowdown isn't the client's fault, so its bytes count for more.
const STREAM_PROGRESS_FACTOR: u64 = 16;

/// The event that lets a connection process its next request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    /// The client sends more bytes.
    Bytes,
    /// The core answers, a permit is granted, a task can continue, or the client takes replies.
    Progress,
    /// The client takes the messages that were published before its request.
    Messages,
    /// Memory is granted for more of an upload.
    Memory,
    /// No event: the connection has more to do, for example after its time slice has ended.
    Turn,
}

/// What has ended a connection's wait.
#[derive(PartialEq, Eq)]
enum Event {
    Answers,
    Other,
}

impl<'a> Connection<'a> {
    fn new(
        service: &'a Arc<Service>,
        core: ClientHandle,
        client: &Registration,
        unauthenticated: Option<Unauthenticated>,
    ) -> Connection<'a> {
        let state = ConnectionState::new(client.client(), service.clone());
        let interrupt = Arc::<Interrupt>::default();
        let notices = service.core.notices();
        let outage = notices.borrow().outage;
        Connection {
            machine: ConnectionMachine::new(interrupt.clone().into(), outage, Instant::now().into_std()),
            unauthenticated: unauthenticated.filter(|_| !state.is_authenticated()),
            input: Input::new(service.limits(), state.is_authenticated()),
            host: ServerHost {
                service,
                core,
                state,
                output: Output::default(),
                meter: meter::Meter::default(),
                large_write: None,
                delay: None,
                has_input: false,
                notices,
            },
            memory: service.core.memory().open(),
            upload: Upload::None,
            progress: 0,
            limits_version: None,
            large_reply_bytes: 0,
            in_transit: Vec::new(),
            time_slice: TimeSlice::default(),
            oldest: None,
            sender: None,
            awaits_preview: false,
            interrupt,
            abandoned: None,
            lost: None,
            multiplexed: None,
        }
    }

    async fn run(
        &mut self,
        mut reader: impl AsyncRead + Unpin,
        mut writer: impl AsyncWrite + Unpin,
        stop: watch::Receiver<bool>,
    ) -> io::Result<()> {
        self.interrupt.attach().await;
        let mut signals = Signals::new(self, stop.clone());
        let mut timer = pin!(sleep(Duration::ZERO));
        let end = loop {
            self.apply_signals(&mut signals, &mut reader).await?;
            if self.machine.is_blocked() {
                self.check_client(&mut reader).await?;
            }
            let mut next = self.process_requests();
            if self.machine.refuses_pipeline() {
                next = self.refuse_arrived(&mut reader).await?;
            }
            if self.lost.is_some() {
                next = self.discard_output(next);
            }
            if (self.input.has_ended || self.lost.is_some()) && self.host.state.proxy.is_none() {
                self.abandoned = self.machine.is_waiting().then(|| self.host.service.abandoned.clone());
            }
            if let Some(Multiplexed { stream, .. }) = self.multiplexed {
                stream.set_shared(self.host.state.subscription.is_some());
            }
            // The machine isn't waiting for room in the output, so this write needs no other pass.
            if next == Next::Bytes
                && !self.host.output.is_empty()
                && self.host.state.subscription.is_none()
                && let Some(written) = if_ready(self.host.output.write(&mut writer)).await
            {
                self.on_written(written)?;
            }
            self.count_memory(next);
            if let Some(end) = self.machine.end(&self.host) {
                break end;
            }
            if self.time_slice.must_yield(next == Next::Turn) {
                self.yield_to_others().await;
            }
            let is_blocked = self.machine.is_blocked();
            if is_blocked && self.input.has_ended && !self.machine.is_closing() {
                continue;
            }
            let reads = next == Next::Bytes || self.may_read_ahead(next);
            // A timer that fires too early does no harm, so most changes need no new registration.
            let wake_at = self.machine.wake_at().map(Instant::from);
            if let Some(at) = wake_at
                && (timer.is_elapsed() || at < timer.deadline())
            {
                timer.as_mut().reset(at);
            }
            let mut has_slept = false;
            let event = poll_fn(|context| {
                if std::mem::replace(&mut has_slept, true) {
                    self.prefetch();
                }
                let reader = reads.then_some(&mut reader);
                let timer = wake_at.map(|_| timer.as_mut());
                match self.poll_event(context, reader, &mut writer, timer) {
                    Poll::Pending if next == Next::Turn => Poll::Ready(Ok(Event::Other)),
                    Poll::Pending => {
                        self.time_slice.end();
                        Poll::Pending
                    }
                    event => event,
                }
            });
            if event.await? == Event::Answers && is_blocked {
                // The runtime must first learn whether the client has closed its side.
                tokio::task::yield_now().await;
            }
        };
        // Shutdown waits for `CLIENT KILL` itself, and a kill wakes only one waiter.
        drop(signals);
        self.fail_if_lost()?;
        match end {
            End::Orderly => self.shut_down(reader, writer, stop).await,
            End::Abrupt => self.write_at_once(writer).await,
        }
    }

    /// With hundreds of connections, each one's state leaves the CPU's cache between two wakeups.
    /// Loading all of it at once lets the misses overlap.
    fn prefetch(&self) {
        prefetch(self);
        prefetch(&*self.interrupt);
        self.memory.prefetch();
        if !self.machine.is_waiting() {
            prefetch(&*self.host.state.client);
        }
    }

    /// Handles the first event that is ready.
    fn poll_event(
        &mut self,
        context: &mut Context<'_>,
        reader: Option<&mut (impl AsyncRead + Unpin)>,
        writer: &mut (impl AsyncWrite + Unpin),
        timer: Option<Pin<&mut Sleep>>,
    ) -> Poll<io::Result<Event>> {
        if self.host.output.needs_socket()
            && let Poll::Ready(written) = self.host.output.poll_write(context, writer)
        {
            self.on_written(written)?;
        } else if self.machine.is_waiting()
            && let Poll::Ready(answers) = self.host.core.poll_answers(context)
        {
            self.on_answers(answers);
            return Poll::Ready(Ok(Event::Answers));
        } else if let Some(reader) = reader
            && let Poll::Ready(bytes) = self.poll_read(context, reader)
        {
            self.on_read(bytes)?;
        } else if let Some((.., permit)) = &mut self.host.large_write
            && let Poll::Ready(permit) = permit.as_mut().poll(context)
        {
            self.on_permit(permit);
        } else if self.host.delay.as_mut().is_some_and(|delay| delay.as_mut().poll(context).is_ready()) {
            self.host.delay = None;
        } else if !self.interrupt.is_raised() {
            ready!(timer.map_or(Poll::Pending, |timer| timer.poll(context)));
        }
        Poll::Ready(Ok(Event::Other))
    }

    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        reader: &mut (impl AsyncRead + Unpin),
    ) -> Poll<io::Result<usize>> {
        if let Some(Multiplexed { stream, .. }) = self.multiplexed {
            return self.input.poll_stream(context, stream);
        }
        self.input.make_room();
        pin!(reader.read_buf(&mut self.input.buffer)).poll(context)
    }

    /// Whether to keep reading from the socket while the state machine isn't accepting requests.
    fn may_read_ahead(&self, next: Next) -> bool {
        match &self.machine {
            _ if self.input.has_ended => false,
            _ if next == Next::Messages || self.awaits_preview => self.memory.has_headroom(),
            machine if machine.is_blocked() => self.input.buffer.len() < BLOCKED_INPUT_BYTES_MAX,
            machine => machine.is_stalled() && !machine.is_closing() && self.memory.has_headroom(),
        }
    }

    /// Reads the bytes that have arrived, until the buffer has [`BLOCKED_INPUT_BYTES_MAX`].
    async fn read_arrived(&mut self, reader: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
        while !self.input.has_ended && self.input.buffer.len() < BLOCKED_INPUT_BYTES_MAX {
            let Some(bytes) = if_ready(poll_fn(|context| self.poll_read(context, reader))).await else {
                break;
            };
            self.on_read(bytes)?;
        }
        Ok(())
    }

    /// Lets the other connections of this thread run.
    async fn yield_to_others(&mut self) {
        self.time_slice.end();
        self.host.core.reactor.yield_to_others().await;
    }

    /// Handles a read from the socket. 0 bytes mean that the client has closed its side.
    fn on_read(&mut self, read: io::Result<usize>) -> io::Result<()> {
        let bytes = read.or_else(|error| self.on_socket_error(error).map(|()| 0))?;
        self.host.core.reactor.counters.received_bytes.add(bytes as u64);
        self.progress += bytes as u64 * if self.multiplexed.is_some() { STREAM_PROGRESS_FACTOR } else { 1 };
        self.input.on_read(bytes);
        Ok(())
    }

    fn on_written(&mut self, written: io::Result<usize>) -> io::Result<()> {
        let bytes = match written {
            Ok(bytes) => bytes,
            Err(error) => return self.on_socket_error(error),
        };
        // A transport counts its own bytes, which are fewer if its streams share frames.
        if self.multiplexed.is_none() {
            self.host.core.reactor.counters.sent_bytes.add(bytes as u64);
        }
        self.progress += bytes as u64;
        self.host.output.on_written(bytes)
    }
}
