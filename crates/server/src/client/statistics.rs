//! Counts of this server's requests and connections, for `INFO`. `CONFIG RESETSTAT` sets them to 0.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use pontoon_kv::Lookups;
use tokio::time::Instant;

use crate::{core::CoreHandle, net::time::next_period, stats::command_counters::CommandTotals};

const RATE_INTERVAL: Duration = Duration::from_secs(1);

/// Totals since the last reset. Other threads write the counters, so a reset can't set them to 0.
/// Instead, a reset stores the counters' values, which are subtracted from all later values.
#[derive(Debug, Default)]
pub(crate) struct Statistics {
    at_reset: Mutex<Totals>,
    rates: Mutex<Rates>,
    /// Connections that were closed because clients used too much memory, since the last reset.
    pub(crate) evicted_clients: AtomicU64,
}

/// Traffic per second.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Rates {
    pub(crate) requests: f64,
    pub(crate) received_bytes: f64,
    pub(crate) sent_bytes: f64,
}

/// Values of the counters at some time, or their growth since a reset.
#[derive(Debug, Clone, Default)]
pub(crate) struct Totals {
    pub(crate) requests: CommandTotals,
    pub(crate) accepted: u64,
    pub(crate) refused: u64,
    pub(crate) expired_keys: u64,
    pub(crate) unrecorded_keys: u64,
    pub(crate) evicted_keys: u64,
    pub(crate) local_reads: u64,
    pub(crate) lookups: Lookups,
}

impl Statistics {
    /// Totals since the last reset, or since the start.
    pub(crate) fn now(&self, core: &CoreHandle) -> Totals {
        let at_reset = self.at_reset.lock();
        let mut totals = Totals::since_start(core);
        totals.requests.subtract(&at_reset.requests);
        totals.accepted -= at_reset.accepted;
        totals.refused -= at_reset.refused;
        totals.expired_keys -= at_reset.expired_keys;
        totals.unrecorded_keys -= at_reset.unrecorded_keys;
        totals.evicted_keys -= at_reset.evicted_keys;
        totals.local_reads -= at_reset.local_reads;
        totals.lookups.hits -= at_reset.lookups.hits;
        totals.lookups.misses -= at_reset.lookups.misses;
        totals
    }

    /// `CONFIG RESETSTAT`
    pub(crate) fn reset(&self, core: &CoreHandle) {
        let mut at_reset = self.at_reset.lock();
        *at_reset = Totals::since_start(core);
        self.evicted_clients.store(0, Ordering::Relaxed);
    }

    pub(crate) fn rates(&self) -> Rates {
        *self.rates.lock()
    }

    /// Measures the traffic per second, until the server stops.
    pub(crate) async fn measure_rate(&self, core: &CoreHandle) {
        let mut before = core.command_totals();
        let mut since = Instant::now();
        loop {
            next_period(RATE_INTERVAL).await;
            let totals = core.command_totals();
            let now = Instant::now();
            let rate = |count: u64| count as f64 / now.duration_since(since).as_secs_f64();
            *self.rates.lock() = Rates {
                requests: rate(totals.requests - before.requests),
                received_bytes: rate(totals.received_bytes - before.received_bytes),
                sent_bytes: rate(totals.sent_bytes - before.sent_bytes),
            };
            before = totals;
            since = now;
        }
    }
}

impl Totals {
    fn since_start(core: &CoreHandle) -> Totals {
        Totals {
            requests: core.command_totals(),
            accepted: core.metrics().accepted.get(),
            refused: core.metrics().refused.get(),
            expired_keys: core.status().expired_keys,
            unrecorded_keys: core.status().unrecorded_keys,
            evicted_keys: core.status().evicted_keys.iter().sum(),
            local_reads: core.status().replica.local_reads,
            lookups: *core.metrics().lookups.lock(),
        }
    }
}
