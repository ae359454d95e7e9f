//! Estimates a server's network latency independently of its load.
//!
//! The server in use always responds more slowly than the idle ones, so comparing means would make
//! the proxy switch endlessly. The two effects can be separated because queueing spreads the
//! samples out, whereas distance adds the same delay to all of them.

use std::{collections::VecDeque, time::Duration};

use crate::timing::SUSPECT_AFTER;

/// Time for which a sample counts.
pub(super) const WINDOW: Duration = Duration::from_secs(4);

#[derive(Debug, Default)]
pub(super) struct Latency {
    /// The completion time and duration of each sample, oldest first, with at most one per
    /// heartbeat.
    samples: VecDeque<(Duration, Duration)>,
    /// `None`: there's no sample yet.
    pub(super) summary: Option<Summary>,
}

/// Statistics over the [`WINDOW`] that ends with the latest sample.
#[derive(Debug, Clone, Copy)]
pub(super) struct Summary {
    /// The part of `min` that queueing can't explain: `min` minus twice the spread.
    pub(super) floor: Duration,
    pub(super) min: Duration,
    pub(super) max: Duration,
    /// The spread of the fastest eighth of the samples, which shows how uncertain `min` is.
    pub(super) noise: Duration,
    /// The longest queueing delay, ignoring delays long enough to be a lost packet.
    pub(super) jitter: Duration,
    /// The lowest `min` so far, which no later load can raise.
    pub(super) min_ever: Duration,
}

impl Latency {
    pub(super) fn record(&mut self, sent_at: Duration, now: Duration) {
        self.samples.retain(|(at, _)| now < *at + WINDOW);
        self.samples.push_back((now, now.saturating_sub(sent_at)));
        let mut times: Vec<Duration> = self.samples.iter().map(|(_, time)| *time).collect();
        times.sort_unstable();
        let min = times[0];
        let upper_quartile = times[times.len() * 3 / 4];
        self.summary = Some(Summary {
            floor: min.saturating_sub((upper_quartile - min) * 2),
            min,
            max: times[times.len() - 1],
            noise: times[times.len() / 8] - min,
            jitter: times
                .iter()
                .map(|time| *time - min)
                .rfind(|wait| *wait < SUSPECT_AFTER)
                .unwrap_or_default(),
            min_ever: self.summary.map_or(min, |earlier| earlier.min_ever.min(min)),
        });
    }
}
