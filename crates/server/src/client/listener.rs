//! The client port: accepts connections and enforces the connection limit.

mod port;

use std::{
    net::{SocketAddr, ToSocketAddrs},
    os::fd::AsRawFd,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use pontoon_net::tls::{Acceptor, TlsError, is_local};
use pontoon_net::unauthenticated::{ACCEPTS_PER_YIELD, Unauthenticated};
use tokio::{
    net::TcpStream,
    sync::watch,
    task::{JoinError, JoinSet},
    time::{sleep_until, timeout},
};

use self::port::Port;
use super::{
    clients::Registration,
    command::{new_reporter, report_subscriptions, withdraw_subscriptions},
    connection,
    service::Service,
};
use crate::{
    Settings,
    core::{ClientHandle, reactor::Reactor},
    net::future::wait,
};

const TLS_FLAGS: [&str; 3] = ["--tls-cert-file", "--tls-key-file", "--tls-ca-cert-file"];

/// Pause after a failed accept: the process is probably out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long a stopping server counts the subscribers whose connections are still open. Idle
/// connections are closed within a second, but a client that doesn't read can stay longer.
const COUNTING_TIMEOUT: Duration = Duration::from_millis(1_250);

/// The server can't listen for clients.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another process is listening on the address.
    #[error("{listen} is in use by another program: stop it, or choose another --listen address")]
    Taken {
        /// The configured address, `host:port`.
        listen: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The address is malformed, can't be resolved, or doesn't belong to this machine.
    #[error("--listen {listen} is not an address of this machine (host:port): {source}")]
    NotAnAddress {
        /// The configured address, `host:port`.
        listen: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// Any other error, such as a port that needs privileges.
    #[error("cannot listen on {listen}: {source}; choose another --listen address")]
    Refused {
        /// The configured address, `host:port`.
        listen: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The TLS files can't be loaded.
    #[error("{0}")]
    Tls(#[from] TlsError),
}

/// A bound port. The kernel queues connections until [`Listener::serve`] accepts them.
#[derive(Debug)]
pub struct Listener {
    port: Port,
    pub(super) tls: Option<Arc<Acceptor>>,
}

impl Listener {
    /// Binds [`Settings::listen`], and loads the server's certificate.
    ///
    /// # Errors
    ///
    /// Returns an error if the address is invalid or in use, or the files for TLS can't be used.
    #[allow(clippy::unused_async, reason = "a runtime is needed to register the socket")]
    pub async fn bind(settings: &Settings) -> Result<Listener, BindError> {
        let listen = settings.listen.clone();
        let addresses: Vec<SocketAddr> = match listen.to_socket_addrs() {
            Ok(addresses) => addresses.collect(),
            Err(source) => return Err(BindError::NotAnAddress { listen, source }),
        };
        let mut failure = std::io::Error::other("the host name resolves to no address");
        for address in addresses {
            match Port::open(address) {
                Ok(port) => {
                    let advertised = settings.client_address(port.address);
                    let load = |files| Acceptor::load(files, TLS_FLAGS, Some(advertised));
                    let tls = settings.tls.as_ref().map(load).transpose()?;
                    return Ok(Listener { port, tls: tls.map(Arc::new) });
                }
                Err(error) => failure = error,
            }
        }
        Err(match failure.kind() {
            std::io::ErrorKind::AddrInUse => BindError::Taken { listen, source: failure },
            std::io::ErrorKind::AddrNotAvailable => BindError::NotAnAddress { listen, source: failure },
            _ => BindError::Refused { listen, source: failure },
        })
    }

    /// The bound address, which includes the actual port if port 0 was requested.
    pub fn address(&self) -> SocketAddr {
        self.port.address
    }

    /// Serves clients until `stop` turns true or its sender is dropped. Then it refuses new
    /// requests, answers those in flight, withdraws its subscribers, and returns when all
    /// connections are closed. Dropping the future closes all connections immediately.
    pub async fn serve(self, service: Arc<Service>, mut stop: watch::Receiver<bool>) {
        let mut connections =
            Connections { service: service.clone(), stop: stop.clone(), tasks: JoinSet::new() };
        let mut accepted = 0;
        // An error means that the sender was dropped, which is a stop as well.
        let mut stopped = pin!(async move { drop(stop.wait_for(|stop| *stop).await) });
        let mut measuring = pin!(service.statistics.measure_rate(&service.core));
        let mut supervising = pin!(service.core.memory().supervise());
        let mut answering = pin!(service.answer_members());
        let mut reporter = new_reporter(&service);
        let mut reporting = Box::pin(report_subscriptions(&service, &mut reporter));
        let mut port = self.port;
        let mut notices = service.core.notices();
        loop {
            tokio::select! {
                Ok(()) = notices.changed() => port.set_out_of_service(notices.borrow().outage.is_some()),
                () = wait(port.switch_at.map(sleep_until)) => {
                    if let Err(error) = port.switch(|stream, address| connections.serve(stream, address)) {
                        connections.log_failed_accept(&error);
                    }
                }
                connection = port.accept() => match connection {
                    Ok((stream, address)) => {
                        connections.serve(stream, address);
                        accepted += 1;
                        if accepted % ACCEPTS_PER_YIELD == 0 {
                            tokio::task::yield_now().await;
                        }
                    }
                    Err(error) => {
                        connections.log_failed_accept(&error);
                        tokio::time::sleep(ACCEPT_PAUSE).await;
                    }
                },
                Some(ended) = connections.tasks.join_next() => log_panic(ended),
                () = &mut answering => {}
                () = &mut reporting => {}
                () = &mut supervising => {}
                () = &mut measuring => {}
                () = &mut stopped => break,
            }
        }
        port.close(|stream, address| connections.serve(stream, address));
        // Connections close one by one, and a proxy renews each subscription elsewhere at once.
        tokio::select! {
            () = reporting => {}
            _ = timeout(COUNTING_TIMEOUT, connections.closed()) => {}
        }
        withdraw_subscriptions(&service, reporter).await;
        connections.closed().await;
    }
}

struct Connections {
    service: Arc<Service>,
    stop: watch::Receiver<bool>,
    tasks: JoinSet<()>,
}

impl Connections {
    /// Starts the task of a connection, or refuses the connection.
    fn serve(&mut self, stream: TcpStream, address: SocketAddr) {
        let local_address = stream.local_addr().unwrap_or(address);
        let assignment = self.service.connections.assign();
        let reactor = self.service.core.reactors()[assignment.thread].clone();
        let Some(admitted) = admit(&self.service, (address, local_address), stream.as_raw_fd(), &reactor)
        else {
            // A client that uses TLS can't read this, and a handshake would cost too much.
            if self.service.tls.is_none() {
                // The buffer of a new socket has room for this. If the write fails anyway, the
                // client just sees a closed connection.
                let _ = stream.try_write(FULL);
            }
            return;
        };
        // A connection works without these options, too.
        let _ = pontoon_net::set_client_options(&stream);
        let service = self.service.clone();
        let stop = self.stop.clone();
        let serve = async move {
            // Moves the socket from the runtime that accepted it to the runtime of this thread.
            match stream.into_std().and_then(TcpStream::from_std) {
                Ok(stream) => connection::serve(stream, admitted, assignment, &service, stop).await,
                Err(error) => tracing::warn!(%address, %error, "cannot serve a client connection"),
            }
        };
        while let Some(ended) = self.tasks.try_join_next() {
            log_panic(ended);
        }
        self.tasks.spawn_on(serve, reactor.runtime());
    }

    /// Waits until all connections are closed.
    async fn closed(&mut self) {
        while let Some(ended) = self.tasks.join_next().await {
            log_panic(ended);
        }
    }

    fn log_failed_accept(&self, error: &std::io::Error) {
        if self.service.log_throttle.allows(&error.to_string()) {
            tracing::warn!(%error, "cannot accept a client connection");
        }
    }
}

/// A connection or stream that was admitted under the connection limit.
pub(crate) struct Admitted {
    pub(super) place: Arc<()>,
    pub(super) client: Registration,
    pub(super) unauthenticated: Option<Unauthenticated>,
    pub(super) core: ClientHandle,
}

/// Registers a new client on a thread, unless authenticated clients fill the connection limit.
pub(super) fn admit(
    service: &Service,
    (address, local_address): (SocketAddr, SocketAddr),
    file_descriptor: i32,
    thread: &Arc<Reactor>,
) -> Option<Admitted> {
    let connections_max = connections_max(service.settings.connections_max, is_local(address, local_address));
    let places = service.places.lock();
    if !service.unauthenticated.make_room(Arc::strong_count(&places) - 1, connections_max) {
        service.core.metrics().refused.add(1);
        return None;
    }
    service.core.metrics().accepted.add(1);
    let core = service.core.connect_on(thread);
    // With TLS, a client may have to prove its identity by a certificate.
    let must_authenticate = service.tls.is_some() || !service.users().default_user().is_open();
    let id = service.settings.node.0 << NODE_SHIFT | u64::from(core.id());
    Some(Admitted {
        place: places.clone(),
        client: service.clients.add(id, address, local_address, file_descriptor),
        unauthenticated: must_authenticate.then(|| service.unauthenticated.enter()),
        core,
    })
}

/// The reply to a client that isn't admitted.
pub(super) const FULL: &[u8] = b"-ERR max number of clients reached\r\n";

/// Position of the lowest bit of the server's id in a client id. The server's id makes client ids
/// unique in the cluster. JavaScript represents integers exactly up to 53 bits, which leaves 13
/// bits for the server's id.
const NODE_SHIFT: u32 = pontoon_connection::protocol::CLIENT_NUMBER_BITS;

/// The limit that applies to a new connection. One percent of the connections is reserved for
/// programs on this machine, such as `pontoon status`.
pub(super) fn connections_max(connections_max: usize, is_local: bool) -> usize {
    if is_local { connections_max } else { connections_max - connections_max / 100 }
}

pub(super) fn log_panic(ended: Result<(), JoinError>) {
    // A network thread cancels its tasks when it stops.
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a client connection task panicked");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_connections_are_reserved_for_local_clients() {
        let own: SocketAddr = "10.0.0.2:7001".parse().expect("an address");
        let limit =
            |address: &str| connections_max(1000, is_local(address.parse().expect("an address"), own));
        let local = ["127.0.0.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "10.0.0.2:1"];
        assert_eq!(local.map(limit), [1000; 4]);
        assert_eq!(["10.0.0.1:1", "[fd00::1]:1"].map(limit), [990; 2]);
    }
}
