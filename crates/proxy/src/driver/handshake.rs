//! Sets up an accepted connection, with TLS if the port has a certificate.

use std::{io, time::Duration};

use pontoon_clerk::transport::{Reader, Writer};
use pontoon_net::tls::{Accepted, CertificateUse};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpStream, UnixStream},
    time::sleep,
};
use tracing::warn;

use super::Proxy;

/// How long a draining proxy still waits for a handshake.
const DRAIN_GRACE: Duration = Duration::from_secs(1);

/// Minimum time between two log lines about failed handshakes, which anyone can cause.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A connection from which nothing has been read yet.
pub(super) enum Incoming {
    Tcp(TcpStream),
    Unix(UnixStream),
}

type Opened = (Reader, Writer, Option<CertificateUse>);

impl Incoming {
    /// Returns `None` if the client leaves or fails its handshake, or the proxy stops first.
    pub(super) async fn open(self, proxy: &Proxy) -> Option<Opened> {
        let stream = match self {
            Incoming::Tcp(stream) => stream,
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

    /// Turns a client away because the proxy is full.
    pub(super) async fn refuse(self, proxy: &Proxy) {
        proxy.router.borrow_mut().counts.refused_clients += 1;
        // A client that uses TLS can't read the error, and a handshake would cost too much.
        if proxy.settings.tls.is_none()
            && let Some((_reader, mut writer, _)) = self.open(proxy).await
        {
            // A new socket has room for a line. An error means that the client is gone.
            drop(writer.write_all(b"-ERR max number of clients reached\r\n").await);
        }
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
    let now = proxy.start.elapsed();
    if let Err(error) = &accepted
        && error.kind() == io::ErrorKind::Other
        && now >= proxy.next_handshake_log.get()
    {
        proxy.next_handshake_log.set(now + LOG_INTERVAL);
        warn!(%address, %error, "refused a client");
    }
    accepted.ok()
}
