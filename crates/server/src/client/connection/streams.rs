//! A proxy's transport: a connection whose streams are clients of their own.
//!
//! A stream inherits nothing from its transport but TLS. It logs in, counts toward the limits, and
//! appears in `CLIENT LIST` like any other connection.

use std::{
    io::{self, IoSlice},
    net::{IpAddr, SocketAddr, SocketAddrV6},
    sync::Arc,
    task::Waker,
};

use parking_lot::Mutex;
use pontoon_net::{Stream, Streams, Transport, multiplexer::Side, unauthenticated::Unauthenticated};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::watch,
    task::JoinSet,
};

use super::{Connection, evicted, log_end, signals::stopped};
use crate::{
    client::{
        clients::ClientInfo,
        listener::{Admitted, FULL, admit, log_panic},
        service::Service,
    },
    core::{memory::Usage, reactor::Reactor},
    net::future::wait,
};

pub(super) type Socket = (Box<dyn AsyncRead + Send + Unpin>, Box<dyn AsyncWrite + Send + Unpin>);

/// What the streams of a transport have in common.
pub(super) struct Origin {
    service: Arc<Service>,
    /// The connection that has become the transport. It's no longer in the list of clients.
    client: Arc<ClientInfo>,
    /// The thread of the transport and of all its streams.
    reactor: Arc<Reactor>,
    /// Set until one of the streams has authenticated.
    unauthenticated: Mutex<Option<Unauthenticated>>,
    stop: watch::Receiver<bool>,
}

impl Origin {
    pub(super) fn of(mut connection: Connection<'_>, stop: watch::Receiver<bool>) -> Arc<Origin> {
        Arc::new(Origin {
            service: connection.host.state.service.clone(),
            client: connection.host.state.client.clone(),
            reactor: connection.host.core.reactor.clone(),
            unauthenticated: Mutex::new(connection.unauthenticated.take()),
            stop,
        })
    }

    pub(super) fn on_login(&self) {
        self.unauthenticated.lock().take();
    }

    /// Serves streams until the proxy leaves, or the last one has ended after the server's stop.
    pub(super) async fn serve(self: Arc<Origin>, (reader, writer): Socket) -> io::Result<()> {
        let (streams, mut tasks) = (Streams::new(Side::Server), JoinSet::new());
        let mut transport = Transport::new(streams.clone(), reader, writer);
        loop {
            let mut memory = self.service.core.memory().open();
            let uses_too_much = memory.evicted();
            let replaced = self.unauthenticated.lock().as_ref().map(Unauthenticated::evicted);
            let on_step = |transport: &Transport, opened: Option<Vec<Stream>>| {
                while let Some(ended) = tasks.try_join_next() {
                    log_panic(ended);
                }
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
                memory.set(
                    Usage { buffers: transport.bytes(), ..Usage::default() },
                    None,
                    &self.service.limits(),
                );
                false
            };
            tokio::select! {
                biased;
                failed = transport.run(on_step) => return failed,
                () = stopped(self.stop.clone()) => return transport.run(|transport, _| transport.is_idle()).await,
                () = wait(replaced) => if self.unauthenticated.lock().is_some() {
                    return Err(evicted());
                },
                reason = uses_too_much => {
                    // The transport itself ends only if no stream is to blame.
                    let before = transport.bytes();
                    streams.lock().shed();
                    if transport.bytes() == before {
                        return Err(io::Error::other(reason));
                    }
                }
            }
        }
    }

    fn admit(&self, stream: &Stream) -> Option<Admitted> {
        let ClientInfo { address, local_address, file_descriptor, .. } = *self.client;
        admit(
            &self.service,
            (address_of(stream, address), local_address),
            file_descriptor,
            Some(&self.reactor),
        )
    }

    async fn serve_stream(self: Arc<Origin>, stream: Stream, admitted: Admitted) {
        let Admitted { place: _place, client, unauthenticated, core } = admitted;
        let mut connection = Connection::new(&self.service, core, &client, unauthenticated);
        connection.stream = Some((&stream, &self));
        if connection.unauthenticated.is_none() {
            self.on_login();
        }
        log_end(connection.run(&stream, &stream, self.stop.clone()).await, client.address, &self.service);
    }
}

/// Gives a stream an address of its own, so that `CLIENT KILL ADDR` spares its neighbors: that of
/// the transport, with the stream's id as an IPv6 zone, such as `[::ffff:10.0.0.5%17]:41822`.
fn address_of(stream: &Stream, transport: SocketAddr) -> SocketAddr {
    let ip = match transport.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    SocketAddrV6::new(ip, transport.port(), 0, stream.id() as u32).into()
}
