//! TLS on the client port.

use std::{fs, time::Duration};

use pontoon_net::tls;
use pontoon_server::{
    Settings, TlsFiles,
    client::{BindError, Listener},
};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::client_support::{Server, frame, pass, settings};

#[tokio::test]
async fn clients_may_use_tls_on_the_same_port() {
    let (authority, directory) = (Authority::new(), TempDir::new().expect("a directory"));
    let server = start(authority.files(&directory)).await;
    server.run_machine();
    // The reply is much longer than a TLS record and the socket's buffer.
    let value = "x".repeat(8 << 20);
    let mut encrypted = authority.connect(&server, None).await.expect("the certificate is valid");
    expect(&mut encrypted, &["SET", "k", &value], "+OK\r\n").await;
    expect(&mut encrypted, &["GET", "k"], &format!("${}\r\n{value}\r\n", value.len())).await;
    server.connect().await.ask(&["STRLEN", "k"], &format!(":{}\r\n", value.len())).await;
}

#[tokio::test]
async fn a_changed_certificate_needs_no_restart() {
    let (authority, directory) = (Authority::new(), TempDir::new().expect("a directory"));
    let server = start(authority.files(&directory)).await;
    let mut old = authority.connect(&server, None).await.expect("the certificate is valid");
    let first = certificate_of(&old);
    authority.files(&directory);
    loop {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let new = authority.connect(&server, None).await.expect("one of both certificates is in use");
        if certificate_of(&new) != first {
            break;
        }
    }
    expect(&mut old, &["PING"], "+PONG\r\n").await;
}

#[tokio::test]
async fn client_certificates_can_be_required() {
    let (authority, directory) = (Authority::new(), TempDir::new().expect("a directory"));
    let file = directory.path().join("authority.pem");
    fs::write(&file, &authority.pem).expect("a writable file");
    let server = start(TlsFiles { client_ca: Some(file), ..authority.files(&directory) }).await;
    let mut known = authority.connect(&server, Some(&authority)).await.expect("the certificate is valid");
    expect(&mut known, &["PING"], "+PONG\r\n").await;
    for certificate in [None, Some(&Authority::new())] {
        // In TLS 1.3, the client learns of the refusal when it reads.
        if let Ok(mut refused) = authority.connect(&server, certificate).await {
            let _ = refused.write_all(&frame(&["PING"])).await;
            refused.read_u8().await.expect_err("the server needs another certificate");
        }
    }
    let mut plain = server.connect().await;
    plain.ask(&["GET", "k"], "-NOAUTH this server needs TLS: enable it in your client\r\n").await;
    plain.expect_closed().await;
}

#[tokio::test]
async fn unfinished_handshakes_do_not_lock_clients_out() {
    let (authority, directory) = (Authority::new(), TempDir::new().expect("a directory"));
    let settings = Settings { tls: Some(authority.files(&directory)), connections_max: 2, ..settings() };
    let server = Server::with(settings, 16).await;
    let [mut oldest, mut half] = [server.connect().await, server.connect().await];
    half.send([22]).await;
    let mut known = authority.connect(&server, None).await.expect("there is room");
    expect(&mut known, &["PING"], "+PONG\r\n").await;
    oldest.expect_closed().await;

    pass(Duration::from_secs(10)).await;
    half.expect_closed().await;
    expect(&mut known, &["PING"], "+PONG\r\n").await;
}

/// An error in plain text would look like a broken handshake.
#[tokio::test]
async fn a_full_server_with_tls_closes_connections_silently() {
    let (authority, directory) = (Authority::new(), TempDir::new().expect("a directory"));
    let settings = Settings { tls: Some(authority.files(&directory)), connections_max: 1, ..settings() };
    let server = Server::with(settings, 16).await;
    let mut known = authority.connect(&server, None).await.expect("there is room");
    expect(&mut known, &["PING"], "+PONG\r\n").await;
    server.connect().await.expect_closed().await;
}

#[tokio::test]
async fn an_unusable_certificate_is_reported_at_startup() {
    let (authority, directory) = (Authority::new(), TempDir::new().expect("a directory"));
    let files = authority.files(&directory);
    fs::write(&files.certificate, "text").expect("a writable file");
    let mut settings = settings();
    settings.tls = Some(files.clone());
    let error = Listener::bind(&settings).await.expect_err("there is no certificate");
    assert!(matches!(error, BindError::Tls(_)), "{error:?}");
    let file = files.certificate.display();
    assert_eq!(error.to_string(), format!("cannot use --tls-cert-file {file}: no PEM certificate found"));
}

async fn start(files: TlsFiles) -> Server {
    Server::with(Settings { tls: Some(files), ..settings() }, 1024).await
}

async fn expect(client: &mut TlsStream<TcpStream>, request: &[&str], reply: &str) {
    client.write_all(&frame(request)).await.expect("the server reads");
    client.flush().await.expect("the server reads");
    let mut got = vec![0; reply.len()];
    client.read_exact(&mut got).await.expect("a reply");
    assert!(got == reply.as_bytes(), "{}", got[..got.len().min(100)].escape_ascii());
}

fn certificate_of(client: &TlsStream<TcpStream>) -> Vec<u8> {
    let certificates = client.get_ref().1.peer_certificates().expect("the server has one");
    certificates[0].to_vec()
}

/// A certificate authority that servers and clients trust.
struct Authority {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Authority {
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("randomness");
        let pem = parameters.self_signed(&key).expect("valid parameters").pem();
        Authority { pem, issuer: Issuer::new(parameters, key) }
    }

    /// A new certificate for `localhost`, and its key.
    fn issue(&self) -> (String, String) {
        let key = KeyPair::generate().expect("randomness");
        let parameters = CertificateParams::new(["localhost".to_string()]).expect("a valid name");
        let certificate = parameters.signed_by(&key, &self.issuer).expect("valid parameters");
        (certificate.pem(), key.serialize_pem())
    }

    /// Writes a new certificate to this directory.
    fn files(&self, directory: &TempDir) -> TlsFiles {
        let [certificate, key] = ["certificate.pem", "key.pem"].map(|name| directory.path().join(name));
        let issued = self.issue();
        fs::write(&certificate, issued.0).expect("a writable file");
        fs::write(&key, issued.1).expect("a writable file");
        TlsFiles { certificate, key, client_ca: None }
    }

    /// Connects a client that trusts this authority, with a certificate that `issuer` has signed.
    async fn connect(
        &self,
        server: &Server,
        issuer: Option<&Authority>,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let authorities = tls::trust_store(self.pem.as_bytes()).expect("a certificate");
        let own = issuer.map(Authority::issue).map(|(certificate, key)| {
            let certificates = tls::certificates(certificate.as_bytes()).expect("a certificate");
            (certificates, tls::private_key(key.as_bytes()).expect("a key"))
        });
        let config = tls::client_config(authorities, own).expect("they belong together");
        let stream = TcpStream::connect(server.address).await.expect("the server accepts");
        let name = tls::server_name("localhost:7001").expect("a valid name");
        TlsConnector::from(config).connect(name, stream).await
    }
}
