//! Command-line options for connecting to a migration source.

use std::path::PathBuf;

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
    /// Client certificate (PEM), if the source requires mTLS
    #[arg(long, value_name = "FILE", requires = "source_key_file")]
    pub source_cert_file: Option<PathBuf>,
    /// Private key (PEM) for --source-cert-file
    #[arg(long, value_name = "FILE", requires = "source_cert_file")]
    pub source_key_file: Option<PathBuf>,
}

impl SourceArgs {
    /// Returns the password from the file, falling back to the environment variable.
    pub(crate) fn password(&self) -> Option<Reloaded<String>> {
        self.source_password_of_file
            .clone()
            .or_else(|| self.source_password_of_environment.clone().map(Reloaded::from))
    }
}
