//! TLS settings for clients and servers.

use std::{
    fmt::Display,
    sync::Arc,
    time::{Duration, SystemTime},
};

use pontoon_resp::Address;
use rustls::{
    ClientConfig, RootCertStore,
    client::verify_server_name,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    server::ParsedCertificate,
};
use yasna::{ASN1Result, BERReader, parse_der, tags::TAG_UTCTIME};

/// Returns the crypto provider for all TLS connections.
#[allow(deprecated, reason = "the alternative, aws-lc-rs, takes minutes to compile")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Parses the certificates in a PEM file, preserving their order.
///
/// # Errors
///
/// Fails if the file is malformed or contains no certificate.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match certificates {
        Ok(certificates) if certificates.is_empty() => Err("no PEM certificate found".to_string()),
        Ok(certificates) => Ok(certificates),
        Err(error) => Err(error.to_string()),
    }
}

/// Returns the earliest expiry time among these certificates, or `None` if none can be parsed.
pub fn expiry(certificates: &[CertificateDer<'_>]) -> Option<SystemTime> {
    /// Index of the validity period among the fields of a certificate (RFC 5280, section 4.1).
    const VALIDITY: usize = 4;
    let expiry = |certificate: &CertificateDer<'_>| {
        let fields = elements(elements(certificate)?.first()?)?;
        let validity = elements(fields.get(VALIDITY)?)?;
        let seconds = parse_der(validity.get(1)?, unix_time).ok()?;
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds.try_into().ok()?))
    };
    certificates.iter().filter_map(expiry).min()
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

/// Reads the first private key in a PEM file: PKCS #1, PKCS #8 or SEC 1.
///
/// # Errors
///
/// Fails if the file is malformed or contains no supported key.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(pem).map_err(text)
}

/// Builds a trust store from the CA certificates in a PEM file.
///
/// # Errors
///
/// Fails if the file contains no certificate or a malformed certificate.
pub fn trust_store(pem: &[u8]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(pem)? {
        roots.add(certificate).map_err(text)?;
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
        .map_err(text)?
        .with_root_certificates(roots);
    let config = match own {
        Some((certificates, key)) => config.with_client_auth_cert(certificates, key).map_err(text)?,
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
    ServerName::try_from(host.to_string()).map_err(text)
}

/// Whether a server certificate is valid for the host in `address`. Ignores its issuer and expiry.
pub fn covers(certificate: &CertificateDer<'_>, address: &str) -> bool {
    match (ParsedCertificate::try_from(certificate), server_name(address)) {
        (Ok(certificate), Ok(name)) => verify_server_name(&certificate, &name).is_ok(),
        _ => false,
    }
}

fn text(error: impl Display) -> String {
    error.to_string()
}
