//! Parses PEM files. The parser's own errors quote the file, so they're replaced with fixed texts.

use rustls::pki_types::{
    CertificateDer, PrivateKeyDer,
    pem::{Error, PemObject},
};

const BEGIN: &str = "-----BEGIN ";

/// Parses the certificates in a PEM file, preserving their order.
///
/// # Errors
///
/// Fails if the file is malformed or contains no certificate.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    check_markers(pem)?;
    let certificates: Vec<_> =
        CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(describe)?;
    if certificates.is_empty() {
        return Err("no PEM certificate found".to_string());
    }
    Ok(certificates)
}

/// Reads the first private key in a PEM file: PKCS #1, PKCS #8 or SEC 1.
///
/// # Errors
///
/// Fails if the file is malformed or contains no supported key.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    check_markers(pem)?;
    PrivateKeyDer::from_pem_slice(pem).map_err(|error| match error {
        // PKCS #8 has this word in its label, and the older formats in a header.
        _ if String::from_utf8_lossy(pem).contains("ENCRYPTED") => {
            "the key is encrypted: remove its passphrase with `openssl pkey -in FILE -out NEW`".to_string()
        }
        Error::NoItemsFound => "no PEM private key found".to_string(),
        error => describe(error),
    })
}

/// Refuses a section that the parser would silently skip, unless it has been commented out.
fn check_markers(pem: &[u8]) -> Result<(), String> {
    let text = String::from_utf8_lossy(pem);
    let is_hidden = |line: &str| !line.starts_with('#') && line.rfind(BEGIN).is_some_and(|at| at > 0);
    match text.lines().position(|line| line.split('\r').any(is_hidden)) {
        None => Ok(()),
        Some(at) => Err(format!(
            "the BEGIN marker in line {} isn't at the start of the line: remove the blanks, quotes or \
             byte order mark before it, or add the missing line break",
            at + 1
        )),
    }
}

fn describe(error: Error) -> String {
    match error {
        Error::MissingSectionEnd { .. } | Error::IllegalSectionStart { .. } => {
            "a BEGIN or END line is missing or incomplete: the file is cut off, or has lost its line breaks"
        }
        _ => "the text between BEGIN and END isn't valid base64: copy the file again",
    }
    .to_string()
}
