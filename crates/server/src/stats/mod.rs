//! Server metrics for `INFO`, the doctor and the admin port.
//!
//! Each counter has a single writer at a time, so an update is a plain load and store. That's much
//! cheaper than a lock or an atomic add.

pub(crate) mod command_counters;
mod companions;
pub(crate) mod corrupt_keys;
mod cross_slot;
mod exposition;
mod histogram;
pub(crate) mod ledger;
pub(crate) mod process;
mod refusals;
pub(crate) mod status;
pub(crate) mod trace;
pub(crate) mod transfers;

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

pub(crate) use self::{
    corrupt_keys::CorruptKeys,
    exposition::{Exposition, label},
    histogram::{Histogram, Times},
};

/// Metrics that aren't about requests. Requests are counted in the
/// [`CommandCounters`](crate::stats::command_counters::CommandCounters) of each network thread.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    pub(crate) accepted: Counter,
    /// Client connections that were refused because of `connections_max`. Unauthenticated
    /// connections that were closed to make room for new ones don't count.
    pub(crate) refused: Counter,
    pub(crate) leader_changes: Counter,
    pub(crate) cross_slot: cross_slot::CrossSlot,
    pub(crate) limit_refusals: refusals::Refusals,
    pub(crate) overloads: refusals::Overloads,
    pub(crate) companions: companions::Companions,
    pub(crate) archivers: companions::Companions<pontoon_admin::Archiver>,
    /// IP addresses of servers that are dialing this one from the cluster that it has replaced.
    pub(crate) predecessors: companions::Companions,
    /// Hits and misses. Several threads execute commands, and each adds those of a whole batch.
    pub(crate) lookups: Mutex<pontoon_kv::Lookups>,
    /// The execution time of the requests of this server's clients.
    pub(crate) execution: ledger::Ledger,
    /// Durations of writes to the log disk.
    pub(crate) log_sync: Histogram,
    /// Delays of the core loop's ticks.
    pub(crate) core_late: Histogram,
    pub(crate) trace: trace::Trace,
    pub(crate) transfers: transfers::Transfers,
    disk: Mutex<Option<Disk>>,
}

/// Space on the log disk or the state disk, whichever has less free space.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Disk {
    pub(crate) free_bytes: u64,
    pub(crate) size_bytes: u64,
    pub(crate) is_full: bool,
}

impl Metrics {
    pub(crate) fn set_disk(&self, disk: Disk) {
        *self.disk.lock() = Some(disk);
    }

    /// Returns `None` if the space hasn't been measured yet, or the system can't tell.
    pub(crate) fn disk(&self) -> Option<Disk> {
        *self.disk.lock()
    }
}

/// A number that only grows. One thread at a time may add to the counter, and all threads may read
/// it.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) const fn new() -> Counter {
        Counter(AtomicU64::new(0))
    }

    pub(crate) fn add(&self, number: u64) {
        self.0.store(self.get() + number, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
