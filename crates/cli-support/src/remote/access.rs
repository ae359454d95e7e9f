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
    /// `None`: the servers need no password.
    pub login: Option<Login>,
    pub tls: Option<Arc<ClientConfig>>,
    /// `None`: connections may lead to any cluster.
    pub pin: Option<Arc<Pin>>,
    /// `None`: connections may lead to any shard of the pinned cluster.
    pub shard: Option<ShardId>,
}

impl Access {
    /// Puts the servers first that have answered already. Otherwise, a command would wait for a
    /// dead address a second time.
    pub fn live_first(&self, mut servers: Vec<String>) -> Vec<String> {
        if let Some(pin) = &self.pin {
            servers.sort_by_key(|server| !pin.is_witness(server));
        }
        servers
    }
}

impl ClientArgs {
    /// Returns the access for a command that changes or copies something, and so must stay within
    /// one cluster. Fails if the servers belong to several, unless `--cluster-id` names one.
    pub fn pinned_access(&self) -> Result<Access, Failure> {
        let mut access = self.access()?;
        if access.pin.is_none() {
            access.pin = Some(Arc::new(Pin::agreed_by(&self.servers, &access)?));
        }
        Ok(access)
    }

    /// Returns the access that the flags describe. Reads the certificates that they name.
    pub fn access(&self) -> Result<Access, Failure> {
        let own = match (&self.tls_cert_file, &self.tls_key_file) {
            (Some(certificate), Some(key)) => Some((
                read("--tls-cert-file", certificate, tls::certificates)?,
                read("--tls-key-file", key, tls::private_key)?,
            )),
            _ => None,
        };
        let authorities = self.tls_ca_cert_file.as_deref();
        let authorities =
            authorities.map(|file| read("--tls-ca-cert-file", file, tls::authorities)).transpose()?;
        let tls = authorities.map(|authorities| tls::client_config(authorities, own)).transpose();
        let login = self.password.password().map(|password| Login { user: self.user.clone(), password });
        let pin = self.cluster_id.map(|id| Arc::new(Pin::new(Some(id))));
        Ok(Access { login, tls: tls.map_err(Failure::new)?, pin, shard: None })
    }
}

/// Reads the PEM file that a flag names.
pub fn read<T>(flag: &str, file: &Path, parse: impl Fn(&[u8]) -> Result<T, String>) -> Result<T, Failure> {
    let parsed = fs::read(file).map_err(|error| error.to_string()).and_then(|pem| parse(&pem));
    parsed.map_err(|reason| Failure::new(format_args!("cannot use {flag} {}: {reason}", file.display())))
}
