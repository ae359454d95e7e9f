//! Tracks who leads the group, which members are responsive, and when to campaign or resign.

use std::collections::BTreeMap;

use pontoon_kv::{ConfState, NodeId};
use raft::{Raft, StateRole};

use crate::{
    Config, StepDownReason,
    health::{Action, Resignation},
    log::LogWindow,
    seed::mix,
};

/// From its second attempt on, a candidate with no rejections multiplies its election timeout by
/// this factor. A vote needs an fsync and may queue behind another, and each fsync can take up to
/// three election timeouts before the log counts as stalled.
pub(crate) const SLOW_VOTE_FACTOR: u64 = 6;

/// An [`Input::Removed`](crate::Input::Removed) expires after this many election timeouts. If the
/// server really was removed, the input is repeated before then.
const REMOVED_FOR_ELECTIONS: u64 = 10;

/// A term, its leader, and this member's role in it.
type Observation = (u64, u64, StateRole);

const UNOBSERVED: Observation = (0, raft::INVALID_ID, StateRole::Follower);

/// The election and liveness state that raft-rs doesn't keep. All `_at` fields are ticks.
///
/// - Election timeouts depend only on the seed and on past inputs, so a run can be replayed.
/// - Each change of term, leader or role is reported once, and only if a leader is known.
/// - `led_at` never decreases.
/// - `asked_at` is empty after any ready loop that leaves this member without the leadership.
pub(crate) struct Leadership {
    seed: u64,
    election_ticks: u64,
    /// The state of raft-rs after the last ready loop.
    observed: Observation,
    /// When each member's last Raft message arrived.
    heard_at: BTreeMap<NodeId, u64>,
    /// When this member last led or heard from its leader.
    led_at: u64,
    /// The last term in which this member knew a leader. Initially, the term at startup.
    led_term: u64,
    /// When this leader last asked each paused follower for its position.
    asked_at: BTreeMap<NodeId, u64>,
    /// When another member last claimed that this server was removed from the cluster.
    removed_at: Option<u64>,
    resignation: Resignation,
}

impl Leadership {
    pub(crate) fn new(config: &Config, term: u64) -> Leadership {
        Leadership {
            seed: config.seed,
            election_ticks: config.election_ticks.into(),
            observed: UNOBSERVED,
            heard_at: BTreeMap::new(),
            led_at: 0,
            led_term: term,
            asked_at: BTreeMap::new(),
            removed_at: None,
            resignation: Resignation::new(config),
        }
    }

    /// Records the state of raft-rs after a ready loop. Returns whether a new leadership has begun.
    #[inline]
    pub(crate) fn observe(&mut self, raft: &Raft<LogWindow>) -> bool {
        let observed = (raft.term, raft.leader_id, raft.state);
        let changed = observed != self.observed && raft.leader_id != raft::INVALID_ID;
        self.observed = observed;
        if raft.state != StateRole::Leader {
            self.asked_at.clear();
        }
        changed
    }

    /// Replaces the random election timeout of raft-rs with one derived from the seed.
    pub(crate) fn set_election_timeout(&mut self, raft: &mut Raft<LogWindow>) {
        let min = self.election_ticks;
        let drawn = mix(self.seed ^ mix(raft.id) ^ mix(raft.term << 2 | raft.state as u64));
        if raft.leader_id != raft::INVALID_ID {
            self.led_term = raft.term;
        }
        let awaits_votes = raft.state == StateRole::Candidate
            && raft.term > self.led_term + 1
            && matches!(raft.prs().tally_votes(), (_, 0, _));
        let factor = if awaits_votes { SLOW_VOTE_FACTOR } else { 1 };
        raft.set_randomized_election_timeout((factor * min + drawn % min) as usize);
    }

    /// Records the leader's latest sign of life.
    pub(crate) fn on_tick(&mut self, leads: bool, leader: Option<NodeId>, now: u64) {
        let heard_at = leader.and_then(|leader| self.heard_at(leader));
        self.led_at = if leads { now } else { self.led_at.max(heard_at.unwrap_or(0)) };
    }

    pub(crate) fn leaderless_ticks(&self, now: u64) -> u64 {
        now - self.led_at
    }

    pub(crate) fn on_heard(&mut self, member: NodeId, now: u64) {
        self.heard_at.insert(member, now);
    }

    pub(crate) fn heard_at(&self, member: NodeId) -> Option<u64> {
        self.heard_at.get(&member).copied()
    }

    pub(crate) fn is_responsive(&self, member: NodeId, now: u64) -> bool {
        self.heard_at(member).is_some_and(|at| at >= self.responsive_since(now))
    }

    /// Returns the tick since which a member must have sent a message to count as responsive.
    /// raft-rs also tracks active members, but forgets them at every election timeout.
    pub(crate) fn responsive_since(&self, now: u64) -> u64 {
        now.saturating_sub(2 * self.election_ticks)
    }

    /// Forgets the members that have left the group.
    pub(crate) fn on_membership(&mut self, membership: &ConfState) {
        self.heard_at.retain(|node, _| membership.nodes().any(|member| member == *node));
    }

    /// Whether to ask a paused follower for its position. Returns true at most once per tick.
    pub(crate) fn may_ask(&mut self, follower: NodeId, now: u64) -> bool {
        self.asked_at.insert(follower, now) != Some(now)
    }

    pub(crate) fn on_removal_claimed(&mut self, now: u64) {
        self.removed_at = Some(now);
    }

    /// Whether another member has recently claimed that this server was removed.
    pub(crate) fn is_removal_claimed(&self, now: u64) -> bool {
        self.removed_at.is_some_and(|at| now <= at + REMOVED_FOR_ELECTIONS * self.election_ticks)
    }

    /// Records the current step-down reason, and returns the action that is due.
    pub(crate) fn review(
        &mut self,
        now: u64,
        uptime_ms: u64,
        leads: bool,
        reason: Option<StepDownReason>,
    ) -> Option<Action> {
        self.resignation.review(now, uptime_ms, leads, reason)
    }

    /// Whether this member should leave the current election to better candidates.
    pub(crate) fn abstains(&self) -> bool {
        self.resignation.abstains(self.led_at)
    }

    pub(crate) fn recent_resignation(&self) -> Option<(u64, StepDownReason)> {
        self.resignation.recent()
    }

    /// Forgets the old group, because a split has moved this member into a new shard.
    pub(crate) fn start_over(&mut self, now: u64) {
        self.observed = UNOBSERVED;
        self.heard_at.clear();
        self.led_at = now;
        self.removed_at = None;
    }
}
