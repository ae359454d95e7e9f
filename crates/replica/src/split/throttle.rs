//! Slows a shard down until the new servers of its split have caught up.

use std::collections::BTreeMap;

use pontoon_kv::{Index, NodeId};

use crate::Config;

const PERIOD_MS: u64 = 1_000;

/// Limits the entries that the leader appends in a period to a quarter of those that the slowest
/// new server has applied in the period before, like the flow control of MySQL's Group Replication.
/// Writes lose less than that, because more of them share an entry.
///
/// A saturated shard writes as fast as its servers can, so slower new servers would never catch up.
/// A shard that writes less than its quota doesn't notice it. There is no quota while a new server
/// makes no progress, because waiting wouldn't help.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// Time since the start of this period.
    elapsed_ms: u64,
    /// The end of the log at the start of this period.
    log_end: Index,
    /// The position of the slowest new server at the start of this period, if all had reported one.
    slowest: Option<Index>,
    /// The last entry that each new server has applied, if it has reported that in this period.
    applied: BTreeMap<NodeId, Index>,
    /// The number of entries for this period.
    quota: Option<u64>,
    /// The leader may append while its log ends here or earlier. The unit is an entry divided by
    /// [`PERIOD_MS`], so that the limit can rise evenly, by the quota in each millisecond.
    limit: u64,
}

impl Throttle {
    pub(super) fn on_progress(&mut self, server: NodeId, applied: Index) {
        self.applied.insert(server, applied);
    }

    /// `goal` is the entry that a server must have applied to count as caught up.
    pub(super) fn on_tick(&mut self, servers: &[NodeId], goal: Index, log_end: Index, config: &Config) {
        let used = log_end.0 * PERIOD_MS;
        if self.quota.is_none() {
            self.limit = used;
        }
        self.elapsed_ms += config.tick_ms;
        if self.elapsed_ms >= PERIOD_MS {
            self.begin_period(servers, goal, log_end);
        }
        if let Some(quota) = self.quota {
            // A batch may pass the limit. The next one waits for that, but mustn't time out.
            let wait_ms_max = PERIOD_MS.min(config.request_timeout_ticks * config.tick_ms) / 2;
            let lowest = used.saturating_sub(quota * wait_ms_max);
            self.limit = self.limit.clamp(lowest, used) + quota * config.tick_ms;
        }
    }

    fn begin_period(&mut self, servers: &[NodeId], goal: Index, log_end: Index) {
        let slowest = servers.iter().map(|server| self.applied.get(server).copied()).min().flatten();
        let catching_up = self.slowest.zip(slowest).filter(|(before, now)| before < now && *now < goal);
        // One bad period of a new server costs the shard at most half of its entries.
        let quota_min = log_end.0.saturating_sub(self.log_end.0) / 2;
        let quota = catching_up.map(|(before, now)| (now.0 - before.0).div_ceil(4).max(quota_min));
        *self = Throttle { log_end, slowest, quota, limit: self.limit, ..Throttle::default() };
    }

    /// Whether proposals must wait for a later tick.
    pub(super) fn is_exhausted(&self, log_end: Index) -> bool {
        self.quota.is_some() && log_end.0 * PERIOD_MS > self.limit
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::GroupId;

    use super::*;

    /// A shard whose clients want 100 entries at each tick, which are 4,000 in a period.
    struct Shard {
        entries_per_batch: u64,
        applied_per_tick: u64,
        reports: bool,
    }

    const SHARD: Shard = Shard { entries_per_batch: 1, applied_per_tick: 100, reports: true };

    impl Shard {
        /// Returns the entries of each tick. The new server begins 50,000 entries behind.
        fn run(&self) -> Vec<u64> {
            let (config, server) = (Config::new(GroupId(1), NodeId(1), 7), NodeId(2));
            let (mut throttle, mut end, mut applied) = (Throttle::default(), 50_000, 0);
            let mut tick = || {
                let before = end;
                while end < before + 100 && !throttle.is_exhausted(Index(end)) {
                    end += self.entries_per_batch;
                }
                applied = end.min(applied + self.applied_per_tick);
                if self.reports {
                    throttle.on_progress(server, Index(applied));
                }
                throttle.on_tick(&[server], Index(end), Index(end), &config);
                end - before
            };
            (0..800).map(|_| tick()).collect()
        }

        /// Returns the entries of the first eight periods, in hundreds.
        fn hundreds(&self) -> Vec<u64> {
            self.run().chunks(40).take(8).map(|period| (period.iter().sum::<u64>() + 50) / 100).collect()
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
    fn large_batches_count_but_wait_at_most_half_a_period() {
        let ticks = Shard { entries_per_batch: 100, applied_per_tick: 50, ..SHARD }.run();
        assert_eq!(ticks[400..].iter().sum::<u64>(), 5_000);
        let ticks = Shard { entries_per_batch: 100, applied_per_tick: 1, ..SHARD }.run();
        assert_eq!(ticks.split(|entries| *entries > 0).map(<[u64]>::len).max(), Some(19));
    }

    #[test]
    fn a_stuck_or_silent_server_slows_nothing_down() {
        assert_eq!(Shard { applied_per_tick: 0, ..SHARD }.hundreds(), [40; 8]);
        assert_eq!(Shard { reports: false, ..SHARD }.hundreds(), [40; 8]);
    }
}
