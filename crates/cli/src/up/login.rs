//! How `pontoon up` logs in to its own servers.
//!
//! Users may set or change the password of `default` at any time, and `up` can't learn it. So `up`
//! makes up a password for each run, which its servers accept in addition to the stored ones. It's
//! never stored, so it doesn't appear in `ACL LIST` or in a backup.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use pontoon_clerk::{CredentialSource, rustls::ClientConfig};
use pontoon_cli_support::login::random_hex;

use crate::commands::serve::PARENT_PASSWORD_VARIABLE;

/// The password of this run, shared by the pollers, the proxy and the splitter.
#[derive(Debug)]
pub struct OwnLogin {
    password: String,
    /// Until the cluster asks for a password, `up` connects like any other client.
    is_needed: AtomicBool,
}

impl OwnLogin {
    pub fn new(is_needed: bool) -> OwnLogin {
        OwnLogin { password: random_hex::<32>(), is_needed: is_needed.into() }
    }

    /// The environment variable that makes a server accept the password.
    pub fn variable(&self) -> (&'static str, &str) {
        (PARENT_PASSWORD_VARIABLE, &self.password)
    }

    /// Makes all later connections log in, because a server has asked for a password.
    pub fn require(&self) {
        self.is_needed.store(true, Ordering::Relaxed);
    }
}

impl CredentialSource for OwnLogin {
    fn password(&self) -> Option<String> {
        self.is_needed.load(Ordering::Relaxed).then(|| self.password.clone())
    }

    fn tls(&self) -> Option<Arc<ClientConfig>> {
        None
    }
}
