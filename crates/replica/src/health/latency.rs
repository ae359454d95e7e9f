//! Turns the durations of an operation into a [`Latency`].

use super::Latency;

/// The length of a period, in election timeouts.
pub(super) const PERIOD_ELECTIONS: u64 = 10;
pub(super) const PERIODS: usize = 3;

/// The durations of the current period, and of the last finished ones.
#[derive(Debug, Default)]
pub(super) struct LatencyWindow {
    count: u64,
    sum_us: u64,
    min_us: u64,
    /// The newest comes first. `None`: a period without a sample.
    finished: [Option<Latency>; PERIODS],
}

impl LatencyWindow {
    pub(super) fn record(&mut self, duration_us: u64) {
        self.min_us = if self.count == 0 { duration_us } else { self.min_us.min(duration_us) };
        self.sum_us = self.sum_us.saturating_add(duration_us);
        self.count += 1;
    }

    pub(super) fn finish_period(&mut self) {
        self.finished.rotate_right(1);
        self.finished[0] = self.current();
        self.count = 0;
        self.sum_us = 0;
    }

    pub(super) fn current(&self) -> Option<Latency> {
        Some(Latency { mean_us: self.sum_us.checked_div(self.count)?, min_us: self.min_us })
    }

    /// The mean of the last finished period, or else of the current one.
    pub(super) fn recent_us(&self) -> Option<u64> {
        self.finished[0].or(self.current()).map(|period| period.mean_us)
    }

    /// Returns `None` unless each finished period has a sample.
    pub(super) fn latency(&self) -> Option<Latency> {
        let [Some(a), Some(b), Some(c)] = self.finished else { return None };
        let mut means_us = [a.mean_us, b.mean_us, c.mean_us];
        means_us.sort_unstable();
        Some(Latency { mean_us: means_us[1], min_us: a.min_us.min(b.min_us).min(c.min_us) })
    }
}
