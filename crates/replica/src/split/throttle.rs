//! Slows a shard down until the new servers of its split have caught up.

use std::collections::BTreeMap;

use pontoon_kv::{Index, NodeId};

use crate::Config;

const PERIOD_MS: u64 = 1_000;

/// The pause changes by this much after a period.
const STEP_MS: u64 = 100;

/// The pause grows until the new servers would catch up within this many periods.
const PERIODS_MAX: u64 = 20;

/// A pause at the start of each period, in which the leader appends no proposals.
///
/// A saturated shard writes as fast as its servers can, so slower new servers would never catch up.
/// The pause grows until they do, like QEMU's auto-converge in a live migration. A new server that
/// makes no progress shortens it, because waiting wouldn't help.
///
/// The pause counts only once the shard has worked off its log. Until then, the voters are as busy
/// as ever, and a new proposal would wait anyway.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// Time since the start of this period.
    elapsed_ms: u64,
    pause_ms: u64,
    /// The end of the log at the start of this period.
    backlog: Index,
    /// The last entry that each new server has applied, if it has reported that in this period.
    applied: BTreeMap<NodeId, Index>,
    /// The position of the slowest new server after the last period, and its lag in entries.
    last: Option<(Index, u64)>,
}

/// The progress of this member's own log.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogPositions {
    pub(crate) last: Index,
    pub(crate) committed: Index,
    pub(crate) applied: Index,
}

impl Throttle {
    pub(super) fn on_progress(&mut self, server: NodeId, applied: Index) {
        self.applied.insert(server, applied);
    }

    /// `goal` is the entry that a server must have applied to count as caught up.
    pub(super) fn on_tick(&mut self, servers: &[NodeId], goal: Index, log: LogPositions, config: &Config) {
        if self.is_pausing() && log.applied < self.backlog.min(log.last) {
            return;
        }
        self.elapsed_ms += config.tick_ms;
        if self.elapsed_ms < PERIOD_MS {
            return;
        }
        let slowest = servers.iter().map(|server| self.applied.get(server).copied()).min().flatten();
        let now = slowest.map(|index| (index, goal.0.saturating_sub(index.0)));
        let pause_ms_max = PERIOD_MS.min(config.request_timeout_ticks * config.tick_ms) / 2;
        let pause_ms = match self.last.zip(now) {
            Some(((before, lag_before), (index, lag))) if index > before => {
                let is_late = lag > lag_before.saturating_sub(lag) * PERIODS_MAX;
                pause_ms_max.min(self.pause_ms + if is_late { STEP_MS } else { 0 })
            }
            _ => self.pause_ms.saturating_sub(STEP_MS),
        };
        *self = Throttle { pause_ms, backlog: log.last, last: now, ..Throttle::default() };
    }

    pub(super) fn is_pausing(&self) -> bool {
        self.elapsed_ms < self.pause_ms
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::GroupId;

    use super::*;

    /// Returns the pause in each of eight periods. The leader commits 100 entries at each tick
    /// outside of a pause. The new server begins 10,000 entries behind.
    fn pauses_ms(applied_per_tick: u64, reports: bool) -> Vec<u64> {
        let (config, server) = (Config::new(GroupId(1), NodeId(1), 7), NodeId(2));
        let (mut throttle, mut commit, mut applied) = (Throttle::default(), 10_000, 0);
        let mut paused_ms_in_tick = || {
            let is_pausing = throttle.is_pausing();
            commit += if is_pausing { 0 } else { 100 };
            applied += applied_per_tick;
            if reports {
                throttle.on_progress(server, Index(applied));
            }
            let last = Index(commit);
            throttle.on_tick(&[server], last, LogPositions { last, committed: last, applied: last }, &config);
            u64::from(is_pausing) * config.tick_ms
        };
        (0..8).map(|_| (0..PERIOD_MS / config.tick_ms).map(|_| paused_ms_in_tick()).sum()).collect()
    }

    #[test]
    fn the_pause_grows_until_the_new_servers_come_closer() {
        assert_eq!(pauses_ms(120, true), [0; 8]);
        assert_eq!(pauses_ms(2_000, true), [0; 8], "it has caught up");
        assert_eq!(pauses_ms(100, true), [0, 0, 100, 200, 200, 200, 200, 200]);
        assert_eq!(pauses_ms(1, true), [0, 0, 100, 200, 300, 400, 500, 500]);
    }

    #[test]
    fn a_pause_begins_when_the_backlog_is_applied() {
        let config = Config::new(GroupId(1), NodeId(1), 7);
        let mut throttle = Throttle { pause_ms: STEP_MS, backlog: Index(9), ..Throttle::default() };
        for (applied, pauses) in [(Index(8), true), (Index(9), false)] {
            let log = LogPositions { last: Index(10), committed: applied, applied };
            (0..STEP_MS / config.tick_ms).for_each(|_| throttle.on_tick(&[], applied, log, &config));
            assert_eq!(throttle.is_pausing(), pauses);
        }
    }

    #[test]
    fn a_stuck_or_silent_server_slows_nothing_down() {
        assert_eq!(pauses_ms(0, true), [0; 8]);
        assert_eq!(pauses_ms(75, false), [0; 8]);
    }
}
