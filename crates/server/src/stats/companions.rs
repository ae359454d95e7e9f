//! Tracks *companions*: the proxies and archivers that have recently contacted this server. A split
//! requires every new server to have heard from the same companions as the old servers.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// How long a companion stays listed. Companions contact a server that is waiting for a split every
/// 5 s, so this tolerates one failed attempt.
const TTL: Duration = Duration::from_secs(12);

/// Bounds the list, because any user can claim to be a proxy.
const COMPANIONS_MAX: usize = 10_000;

/// Recent companions by name, each with the details that it last announced.
#[derive(Debug, Default)]
pub(crate) struct Companions<T = ()>(Mutex<BTreeMap<String, (Instant, T)>>);

impl Companions {
    pub(crate) fn add(&self, name: String) {
        self.insert(name, ());
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.0
            .lock()
            .iter()
            .filter(|(_, (seen, ()))| seen.elapsed() < TTL)
            .map(|(name, _)| name.clone())
            .collect()
    }
}

impl<T: Clone> Companions<T> {
    pub(crate) fn insert(&self, name: String, details: T) {
        let mut all = self.0.lock();
        let now = Instant::now();
        if let Some(known) = all.get_mut(&name) {
            *known = (now, details);
            return;
        }
        all.retain(|_, (seen, _)| now - *seen < TTL);
        if all.len() < COMPANIONS_MAX {
            all.insert(name, (now, details));
        }
    }

    pub(crate) fn details(&self) -> Vec<T> {
        self.0
            .lock()
            .values()
            .filter(|(seen, _)| seen.elapsed() < TTL)
            .map(|(_, details)| details.clone())
            .collect()
    }
}
