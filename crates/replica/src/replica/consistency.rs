//! Paces the [consistency check](pontoon_kv::consistency) on the leader, and decides whether the
//! cluster can do without a diverged member.

use pontoon_kv::{Change, FeatureLevel, NodeId, consistency::Step};

use super::Replica;
use crate::config::CHECK_RANGE_BYTES;

/// A pass takes at least as long as this many rounds, so that a small cluster stays idle.
const PASS_ROUNDS_MIN: u64 = 30;

/// A round waits for a responsive member for this many member checks. A member that has just
/// restarted or installed a snapshot may never report.
const PATIENCE_CHECKS: u64 = 30;

impl Replica {
    /// Proposes the next step, if one is due. Called at each member check.
    pub(super) fn check_consistency(&mut self) {
        let next = self.next_consistency_step();
        // A retry must not outlive the conditions under which its step was chosen.
        let latest = self.members.consistency.round.index;
        self.requests.withdraw_changes(|change| match change {
            Change::Check(Step::Report(round, _)) => *round < latest,
            Change::Check(step) => Some(step) != next.as_ref(),
            _ => false,
        });
        if let Some(step) = next {
            self.requests.propose_change(Change::Check(step));
        }
    }

    fn next_consistency_step(&self) -> Option<Step> {
        let (limits, check) = (&self.members.limits, &self.members.consistency);
        let is_paused = self.is_cluster_full() || self.members.cut().is_some() || self.requests.is_stopping();
        if !self.leads() || limits.level < FeatureLevel::SEARCH || limits.check_rate == 0 || is_paused {
            return None;
        }
        let (round, now) = (&check.round, self.clock.now().0);
        let patience_ms = PATIENCE_CHECKS * self.config.member_check_ticks * self.config.tick_ms;
        // The members' versions may have changed since an older round.
        if now < round.began.0 + 2 * patience_ms
            && round.outlier.is_some_and(|outlier| self.can_spare(outlier))
        {
            return Some(Step::Quarantine(round.index));
        }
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
        // There is at most one round a second, so a high rate needs larger ranges.
        let bytes = self.config.check_range_bytes * limits.check_rate.div_ceil(CHECK_RANGE_BYTES);
        is_due.then_some(Step::Begin { after: round.index, bytes })
    }

    /// Whether the other members form a healthy quorum.
    fn can_spare(&self, outlier: NodeId) -> bool {
        self.health().is_some_and(|health| {
            self.membership
                .is_quorum(|node| node != outlier && health.healthy_members().any(|other| other == node))
        })
    }
}
