//! Paces the [consistency check](pontoon_kv::consistency) on the leader.

use pontoon_kv::{Change, ClusterTime, consistency::Step};

use super::Replica;
use crate::config::CHECK_RANGE_BYTES;

/// A pass takes at least as long as this many rounds, so that a small cluster stays idle.
const PASS_ROUNDS_MIN: u64 = 30;

/// A round waits for a responsive member for this many member checks. A member that has just
/// restarted or installed a snapshot may never report.
const PATIENCE_CHECKS: u64 = 30;

/// A pass is overdue after this many times its usual duration, plus [`OVERDUE_CHECKS`].
const OVERDUE_FACTOR: u64 = 4;
/// In member checks. A cluster that has been down or was restored also gets this long to catch up.
const OVERDUE_CHECKS: u64 = 600;

impl Replica {
    /// Proposes the next step, if one is due. Called at each member check.
    pub(super) fn check_consistency(&mut self) {
        self.is_check_overdue = self.is_pass_overdue();
        let next = self.next_consistency_step();
        // A retry must not outlive the conditions under which its step was chosen.
        let latest = self.members.consistency.round.index;
        self.requests.withdraw_changes(|change| match change {
            Change::Check(Step::Report(round, _)) => *round < latest,
            Change::Check(step @ (Step::Begin { .. } | Step::End(_))) => Some(step) != next.as_ref(),
            _ => false,
        });
        if let Some(step) = next {
            self.requests.propose_change(Change::Check(step));
        }
    }

    fn next_consistency_step(&self) -> Option<Step> {
        let limits = &self.members.limits;
        let check = &self.members.consistency;
        let is_paused = self.is_cluster_full() || self.members.cut().is_some() || self.requests.is_stopping();
        if !self.leads() || limits.check_rate == 0 || is_paused {
            return None;
        }
        let round = &check.round;
        let now = self.clock.now().0;
        let patience_ms = PATIENCE_CHECKS * self.config.member_check_ticks * self.config.tick_ms;
        if round.is_open {
            let is_up = |node| node == self.config.node || self.leadership.is_responsive(node, self.now);
            let is_waiting = self.members.iter().any(|(node, _)| round.awaits(node) && is_up(node));
            return (!is_waiting || now >= round.began.0 + patience_ms).then_some(Step::End(round.index));
        }
        let round_ms = 1000 * self.config.check_range_bytes / limits.check_rate;
        let is_due = match (&check.pass, &check.last_pass) {
            (Some(_), _) => now + self.config.tick_ms >= round.began.0 + round_ms,
            (None, Some(last)) => now >= last.began.0 + PASS_ROUNDS_MIN * round_ms,
            (None, None) => self.now * self.config.tick_ms >= PASS_ROUNDS_MIN * round_ms,
        };
        is_due.then(|| Step::Begin { after: round.index, bytes: self.next_range_bytes() })
    }

    fn is_pass_overdue(&self) -> bool {
        let limits = &self.members.limits;
        let check = &self.members.consistency;
        let slack_ms = OVERDUE_CHECKS * self.config.member_check_ticks * self.config.tick_ms;
        let uptime_ms = self.now * self.config.tick_ms;
        if !limits.level.rules().consistency_check || limits.check_rate == 0 || uptime_ms < slack_ms {
            return false;
        }
        let age_ms = |time: ClusterTime| self.clock.now().0.saturating_sub(time.0);
        let (waited_ms, bytes) = match (&check.pass, &check.last_pass) {
            (Some(pass), _) => (age_ms(pass.began), pass.state_bytes),
            (None, Some(_)) => (age_ms(check.round.began), 0),
            (None, None) => (uptime_ms, 0),
        };
        let bytes = bytes.max(PASS_ROUNDS_MIN * self.config.check_range_bytes);
        waited_ms.saturating_sub(slack_ms) / OVERDUE_FACTOR > bytes.saturating_mul(1000) / limits.check_rate
    }

    /// Chooses the size of the next range.
    ///
    /// New values, expiry times and index rows get ascending store keys, so a pass at a fixed rate
    /// could chase them forever. Once a pass has covered twice the data that it began with, its
    /// ranges therefore grow until they outrun the writes.
    fn next_range_bytes(&self) -> u64 {
        // There is at most one round a second, so a high rate needs larger ranges.
        let usual =
            self.config.check_range_bytes * self.members.limits.check_rate.div_ceil(CHECK_RANGE_BYTES);
        let round = &self.members.consistency.round;
        match &self.members.consistency.pass {
            // No quorum has hashed the last range in time.
            Some(pass) if pass.ended != round.began => usual.max(round.bytes / 2),
            Some(pass) if pass.hashed_bytes / 2 >= pass.state_bytes => {
                usual.max(round.bytes.saturating_add(round.bytes / 2))
            }
            _ => usual,
        }
    }
}
