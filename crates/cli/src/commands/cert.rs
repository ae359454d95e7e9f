//! `pontoon cert`: a minimal certificate authority (CA) for client TLS.
//!
//! Keys are created once and never replaced. Certificates are derived from them, so repeating the
//! command both renews certificates and completes an interrupted run.

use std::{
    fmt::Display,
    fs::{self, File, Permissions},
    io::{self, Write},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use pontoon_cli_support::{
    login::random_hex,
    terminal::{failure::Failure, output, units::utc},
};
use pontoon_net::{input, tls};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::{
    RootCertStore,
    client::verify_server_cert_signed_by_trust_anchor,
    pki_types::{CertificateDer, UnixTime},
    server::ParsedCertificate,
};
use tempfile::NamedTempFile;

use super::containers::create_secret;
use crate::args::{CertArgs, Subject};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const AUTHORITY_DAYS: u32 = 3650;
/// The upper bound in RFC 5280. Clients verify the alternative names, which aren't truncated.
const COMMON_NAME_CHARS_MAX: usize = 64;

/// The CA whose files are in `directory`.
struct Authority {
    directory: PathBuf,
    issuer: Issuer<'static, KeyPair>,
    /// The contents of `ca.pem`, as clients see them.
    roots: RootCertStore,
    expiry: SystemTime,
}

pub fn run(CertArgs { subjects, dir, days }: CertArgs) -> Result<(), Failure> {
    fs::create_dir_all(&dir).map_err(failed("create", &dir))?;
    let authority = Authority::open(dir)?;
    let expiry = authority.expiry.min(SystemTime::now() + DAY * days);
    subjects.iter().try_for_each(|subject| authority.issue(subject, expiry))
}

impl Authority {
    /// Loads the directory's CA, or creates one.
    fn open(directory: PathBuf) -> Result<Authority, Failure> {
        let file = directory.join("ca.pem");
        let key_file = directory.join("ca.key");
        let exists = file.try_exists().map_err(failed("read", &file))?;
        if exists && !key_file.exists() {
            let reason = "ca.key is missing; restore it, or choose another --dir for a new CA";
            return Err(failed("use", &file)(reason));
        }
        let action = if key_file.exists() { "renewed the CA" } else { "created a CA" };
        let key = load_or_create_key(&key_file)?;
        let params = authority_params(&key);
        if !exists {
            let certificate = params.self_signed(&key).map_err(failed("sign", &file))?;
            write_certificate(&file, &certificate.pem()).map_err(failed("write", &file))?;
            output::print_line(format_args!(
                "{action}: give {} to clients, and keep {} secret",
                file.display(),
                key_file.display()
            ));
        }
        let pem = input::read_file(&file).map_err(failed("read", &file))?;
        let roots = tls::trust_store(&pem).map_err(failed("use", &file))?;
        match tls::expiry(&tls::certificates(&pem).map_err(failed("use", &file))?) {
            Some(expiry) if expiry > SystemTime::now() => {
                Ok(Authority { directory, issuer: Issuer::new(params, key), roots, expiry })
            }
            _ => Err(failed("use", &file)("it's no longer valid; delete it and try again to renew it")),
        }
    }

    fn issue(&self, Subject(names): &Subject, expiry: SystemTime) -> Result<(), Failure> {
        let [file, key_file] = ["pem", "key"].map(|kind| self.directory.join(format!("{}.{kind}", names[0])));
        let key = load_or_create_key(&key_file)?;
        let certificate = leaf_params(names, expiry)
            .and_then(|params| params.signed_by(&key, &self.issuer))
            .map_err(failed("sign", &file))?;
        self.verify(certificate.der()).map_err(tls::explain).map_err(|error| {
            failed("issue", &file)(format!(
                "clients would reject it ({error}); use a --dir whose ca.pem and ca.key were both created by \
                 `pontoon cert`"
            ))
        })?;
        write_certificate(&file, &certificate.pem()).map_err(failed("write", &file))?;
        let until = utc(expiry.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
        output::print_line(format_args!("{} covers {} until {until}", file.display(), names.join(", ")));
        Ok(())
    }

    fn verify(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        let algorithms = tls::provider().signature_verification_algorithms.all;
        let certificate = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(&certificate, &self.roots, &[], UnixTime::now(), algorithms)
    }
}

/// Describes the CA that owns `key`. The name is derived from the key, so that different CAs have
/// different names, and later runs need no X.509 parser to recover it.
fn authority_params(key: &KeyPair) -> CertificateParams {
    let id = CertificateParams::default().key_identifier(key);
    let id = hex::encode(&id[..4]);
    let mut params = common_params(&format!("Pontoon CA {id}"), SystemTime::now() + DAY * AUTHORITY_DAYS);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn leaf_params(names: &[String], expiry: SystemTime) -> Result<CertificateParams, rcgen::Error> {
    let mut params = common_params(&names[0], expiry);
    params.subject_alt_names = CertificateParams::new(names)?.subject_alt_names;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    // Strict verifiers, such as Python 3.13, require this extension.
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn common_params(name: &str, expiry: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    let name: String = name.chars().take(COMMON_NAME_CHARS_MAX).collect();
    params.distinguished_name.push(DnType::CommonName, name);
    // rcgen's default depends only on the key, so a renewal would reuse the serial number.
    params.serial_number = Some(random_hex::<10>().into_bytes().into());
    // Backdated for clients whose clocks are behind.
    params.not_before = (SystemTime::now() - DAY).into();
    params.not_after = expiry.into();
    params
}

fn load_or_create_key(file: &Path) -> Result<KeyPair, Failure> {
    let new = KeyPair::generate().map_err(failed("create", file))?;
    create_secret(file, new.serialize_pem().trim_end()).map_err(failed("create", file))?;
    let pem = input::read_file(file).map_err(failed("read", file))?;
    let key = tls::private_key(&pem).map_err(failed("use", file))?;
    KeyPair::try_from(&key).map_err(failed("use", file))
}

/// Writes a world-readable file atomically, because a running server may be watching it.
fn write_certificate(file: &Path, pem: &str) -> io::Result<()> {
    let directory = file.parent().expect("the name was appended to a directory");
    let mut partial = NamedTempFile::new_in(directory)?;
    partial.write_all(pem.as_bytes())?;
    partial.as_file().set_permissions(Permissions::from_mode(0o644))?;
    partial.as_file().sync_all()?;
    partial.persist(file)?;
    File::open(directory)?.sync_all()
}

fn failed<E: Display>(action: &str, file: &Path) -> impl FnOnce(E) -> Failure {
    move |error| Failure::new(format_args!("cannot {action} {}: {error}", file.display()))
}
