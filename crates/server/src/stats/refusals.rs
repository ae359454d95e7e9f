//! Counts refused requests by cause, because many libraries swallow those errors.

use std::sync::atomic::{AtomicU64, Ordering};

use pontoon_kv::Limit;
use pontoon_replica::Overload;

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

/// The requests that this server was too busy for, per cause. The rest of a refused request's
/// pipeline doesn't count.
#[derive(Debug, Default)]
pub(crate) struct Overloads([AtomicU64; Overload::ALL.len()]);

impl Overloads {
    pub(crate) fn add(&self, cause: Overload) {
        self.0[cause as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn counts(&self) -> [(Overload, u64); Overload::ALL.len()] {
        Overload::ALL.map(|cause| (cause, self.0[cause as usize].load(Ordering::Relaxed)))
    }
}
