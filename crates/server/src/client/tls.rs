//! TLS and mTLS for client connections.
//!
//! The client port accepts both TLS and plaintext, and tells them apart by the first byte.
//! Plaintext is allowed only from this machine, and only if client certificates aren't required.

use std::{
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use pontoon_wire::tls;
use rustls::{
    ServerConfig,
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::spawn_blocking,
    time::{MissedTickBehavior, interval, timeout},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use crate::{
    net::tls::{is_local, is_offered},
    settings::TlsFiles,
};

const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// Timeout for a handshake, so that an attacker can't hold a connection for longer.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A certificate, private key or CA file can't be read or is invalid.
#[derive(Debug, thiserror::Error)]
#[error("cannot use {flag} {}: {reason}", .file.display())]
pub struct TlsError {
    flag: &'static str,
    file: PathBuf,
    reason: String,
}

/// The certificate in use. [`Tls::follow_files`] loads it again when its files change.
#[derive(Debug)]
pub(crate) struct Tls {
    files: TlsFiles,
    /// The address that this server advertises to clients.
    advertised: String,
    current: Mutex<Loaded>,
}

#[derive(Debug)]
struct Loaded {
    contents: Contents,
    config: Arc<ServerConfig>,
    expiry: Option<SystemTime>,
    covers_address: bool,
}

/// Contents of [`TlsFiles`].
#[derive(Debug, Clone, PartialEq, Eq)]
struct Contents {
    certificate: Vec<u8>,
    key: Vec<u8>,
    client_ca: Option<Vec<u8>>,
}

/// A client's connection, after the handshake.
pub(super) enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Tls {
    pub(crate) fn load(files: TlsFiles, advertised: String) -> Result<Tls, TlsError> {
        let current = Mutex::new(files.load(files.read()?, &advertised)?);
        Ok(Tls { files, advertised, current })
    }

    /// The time at which the certificate expires. After that, clients refuse it.
    pub(crate) fn expiry(&self) -> Option<SystemTime> {
        self.current.lock().expiry
    }

    /// Whether clients accept the certificate when they connect to the advertised address.
    pub(crate) fn covers_address(&self) -> bool {
        self.current.lock().covers_address
    }

    /// Performs handshakes with the current certificate.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(self.current.lock().config.clone())
    }

    /// Accepts a client with TLS, or a client on this machine without it.
    pub(super) async fn accept(&self, mut stream: TcpStream, address: SocketAddr) -> io::Result<Stream> {
        // In a container, the address of a forwarded connection may look like a local one. So if
        // clients need a certificate, local clients need one, too.
        let may_be_plain = self.files.client_ca.is_none() && is_local(address, stream.local_addr()?);
        // A client without TLS may connect long before its first request, so there's no time limit
        // if the client may go without TLS.
        let limit = if may_be_plain { Duration::MAX } else { HANDSHAKE_TIMEOUT };
        if in_time(limit, is_offered(&stream)).await? {
            let accepted = in_time(HANDSHAKE_TIMEOUT, self.acceptor().accept(stream)).await;
            let accepted = accepted.map_err(|error| io::Error::other(format!("TLS: {error}")))?;
            return Ok(Stream::Tls(Box::new(accepted)));
        }
        if !may_be_plain {
            // Read the client's bytes first. If the server closed a connection with unread bytes,
            // the system would reset it, and the client might not get the error.
            let _ = stream.read(&mut [0; 16 << 10]).await?;
            stream.write_all(b"-NOAUTH this server needs TLS: enable it in your client\r\n").await?;
            return Err(io::Error::other("the client doesn't use TLS"));
        }
        Ok(Stream::Plain(stream))
    }

    /// Loads the files again when they change. If they're invalid, the previous certificate stays.
    pub(crate) async fn follow_files(self: Arc<Tls>) {
        let mut ticks = interval(RELOAD_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let tls = self.clone();
            // The network threads must not wait for a disk.
            match spawn_blocking(move || tls.reload()).await {
                Ok(Ok(true)) => tracing::info!("reloaded the TLS certificate"),
                Ok(Ok(false)) | Err(_) => {}
                Ok(Err(error)) => {
                    tracing::warn!(%error, "reloading TLS failed; keeping the previous certificate")
                }
            }
        }
    }

    /// Loads the files if they have changed, and returns whether they have.
    fn reload(&self) -> Result<bool, TlsError> {
        let contents = self.files.read()?;
        if self.current.lock().contents == contents {
            return Ok(false);
        }
        let loaded = self.files.load(contents, &self.advertised)?;
        *self.current.lock() = loaded;
        Ok(true)
    }
}

impl TlsFiles {
    fn read(&self) -> Result<Contents, TlsError> {
        let read = |flag, file: &PathBuf| {
            fs::read(file).map_err(|error| TlsError::new(flag, file, error.to_string()))
        };
        Ok(Contents {
            certificate: read(CERTIFICATE, &self.certificate)?,
            key: read(KEY, &self.key)?,
            client_ca: self.client_ca.as_ref().map(|file| read(CLIENT_CA, file)).transpose()?,
        })
    }

    fn load(&self, contents: Contents, advertised: &str) -> Result<Loaded, TlsError> {
        let certificates = tls::certificates(&contents.certificate)
            .map_err(|reason| TlsError::new(CERTIFICATE, &self.certificate, reason))?;
        let expiry = tls::expiry(&certificates);
        let covers_address = tls::covers(&certificates[0], advertised);
        let key = |reason| TlsError::new(KEY, &self.key, reason);
        let private_key = tls::private_key(&contents.key).map_err(key)?;
        let config = ServerConfig::builder_with_provider(tls::provider())
            .with_safe_default_protocol_versions()
            .expect("the provider supports them");
        let config = match (&self.client_ca, &contents.client_ca) {
            (Some(file), Some(pem)) => {
                let verifier = client_verifier(pem);
                let verifier = verifier.map_err(|reason| TlsError::new(CLIENT_CA, file, reason))?;
                config.with_client_cert_verifier(verifier)
            }
            _ => config.with_no_client_auth(),
        };
        let config = config.with_single_cert(certificates, private_key);
        let config = Arc::new(config.map_err(|error| key(error.to_string()))?);
        if !covers_address {
            tracing::warn!(
                advertised,
                "the TLS certificate doesn't cover this server's advertised address, so clients can't fail \
                 over to it: reissue the certificate, or set --advertise-client"
            );
        }
        Ok(Loaded { contents, config, expiry, covers_address })
    }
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

const CERTIFICATE: &str = "--tls-cert-file";
const KEY: &str = "--tls-key-file";
const CLIENT_CA: &str = "--tls-ca-cert-file";

impl TlsError {
    fn new(flag: &'static str, file: &Path, reason: String) -> TlsError {
        TlsError { flag, file: file.to_path_buf(), reason }
    }
}

#[cfg(test)]
mod tests {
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
        let tls = Tls::load(TlsFiles { certificate, key, client_ca: None }, "localhost:7001".into())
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
