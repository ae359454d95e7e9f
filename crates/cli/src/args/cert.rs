//! The options of `pontoon cert`.

use std::{path::PathBuf, str::FromStr};

use clap::Args;
use rustls::pki_types::ServerName;

#[derive(Debug, Args)]
#[command(after_help = "\
Creates a certificate authority (ca.pem and ca.key) unless the directory already has one, and then \
NAME.pem and NAME.key for each argument. The certificates work for both servers and clients.

Keys are never overwritten. To renew a certificate, repeat the command, which keeps NAME.key and \
replaces NAME.pem.

Examples:
  pontoon cert db1 db2 db3
  pontoon cert db4,db4.example.com,10.0.0.4")]
pub struct CertArgs {
    /// Host names or IP addresses that one certificate covers. The files are named after the first
    #[arg(value_name = "NAME[,NAME]", required = true)]
    pub subjects: Vec<Subject>,
    /// Directory for the CA and the certificates, created if missing
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub dir: PathBuf,
    /// Number of days for which the certificates are valid. They never outlive the CA, which is
    /// valid for ten years
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    pub days: u32,
}

/// The names on one certificate. There is at least one, and the first is safe as a file name.
#[derive(Debug, Clone)]
pub struct Subject(pub Vec<String>);

impl FromStr for Subject {
    type Err = String;

    fn from_str(text: &str) -> Result<Subject, String> {
        let names: Vec<String> = text.split(',').map(|name| name.trim().to_string()).collect();
        for name in &names {
            if ServerName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_err() {
                return Err(format!("{name:?} is invalid: use a host name or an IP address, without a port"));
            }
        }
        if names[0].eq_ignore_ascii_case("ca") {
            return Err("the CA's own files have this name: put another name first".to_string());
        }
        Ok(Subject(names))
    }
}
