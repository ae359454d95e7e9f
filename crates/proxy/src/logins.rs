//! A cache of the credentials that servers have accepted on the proxy's links.
//!
//! The cache grants no access. It only tells the proxy to preserve write order for a client that
//! sends `AUTH` and a write, and then disconnects before the reply, and which passwords are still
//! worth trying for a shared pipeline.

use std::collections::BTreeSet;

use pontoon_kv::acl::{PasswordHash, hash_password};

/// The cache must be bounded, because a user without a password accepts any credentials.
const LOGINS_MAX: usize = 4096;

/// A digest of a user's name and password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LoginDigest(PasswordHash);

#[derive(Debug, Default)]
pub(crate) struct Logins {
    accepted: BTreeSet<LoginDigest>,
    /// Whether the latest link has needed a login.
    pub(crate) are_required: bool,
}

impl LoginDigest {
    pub(crate) fn new(name: &[u8], password: &[u8]) -> LoginDigest {
        LoginDigest(hash_password(&[name, b" ", password].concat()))
    }
}

impl Logins {
    pub(crate) fn contains(&self, login: LoginDigest) -> bool {
        self.accepted.contains(&login)
    }

    pub(crate) fn insert(&mut self, login: LoginDigest) {
        if self.accepted.len() == LOGINS_MAX {
            self.accepted.clear();
        }
        self.accepted.insert(login);
    }

    pub(crate) fn remove(&mut self, login: LoginDigest) {
        self.accepted.remove(&login);
    }
}
