//! Moves clients, leadership and snapshots away from the suspects of a
//! [mismatch](pontoon_kv::consistency::Mismatch), as far as the other members can take them over.
//!
//! A suspect keeps voting, because its log is fine, and does everything that no one else can.

use pontoon_kv::{Change, NodeId, consistency::Step};

use super::Replica;

/// A suspect serves again once the others have lacked a working quorum for this many election
/// timeouts. The delay covers a restarted suspect, which knows nothing about the others yet.
const NEEDED_AFTER_ELECTIONS: u64 = 5;

impl Replica {
    /// Updates `outvoted_until`. Called with each round of probes, and when the members change.
    pub(super) fn review_suspicion(&mut self) {
        let is_outvoted = self.members.is_suspect(self.config.node)
            && self.membership.is_quorum(|node| !self.members.is_suspect(node));
        if !is_outvoted {
            self.outvoted_until = None;
        } else if self.outvoted_until.is_none() || self.can_spare_suspects() {
            let delay = NEEDED_AFTER_ELECTIONS * u64::from(self.config.election_ticks);
            self.outvoted_until = Some(self.now + delay);
        }
    }

    /// Whether the members that aren't suspects form a working quorum.
    fn can_spare_suspects(&self) -> bool {
        // A standby gets no vitals, and has no clients to take over.
        self.members.is_standby(self.config.node)
            || self.group_view().has_quorum_among(|node| !self.members.is_suspect(node))
    }

    /// Whether the operator has chosen this member to lead, and hasn't removed it since.
    pub(super) fn is_trusted(&self, node: NodeId) -> bool {
        self.members.mismatch().is_some_and(|mismatch| mismatch.trusted() == Some(node))
            && self.members.get(node).is_some_and(|member| member.may_vote())
    }

    /// Orders members by the confidence in their data. The greatest is best.
    pub(super) fn credibility(&self, node: NodeId) -> (bool, bool) {
        (self.is_trusted(node), !self.members.is_suspect(node))
    }

    /// On a leader: a healthy voter with more credible data.
    fn more_credible_voter(&self) -> Option<NodeId> {
        self.members.mismatch()?;
        let health = self.health()?;
        let group_view = self.group_view();
        let candidates = health.members.iter().filter(|member| {
            member.fault.is_none()
                && self.members.get(member.node).is_some_and(|record| record.may_vote())
                && self.credibility(member.node) > self.credibility(self.config.node)
                && group_view.could_lead(member.node)
        });
        let best = candidates.max_by_key(|member| (self.credibility(member.node), member.stored))?;
        Some(best.node)
    }

    /// Hands leadership over if this leader has been outvoted, or another voter is trusted.
    pub(super) fn leave_to_credible_voter(&mut self) {
        if let Some(voter) = self.more_credible_voter()
            && (self.is_trusted(voter) || self.can_spare_suspects())
        {
            self.try_transfer(voter);
        }
    }

    /// Whether this leader should keep its snapshot from a member that needs one. It hands over if
    /// a better source can lead, and overwrites the trusted data only to regain a quorum.
    pub(super) fn withholds_snapshot(&mut self, to: NodeId) -> bool {
        if let Some(voter) = self.more_credible_voter().filter(|voter| *voter != to) {
            self.try_transfer(voter);
            return true;
        }
        self.members.is_suspect(self.config.node)
            && self.is_trusted(to)
            && self.group_view().has_quorum_among(|node| node != to)
    }

    /// Transfers leadership, unless the last attempt was too recent.
    fn try_transfer(&mut self, to: NodeId) {
        if self.may_transfer() {
            self.raft.transfer_leader(to.0);
        }
    }

    /// Reports where the installed snapshot came from. Its sender may have become a suspect during
    /// the transfer, which only the state machine can tell.
    pub(super) fn report_copy(&mut self) {
        if let Some(from) = self.snapshot_sender.take() {
            self.requests.propose_change(Change::Check(Step::Copy { from, to: self.config.node }));
        }
    }
}
