//! The proxies and archivers that have lately used this server. Before a split, each new server
//! must have the companions of the old ones.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// A server that waits for a split gets a visit every 5 s, and one may fail.
const TTL: Duration = Duration::from_secs(12);

/// Any user can claim to be a proxy.
const COMPANIONS_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct Companions(Mutex<BTreeMap<String, Instant>>);

impl Companions {
    pub(crate) fn add(&self, name: String) {
        let (mut all, now) = (self.0.lock(), Instant::now());
        if let Some(seen) = all.get_mut(&name) {
            *seen = now;
            return;
        }
        all.retain(|_, seen| now - *seen < TTL);
        if all.len() < COMPANIONS_MAX {
            all.insert(name, now);
        }
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.0.lock().iter().filter(|(_, seen)| seen.elapsed() < TTL).map(|(name, _)| name.clone()).collect()
    }
}
