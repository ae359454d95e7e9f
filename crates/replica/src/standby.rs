//! A leader's view of a standby: how far behind it is, and when it may get another snapshot.
//!
//! To Raft, a standby is an ordinary learner. Unlike other learners, it may stay behind forever,
//! because its link can be slower than the writes, so everything that it costs must be bounded.

use std::collections::VecDeque;

use pontoon_kv::Index;

/// Commits are grouped if they are closer together than this fraction of the lag. The number of
/// groups therefore grows only with the logarithm of the lag.
const LAG_PRECISION: u64 = 64;

/// The pause after a first snapshot. A standby whose lag falls below this has caught up.
const PAUSE_MS_MIN: u64 = 1_000;
/// The pause doubles with each further snapshot, up to this limit.
const PAUSE_MS_MAX: u64 = 300_000;

/// The replication history of one standby. All times are this server's uptime.
#[derive(Debug)]
pub(crate) struct Standby {
    /// The groups of committed entries that the standby lacks, oldest first. Each has the time of
    /// its first commit, unless that predates this history, and the index of its last entry.
    missing: VecDeque<(Option<u64>, Index)>,
    pause_ms: u64,
    paused_until_ms: u64,
}

impl Standby {
    /// Starts a history at the current commit index.
    pub(crate) fn new(commit: Index) -> Standby {
        Standby { missing: [(None, commit)].into(), pause_ms: 0, paused_until_ms: 0 }
    }

    /// Records the commit index and the last entry on the standby's disk, once per tick.
    pub(crate) fn observe(&mut self, commit: Index, stored: Index, now_ms: u64) {
        while self.missing.pop_front_if(|(_, last)| *last <= stored).is_some() {}
        let oldest_ms = self.missing.iter().find_map(|(at_ms, _)| *at_ms).unwrap_or(now_ms);
        match self.missing.back_mut() {
            Some((_, last)) if commit <= *last => {}
            Some((Some(at_ms), last)) if now_ms - *at_ms <= (now_ms - oldest_ms) / LAG_PRECISION => {
                *last = commit
            }
            _ if stored < commit => self.missing.push_back((Some(now_ms), commit)),
            _ => {}
        }
        if self.lag_ms(now_ms).is_some_and(|lag_ms| lag_ms < PAUSE_MS_MIN) {
            self.pause_ms = 0;
            self.paused_until_ms = 0;
        }
    }

    /// See [`StandbyHealth::lag_ms`](crate::health::StandbyHealth::lag_ms).
    pub(crate) fn lag_ms(&self, now_ms: u64) -> Option<u64> {
        match self.missing.front() {
            Some((at_ms, _)) => at_ms.map(|at_ms| (now_ms - at_ms).max(1)),
            None => Some(0),
        }
    }

    /// Starts the pause after a transfer, whether it succeeded or not.
    pub(crate) fn on_snapshot_ended(&mut self, now_ms: u64) {
        self.pause_ms = (2 * self.pause_ms).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
        self.paused_until_ms = now_ms + self.pause_ms;
    }

    pub(crate) fn may_get_snapshot(&self, now_ms: u64) -> bool {
        self.paused_until_ms <= now_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_is_the_age_of_the_oldest_missing_commit() {
        let mut standby = Standby::new(Index(5));
        for (now_ms, commit, stored, lag_ms) in [
            (100, 6, 0, None),
            (200, 7, 5, Some(100)),
            (9_000, 7, 6, Some(8_800)),
            (9_100, 7, 7, Some(0)),
            (60_000, 8, 7, Some(1)),
        ] {
            standby.observe(Index(commit), Index(stored), now_ms);
            assert_eq!(standby.lag_ms(now_ms), lag_ms);
        }
    }

    #[test]
    fn a_long_lag_needs_little_memory() {
        const HOUR_MS: u64 = 3_600_000;
        let mut standby = Standby::new(Index(1));
        for now_ms in (25..=HOUR_MS).step_by(25) {
            standby.observe(Index(now_ms), Index(0), now_ms);
        }
        assert!(standby.missing.len() < 1_000);
        standby.observe(Index(HOUR_MS), Index(HOUR_MS / 2), HOUR_MS);
        assert_eq!(standby.lag_ms(HOUR_MS).unwrap() / 60_000, 30);
    }

    #[test]
    fn snapshots_back_off_until_the_standby_catches_up() {
        let pause_s = |standby: &mut Standby| {
            standby.on_snapshot_ended(0);
            (0..1_000).find(|second| standby.may_get_snapshot(1_000 * second)).unwrap()
        };
        let mut standby = Standby::new(Index(5));
        assert_eq!([(); 11].map(|()| pause_s(&mut standby)), [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);
        standby.observe(Index(5), Index(5), 0);
        assert_eq!(pause_s(&mut standby), 1);
    }
}
