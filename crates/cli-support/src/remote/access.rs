//! Access to the servers of a cluster: user, password, certificates, and the cluster's id.

use std::{fs, path::Path, sync::Arc};

use pontoon_resp::cluster::ShardId;
use pontoon_wire::tls;
use rustls::ClientConfig;

use super::pin::Pin;
use crate::{args::ClientArgs, login::Login, terminal::failure::Failure};

/// Login and TLS settings with which a client connects to any server of a cluster.
#[derive(Debug, Clone, Default)]
pub struct Access {
    /// The credentials, or `None` to skip authentication.
    pub login: Option<Login>,
    /// The TLS configuration, or `None` for plain TCP.
    pub tls: Option<Arc<ClientConfig>>,
    /// The cluster that servers must belong to, or `None` to accept any cluster.
    pub pin: Option<Arc<Pin>>,
    /// The shard that servers must belong to, or `None` to accept any. Checked only with a `pin`.
    pub shard: Option<ShardId>,
}

impl Access {
    /// Moves servers that have already responded to the front, so that a command doesn't wait for a
    /// dead address twice.
    pub(crate) fn live_first(&self, mut servers: Vec<String>) -> Vec<String> {
        if let Some(pin) = &self.pin {
            servers.sort_by_key(|server| !pin.is_witness(server));
        }
        servers
    }
}

impl ClientArgs {
    /// Like [`access`](Self::access), but pinned to one cluster, for commands that change or copy
    /// data.
    ///
    /// # Errors
    ///
    /// Returns an error if a TLS file is unusable, or the servers belong to different clusters and
    /// `--cluster-id` isn't set.
    pub fn pinned_access(&self) -> Result<Access, Failure> {
        let mut access = self.access()?;
        if access.pin.is_none() {
            access.pin = Some(Arc::new(Pin::agreed_by(&self.servers, &access)?));
        }
        Ok(access)
    }

    /// Builds the connection settings from the flags, and loads the TLS files.
    ///
    /// # Errors
    ///
    /// Returns an error if a TLS file is unreadable or invalid.
    pub fn access(&self) -> Result<Access, Failure> {
        let own = match (&self.tls_cert_file, &self.tls_key_file) {
            (Some(certificate), Some(key)) => Some((
                read("--tls-cert-file", certificate, tls::certificates)?,
                read("--tls-key-file", key, tls::private_key)?,
            )),
            _ => None,
        };
        let ca_certs = self.tls_ca_cert_file.as_deref();
        let ca_certs = ca_certs.map(|file| read("--tls-ca-cert-file", file, tls::trust_store)).transpose()?;
        let tls = ca_certs.map(|ca_certs| tls::client_config(ca_certs, own)).transpose();
        let login = self.password.password().map(|password| Login { user: self.user.clone(), password });
        let pin = self.cluster_id.map(|id| Arc::new(Pin::new(Some(id))));
        Ok(Access { login, tls: tls.map_err(Failure::new)?, pin, shard: None })
    }
}

/// Reads and parses the PEM file given by `flag`.
///
/// # Errors
///
/// Returns an error if the file is unreadable, or `parse` rejects it. The message names the flag.
pub fn read<T>(flag: &str, file: &Path, parse: impl Fn(&[u8]) -> Result<T, String>) -> Result<T, Failure> {
    let parsed = fs::read(file).map_err(|error| error.to_string()).and_then(|pem| parse(&pem));
    parsed.map_err(|reason| Failure::new(format_args!("cannot use {flag} {}: {reason}", file.display())))
}
