//! TLS settings for clients and servers.

mod acceptor;
mod causes;
mod client_certificates;
mod detection;
mod pem;

use std::{
    fmt::Display,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use pontoon_resp::Address;
use rustls::{
    ClientConfig, RootCertStore,
    client::verify_server_name,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName},
    server::ParsedCertificate,
};
use yasna::{ASN1Result, BERReader, parse_der, tags::TAG_UTCTIME};

pub use self::{
    acceptor::{Accepted, Acceptor, TlsFiles},
    causes::{cause, explain},
    client_certificates::CertificateUse,
    detection::{is_local, is_offered},
    pem::{certificates, private_key},
};
use crate::{Load, Reloaded, input};

/// A certificate, private key or CA file can't be read or is invalid.
#[derive(Debug, thiserror::Error)]
#[error("cannot use {} {}: {reason}", .file.flag, .file.shown_path().display())]
pub struct TlsError {
    file: PemFile,
    reason: String,
}

/// The path of a PEM file, and the flag by which errors refer to it.
#[derive(Debug, Clone)]
pub struct PemFile {
    flag: &'static str,
    path: PathBuf,
}

impl PemFile {
    /// Describes the file that `flag`, such as `--tls-cert-file`, has named.
    pub fn new(flag: &'static str, path: &Path) -> PemFile {
        PemFile { flag, path: path.to_owned() }
    }

    fn read<T>(&self, parse: impl Fn(&[u8]) -> Result<T, String>) -> Result<T, TlsError> {
        let pem = input::read_file(&self.path).map_err(|error| self.error(error))?;
        parse(&pem).map_err(|reason| self.error(reason))
    }

    /// Reads this process's own certificate chain. One that every peer would refuse doesn't replace
    /// the previous one. It doesn't prevent a start, because a server can still replicate with it.
    fn read_chain(&self, occasion: Load) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let chain = self.read(certificates)?;
        // Otherwise, the error would appear when the key is compared with it, and blame the key.
        ParsedCertificate::try_from(&chain[0]).map_err(|error| self.error(explain(error)))?;
        let now = SystemTime::now();
        match (occasion, validity(&chain[0])) {
            (Load::Replacement, Some(valid)) if now < valid.start => Err(self.error("it isn't valid yet")),
            (Load::Replacement, Some(valid)) if valid.end < now => Err(self.error("it has expired")),
            _ => Ok(chain),
        }
    }

    fn shown_path(&self) -> PathBuf {
        input::redacted_path(&self.path)
    }

    fn error(&self, reason: impl Display) -> TlsError {
        TlsError { file: self.clone(), reason: reason.to_string() }
    }
}

/// The CAs that a client trusts.
#[derive(Debug)]
pub enum Trust {
    /// The certificates in a file, which is reloaded.
    File(PemFile),
    /// A fixed set, such as the system's trust store.
    Roots(RootCertStore),
}

/// Loads a client configuration that follows its files. For mTLS, pass the files of the client's
/// certificate chain and private key as `own`.
///
/// # Errors
///
/// Fails if a file is unreadable or invalid, or the key doesn't match the certificate.
pub fn follow_client_files(
    trust: Trust,
    own: Option<[PemFile; 2]>,
) -> Result<Reloaded<Arc<ClientConfig>>, TlsError> {
    let ca = if let Trust::File(file) = &trust { Some(file) } else { None };
    let paths = own.iter().flatten().chain(ca).map(|file| file.path.clone()).collect();
    Reloaded::follow("TLS client configuration", paths, move |occasion| {
        let roots = match &trust {
            Trust::File(file) => file.read(trust_store)?,
            Trust::Roots(roots) => roots.clone(),
        };
        let Some([certificate, key]) = &own else {
            return Ok(client_config(roots, None).expect("only a private key can be unusable"));
        };
        let own = (certificate.read_chain(occasion)?, key.read(private_key)?);
        client_config(roots, Some(own)).map_err(|reason| key.error(reason))
    })
}

/// Returns the crypto provider for all TLS connections.
#[allow(deprecated, reason = "the alternative, aws-lc-rs, takes minutes to compile")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Returns the earliest expiry time among these certificates, or `None` if none can be parsed.
pub fn expiry(certificates: &[CertificateDer<'_>]) -> Option<SystemTime> {
    certificates.iter().filter_map(validity).map(|valid| valid.end).min()
}

fn validity(certificate: &CertificateDer<'_>) -> Option<Range<SystemTime>> {
    let times = elements(&field(certificate, VALIDITY)?)?;
    let time = |at: usize| {
        let seconds = parse_der(times.get(at)?, unix_time).ok()?;
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds.try_into().unwrap_or(0)))
    };
    Some(time(0)?..time(1)?)
}

/// Positions among the fields of a certificate (RFC 5280, section 4.1).
const VALIDITY: usize = 4;
const SUBJECT: usize = 5;

fn field(certificate: &CertificateDer<'_>, position: usize) -> Option<Vec<u8>> {
    elements(elements(certificate)?.first()?)?.into_iter().nth(position)
}

/// Returns the elements of a DER sequence.
fn elements(sequence: &[u8]) -> Option<Vec<Vec<u8>>> {
    parse_der(sequence, |reader| reader.collect_sequence_of(|element| element.read_der())).ok()
}

fn unix_time(time: BERReader<'_, '_>) -> ASN1Result<i64> {
    Ok(match time.lookahead_tag()? {
        TAG_UTCTIME => time.read_utctime()?.datetime().unix_timestamp(),
        _ => time.read_generalized_time()?.datetime().unix_timestamp(),
    })
}

/// Builds a trust store from the CA certificates in a PEM file.
///
/// # Errors
///
/// Fails if the file contains no certificate or a malformed certificate.
pub fn trust_store(pem: &[u8]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(pem)? {
        roots.add(certificate).map_err(explain)?;
    }
    Ok(roots)
}

/// Creates a client configuration that trusts the CAs in `roots`. For mTLS, pass the client's
/// certificate chain and private key as `own`.
///
/// # Errors
///
/// Fails if the private key is unusable or doesn't match the certificate.
pub fn client_config(
    roots: RootCertStore,
    own: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
) -> Result<Arc<ClientConfig>, String> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(explain)?
        .with_root_certificates(roots);
    let config = match own {
        Some((certificates, key)) => config.with_client_auth_cert(certificates, key).map_err(explain)?,
        None => config.with_no_client_auth(),
    };
    Ok(Arc::new(config))
}

/// Returns the DNS name or IP address to verify in the certificate of the server at `host:port`.
///
/// # Errors
///
/// Fails if the host is neither a DNS name nor an IP address.
pub fn server_name(address: &str) -> Result<ServerName<'static>, String> {
    let host = Address::parse(address).map_or(address, |address| address.host);
    ServerName::try_from(host.to_string()).map_err(explain)
}

/// Whether a server certificate is valid for the host in `address`. Ignores its issuer and expiry.
pub fn covers(certificate: &CertificateDer<'_>, address: &str) -> bool {
    match (ParsedCertificate::try_from(certificate), server_name(address)) {
        (Ok(certificate), Ok(name)) => verify_server_name(&certificate, &name).is_ok(),
        _ => false,
    }
}
