//! TLS settings for clients and servers.

use std::{
    fmt::Display,
    sync::Arc,
    time::{Duration, SystemTime},
};

use pontoon_resp::Address;
use rustls::{
    ClientConfig, RootCertStore,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use yasna::{ASN1Result, BERReader, parse_der, tags::TAG_UTCTIME};

/// The cryptography of all TLS connections.
#[allow(deprecated, reason = "the alternative, aws-lc-rs, takes minutes to compile")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Reads the certificates in a PEM file, in their order.
///
/// # Errors
///
/// The file is malformed, or has no certificate.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match certificates {
        Ok(certificates) if certificates.is_empty() => Err("it has no certificate in PEM format".to_string()),
        Ok(certificates) => Ok(certificates),
        Err(error) => Err(error.to_string()),
    }
}

/// Returns the earliest expiry of these certificates.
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
/// The file is malformed, or has no such key.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(pem).map_err(text)
}

/// Reads the certificates of authorities in a PEM file.
///
/// # Errors
///
/// The file has no certificate, or a malformed one.
pub fn authorities(pem: &[u8]) -> Result<RootCertStore, String> {
    let mut authorities = RootCertStore::empty();
    for certificate in certificates(pem)? {
        authorities.add(certificate).map_err(text)?;
    }
    Ok(authorities)
}

/// Creates the settings of a client that trusts these authorities. `own` is the client's
/// certificate and private key, for servers that require them.
///
/// # Errors
///
/// The private key is unusable, or doesn't belong to the certificate.
pub fn client_config(
    authorities: RootCertStore,
    own: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
) -> Result<Arc<ClientConfig>, String> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(text)?
        .with_root_certificates(authorities);
    let config = match own {
        Some((certificates, key)) => config.with_client_auth_cert(certificates, key).map_err(text)?,
        None => config.with_no_client_auth(),
    };
    Ok(Arc::new(config))
}

/// Returns the name or IP address that the certificate of the server at `host:port` must have.
///
/// # Errors
///
/// The host is neither a DNS name nor an IP address.
pub fn server_name(address: &str) -> Result<ServerName<'static>, String> {
    let host = Address::parse(address).map_or(address, |address| address.host);
    ServerName::try_from(host.to_string()).map_err(text)
}

fn text(error: impl Display) -> String {
    error.to_string()
}
