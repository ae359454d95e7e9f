//! Connects to a migration source, which is a running Redis or Valkey server.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use pontoon_cli_support::{
    remote::{
        access::Access,
        connection::{Connection, ConnectionError, Remote},
    },
    terminal::failure::Failure,
    url::{Url, UrlError},
};
use pontoon_net::{
    Reloaded,
    tls::{self, PemFile, Trust},
};
use pontoon_resp::{ErrorCode, Reply};
use rustls::{ClientConfig, RootCertStore};

use crate::args::SourceArgs;

/// Time limit for the connection and the login.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Address, login and TLS settings of a Redis server. It's displayed as `host:port`.
#[derive(Clone)]
pub(crate) struct Source {
    address: String,
    access: Access,
}

impl Source {
    /// Parses a [`Url`], and reads the certificates that the flags name.
    pub(crate) fn new(url: &str, args: &SourceArgs) -> Result<Source, Failure> {
        let url = Url::parse(url).map_err(|error| {
            let advice = if matches!(error, UrlError::Database) { ": use --databases instead" } else { "" };
            Failure::new(format_args!("the source {error}{advice}"))
        })?;
        let login = url.login(args.source_user.clone(), args.password());
        let Url { address, has_tls, .. } = url;
        if !has_tls && (args.source_ca_cert_file.is_some() || args.source_cert_file.is_some()) {
            return Err(Failure::new("certificates require TLS: use a rediss:// source URL"));
        }
        let tls = has_tls.then(|| tls_config(args)).transpose()?;
        Ok(Source { address, access: Access { login, tls, ..Access::default() } })
    }

    /// Connects, and logs in.
    pub(crate) fn connect(&self) -> Result<Connection, ConnectionError> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let mut connection = Connection::open_to(Remote::Source, &self.address, &self.access, deadline)?;
        let deadline = deadline + connection.connect_time();
        match connection.call(&["PING"], deadline) {
            Ok(Reply::Error(error))
                if matches!(ErrorCode::of(&error), Some(ErrorCode::NoAuth | ErrorCode::Denied)) =>
            {
                Err(Remote::Source.refused(&error))
            }
            Err(ConnectionError::Closed) if self.access.tls.is_none() => Err(ConnectionError::Unreachable(
                "the server closed the connection: if it needs TLS, use rediss://".to_string(),
            )),
            Err(ConnectionError::Unreachable(reason))
                if self.access.tls.is_some() && Instant::now() >= deadline =>
            {
                Err(ConnectionError::Unreachable(format!("{reason}: if the server has no TLS, use redis://")))
            }
            reply => reply.map(|_| connection),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

impl fmt::Debug for Source {
    /// Leaves out the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Source({self})")
    }
}

fn tls_config(args: &SourceArgs) -> Result<Reloaded<Arc<ClientConfig>>, Failure> {
    let own = args.source_cert_file.as_ref().zip(args.source_key_file.as_ref()).map(|(certificate, key)| {
        [PemFile::new("--source-cert-file", certificate), PemFile::new("--source-key-file", key)]
    });
    let trust = match &args.source_ca_cert_file {
        Some(file) => Trust::File(PemFile::new("--source-ca-cert-file", file)),
        None => Trust::Roots(system_roots()?),
    };
    tls::follow_client_files(trust, own).map_err(Failure::new)
}

fn system_roots() -> Result<RootCertStore, Failure> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        return Err(Failure::new(
            "no trusted CA certificates found on this machine: set --source-ca-cert-file",
        ));
    }
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use pontoon_cli_support::login::Login;

    use super::*;

    #[test]
    fn a_url_has_an_address_and_optional_credentials() {
        for (url, address, login) in [
            ("redis://old", "old:6379", None),
            ("valkey://old:7000/0", "old:7000", None),
            ("redis://[::1]/", "[::1]:6379", None),
            ("redis://:a%40b@[::1]:1", "[::1]:1", Some(vec!["AUTH", "a@b"])),
            ("redis://secret@old", "old:6379", Some(vec!["AUTH", "secret"])),
            ("redis://me:a:/@b@old:2", "old:2", Some(vec!["AUTH", "me", "a:/@b"])),
        ] {
            let source = Source::new(url, &SourceArgs::default()).unwrap();
            assert_eq!(source.to_string(), address);
            assert_eq!(
                source.access.login.as_ref().map(Login::request).unwrap_or_default(),
                login.unwrap_or_default(),
                "{url}"
            );
        }
    }

    #[test]
    fn the_error_for_a_bad_url_omits_the_password() {
        for url in ["old:6379", "redis://", "redis://:secret@old:x", "redis://:secret@old/3", "redis://:1"] {
            let error = Source::new(url, &SourceArgs::default()).unwrap_err().to_string();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
