//! Puts the errors of rustls into words.
//!
//! They're recognized by their text, because that is all that the Clerk passes on, and because
//! rustls has no variants of its own for several of them.

use std::fmt::Display;

/// A term in an error of rustls, and what it means.
const CAUSES: [(&str, &str); 14] = [
    ("UnknownIssuer", "the certificate isn't signed by a trusted CA, or its chain is incomplete"),
    ("BadSignature", "the certificate isn't signed by the trusted CA, but by another one with the same name"),
    (
        "CaUsedAsEndEntity",
        "the certificate is marked as a CA, as `openssl req -x509` does by default: issue one with \
         `pontoon cert`, or add `-addext basicConstraints=CA:FALSE`",
    ),
    (
        "UnsupportedCertVersion",
        "the certificate has X.509 version 1: issue a version 3 certificate with a subjectAltName",
    ),
    (
        "UnsupportedSignatureAlgorithm",
        "the certificate's signature algorithm isn't supported, as with SHA-1, P-521, or ECDSA with \
         SHA-512: reissue it with SHA-256 or SHA-384",
    ),
    ("UnsupportedCriticalExtension", "the certificate has a critical extension that isn't supported"),
    ("BadEncoding", "the certificate is corrupt: copy it again"),
    (
        "KeyMismatch",
        "the key doesn't belong to the first certificate in the certificate file: use the matching key, \
         and put your own certificate before those of the CAs",
    ),
    (
        "failed to parse private key",
        "the key is corrupt, or its type isn't supported: use RSA with 2048 to 4096 bits, ECDSA with \
         P-256 or P-384, or Ed25519",
    ),
    ("alert: UnknownCA", "the other side doesn't trust the CA that has signed our certificate"),
    ("alert: CertificateExpired", "the other side has refused our certificate, because it has expired"),
    ("alert: BadCertificate", "the other side has refused our certificate: see its log for the reason"),
    ("alert: CertificateUnknown", "the other side has refused our certificate: see its log for the reason"),
    ("alert: HandshakeFailure", "the two sides have no cipher suite or type of certificate in common"),
];

/// Returns the cause of a TLS error that is quoted in a text, if the error only names it by a code.
pub fn cause(text: &str) -> Option<&'static str> {
    CAUSES.iter().find(|(term, _)| text.contains(term)).map(|(_, cause)| *cause)
}

/// Returns the [`cause`] of a TLS error, or else the error's own text.
pub fn explain(error: impl Display) -> String {
    let text = error.to_string();
    cause(&text).map_or(text, str::to_string)
}
