//! Counts of this server's requests and connections, for `INFO`. `CONFIG RESETSTAT` sets them to 0.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{core::CoreHandle, stats::command_counters::CommandTotals};

const RATE_INTERVAL: Duration = Duration::from_secs(1);

/// Figures since the last reset. Other threads write the counters, so a reset can't set them to 0.
/// Instead, a reset stores the counters' values, which are subtracted from all later values.
#[derive(Debug, Default)]
pub(crate) struct Statistics {
    at_reset: Mutex<Figures>,
    requests_per_second: AtomicU64,
}

/// Values of the counters at some time, or their growth since a reset.
#[derive(Debug, Clone, Default)]
pub(crate) struct Figures {
    pub(crate) requests: CommandTotals,
    pub(crate) accepted: u64,
    pub(crate) refused: u64,
    pub(crate) expired_keys: u64,
}

impl Statistics {
    /// Figures since the last reset, or since the start.
    pub(crate) fn now(&self, core: &CoreHandle) -> Figures {
        let at_reset = self.at_reset.lock();
        let mut figures = Figures::since_start(core);
        figures.requests.subtract(&at_reset.requests);
        figures.accepted -= at_reset.accepted;
        figures.refused -= at_reset.refused;
        figures.expired_keys -= at_reset.expired_keys;
        figures
    }

    /// `CONFIG RESETSTAT`
    pub(crate) fn reset(&self, core: &CoreHandle) {
        let mut at_reset = self.at_reset.lock();
        *at_reset = Figures::since_start(core);
    }

    pub(crate) fn requests_per_second(&self) -> u64 {
        self.requests_per_second.load(Ordering::Relaxed)
    }

    /// Measures the requests per second, as long as the server runs.
    pub(crate) async fn measure_rate(&self, core: &CoreHandle) {
        let (mut before, mut since) = (core.requests(), Instant::now());
        loop {
            tokio::time::sleep(RATE_INTERVAL).await;
            let (requests, now) = (core.requests(), Instant::now());
            let rate = (requests - before) as f64 / now.duration_since(since).as_secs_f64();
            self.requests_per_second.store(rate.round() as u64, Ordering::Relaxed);
            (before, since) = (requests, now);
        }
    }
}

impl Figures {
    fn since_start(core: &CoreHandle) -> Figures {
        Figures {
            requests: core.command_totals(),
            accepted: core.metrics().accepted.get(),
            refused: core.metrics().refused.get(),
            expired_keys: core.status().expired_keys,
        }
    }
}
