//! Slows a shard down until the new servers of its split have caught up.

use std::collections::BTreeMap;

use pontoon_kv::{Index, NodeId};

use crate::Config;

const SECOND_MS: u64 = 1_000;

/// Longest wait of a batch. A short request timeout doesn't shorten it: more frequent batches could
/// keep the new servers behind forever.
const WAIT_MS_MAX: u64 = 500;

/// A new server counts as stuck after this time without progress. A slow one needs seconds for each
/// batch of entries.
const STUCK_MS: u64 = 10_000;

/// Limits the rate at which the leader appends entries to a quarter of the rate at which the
/// slowest new server applies them, like the flow control of MySQL's Group Replication.
///
/// A saturated shard writes as fast as its servers can, so slower new servers would never catch up.
/// A shard that writes less than its quota doesn't notice it. There is no quota while a new server
/// is stuck, because waiting wouldn't help.
///
/// Rates are measured over periods. A period lasts a second, and then until the slowest new server
/// has made progress or is stuck.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// The last entry that each new server has reported as applied.
    applied: BTreeMap<NodeId, Index>,
    period: Period,
    /// Entries per second.
    quota: Option<u64>,
    /// The leader may append while its log ends here or earlier, in thousandths of an entry. The
    /// limit rises by the quota in each millisecond.
    limit: u64,
}

#[derive(Debug, Default)]
struct Period {
    elapsed_ms: u64,
    /// The end of the log at the start.
    log_end: Index,
    /// The position of the slowest new server at the start, if all had reported one.
    slowest: Option<Index>,
}

impl Throttle {
    pub(super) fn on_progress(&mut self, server: NodeId, applied: Index) {
        self.applied.insert(server, applied);
    }

    /// `goal` is the entry that a server must have applied to count as caught up.
    pub(super) fn on_tick(&mut self, servers: &[NodeId], goal: Index, log_end: Index, config: &Config) {
        let used = log_end.0 * SECOND_MS;
        if self.quota.is_none() {
            self.limit = used;
        }
        let slowest = servers.iter().map(|server| self.applied.get(server).copied()).min().flatten();
        self.period.elapsed_ms += config.tick_ms;
        if self.period.elapsed_ms >= if slowest == self.period.slowest { STUCK_MS } else { SECOND_MS } {
            let lagging = slowest.filter(|slowest| *slowest < goal);
            self.quota = lagging.and_then(|slowest| self.period.next_quota(slowest, log_end));
            self.period = Period { elapsed_ms: 0, log_end, slowest };
        }
        if let Some(quota) = self.quota {
            // A batch may pass the limit. The next one waits for that, but not for long.
            let lowest = used.saturating_sub(quota * WAIT_MS_MAX);
            self.limit = self.limit.clamp(lowest, used) + quota * config.tick_ms;
        }
    }

    /// Whether proposals must wait for a later tick.
    pub(super) fn is_exhausted(&self, log_end: Index) -> bool {
        self.quota.is_some() && log_end.0 * SECOND_MS > self.limit
    }
}

impl Period {
    /// The quota after this period, which ends with these positions.
    fn next_quota(&self, slowest: Index, log_end: Index) -> Option<u64> {
        let applied = slowest.0 - self.slowest.filter(|before| *before < slowest)?.0;
        // One bad period of a new server costs the shard at most half of its entries.
        let entries = applied.div_ceil(4).max(log_end.0.saturating_sub(self.log_end.0) / 2);
        Some((entries * SECOND_MS).div_ceil(self.elapsed_ms))
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::GroupId;

    use super::*;

    /// A shard whose clients offer 100 entries per tick, or 4,000 per second.
    struct Shard {
        entries_per_batch: u64,
        applied_per_tick: u64,
        ticks_per_report: u64,
    }

    const SHARD: Shard = Shard { entries_per_batch: 1, applied_per_tick: 100, ticks_per_report: 1 };

    impl Shard {
        /// Returns the entries of each tick. The new server begins 50,000 entries behind.
        fn run(&self) -> Vec<u64> {
            let config = Config { request_timeout_ticks: 20, ..Config::new(GroupId(1), NodeId(1), 7) };
            let server = NodeId(2);
            let mut throttle = Throttle::default();
            let mut end = 50_000;
            let mut applied = 0;
            let tick = |now: u64| {
                let before = end;
                while end < before + 100 && !throttle.is_exhausted(Index(end)) {
                    end += self.entries_per_batch;
                }
                applied = end.min(applied + self.applied_per_tick);
                if now.is_multiple_of(self.ticks_per_report) {
                    throttle.on_progress(server, Index(applied));
                }
                throttle.on_tick(&[server], Index(end), Index(end), &config);
                end - before
            };
            (1..=800).map(tick).collect()
        }

        /// Returns the entries of the first eight seconds, in hundreds.
        fn hundreds(&self) -> Vec<u64> {
            self.run().chunks(40).take(8).map(|second| (second.iter().sum::<u64>() + 50) / 100).collect()
        }
    }

    #[test]
    fn a_shard_appends_a_quarter_of_what_new_servers_apply() {
        let hundreds = |applied_per_tick| Shard { applied_per_tick, ..SHARD }.hundreds();
        assert_eq!(hundreds(100), [40, 40, 20, 10, 10, 10, 10, 10]);
        assert_eq!(hundreds(5), [40, 40, 20, 10, 5, 3, 1, 1]);
        assert_eq!(hundreds(400), [40; 8], "the quota is enough");
        assert_eq!(hundreds(2_000), [40; 8], "it has caught up");
    }

    #[test]
    fn large_batches_count_but_wait_at_most_half_a_second() {
        let ticks = Shard { entries_per_batch: 100, applied_per_tick: 50, ..SHARD }.run();
        assert_eq!(ticks[400..].iter().sum::<u64>(), 5_000);
        let ticks = Shard { entries_per_batch: 100, applied_per_tick: 1, ..SHARD }.run();
        assert_eq!(ticks.split(|entries| *entries > 0).map(<[u64]>::len).max(), Some(19));
    }

    #[test]
    fn progress_counts_even_if_reported_only_every_few_seconds() {
        let ticks = Shard { ticks_per_report: 120, ..SHARD }.run();
        assert_eq!(ticks[400..].iter().sum::<u64>(), 10_000);
    }

    #[test]
    fn a_stuck_or_silent_server_slows_nothing_down() {
        assert_eq!(Shard { applied_per_tick: 0, ..SHARD }.hundreds(), [40; 8]);
        assert_eq!(Shard { ticks_per_report: u64::MAX, ..SHARD }.hundreds(), [40; 8]);
    }
}
