//! Serves a proxy transport: one connection that multiplexes many client streams.
//!
//! A stream inherits only TLS from its transport. It authenticates, counts toward the limits and
//! appears in `CLIENT LIST` like any other connection.

use std::{
    io::{self, IoSlice},
    mem,
    os::fd::{AsFd, AsRawFd, RawFd},
    sync::Arc,
    task::Waker,
    time::Duration,
};

use parking_lot::Mutex;
use pontoon_kv::Limits;
use pontoon_net::{
    Stream, Streams, Transport, multiplexer::Side, tls::Accepted, unauthenticated::Unauthenticated,
};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep_until},
};

use super::{Connection, evicted, log_end, signals::stopped};
use crate::{
    client::{
        clients::ClientInfo,
        listener::{Admitted, FULL, admit, log_panic},
        service::Service,
        stream_addresses::{StreamAddress, ports_of},
    },
    core::{
        memory::{LARGE_REPLY_BYTES, Usage},
        reactor::Reactor,
    },
    net::future::wait,
};

/// Interval at which a transport frees its buffers, and checks whether it's still in use.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum input from a single read on a transport.
const FRESH_BYTES_MAX: usize = 512 << 10;

/// Limit on the kernel's send queue, in which a short reply can't overtake a download.
const UNSENT_BYTES_MAX: u32 = 64 << 10;

/// The kernel probes an idle transport at this interval, and ends it once the proxy's machine has
/// been silent for [`SILENCE_MAX`]. Until then, the server keeps popping jobs for that proxy.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(3);

type Socket = (Box<dyn AsyncRead + Send + Unpin>, Box<dyn AsyncWrite + Send + Unpin>);

/// State shared by all streams of a transport.
struct Origin {
    service: Arc<Service>,
    /// The connection that has become the transport. It's no longer in the list of clients.
    client: Arc<ClientInfo>,
    file_descriptor: RawFd,
    /// The thread of the transport and of all its streams.
    reactor: Arc<Reactor>,
    /// Reference count of the authenticated streams.
    logins: Arc<()>,
    /// Set while no stream is authenticated, which allows a new connection to evict the transport.
    unauthenticated: Mutex<Option<Unauthenticated>>,
    stop: watch::Receiver<bool>,
}

/// A connection's stream.
pub(super) struct Multiplexed<'a> {
    pub(super) stream: &'a Stream,
    origin: &'a Origin,
    /// See [`Origin::logins`].
    login: Option<Arc<()>>,
}

impl Multiplexed<'_> {
    pub(super) fn on_login(&mut self) {
        self.login = Some(self.origin.logins.clone());
        self.origin.unauthenticated.lock().take();
    }

    /// The part of the unsent output that is paced like a large reply. A socket's buffer
    /// would have taken a small reply, but on a busy transport it has to wait for its turn.
    pub(super) fn queued_bytes(&self, output_bytes: usize, limits: &Limits) -> usize {
        const NEGLIGIBLE_BYTES: usize = 4 << 10;
        let is_in_line = output_bytes > NEGLIGIBLE_BYTES && self.login.is_some() && self.stream.has_credit();
        if !is_in_line {
            0
        } else if self.origin.service.core.memory().is_pacing_overrun(limits) {
            // Short replies come from the core loop, which can't wait, so eviction bounds them.
            output_bytes.min(LARGE_REPLY_BYTES)
        } else {
            output_bytes
        }
    }
}

/// Turns a connection into a transport, and serves it on the thread with the fewest transports.
pub(super) async fn serve_transport(
    mut connection: Connection<'_>,
    mut accepted: Accepted,
    stop: watch::Receiver<bool>,
) -> io::Result<()> {
    let service = connection.host.state.service.clone();
    let assignment = service.transports.assign();
    let reactor = service.core.reactors()[assignment.thread].clone();
    let stream = match &mut accepted {
        Accepted::Plain(stream) => stream,
        Accepted::Tls(stream, _) => stream.get_mut().0,
    };
    move_socket(stream, &reactor)?;
    pontoon_os::limit_unsent(stream, UNSENT_BYTES_MAX);
    let probes = TcpKeepalive::new().with_time(PROBE_INTERVAL).with_interval(PROBE_INTERVAL);
    SockRef::from(&*stream).set_tcp_keepalive(&probes)?;
    pontoon_os::limit_unacknowledged(stream, SILENCE_MAX)?;
    let origin = Arc::new(Origin {
        service,
        client: connection.host.state.client.clone(),
        file_descriptor: stream.as_raw_fd(),
        reactor: reactor.clone(),
        logins: Arc::default(),
        unauthenticated: Mutex::new(connection.unauthenticated.take()),
        stop,
    });
    drop(connection);
    let (socket, _certificate): (Socket, _) = match accepted {
        Accepted::Plain(stream) => {
            let (reader, writer) = stream.into_split();
            ((Box::new(reader), Box::new(writer)), None)
        }
        Accepted::Tls(stream, certificate) => {
            let (reader, writer) = tokio::io::split(stream);
            ((Box::new(reader), Box::new(writer)), certificate)
        }
    };
    // Dropping the set ends the transport.
    let mut task = JoinSet::new();
    task.spawn_on(origin.serve(socket), reactor.runtime());
    task.join_next().await.expect("the set has a task").unwrap_or_else(|error| {
        log_panic(Err(error));
        Ok(())
    })
}

/// Makes another thread poll a socket. TLS won't give up its socket, so a duplicate replaces it.
fn move_socket(stream: &mut TcpStream, reactor: &Reactor) -> io::Result<()> {
    let _entered = reactor.runtime().enter();
    *stream = TcpStream::from_std(stream.as_fd().try_clone_to_owned()?.into())?;
    Ok(())
}

impl Origin {
    /// Serves streams until the proxy leaves, or the last one has ended after the server's stop.
    async fn serve(self: Arc<Origin>, (reader, writer): Socket) -> io::Result<()> {
        let streams = Streams::new(Side::Server);
        let mut tasks = JoinSet::new();
        let mut transport = Transport::new(streams.clone(), reader, writer);
        let mut review_at = Instant::now() + REVIEW_INTERVAL;
        let mut is_stalled = false;
        let mut counted_bytes = 0;
        let mut reviewed_bytes = 0;
        let mut memory = self.service.core.memory().open();
        loop {
            let uses_too_much = memory.evicted();
            let replaced = self.unauthenticated.lock().as_ref().map(Unauthenticated::evicted);
            // Spare a healthy transport: it uses little memory itself, and many clients depend on
            // it.
            let is_expendable = move |origin: &Origin| is_stalled || origin.unauthenticated.lock().is_some();
            let on_step = |transport: &Transport, opened: Option<Vec<Stream>>| {
                while let Some(ended) = tasks.try_join_next() {
                    log_panic(ended);
                }
                // Bytes that have just arrived don't count before the streams have had their turn.
                let buffers = match opened {
                    _ if is_expendable(&self) => transport.bytes(),
                    Some(_) => streams.lock().unread_bytes().saturating_sub(FRESH_BYTES_MAX),
                    None => streams.lock().unread_bytes(),
                };
                memory.set(Usage { buffers, ..Usage::default() }, None, &self.service.limits());
                for stream in opened.into_iter().flatten() {
                    match self.admit(&stream) {
                        Some(admitted) => _ = tasks.spawn(self.clone().serve_stream(stream, admitted)),
                        None => {
                            _ = streams.lock().poll_write(
                                stream.id(),
                                &[IoSlice::new(FULL)],
                                false,
                                Waker::noop(),
                            )
                        }
                    }
                }
                let sent_bytes = transport.sent_bytes();
                self.reactor
                    .counters
                    .sent_bytes
                    .add(sent_bytes - mem::replace(&mut counted_bytes, sent_bytes));
                false
            };
            tokio::select! {
                biased;
                failed = transport.run(on_step) => return failed,
                () = stopped(self.stop.clone()) => return transport.run(|transport, _| transport.is_idle()).await,
                () = wait(replaced) => if self.unauthenticated.lock().is_some() {
                    return Err(evicted());
                },
                reason = uses_too_much => match is_expendable(&self) {
                    true => return Err(io::Error::other(reason)),
                    false => {
                        streams.lock().shed();
                        memory = self.service.core.memory().open();
                    }
                },
                () = sleep_until(review_at) => {
                    review_at = Instant::now() + REVIEW_INTERVAL;
                    is_stalled = mem::replace(&mut reviewed_bytes, counted_bytes) == counted_bytes && transport.is_congested();
                    transport.trim();
                    if Arc::strong_count(&self.logins) == 1 {
                        self.unauthenticated.lock().get_or_insert_with(|| self.service.unauthenticated.enter());
                    }
                }
            }
        }
    }

    fn admit(&self, stream: &Stream) -> Option<(Admitted, StreamAddress)> {
        let ClientInfo { address, local_address, .. } = *self.client;
        let ports = ports_of(self.service.settings.node, &self.service.core.members());
        let own = self.service.stream_addresses.reserve(address, stream.id(), ports);
        Some((admit(&self.service, (own.address, local_address), self.file_descriptor, &self.reactor)?, own))
    }

    async fn serve_stream(
        self: Arc<Origin>,
        stream: Stream,
        (admitted, _address): (Admitted, StreamAddress),
    ) {
        self.reactor.pace_arrival().await;
        let Admitted { place: _place, client, unauthenticated, core } = admitted;
        let mut connection = Connection::new(&self.service, core, &client, unauthenticated);
        let own = connection.multiplexed.insert(Multiplexed { stream: &stream, origin: &self, login: None });
        if connection.unauthenticated.is_none() {
            own.on_login();
        }
        log_end(connection.run(&stream, &stream, self.stop.clone()).await, client.address, &self.service);
    }
}
