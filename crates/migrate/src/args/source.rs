//! Options for the connection to the Redis server of a migration.

use std::path::PathBuf;

use clap::Args;
use pontoon_cli_support::login::{from_environment, read_argument};

/// Login and certificates for the source. The URL's user and password take precedence.
#[derive(Debug, Clone, Default, Args)]
pub struct SourceArgs {
    /// User on the Redis server [default: default]
    #[arg(long, value_name = "NAME", env = "PONTOON_SOURCE_USER")]
    pub source_user: Option<String>,
    /// File with the password for the Redis server. The environment variable
    /// `PONTOON_SOURCE_PASSWORD` can have the password itself
    #[arg(long = "source-password-file", value_name = "FILE", value_parser = read_argument)]
    source_password_of_file: Option<String>,
    #[arg(skip = from_environment("PONTOON_SOURCE_PASSWORD"))]
    source_password_of_environment: Option<String>,
    /// PEM file with the authorities that sign the certificate of a rediss:// server [default:
    /// those of this machine]
    #[arg(long, value_name = "FILE")]
    pub source_ca_cert_file: Option<PathBuf>,
    /// PEM file with this client's certificate, if the Redis server requires one
    #[arg(long, value_name = "FILE", requires = "source_key_file")]
    pub source_cert_file: Option<PathBuf>,
    /// PEM file with the private key of --source-cert-file
    #[arg(long, value_name = "FILE", requires = "source_cert_file")]
    pub source_key_file: Option<PathBuf>,
}

impl SourceArgs {
    pub fn password(&self) -> Option<String> {
        self.source_password_of_file.clone().or_else(|| self.source_password_of_environment.clone())
    }
}
