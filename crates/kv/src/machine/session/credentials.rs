//! The identity with which a request uses a client session.

use std::{fmt, num::NonZeroU64, str::FromStr};

use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    codec::{DecodeError, Decoder, put_varint},
    exec::acl::{DEFAULT_USER, User},
};

/// The sender of a request, as verified by the server that proposes it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Credentials {
    /// The user that the connection is authenticated as.
    pub user: Principal,
    /// The grant that a proxy has presented on the connection.
    pub grant: Option<Grant>,
}

/// A compact user id. `Principal::default()` is the user named `default`.
///
/// The id survives changes of passwords and rules, but a recreated user gets a new one. It's a
/// non-cryptographic hash, which is enough because only administrators choose user names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Principal(pub u64);

/// Proof that a connection belongs to a certain proxy: a digest of that proxy's secret.
///
/// A connection must present the secret itself, so reading the log or a backup grants nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant(NonZeroU64);

/// A short name for a running proxy, derived from its [`Grant`]. It's written as eight hex digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProxyId(u32);

impl Credentials {
    /// The user `default`, connected without a proxy.
    pub const DEFAULT: Credentials = Credentials { user: Principal(0), grant: None };

    /// Appends two varints. Callers omit [`Credentials::DEFAULT`], and say so in a tag.
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        put_varint(out, self.user.0);
        put_varint(out, self.grant.map_or(0, |grant| grant.0.get()));
    }

    pub(crate) fn read(from: &mut Decoder) -> Result<Credentials, DecodeError> {
        let user = Principal(from.varint()?);
        match (Credentials { user, grant: NonZeroU64::new(from.varint()?).map(Grant) }) {
            Credentials::DEFAULT => Err(DecodeError::Invalid("default credentials must be omitted")),
            credentials => Ok(credentials),
        }
    }
}

impl From<Principal> for Credentials {
    fn from(user: Principal) -> Credentials {
        Credentials { user, grant: None }
    }
}

impl Grant {
    /// Derives the grant from a proxy's secret: the first eight bytes of its SHA-256.
    pub fn of(secret: &[u8]) -> Grant {
        let digest = *Sha256::digest(secret).first_chunk().expect("SHA-256 has 32 bytes");
        Grant(NonZeroU64::new(u64::from_le_bytes(digest)).unwrap_or(NonZeroU64::MIN))
    }

    /// The id of the proxy that has this grant.
    pub fn proxy(self) -> ProxyId {
        ProxyId((self.0.get() >> 32) as u32)
    }
}

impl fmt::Display for ProxyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl FromStr for ProxyId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ProxyId, &'static str> {
        let id = u32::from_str_radix(text, 16).ok().filter(|_| text.len() == 8);
        id.map(ProxyId).ok_or("a proxy's id has 8 hex digits: find it in its log or in `pontoon status`")
    }
}

impl User {
    /// The id under which this user owns sessions and stored replies.
    pub fn principal(&self) -> Principal {
        match &self.name()[..] {
            DEFAULT_USER => Principal::default(),
            name => Principal(xxh3_64_with_seed(name, self.created().0)),
        }
    }
}
