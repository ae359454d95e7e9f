//! Undoes a forward jump of the cluster's Unix time, once the servers' clocks have returned.
//!
//! A majority of clocks that is behind the cluster may itself be wrong, so that alone is no reason
//! to follow it. But every member sees the jumps in the log, and its uptime tells it what the time
//! would be without them. A leader goes back only that far, and only if the majority is closer to
//! that time than to the cluster's.
//!
//! A **jump** is a correction, or the time that a new leader adds for an outage, since nothing tells
//! an outage from clocks that were ahead at boot. Undoing it never passes the last time that was
//! logged before it. A new cluster has no such time.
//!
//! This evidence is kept in memory, so it outlasts an election, but not a restart of every server.

use pontoon_kv::mutants::{Mutant, planted};

/// A smaller lead in milliseconds is left to running at half speed.
const AHEAD_MS_MIN: u64 = 1_000;
/// How long a majority must agree that the cluster is ahead, in milliseconds.
const AGREEMENT_MS: u64 = 10_000;
/// A time that has stood for this many milliseconds without another jump is probably right.
const MEMORY_MS: u64 = 24 * 3_600_000;

#[derive(Debug, Default)]
pub(super) struct Jump {
    /// The moment before the earliest jump that is still in effect.
    origin: Option<Origin>,
    /// The uptime since which this leader has continuously been ahead of a majority.
    ahead_since_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct Origin {
    unix_ms: u64,
    uptime_ms: u64,
    /// The sum of the jumps since then. A follower that replays a backlog gains far more than that
    /// on its uptime.
    jumps_ms: u64,
    /// The uptime of the latest jump.
    jumped_at_ms: u64,
}

impl Jump {
    /// Takes note of a jump or its reversal, given the cluster's Unix time before and after it.
    pub(super) fn on_moved(&mut self, before_ms: u64, after_ms: u64, uptime_ms: u64) {
        if self.unjumped_ms(before_ms, uptime_ms).is_none() {
            self.origin =
                Some(Origin { unix_ms: before_ms, uptime_ms, jumps_ms: 0, jumped_at_ms: uptime_ms });
        }
        if let Some(origin) = &mut self.origin {
            origin.jumps_ms = origin.jumps_ms.saturating_add(after_ms).saturating_sub(before_ms);
            if after_ms > before_ms + AHEAD_MS_MIN {
                origin.jumped_at_ms = uptime_ms;
            }
        }
        if self.unjumped_ms(after_ms, uptime_ms).is_none() {
            self.origin = None;
        }
    }

    /// Takes note of how far a leader is ahead of a majority, which is 0 if it can't tell.
    pub(super) fn on_measured(&mut self, ahead_ms: u64, uptime_ms: u64) {
        self.ahead_since_ms = (ahead_ms > AHEAD_MS_MIN).then(|| self.ahead_since_ms.unwrap_or(uptime_ms));
    }

    /// Returns the Unix time to which a leader should go back from `shown_ms`, if any.
    pub(super) fn undo(&self, shown_ms: u64, majority_ms: u64, uptime_ms: u64) -> Option<u64> {
        let ahead_ms = shown_ms.saturating_sub(majority_ms);
        if ahead_ms <= AHEAD_MS_MIN || uptime_ms.saturating_sub(self.ahead_since_ms?) < AGREEMENT_MS {
            return None;
        }
        if planted(Mutant::ClockGoesBackUnprompted) {
            return Some(majority_ms);
        }
        let unjumped_ms = self.unjumped_ms(shown_ms, uptime_ms)?;
        let jump_ms = shown_ms - unjumped_ms;
        (jump_ms >= ahead_ms / 2).then_some(unjumped_ms.max(majority_ms))
    }

    /// Returns the Unix time that the cluster would have without its jumps, if that is earlier.
    fn unjumped_ms(&self, shown_ms: u64, uptime_ms: u64) -> Option<u64> {
        let origin =
            self.origin.filter(|origin| uptime_ms.saturating_sub(origin.jumped_at_ms) <= MEMORY_MS)?;
        let elapsed_ms = uptime_ms.saturating_sub(origin.uptime_ms);
        let unjumped_ms = (origin.unix_ms + elapsed_ms).max(shown_ms.saturating_sub(origin.jumps_ms));
        (unjumped_ms + AHEAD_MS_MIN < shown_ms).then_some(unjumped_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn a_jump_is_remembered_for_a_day_however_old_the_one_before_it() {
        let mut jump = Jump::default();
        jump.on_moved(0, HOUR_MS, 0);
        jump.on_moved(24 * HOUR_MS, 30 * HOUR_MS, 23 * HOUR_MS);
        jump.on_measured(6 * HOUR_MS, 24 * HOUR_MS);
        let undo_at = |hours: u64| jump.undo((hours + 7) * HOUR_MS, (hours + 1) * HOUR_MS, hours * HOUR_MS);
        assert_eq!([undo_at(46), undo_at(48)], [Some(47 * HOUR_MS), None]);
    }
}
