//! Decides when a leader resigns in favor of a better voter, and when it may campaign again.

use super::{Now, latency::PERIOD_ELECTIONS, monitor::LOG_IDLE_ELECTIONS};
use crate::Config;

/// A leader whose transfer has had no effect for this many election timeouts steps down.
const TRANSFER_ELECTIONS: u64 = 2;
/// After a resignation, a member counts as a bad candidate for this many election timeouts. It may
/// have had evidence that only a leader gets.
const DISTRUST_ELECTIONS: u64 = 10;
/// A bad candidate campaigns after this many election timeouts without a leader. By then, the
/// others have had two attempts, so they may need its longer log.
const ABSTAIN_ELECTIONS: u64 = 5;
/// After a resignation, no slow leader hands over to the member for this many election timeouts.
const RESIGNED_ELECTIONS: u64 = 300;

/// The reason why another voter would be a better leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepDownReason {
    /// The member can't replicate to a quorum.
    NoQuorum,
    /// The member's log or state has stalled.
    StalledDisk,
    /// The member is slow, and a write takes at least twice as long as with the other voter.
    Slow,
}

/// The way in which a leader gives up its leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Hand over once the successor has the whole log (thesis, section 3.10).
    Transfer,
    /// Stop leading now, and tell the successor to campaign.
    StepDown,
}

/// This member's step-down reason, and its last resignation.
#[derive(Debug)]
pub(crate) struct Resignation {
    now: Now,
    election_ms: u64,
    step_down_reason: Option<StepDownReason>,
    /// The tick since which this member has led with `step_down_reason`.
    since: u64,
    /// The uptime since which this member has led with any step-down reason. A degraded member may
    /// alternate between two of them, and misses ticks if it lacks CPU time.
    any_since_ms: Option<u64>,
    last: Option<(u64, StepDownReason)>,
}

impl StepDownReason {
    /// How many election timeouts the reason must persist. A fault that affects every member shows
    /// up on one of them first, so this exceeds the possible skew between their measurements.
    fn patience(self) -> u64 {
        match self {
            StepDownReason::NoQuorum => 1,
            StepDownReason::StalledDisk => LOG_IDLE_ELECTIONS + 2,
            StepDownReason::Slow => PERIOD_ELECTIONS + 2,
        }
    }
}

impl Resignation {
    pub(crate) fn new(config: &Config) -> Resignation {
        let election_ticks = u64::from(config.election_ticks);
        Resignation {
            now: Now { election_ticks, ..Now::default() },
            election_ms: election_ticks * config.tick_ms,
            step_down_reason: None,
            since: 0,
            any_since_ms: None,
            last: None,
        }
    }

    /// Records the current step-down reason, and returns the action that is due.
    pub(crate) fn review(
        &mut self,
        tick: u64,
        uptime_ms: u64,
        leads: bool,
        step_down_reason: Option<StepDownReason>,
    ) -> Option<Action> {
        self.now.tick = tick;
        if std::mem::replace(&mut self.step_down_reason, step_down_reason) != step_down_reason || !leads {
            self.since = tick;
        }
        let Some(step_down_reason) = step_down_reason.filter(|_| leads) else {
            self.any_since_ms = None;
            return None;
        };
        let any_elections =
            (uptime_ms - *self.any_since_ms.get_or_insert(uptime_ms)) / self.election_ms.max(1);
        if self.now.is_within(step_down_reason.patience(), self.since)
            && any_elections < StepDownReason::Slow.patience()
        {
            return None;
        }
        let action = match self.last.filter(|(at, _)| *at >= self.since) {
            _ if step_down_reason == StepDownReason::NoQuorum => Action::StepDown,
            None => Action::Transfer,
            Some((at, _)) if self.now.is_within(TRANSFER_ELECTIONS, at) => return None,
            Some(_) => Action::StepDown,
        };
        self.last = Some((tick, step_down_reason));
        Some(action)
    }

    /// Whether this member, which last had a leader at this tick, leaves the election to others.
    pub(crate) fn abstains(&self, led_at: u64) -> bool {
        let is_bad =
            matches!(self.step_down_reason, Some(StepDownReason::NoQuorum | StepDownReason::StalledDisk))
                || self.now.is_within(DISTRUST_ELECTIONS, self.last.map(|(at, _)| at));
        is_bad && self.now.is_within(ABSTAIN_ELECTIONS, led_at.min(self.now.tick))
    }

    /// Returns the tick and reason of the last resignation, if it was recent.
    pub(crate) fn recent(&self) -> Option<(u64, StepDownReason)> {
        self.last.filter(|(at, _)| self.now.is_within(RESIGNED_ELECTIONS, *at))
    }
}
