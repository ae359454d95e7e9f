//! Command-line options for connecting to a migration source.

use std::{path::PathBuf, str::FromStr};

use clap::Args;
use pontoon_cli_support::login::{from_environment, read_argument};
use pontoon_net::Reloaded;

/// Credentials and TLS settings for the source. Credentials in the URL take precedence.
#[derive(Debug, Clone, Default, Args)]
pub struct SourceArgs {
    /// User name on the source server [default: default]
    #[arg(long, value_name = "NAME", env = "PONTOON_SOURCE_USER")]
    pub source_user: Option<String>,
    /// File containing the source server's password. Alternatively, set `PONTOON_SOURCE_PASSWORD`
    #[arg(long = "source-password-file", value_name = "FILE", value_parser = read_argument)]
    source_password_of_file: Option<Reloaded<String>>,
    #[arg(skip = from_environment("PONTOON_SOURCE_PASSWORD"))]
    source_password_of_environment: Option<String>,
    /// CA certificates (PEM) for verifying a rediss:// source [default: the system trust store]
    #[arg(long, value_name = "FILE")]
    pub source_ca_cert_file: Option<PathBuf>,
    /// Trust exactly the certificates with these SHA-256 fingerprints, such as a self-signed one
    #[arg(long, value_name = "HEX,...", value_delimiter = ',', conflicts_with = "source_ca_cert_file")]
    pub source_cert_fingerprint: Vec<Fingerprint>,
    /// Client certificate (PEM), if the source requires mTLS
    #[arg(long, value_name = "FILE", requires = "source_key_file")]
    pub source_cert_file: Option<PathBuf>,
    /// Private key (PEM) for --source-cert-file
    #[arg(long, value_name = "FILE", requires = "source_cert_file")]
    pub source_key_file: Option<PathBuf>,
    /// User name on the Sentinels of a redis+sentinel:// source [default: default]
    #[arg(long, value_name = "NAME")]
    pub sentinel_user: Option<String>,
    /// File containing the Sentinels' password
    #[arg(long = "sentinel-password-file", value_name = "FILE", value_parser = read_argument)]
    pub(crate) sentinel_password: Option<Reloaded<String>>,
}

/// The SHA-256 hash of a certificate.
#[derive(Debug, Clone, Copy)]
pub struct Fingerprint(pub(crate) [u8; 32]);

impl FromStr for Fingerprint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Fingerprint, Self::Err> {
        let digits: Option<Vec<u32>> = text.chars().filter(|c| *c != ':').map(|c| c.to_digit(16)).collect();
        let digits = digits
            .filter(|digits| digits.len() == 64)
            .ok_or("use the 64 hex digits that `openssl x509 -in FILE -noout -fingerprint -sha256` prints")?;
        Ok(Fingerprint(std::array::from_fn(|at| (digits[2 * at] * 16 + digits[2 * at + 1]) as u8)))
    }
}

impl SourceArgs {
    /// Returns the password from the file, falling back to the environment variable.
    pub(crate) fn password(&self) -> Option<Reloaded<String>> {
        self.source_password_of_file
            .clone()
            .or_else(|| self.source_password_of_environment.clone().map(Reloaded::from))
    }
}
