//! The latency of a server, apart from its load.
//!
//! The server in use always answers later than the idle ones, so a mean would send the proxy in
//! circles. But queues make times scatter, while distance adds the same to each one.

use std::{collections::VecDeque, time::Duration};

use crate::timing::DOUBT_AFTER;

/// Time for which a sample counts.
pub(super) const WINDOW: Duration = Duration::from_secs(4);

#[derive(Debug, Default)]
pub(super) struct Latency {
    /// The end and the length of each sample, oldest first. There's at most one for a heartbeat.
    samples: VecDeque<(Duration, Duration)>,
    /// `None`: there's no sample yet.
    pub(super) summary: Option<Summary>,
}

/// The samples of the [`WINDOW`] that ends with the latest one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Summary {
    /// The part of `min` that queues can't explain: what remains without twice the scatter.
    pub(super) floor: Duration,
    pub(super) min: Duration,
    pub(super) max: Duration,
    /// The longest wait in a queue. Waits that are as long as that for a lost packet don't count.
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
        let (min, upper_quartile) = (times[0], times[times.len() * 3 / 4]);
        self.summary = Some(Summary {
            floor: min.saturating_sub((upper_quartile - min) * 2),
            min,
            max: times[times.len() - 1],
            jitter: times
                .iter()
                .map(|time| *time - min)
                .rfind(|wait| *wait < DOUBT_AFTER)
                .unwrap_or_default(),
            min_ever: self.summary.map_or(min, |earlier| earlier.min_ever.min(min)),
        });
    }
}
