//! Redis URLs: `redis://[[USER]:PASSWORD@]HOST[:PORT]`. Errors don't repeat any part of a URL,
//! because it may have a password.

use percent_encoding::percent_decode_str;
use pontoon_net::Reloaded;
use pontoon_resp::Address;

use crate::login::Login;

/// The schemes of URLs, and whether each means TLS.
const SCHEMES: [(&str, bool); 4] = [("redis", false), ("rediss", true), ("valkey", false), ("valkeys", true)];
const PORT_DEFAULT: u16 = 6379;

/// The parts of a URL.
#[derive(Debug, Clone)]
pub struct Url {
    /// The server, as `host:port`.
    pub address: String,
    /// Whether the scheme asks for TLS.
    pub has_tls: bool,
    /// The part before the colon of the login, or `None` if there is no colon.
    user: Option<String>,
    /// The rest of the login. This type's `Debug` output omits its value.
    password: Option<Reloaded<String>>,
}

/// Why a URL can't be used.
#[derive(Debug, thiserror::Error)]
pub enum UrlError {
    /// The text doesn't have the form of a URL.
    #[error("isn't a URL: use redis://HOST:PORT, or rediss://HOST:PORT for TLS")]
    Malformed,
    /// The URL selects a database other than 0.
    #[error("can't include a database number")]
    Database,
    /// The URL has options for a client library.
    #[error("can't include options after a ?: remove them, and use this command's flags instead")]
    Query,
}

impl Url {
    /// Whether a text starts with the scheme of a Redis URL.
    pub fn has_scheme(text: &str) -> bool {
        split_scheme(text).is_some()
    }

    /// Parses a URL.
    ///
    /// # Errors
    ///
    /// Fails if the URL is malformed, or has parts that would be ignored.
    pub fn parse(text: &str) -> Result<Url, UrlError> {
        let (rest, has_tls) = split_scheme(text).ok_or(UrlError::Malformed)?;
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        if rest.contains('?') || login.contains("?password=") || login.contains("&password=") {
            return Err(UrlError::Query);
        }
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let address = Address::parse_with_default_port(host, PORT_DEFAULT).ok_or(UrlError::Malformed)?;
        if !is_host(address.host) {
            return Err(UrlError::Malformed);
        }
        if !matches!(path, "" | "0") {
            return Err(UrlError::Database);
        }
        let decode =
            |text| percent_decode_str(text).decode_utf8().map(String::from).map_err(|_| UrlError::Malformed);
        let (user, password) = match login.split_once(':') {
            Some((user, password)) => (Some(decode(user)?), decode(password)?),
            None => (None, decode(login)?),
        };
        let password = (!password.is_empty()).then(|| password.into());
        Ok(Url { address: address.to_string(), has_tls, user, password })
    }

    pub(crate) fn has_login(&self) -> bool {
        self.user.is_some() || self.password.is_some()
    }

    /// Returns the URL's login, completed with a user and a password that were given separately.
    pub fn login(&self, user: Option<String>, password: Option<Reloaded<String>>) -> Option<Login> {
        match (&self.user, &self.password) {
            // As in redis-cli, a lone word is the password, unless a password was given separately.
            (None, Some(word)) if password.is_some() => Login::new(Some(word.get()), password),
            (own_user, own_password) => Login::new(
                own_user.clone().filter(|user| !user.is_empty()).or(user),
                own_password.clone().or(password),
            ),
        }
    }
}

/// Whether a text has the shape of a host name or an IP address. Connection errors name the host,
/// so it mustn't be the rest of a connection string, with its password.
pub fn is_host(text: &str) -> bool {
    text.chars().all(|letter| letter.is_alphanumeric() || "._-:%".contains(letter))
}

/// Returns the text after the scheme, and whether the scheme means TLS.
fn split_scheme(text: &str) -> Option<(&str, bool)> {
    let (scheme, rest) = text.trim().split_once("://")?;
    SCHEMES.iter().find(|(name, _)| name.eq_ignore_ascii_case(scheme)).map(|(_, has_tls)| (rest, *has_tls))
}
