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
mod notices;
mod output;
mod refusal;
mod requests;
mod time_slice;

use std::{
    io,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    task::{Wake, Waker},
    time::Duration,
};

use pontoon_connection::{ConnectionMachine, protocol::POSITION_INTERVAL};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    net::TcpStream,
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until},
};

use self::{host::ServerHost, input::Input, notices::Notices, output::Output, time_slice::TimeSlice};
use super::{clients::Registration, service::Service, state::ConnectionState, tls::Stream};
use crate::{
    core::{ClientHandle, InTransit, memory::Share},
    net::{future::wait, unauthenticated::Unauthenticated},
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
    service: &Arc<Service>,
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
                connection.host.output = Output::for_buffered_writer();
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
    machine: ConnectionMachine<ConnectionState>,
    host: ServerHost<'a>,
    /// Set until the client has authenticated, if the server requires that.
    unauthenticated: Option<Unauthenticated>,
    input: Input,
    memory: Share<'a>,
    /// The part of the unsent replies that counts as large replies of the core.
    large_reply_bytes: usize,
    /// Counts the latest replies until `memory` does.
    in_transit: Vec<Arc<InTransit>>,
    notices: Notices,
    time_slice: TimeSlice,
    /// Number of the oldest request in the pipeline, and the time since which it's the oldest.
    oldest: Option<(u32, Instant)>,
    /// Called when a task can continue, or there are pushes. That notifies `woken`.
    waker: Waker,
    woken: Arc<Woken>,
    /// Whether the connection closes without waiting for the client: see [`Connection::eject`].
    is_ejected: bool,
}

#[derive(Default)]
struct Woken(Notify);

impl Wake for Woken {
    fn wake(self: Arc<Woken>) {
        self.0.notify_one();
    }
}

/// While a command waits for data, the connection reads ahead up to this many bytes. So it notices
/// when the client disconnects, and doesn't pop elements that nobody would receive.
const BLOCKED_INPUT_BYTES_MAX: usize = 64 << 10;

/// The event that lets a connection process its next request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    /// The client sends more bytes.
    Bytes,
    /// The core answers, a permit is granted, a task can continue, or the client takes replies.
    Progress,
    /// No event: the connection has more to do, for example after its time slice has ended.
    Turn,
}

impl<'a> Connection<'a> {
    fn new(
        service: &'a Arc<Service>,
        core: ClientHandle,
        client: &Registration,
        unauthenticated: Option<Unauthenticated>,
    ) -> Connection<'a> {
        let state = ConnectionState::new(client.client(), service.clone());
        let woken = Arc::<Woken>::default();
        let waker = Waker::from(woken.clone());
        Connection {
            machine: ConnectionMachine::new(waker.clone()),
            unauthenticated: unauthenticated.filter(|_| !state.is_authenticated()),
            input: Input::new(service.limits(), state.is_authenticated()),
            host: ServerHost {
                service,
                core,
                state,
                output: Output::default(),
                batch: Vec::new(),
                large_write: None,
            },
            memory: service.core.memory().open(),
            large_reply_bytes: 0,
            in_transit: Vec::new(),
            notices: Notices::new(service.core.notices()),
            time_slice: TimeSlice::default(),
            oldest: None,
            waker,
            woken,
            is_ejected: false,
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
        let client = self.host.state.client.clone();
        let mut killed = pin!(client.killed());
        let mut noticed = pin!(self.notices.changed());
        let mut has_left = false;
        loop {
            self.check_notice();
            if self.host.state.users.has_changed().unwrap_or(false) {
                self.on_users_changed();
            }
            if self.machine.is_blocked() && !has_left && self.has_stopped_sending(&mut reader).await? {
                // The client may still read, so it gets the data that an attempt is taking.
                has_left = true;
                self.machine.attempt().inspect(|number| self.host.core.leave(*number));
                self.machine.close();
            }
            let mut next = self.process_requests();
            if self.machine.refusal().is_some() && !self.machine.is_stopping() {
                next = self.refuse_arrived(&mut reader).await?;
            }
            self.dismiss_proxy();
            if self.machine.is_closing()
                && !self.is_ejected
                && !self.machine.is_busy()
                && self.host.output.is_empty()
            {
                return tokio::select! {
                    closed = self.shut_down(reader, writer, stopped) => closed,
                    () = killed => Ok(()),
                };
            }
            if self.time_slice.is_over() {
                self.yield_to_others().await;
            }
            let is_blocked = self.machine.is_blocked();
            if is_blocked && self.input.has_ended && !has_left {
                continue;
            }
            let sends_positions = self.host.state.proxy.is_some() && self.host.state.subscription.is_some();
            let stalled_since = self.stalled_since(next);
            let reads = next == Next::Bytes
                || (stalled_since.is_some() && self.may_read_ahead())
                || (is_blocked && !has_left && self.input.buffer.len() < BLOCKED_INPUT_BYTES_MAX);
            if reads {
                self.input.make_room();
            }
            let push_at = self.push_at();
            let host = &mut self.host;
            tokio::select! {
                biased;
                evicted = self.memory.evicted(), if !self.is_ejected => {
                    self.host.service.statistics.evicted_clients.fetch_add(1, Ordering::Relaxed);
                    self.eject(Some(&evicted.to_string()));
                }
                () = &mut killed, if !self.is_ejected => self.eject(None),
                written = host.output.write(&mut writer), if host.output.needs_socket() => self.on_written(written?)?,
                () = std::future::ready(()), if self.is_ejected && !is_blocked => return Ok(()),
                Some(answers) = host.core.answers.recv(), if self.machine.is_waiting() => {
                    self.on_answers(answers);
                    if is_blocked {
                        // The runtime must first learn whether the client has closed its side.
                        tokio::task::yield_now().await;
                    }
                }
                bytes = reader.read_buf(&mut self.input.buffer), if reads => self.on_read(bytes?),
                permit = wait(host.large_write.as_mut().map(|(.., permit)| permit)) => self.on_permit(permit),
                Ok(()) = host.state.users.changed() => self.on_users_changed(),
                () = wait(stalled_since.map(|since| sleep_until(since + STALL_TIMEOUT))) => {
                    return Err(io::Error::other("the client has taken no replies for a minute"));
                }
                () = wait(self.unauthenticated.as_ref().map(Unauthenticated::evicted)) => return Err(evicted()),
                () = &mut stopped, if !self.machine.is_stopping() => self.on_stop(next, &mut reader).await?,
                () = &mut noticed => {
                    self.check_notice();
                    noticed.set(self.notices.changed());
                }
                () = wait(self.notices.stop_at.map(sleep_until)), if !self.machine.is_stopping() => {
                    self.on_stop(next, &mut reader).await?;
                }
                () = wait(push_at.map(sleep_until)) => self.push_successor(),
                () = self.woken.0.notified(), if self.machine.has_task() || host.state.may_get_pushes() => {}
                () = wait(self.machine.wake_at().map(|at| sleep_until(at.into()))) => {}
                () = wait(sends_positions.then(|| sleep(POSITION_INTERVAL))) => {}
                () = std::future::ready(()), if next == Next::Turn => {}
                never = self.time_slice.pause() => match never {},
            }
        }
    }

    /// The time since which the connection has waited only for the client to read replies.
    fn stalled_since(&mut self, next: Next) -> Option<Instant> {
        self.host.output.stalled_since().filter(|_| next == Next::Progress && !self.machine.is_waiting())
    }

    fn may_read_ahead(&self) -> bool {
        !self.machine.is_closing() && !self.input.has_ended && self.memory.is_ample()
    }

    /// Lets the other connections of this thread run.
    async fn yield_to_others(&mut self) {
        self.time_slice.end();
        self.host.core.reactor.yield_to_others().await;
    }

    /// Handles a read from the socket. 0 bytes mean that the client has closed its side.
    fn on_read(&mut self, bytes: usize) {
        self.host.core.reactor.counters.received_bytes.add(bytes as u64);
        self.input.on_read(bytes);
    }

    fn on_written(&mut self, bytes: usize) -> io::Result<()> {
        self.host.core.reactor.counters.sent_bytes.add(bytes as u64);
        self.host.output.on_written(bytes)
    }
}
