//! Histograms of durations.

use std::time::Duration;

use super::Counter;

/// Number of buckets between one power of two and the next. With 8 buckets, a percentile is at most
/// 1/8 too high.
const BUCKETS_PER_DOUBLING: usize = 8;
const BUCKETS: usize = Times::DOUBLINGS * BUCKETS_PER_DOUBLING;

/// Counts durations by their length. One thread at a time may add durations, and all threads may
/// read the counts.
#[derive(Debug)]
pub(crate) struct Histogram {
    buckets: [Counter; BUCKETS],
    sum_us: Counter,
}

/// A copy of a [`Histogram`]'s contents, or the sum of several copies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Times {
    buckets: [u64; BUCKETS],
    pub(crate) sum_us: u64,
}

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram { buckets: [const { Counter::new() }; BUCKETS], sum_us: Counter::new() }
    }
}

impl Histogram {
    pub(crate) fn record(&self, time: Duration) {
        let us = time.as_secs() * 1_000_000 + u64::from(time.subsec_micros());
        self.buckets[bucket_of(us)].add(1);
        self.sum_us.add(us);
    }

    pub(crate) fn get(&self) -> Times {
        Times { buckets: self.buckets.each_ref().map(Counter::get), sum_us: self.sum_us.get() }
    }
}

impl Default for Times {
    fn default() -> Times {
        Times { buckets: [0; BUCKETS], sum_us: 0 }
    }
}

impl Times {
    /// Number of powers of two that have buckets: from 1 µs to 67 s.
    pub(crate) const DOUBLINGS: usize = 26;

    pub(crate) fn add(&mut self, other: &Times) {
        self.sum_us += other.sum_us;
        for (sum, bucket) in self.buckets.iter_mut().zip(&other.buckets) {
            *sum += bucket;
        }
    }

    /// Subtracts an older copy, so that only the durations since then are left.
    pub(crate) fn subtract(&mut self, earlier: &Times) {
        self.sum_us -= earlier.sum_us;
        for (now, then) in self.buckets.iter_mut().zip(&earlier.buckets) {
            *now -= then;
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Number of durations below `2^doublings` microseconds.
    pub(crate) fn count_below(&self, doublings: usize) -> u64 {
        self.buckets[..doublings * BUCKETS_PER_DOUBLING].iter().sum()
    }

    /// The duration that `percent` of all durations don't exceed, in microseconds.
    pub(crate) fn percentile_us(&self, percent: f64) -> u64 {
        let rank = (self.count() as f64 * percent / 100.0).ceil().max(1.0) as u64;
        let mut seen = 0;
        let reached = |count: &u64| {
            seen += count;
            seen >= rank
        };
        self.buckets.iter().position(reached).map_or(0, last_of)
    }
}

fn bucket_of(us: u64) -> usize {
    let us = us.clamp(1, (1 << Times::DOUBLINGS) - 1);
    let doubling = us.ilog2() as usize;
    let part = ((us as usize * BUCKETS_PER_DOUBLING) >> doubling) % BUCKETS_PER_DOUBLING;
    doubling * BUCKETS_PER_DOUBLING + part
}

/// The longest duration in a bucket, in microseconds.
fn last_of(bucket: usize) -> u64 {
    let doubling = bucket / BUCKETS_PER_DOUBLING;
    let part = bucket % BUCKETS_PER_DOUBLING;
    let next = ((BUCKETS_PER_DOUBLING + part + 1) << doubling).div_ceil(BUCKETS_PER_DOUBLING);
    next as u64 - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(all_us: impl IntoIterator<Item = u64>) -> Times {
        let histogram = Histogram::default();
        all_us.into_iter().for_each(|us| histogram.record(Duration::from_micros(us)));
        histogram.get()
    }

    #[test]
    fn a_percentile_is_at_most_an_eighth_too_high() {
        for us in (1..5_000).chain([123_456, 9_999_999, (1 << 26) - 1]) {
            let found = times([us]).percentile_us(50.0);
            assert!((us..=us + us / 8).contains(&found), "{found} for {us}");
        }
        let all = times(1..=1_000);
        assert!((500..=563).contains(&all.percentile_us(50.0)));
        assert!((990..=1_114).contains(&all.percentile_us(99.0)));
        assert_eq!(times([]).percentile_us(99.0), 0);
    }

    #[test]
    fn the_longest_times_share_the_last_bucket() {
        let times = times([0, u64::MAX / 2_000_000]);
        assert_eq!((times.count(), times.count_below(1), times.count_below(Times::DOUBLINGS)), (2, 1, 2));
    }

    #[test]
    fn durations_are_counted_below_powers_of_two() {
        let times = times([0, 1, 63, 64, 65, 127, 128]);
        assert_eq!([6, 7, 8].map(|doublings| times.count_below(doublings)), [3, 6, 7]);
    }

    #[test]
    fn earlier_durations_can_be_subtracted() {
        let mut now = times([5, 6, 700]);
        now.subtract(&times([5, 700]));
        assert_eq!(now, times([6]));
    }
}
