//! Decides whether this member is **out of service**, meaning that it can't serve clients but other
//! members might. Its server then disconnects the clients so that they fail over.
//!
//! A leaderless member can't tell whether it's partitioned or the whole cluster has lost its
//! quorum, so it goes out of service in both cases.

use super::Replica;
use crate::Outage;

/// A member counts as cut off after a request timeout without a leader, but not before this many
/// election timeouts. That leaves time for an election with two split votes.
/// Tested by `replica/tests/service.rs: a_member_without_a_leader_goes_out_of_service`.
const CUT_OFF_ELECTIONS_MIN: u64 = 6;

/// A member that is cut off gives up its requests at intervals of this many election timeouts.
const GIVE_UP_ELECTIONS: u64 = 2;

impl Replica {
    /// Returns the reason why clients should use another member, or `None` if this member is in
    /// service.
    pub fn outage(&self) -> Option<Outage> {
        match () {
            () if self.is_superseded => Some(Outage::Superseded),
            () if self.is_removed() => Some(Outage::Removed),
            () if self.drops_entries() => Some(Outage::DiskFull),
            () if self.outvoted_until.is_some_and(|until| self.now < until) => Some(Outage::Outvoted),
            () => self.cut_off_ticks().map(|_| Outage::CutOff),
        }
    }

    /// Whether there's an [outage](Replica::outage).
    pub fn is_out_of_service(&self) -> bool {
        self.outage().is_some()
    }

    /// Returns the latest deadline that counts as expired at this tick. A member that is cut off
    /// expires requests early, because its clients can't fail over until they are answered.
    pub(super) fn last_due_deadline(&self) -> u64 {
        let interval = GIVE_UP_ELECTIONS * u64::from(self.config.election_ticks);
        match self.cut_off_ticks() {
            Some(ticks) if ticks.is_multiple_of(interval) => self.now + self.config.request_timeout_ticks,
            _ => self.now,
        }
    }

    /// Returns how long this member has counted as cut off, or `None` if it isn't cut off.
    fn cut_off_ticks(&self) -> Option<u64> {
        let voters = &self.membership.voters;
        // Without this member, the others have no majority. So its clients have no place to go.
        if voters.len() <= 2 && voters.contains(&self.config.node) {
            return None;
        }
        let elections = CUT_OFF_ELECTIONS_MIN * u64::from(self.config.election_ticks);
        self.leadership
            .leaderless_ticks(self.now)
            .checked_sub(self.config.request_timeout_ticks.max(elections))
    }
}
