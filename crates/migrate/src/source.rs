//! Connects to a migration source, which is a running Redis or Valkey server.

mod pin;
pub(crate) mod product;
mod sentinel;

use std::{
    collections::BTreeSet,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use pontoon_cli_support::{
    login::Login,
    remote::{
        access::Access,
        connection::{Connection, ConnectionError, Remote},
    },
    terminal::failure::Failure,
    url::{Url, UrlError, is_host},
};
use pontoon_net::{
    Reloaded,
    tls::{self, PemFile, Trust},
};
use pontoon_resp::{Address, ErrorCode, Reply};
use rustls::{ClientConfig, RootCertStore};

use self::sentinel::Sentinels;
use crate::args::SourceArgs;

/// Follows the scheme if the URL names Sentinels.
const SENTINEL: &str = "+sentinel";
const SENTINEL_PORT_DEFAULT: u16 = 26379;
/// Time limit for the connection and the login.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The name by which `CLIENT LIST` shows the connections of these tools.
pub(crate) const CLIENT_NAME: &str = "pontoon-migrate";

/// Address, login and TLS settings of a Redis server. It's displayed as a URL without the login,
/// or as `host:port` if that says everything.
#[derive(Clone)]
pub(crate) struct Source {
    location: Location,
    access: Access,
}

#[derive(Clone)]
enum Location {
    Address(String),
    /// Whichever server is the master when a connection is opened.
    Master(Sentinels),
}

/// Splits a URL that names Sentinels into its base scheme and the text after the scheme.
fn split_sentinel_url(url: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = url.trim().split_once("://")?;
    Some((scheme.strip_suffix(SENTINEL)?, rest))
}

/// Returns the address of a server that Redis or Sentinel has named.
pub(crate) fn join_address(host: &str, port: &str) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

impl Source {
    pub(crate) fn is_url(text: &str) -> bool {
        Url::has_scheme(text) || split_sentinel_url(text).is_some()
    }

    /// Parses the result of `Display`.
    pub(crate) fn of_name(name: &str, args: &SourceArgs) -> Result<Source, Failure> {
        let scheme = if Source::is_url(name) { "" } else { "redis://" };
        Source::new(&format!("{scheme}{name}"), args)
    }

    /// Parses a [`Url`] or `redis+sentinel://[[USER]:PASSWORD@]HOST[:PORT],.../MASTER`, and reads
    /// the certificates that the flags name.
    pub(crate) fn new(url: &str, args: &SourceArgs) -> Result<Source, Failure> {
        let Some((scheme, rest)) = split_sentinel_url(url) else { return Source::of_server(url, args) };
        let malformed =
            || Failure::new("the source isn't a Sentinel URL: use redis+sentinel://HOST:PORT,.../MASTER");
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let is_name = |name: &str| !name.is_empty() && !name.contains(['/', '?', '=']);
        let (hosts, master_name) =
            rest.split_once('/').filter(|(_, name)| is_name(name)).ok_or_else(malformed)?;
        let address = |host| {
            let address = Address::parse_with_default_port(host, SENTINEL_PORT_DEFAULT)?;
            is_host(address.host).then(|| address.to_string())
        };
        let addresses: Vec<_> = hosts.split(',').map(address).collect::<Option<_>>().ok_or_else(malformed)?;
        // The URL's login is the master's.
        let Source { access, .. } = Source::of_server(&format!("{scheme}://{login}@{}", addresses[0]), args)?;
        let login = Login::new(args.sentinel_user.clone(), args.sentinel_password.clone());
        let sentinels = Sentinels {
            addresses,
            master_name: master_name.into(),
            access: Access { login, ..access.clone() },
        };
        Ok(Source { location: Location::Master(sentinels), access })
    }

    fn of_server(url: &str, args: &SourceArgs) -> Result<Source, Failure> {
        let url = Url::parse(url).map_err(|error| {
            let advice = if matches!(error, UrlError::Database) { ": use --databases instead" } else { "" };
            Failure::new(format_args!("the source {error}{advice}"))
        })?;
        let login = url.login(args.source_user.clone(), args.password());
        let Url { address, has_tls, .. } = url;
        let has_pins = !args.source_cert_fingerprint.is_empty();
        if !has_tls && (args.source_ca_cert_file.is_some() || args.source_cert_file.is_some() || has_pins) {
            return Err(Failure::new("certificates require TLS: use a rediss:// source URL"));
        }
        let tls = has_tls.then(|| tls_config(args)).transpose()?;
        Ok(Source {
            location: Location::Address(address),
            access: Access { login, tls, ..Access::default() },
        })
    }

    /// Returns another server with the same login and TLS settings.
    pub(crate) fn at(&self, address: &str) -> Source {
        Source { location: Location::Address(address.to_string()), access: self.access.clone() }
    }

    pub(crate) fn has_sentinels(&self) -> bool {
        matches!(self.location, Location::Master(_))
    }

    /// Returns the server's address, for which it may have to ask Sentinel.
    pub(crate) fn address(&self) -> Result<String, ConnectionError> {
        match &self.location {
            Location::Address(address) => Ok(address.clone()),
            Location::Master(sentinels) => sentinels.master(),
        }
    }

    pub(crate) fn sentinel_replicas(&self) -> Result<BTreeSet<String>, String> {
        match &self.location {
            Location::Address(_) => Ok(BTreeSet::new()),
            Location::Master(sentinels) => sentinels.replicas(),
        }
    }

    /// Connects, and logs in.
    pub(crate) fn connect(&self) -> Result<Connection, ConnectionError> {
        let address = &self.address()?;
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let mut connection = Connection::open_to(Remote::Source, address, &self.access, deadline)?;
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
            // A source may refuse the name.
            reply => reply
                .and_then(|_| connection.call(&["CLIENT", "SETNAME", CLIENT_NAME], deadline))
                .map(|_| connection),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.access.tls.is_some() { "rediss" } else { "redis" };
        match &self.location {
            Location::Address(address) if self.access.tls.is_none() => f.write_str(address),
            Location::Address(address) => write!(f, "{scheme}://{address}"),
            Location::Master(Sentinels { addresses, master_name, .. }) => {
                write!(f, "{scheme}{SENTINEL}://{}/{master_name}", addresses.join(","))
            }
        }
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
    if !args.source_cert_fingerprint.is_empty() {
        let config =
            tls::follow_client_files(Trust::Roots(RootCertStore::empty()), own).map_err(Failure::new)?;
        return Ok(pin::pinned(&config.get(), &args.source_cert_fingerprint).into());
    }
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
    use super::*;

    #[test]
    fn a_url_has_an_address_and_optional_credentials() {
        for (url, address, login) in [
            ("redis://old", "old:6379", None),
            ("valkey://old:7000/0", "old:7000", None),
            (
                "redis+sentinel://me:a@s1,[::1]:1/m",
                "redis+sentinel://s1:26379,[::1]:1/m",
                Some(vec!["AUTH", "me", "a"]),
            ),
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
