//! Trusts a source's certificate by its fingerprint, whatever its issuer, names and dates.

use std::sync::Arc;

use pontoon_net::tls;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime},
};
use sha2::{Digest, Sha256};
use yasna::parse_der;

use crate::args::Fingerprint;

/// The first byte of a certificate's version, which is absent in version 1 (RFC 5280, section 4.1).
const VERSION_TAG: u8 = 0xa0;
/// The position of the public key among the fields after the version.
const PUBLIC_KEY: usize = 5;

#[derive(Debug)]
struct Pinned {
    fingerprints: Vec<Fingerprint>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Returns a copy of `config` that trusts only these certificates.
pub(super) fn pinned(config: &ClientConfig, fingerprints: &[Fingerprint]) -> Arc<ClientConfig> {
    let algorithms = tls::provider().signature_verification_algorithms;
    let mut config = config.clone();
    config
        .dangerous()
        .set_certificate_verifier(Arc::new(Pinned { fingerprints: fingerprints.to_vec(), algorithms }));
    Arc::new(config)
}

/// Extracts the public key, also from the version 1 certificates that webpki refuses to parse.
fn public_key(certificate: &[u8]) -> Option<SubjectPublicKeyInfoDer<'static>> {
    let elements = |sequence: &[u8]| -> Option<Vec<Vec<u8>>> {
        parse_der(sequence, |reader| reader.collect_sequence_of(|element| element.read_der())).ok()
    };
    let fields = elements(elements(certificate)?.first()?)?;
    fields.into_iter().skip_while(|field| field.first() == Some(&VERSION_TAG)).nth(PUBLIC_KEY).map(Into::into)
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let actual = Sha256::digest(certificate);
        if self.fingerprints.iter().any(|pinned| pinned.0[..] == actual[..]) {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(Error::General("the certificate doesn't match --source-cert-fingerprint".into()))
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // rustls verifies with a bare key only the schemes that TLS 1.3 has kept.
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
            .or_else(|_| self.verify_tls13_signature(message, certificate, signature))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(certificate).ok_or(CertificateError::BadEncoding)?;
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
