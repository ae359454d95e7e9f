//! Counts the requests that cluster limits refuse, because many libraries swallow those errors.

use std::sync::atomic::{AtomicU64, Ordering};

use pontoon_kv::Limit;

/// The refused requests of this server's clients, per limit. Any thread may add to them.
#[derive(Debug, Default)]
pub(crate) struct Refusals([AtomicU64; Limit::ALL.len()]);

impl Refusals {
    pub(crate) fn add(&self, limit: Limit) {
        self.0[limit as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn counts(&self) -> [(Limit, u64); Limit::ALL.len()] {
        Limit::ALL.map(|limit| (limit, self.0[limit as usize].load(Ordering::Relaxed)))
    }
}
