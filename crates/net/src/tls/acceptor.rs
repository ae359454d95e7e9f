//! TLS and mTLS for the client port of a server or a proxy.
//!
//! The client port accepts both TLS and plaintext, and tells them apart by the first byte.
//! Plaintext is allowed only from this machine, and only if client certificates aren't required.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::{Arc, LazyLock},
    thread,
    time::{Duration, SystemTime},
};

use rustls::{
    ServerConfig,
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    runtime::{Builder, Runtime},
    sync::Semaphore,
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use super::{
    CertificateUse, PemFile, TlsError, client_certificates::ClientCertificates, is_local, is_offered,
};
use crate::{Load, Reloaded, tls};

/// Timeout for a handshake, so that an attacker can't hold a connection for longer.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The threads that perform handshakes. Each handshake takes up to a millisecond of CPU time, so a
/// burst would stall the requests and heartbeats of the thread that accepts it.
static HANDSHAKES: LazyLock<Runtime> = LazyLock::new(|| {
    let threads = thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).clamp(1, 8));
    let runtime = Builder::new_multi_thread().worker_threads(threads).thread_name("pontoon-tls").build();
    runtime.expect("a runtime without drivers needs no files")
});

/// Limits the new handshakes that are queued for those threads, so that the ones in progress finish
/// first. The rest of a burst waits here, where its timeout hasn't started.
static QUEUED: Semaphore = Semaphore::const_new(32);

/// Paths of the PEM files for client TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate chain: the server's certificate, then the intermediate certificates.
    pub certificate: PathBuf,
    /// The private key for the server's certificate.
    pub key: PathBuf,
    /// CA certificates for verifying clients (mTLS). With `None`, clients need no certificate.
    pub client_ca: Option<PathBuf>,
}

/// Performs the handshakes of a port, with a certificate that follows its files.
#[derive(Debug)]
pub struct Acceptor {
    current: Reloaded<Loaded>,
    verifies_clients: bool,
    clients: ClientCertificates,
}

#[derive(Clone)]
struct Loaded {
    config: Arc<ServerConfig>,
    expiry: Option<SystemTime>,
    covers_address: bool,
}

/// A client's connection, after the handshake.
#[derive(Debug)]
pub enum Accepted {
    /// A connection without TLS.
    Plain(TcpStream),
    /// A TLS connection, and its client's certificate if the port requires one.
    Tls(Box<TlsStream<TcpStream>>, Option<CertificateUse>),
}

impl Acceptor {
    /// Loads the files. Errors refer to the certificate, the key and the CA by their `flags`. A
    /// warning is logged for a certificate that doesn't cover the `advertised` address.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or invalid, or the key doesn't match the certificate.
    pub fn load(
        files: &TlsFiles,
        flags: [&'static str; 3],
        advertised: Option<String>,
    ) -> Result<Acceptor, TlsError> {
        let certificate = PemFile::new(flags[0], &files.certificate);
        let key = PemFile::new(flags[1], &files.key);
        let client_ca = files.client_ca.as_ref().map(|path| PemFile::new(flags[2], path));
        let paths = [&files.certificate, &files.key].into_iter().chain(&files.client_ca).cloned().collect();
        let load =
            move |occasion| load(occasion, &certificate, &key, client_ca.as_ref(), advertised.as_deref());
        Ok(Acceptor {
            current: Reloaded::follow("TLS certificate", paths, load)?,
            verifies_clients: files.client_ca.is_some(),
            clients: ClientCertificates::default(),
        })
    }

    /// The time at which the certificate expires. After that, clients refuse it.
    pub fn expiry(&self) -> Option<SystemTime> {
        self.current.get().expiry
    }

    /// The earliest expiry among the certificates of current clients, and that client's address.
    pub fn first_client_expiry(&self) -> Option<(SystemTime, IpAddr)> {
        self.clients.first_expiry()
    }

    /// Whether clients accept the certificate when they connect to the advertised address.
    pub fn covers_address(&self) -> bool {
        self.current.get().covers_address
    }

    /// Performs handshakes with the current certificate.
    pub fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(self.current.get().config)
    }

    /// Accepts a client with TLS, or a client on this machine without it.
    ///
    /// # Errors
    ///
    /// Fails with [`io::ErrorKind::Other`] if the handshake fails or the client must use TLS, and
    /// with the socket's error if the client leaves before its first byte.
    pub async fn accept(&self, mut stream: TcpStream, address: SocketAddr) -> io::Result<Accepted> {
        // In a container, the address of a forwarded connection may look like a local one. So if
        // clients need a certificate, local clients need one, too.
        let may_be_plain = !self.verifies_clients && is_local(address, stream.local_addr()?);
        // A client without TLS may connect long before its first request, so there's no time limit
        // if the client may go without TLS.
        let limit = if may_be_plain { Duration::MAX } else { HANDSHAKE_TIMEOUT };
        if in_time(limit, is_offered(&stream)).await? {
            let accepted = self.handshake(stream).await;
            let accepted =
                accepted.map_err(|error| io::Error::other(format!("TLS: {}", tls::explain(error))))?;
            let chain = accepted.get_ref().1.peer_certificates();
            let certificate = chain.and_then(|chain| self.clients.add(address.ip(), chain));
            return Ok(Accepted::Tls(Box::new(accepted), certificate));
        }
        if !may_be_plain {
            // Read the client's bytes first. If the server closed a connection with unread bytes,
            // the system would reset it, and the client might not get the error.
            let _ = stream.read(&mut [0; 16 << 10]).await?;
            stream.write_all(b"-NOAUTH this server needs TLS: enable it in your client\r\n").await?;
            return Err(io::Error::other("the client doesn't use TLS"));
        }
        Ok(Accepted::Plain(stream))
    }

    async fn handshake(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let permit = QUEUED.acquire().await.expect("the semaphore stays open");
        let accept = self.acceptor().accept(stream);
        let work = async move {
            drop(permit);
            accept.await
        };
        // Dropping the set cancels the handshake, and closes its socket.
        let mut task = JoinSet::new();
        task.spawn_on(work, HANDSHAKES.handle());
        in_time(HANDSHAKE_TIMEOUT, async { task.join_next().await.expect("the set has a task")? }).await
    }
}

fn load(
    occasion: Load,
    certificate: &PemFile,
    key: &PemFile,
    client_ca: Option<&PemFile>,
    advertised: Option<&str>,
) -> Result<Loaded, TlsError> {
    let certificates = certificate.read_chain(occasion)?;
    let expiry = tls::expiry(&certificates);
    let covers_address = advertised.is_none_or(|address| tls::covers(&certificates[0], address));
    let config = ServerConfig::builder_with_provider(tls::provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports them");
    let config = match client_ca {
        Some(file) => config.with_client_cert_verifier(file.read(client_verifier)?),
        None => config.with_no_client_auth(),
    };
    let config = config.with_single_cert(certificates, key.read(tls::private_key)?);
    let config = Arc::new(config.map_err(|error| key.error(tls::explain(error)))?);
    if !covers_address {
        tracing::warn!(
            advertised,
            "the TLS certificate doesn't cover this server's advertised address, so clients can't fail \
             over to it: reissue the certificate, or set --advertise-client"
        );
    }
    Ok(Loaded { config, expiry, covers_address })
}

async fn in_time<T>(limit: Duration, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |_| io::Error::other(format!("the handshake took longer than {} s", limit.as_secs()));
    timeout(limit, step).await.map_err(late)?
}

fn client_verifier(ca_certs: &[u8]) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let ca_certs = Arc::new(tls::trust_store(ca_certs)?);
    WebPkiClientVerifier::builder_with_provider(ca_certs, tls::provider())
        .build()
        .map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rcgen::{CertifiedKey, generate_simple_self_signed};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn remote_clients_need_tls() {
        let directory = tempfile::tempdir().expect("a directory");
        let [certificate, key] = ["certificate.pem", "key.pem"].map(|name| directory.path().join(name));
        let CertifiedKey { cert, signing_key } =
            generate_simple_self_signed(["localhost".to_string()]).expect("a valid name");
        fs::write(&certificate, cert.pem()).expect("a writable file");
        fs::write(&key, signing_key.serialize_pem()).expect("a writable file");
        let tls = Acceptor::load(&TlsFiles { certificate, key, client_ca: None }, [""; 3], None)
            .expect("they match");

        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("it is bound");
        for (from, is_accepted) in [("127.0.0.1:1", true), ("[::1]:1", true), ("10.0.0.1:1", false)] {
            let mut client = TcpStream::connect(address).await.expect("the listener is there");
            client.write_all(b"PING\r\n").await.expect("the socket has room");
            let (stream, _) = listener.accept().await.expect("the client has connected");
            let accepted = tls.accept(stream, from.parse().expect("an address")).await;
            assert_eq!(accepted.is_ok(), is_accepted, "{from}");
            if !is_accepted {
                let mut reply = Vec::new();
                client.read_to_end(&mut reply).await.expect("a reply");
                assert!(reply.starts_with(b"-NOAUTH this server needs TLS"), "{}", reply.escape_ascii());
            }
        }
    }
}
