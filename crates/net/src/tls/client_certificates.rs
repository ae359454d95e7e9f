//! Tracks when the certificates of a port's clients expire.
//!
//! A connection outlives its certificate, so an expiry goes unnoticed until the client reconnects,
//! typically in the middle of a failover. It also outlives a renewal, so only a client's latest
//! handshake counts. A client is identified by its IP address and its certificate's subject.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;

use super::{SUBJECT, expiry, field};

/// How long a client without an open connection stays listed after its latest handshake.
const TTL: Duration = Duration::from_secs(60);

/// Keeps a client's certificate listed. Hold it for as long as the connection is open.
#[derive(Debug, Clone, Default)]
pub struct CertificateUse(Arc<()>);

#[derive(Debug, Default)]
pub(super) struct ClientCertificates(Mutex<BTreeMap<(IpAddr, Vec<u8>), Latest>>);

#[derive(Debug)]
struct Latest {
    expiry: SystemTime,
    presented: Instant,
    connections: CertificateUse,
}

impl ClientCertificates {
    /// Records a verified certificate chain.
    pub(super) fn add(&self, ip: IpAddr, chain: &[CertificateDer<'_>]) -> Option<CertificateUse> {
        let client = (ip.to_canonical(), field(chain.first()?, SUBJECT)?);
        let expiry = expiry(chain)?;
        let mut all = self.0.lock();
        if !all.contains_key(&client) {
            all.retain(|_, latest| latest.is_in_use());
        }
        let connections = all.remove(&client).map(|previous| previous.connections).unwrap_or_default();
        all.insert(client, Latest { expiry, presented: Instant::now(), connections: connections.clone() });
        Some(connections)
    }

    pub(super) fn first_expiry(&self) -> Option<(SystemTime, IpAddr)> {
        let all = self.0.lock();
        all.iter()
            .filter(|(_, latest)| latest.is_in_use())
            .map(|((ip, _), latest)| (latest.expiry, *ip))
            .min()
    }
}

impl Latest {
    fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.connections.0) > 1 || self.presented.elapsed() < TTL
    }
}
