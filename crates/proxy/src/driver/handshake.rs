//! Sets up an accepted connection, with TLS if the port has a certificate.

use std::{io, net::SocketAddr, rc::Rc, time::Duration};

use pontoon_clerk::transport::{Reader, Writer};
use pontoon_net::tls::{Accepted, CertificateUse};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpStream, UnixStream},
    task::JoinSet,
    time::{sleep, timeout},
};
use tracing::warn;

use super::{Proxy, client::linger};
use crate::Admission;

/// How long a draining proxy still waits for a handshake.
const DRAIN_GRACE: Duration = Duration::from_secs(1);

/// Limits on the handshakes that only serve to tell a client that the proxy is full. Further
/// clients are disconnected without an error.
const REFUSALS_MAX: usize = 16;
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(3);

/// A connection from which nothing has been read yet.
pub(super) enum Incoming {
    /// The socket and the client's address, which the socket forgets if the client resets it.
    Tcp(TcpStream, SocketAddr),
    Unix(UnixStream),
}

type Opened = (Reader, Writer, Option<CertificateUse>);

impl Incoming {
    /// Returns the client's address, or `None` if it uses a Unix socket.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        match self {
            Incoming::Tcp(_, address) => Some(*address),
            Incoming::Unix(_) => None,
        }
    }

    /// Returns when the client may be served. This machine's other addresses don't count as local,
    /// because a container's port forwarder may connect from them.
    pub(super) fn admission(&self, proxy: &Proxy) -> Admission {
        match self.address() {
            Some(address) if !address.ip().to_canonical().is_loopback() => proxy.settings.remote_admission,
            _ => Admission::Always,
        }
    }

    /// Returns `None` if the client leaves or fails its handshake, or the proxy stops first.
    pub(super) async fn open(self, proxy: &Proxy) -> Option<Opened> {
        let stream = match self {
            Incoming::Tcp(stream, _) => stream,
            Incoming::Unix(stream) => {
                let (reader, writer) = stream.into_split();
                return Some((Box::new(reader), Box::new(writer), None));
            }
        };
        // An error means that the client is gone, which the first read shows.
        drop(pontoon_net::set_client_options(&stream));
        Some(match Box::pin(handshake(stream, proxy)).await? {
            Accepted::Plain(stream) => {
                let (reader, writer) = stream.into_split();
                (Box::new(reader), Box::new(writer), None)
            }
            Accepted::Tls(stream, certificate) => {
                let (reader, writer) = tokio::io::split(stream);
                (Box::new(reader), Box::new(writer), certificate)
            }
        })
    }

    /// Turns a client away because the proxy is full. With TLS, that takes a task in `refusals`.
    pub(super) async fn refuse(self, proxy: &Rc<Proxy>, refusals: &mut JoinSet<()>) {
        proxy.on_full();
        while refusals.try_join_next().is_some() {}
        if proxy.settings.tls.is_none() {
            // A new socket has room for a line, so this doesn't wait for the client.
            self.send_refusal(proxy).await;
        } else if refusals.len() < REFUSALS_MAX {
            let proxy = proxy.clone();
            let refuse = async move {
                if let Some((reader, writer)) = self.send_refusal(&proxy).await {
                    linger(reader, writer).await;
                }
            };
            refusals.spawn_local(async { timeout(REFUSAL_TIMEOUT, refuse).await.unwrap_or_default() });
        }
    }

    async fn send_refusal(self, proxy: &Proxy) -> Option<(Reader, Writer)> {
        let (reader, mut writer, _) = self.open(proxy).await?;
        writer.write_all(b"-ERR max number of clients reached\r\n").await.ok()?;
        Some((reader, writer))
    }
}

async fn handshake(stream: TcpStream, proxy: &Proxy) -> Option<Accepted> {
    let Some(tls) = &proxy.settings.tls else { return Some(Accepted::Plain(stream)) };
    let address = stream.peer_addr().ok()?;
    let drained = async {
        if proxy.drains_from.get().is_none() {
            proxy.draining.notified().await;
        }
        sleep(DRAIN_GRACE).await;
    };
    let accepted = tokio::select! {
        accepted = tls.accept(stream, address) => accepted,
        () = drained => return None,
    };
    if let Err(error) = &accepted
        && error.kind() == io::ErrorKind::Other
        && proxy.refusal_log.allows("handshake")
    {
        warn!(%address, %error, "refused a client");
    }
    accepted.ok()
}
