//! Access to the servers of a cluster: user, password, certificates, and the cluster's id.

use std::sync::Arc;

use pontoon_net::{
    Reloaded,
    tls::{self, PemFile, Trust},
};
use pontoon_resp::cluster::ShardId;
use rustls::ClientConfig;

use super::pin::Pin;
use crate::{args::ClientArgs, login::Login, terminal::failure::Failure};

/// Login and TLS settings with which a client connects to any server of a cluster.
#[derive(Debug, Clone, Default)]
pub struct Access {
    /// The credentials, or `None` to skip authentication.
    pub login: Option<Login>,
    /// The TLS configuration, or `None` for plain TCP.
    pub tls: Option<Reloaded<Arc<ClientConfig>>>,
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
        let own = self.tls_cert_file.as_ref().zip(self.tls_key_file.as_ref()).map(|(certificate, key)| {
            [PemFile::new("--tls-cert-file", certificate), PemFile::new("--tls-key-file", key)]
        });
        let ca = self.tls_ca_cert_file.as_ref().map(|file| PemFile::new("--tls-ca-cert-file", file));
        let tls = ca.map(|file| tls::follow_client_files(Trust::File(file), own)).transpose();
        if self.urls.0.iter().any(|url| url.has_tls) && self.tls_ca_cert_file.is_none() {
            return Err(Failure::new("a rediss:// URL in --servers needs a CA: set --tls-ca-cert-file"));
        }
        let login = match self.urls.0.iter().find(|url| url.has_login()) {
            Some(url) => url.login(self.user.clone(), self.password.password()),
            None => Login::new(self.user.clone(), self.password.password()),
        };
        let pin = self.cluster_id.map(|id| Arc::new(Pin::new(Some(id))));
        Ok(Access { login, tls: tls.map_err(Failure::new)?, pin, shard: None })
    }
}
