//! Undoes a forward jump of the cluster's Unix time, once the servers' clocks have returned.
//!
//! A majority of clocks that is behind the cluster may itself be wrong, so that alone is no reason
//! to follow it. But every member sees the corrections in the log, and its uptime tells it what the
//! time would be without them. A leader goes back only that far, and only if the majority is closer
//! to that time than to the cluster's.
//!
//! This evidence is kept in memory, so it outlasts an election, but not a restart of every server.
//! The time that a new leader adds for an outage isn't a jump, because no uptime contradicts it.

use pontoon_kv::mutants::{Mutant, planted};

/// A smaller lead in milliseconds is left to running at half speed.
const AHEAD_MS_MIN: u64 = 1_000;
/// How long a majority must agree that the cluster is ahead, in milliseconds.
const AGREEMENT_MS: u64 = 10_000;
/// A jump that has stood for this many milliseconds was probably right.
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
}

impl Jump {
    /// Takes note of a correction, given the cluster's Unix time before and after it.
    pub(super) fn on_corrected(&mut self, before_ms: u64, after_ms: u64, uptime_ms: u64) {
        if self.unjumped_ms(before_ms, uptime_ms).is_none() {
            self.origin = Some(Origin { unix_ms: before_ms, uptime_ms });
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
        let origin = self.origin?;
        let elapsed_ms = uptime_ms.saturating_sub(origin.uptime_ms);
        let unjumped_ms = origin.unix_ms + elapsed_ms;
        (elapsed_ms <= MEMORY_MS && unjumped_ms + AHEAD_MS_MIN < shown_ms).then_some(unjumped_ms)
    }
}
