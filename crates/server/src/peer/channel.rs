//! The transport between members, which uses TLS unless both are on the same machine.
//!
//! No CA is needed. Each process generates a self-signed certificate, which isn't verified.
//! Instead, the [handshake](pontoon_wire::handshake) proves that both ends of the TLS session know
//! the cluster secret.

use std::{
    io,
    sync::{Arc, LazyLock},
};

use bytes::BytesMut;
use pontoon_net::tls::{self, is_local, is_offered};
use pontoon_wire::handshake::ChannelBinding;
use rcgen::{CertifiedKey, generate_simple_self_signed};
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, ServerConfig, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::verify_tls13_signature,
    pki_types::{CertificateDer, ServerName, UnixTime},
    version::TLS13,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// Receiving side of a [`Channel`].
pub(super) type ReadHalf = Box<dyn AsyncRead + Send + Unpin>;
/// Sending side of a [`Channel`], for [`write`].
pub(super) type WriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

/// Name in all members' certificates, because TLS requires one.
const NAME: &str = "pontoon-member";

pub(super) enum Channel {
    /// Both members are on this machine.
    Plain(TcpStream),
    Encrypted(Box<TlsStream<TcpStream>>),
}

impl Channel {
    /// Sets up a connection that this server has opened.
    pub(super) async fn open(stream: TcpStream) -> io::Result<Channel> {
        match is_local(stream.peer_addr()?, stream.local_addr()?) {
            true => Ok(Channel::Plain(stream)),
            false => Channel::encrypt(stream).await,
        }
    }

    pub(super) async fn encrypt(stream: TcpStream) -> io::Result<Channel> {
        static CONFIG: LazyLock<Arc<ClientConfig>> = LazyLock::new(client_config);
        let name = ServerName::try_from(NAME).expect("a valid name");
        let stream = TlsConnector::from(CONFIG.clone()).connect(name, stream).await?;
        Ok(Channel::Encrypted(Box::new(stream.into())))
    }

    /// Sets up a connection that the other side has opened.
    pub(super) async fn accept(stream: TcpStream) -> io::Result<Channel> {
        static CONFIG: LazyLock<Arc<ServerConfig>> = LazyLock::new(server_config);
        if is_offered(&stream).await? {
            let stream = TlsAcceptor::from(CONFIG.clone()).accept(stream).await?;
            return Ok(Channel::Encrypted(Box::new(stream.into())));
        }
        match is_local(stream.peer_addr()?, stream.local_addr()?) {
            true => Ok(Channel::Plain(stream)),
            false => Err(io::Error::other("members on other machines must use TLS")),
        }
    }

    /// The TLS channel binding (RFC 9266), or `None` for plaintext. The two ends compute the same
    /// value only if there is no man in the middle.
    pub(super) fn binding(&self) -> Option<ChannelBinding> {
        let Channel::Encrypted(stream) = self else { return None };
        let output = ChannelBinding::default();
        let label = b"EXPORTER-Channel-Binding";
        let binding = match &**stream {
            TlsStream::Client(stream) => stream.get_ref().1.export_keying_material(output, label, None),
            TlsStream::Server(stream) => stream.get_ref().1.export_keying_material(output, label, None),
        };
        Some(binding.expect("the TLS handshake is complete"))
    }

    pub(super) async fn send(&mut self, out: &mut BytesMut) -> io::Result<()> {
        match self {
            Channel::Plain(stream) => write(stream, out).await,
            Channel::Encrypted(stream) => write(stream, out).await,
        }
    }

    /// Reads from the connection. Returns the number of bytes, which is 0 at the end of the
    /// connection.
    pub(super) async fn receive(&mut self, read: &mut BytesMut) -> io::Result<usize> {
        match self {
            Channel::Plain(stream) => stream.read_buf(read).await,
            Channel::Encrypted(stream) => stream.read_buf(read).await,
        }
    }

    pub(super) fn socket(&self) -> &TcpStream {
        match self {
            Channel::Plain(stream) => stream,
            Channel::Encrypted(stream) => stream.get_ref().0,
        }
    }

    pub(super) fn split(self) -> (ReadHalf, WriteHalf) {
        match self {
            Channel::Plain(stream) => {
                let (read, write) = stream.into_split();
                (Box::new(read), Box::new(write))
            }
            Channel::Encrypted(stream) => {
                let (read, write) = tokio::io::split(stream);
                (Box::new(read), Box::new(write))
            }
        }
    }
}

pub(super) async fn write(to: &mut (impl AsyncWrite + Unpin), bytes: &mut BytesMut) -> io::Result<()> {
    to.write_all_buf(bytes).await?;
    // A TLS stream may keep the bytes until it's flushed.
    to.flush().await
}

fn client_config() -> Arc<ClientConfig> {
    let config = ClientConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&TLS13])
        .expect("the provider supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate));
    Arc::new(config.with_no_client_auth())
}

fn server_config() -> Arc<ServerConfig> {
    let CertifiedKey { cert, signing_key } =
        generate_simple_self_signed([NAME.to_string()]).expect("a valid name");
    let key = tls::private_key(signing_key.serialize_pem().as_bytes()).expect("a valid key");
    let config = ServerConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&TLS13])
        .expect("the provider supports TLS 1.3")
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key);
    Arc::new(config.expect("the key belongs to the certificate"))
}

/// Accepts any certificate, because the handshake authenticates the other member.
#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("members use TLS 1.3".to_string()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = tls::provider().signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        tls::provider().signature_verification_algorithms.supported_schemes()
    }
}
