//! Decides which members are suspects, and when a mismatch is over.
//!
//! A majority isn't proof, because two members can share a bug, or one can be a copy of the other.
//! So a suspect's digest never counts toward a quorum, and a later majority never clears it.

use super::{Digest, Pass, include};
use crate::{ConfState, Index, Members, NodeId};

/// Evidence that members hold different data.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Mismatch {
    /// The latest log entry at which the states differed.
    pub index: Index,
    /// The members whose data may be wrong, in ascending order.
    pub suspects: Vec<NodeId>,
    /// What the suspects differ from.
    pub reference: Reference,
    /// Whether a member has installed a suspect's snapshot. That may have overwritten the correct
    /// data, so agreement alone no longer ends the mismatch.
    pub was_copied: bool,
}

/// The data that is presumed correct during a [`Mismatch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Reference {
    /// The data of a quorum, which has outvoted the suspects.
    #[default]
    Quorum,
    /// No quorum agreed, so every member that is compared in a differing range is a suspect.
    Undecided,
    /// The data of the member that the operator has chosen.
    Trusted(NodeId),
}

impl Mismatch {
    /// The member that the operator has chosen to trust, if any.
    pub fn trusted(&self) -> Option<NodeId> {
        if let Reference::Trusted(node) = self.reference { Some(node) } else { None }
    }

    /// Compares the digests of a round. Returns the members that differ, which are now suspects.
    pub(super) fn compare(
        &mut self,
        round: Index,
        digests: &[Digest],
        membership: &ConfState,
    ) -> Vec<NodeId> {
        if digests.iter().all(|digest| digest.agrees_with(&digests[0])) {
            return Vec::new();
        }
        let witnesses: Vec<&Digest> =
            digests.iter().filter(|digest| !self.suspects.contains(&digest.node)).collect();
        let prevails = |digest: &&&Digest| match self.reference {
            Reference::Trusted(node) if digests.iter().any(|own| own.node == node) => digest.node == node,
            Reference::Undecided => false,
            // The absence of a witness doesn't reopen an earlier decision.
            _ if witnesses.iter().all(|other| other.agrees_with(digest)) => true,
            _ => membership
                .is_quorum(|node| witnesses.iter().any(|own| own.node == node && own.agrees_with(digest))),
        };
        let correct = witnesses.iter().find(prevails);
        if correct.is_none() && self.reference == Reference::Quorum {
            self.reference = Reference::Undecided;
        }
        let differing = digests.iter().filter(|own| correct.is_none_or(|correct| !own.agrees_with(correct)));
        let differing: Vec<NodeId> = differing.map(|own| own.node).collect();
        include(&mut self.suspects, differing.iter().copied());
        self.index = round;
        differing
    }

    /// Clears the suspects for which a complete pass is evidence enough.
    pub(super) fn end_pass(&mut self, pass: &Pass, members: &Members, membership: &ConfState) {
        let is_awaited = |node: &NodeId| {
            let matters = membership.voters.contains(node) || self.suspects.contains(node);
            matters && !members.is_standby(*node)
        };
        let awaited: Vec<NodeId> = pass.absent.iter().copied().filter(is_awaited).collect();
        match self.reference {
            Reference::Trusted(node) if pass.absent.contains(&node) => {}
            Reference::Trusted(_) => {
                self.suspects.retain(|node| pass.differing.contains(node) || awaited.contains(node));
            }
            _ if self.was_copied || !pass.differing.is_empty() || !awaited.is_empty() => {}
            // An outvoted standby can't clear itself by being down.
            Reference::Quorum => self.suspects.retain(|node| pass.absent.contains(node)),
            Reference::Undecided => self.suspects.clear(),
        }
    }

    /// Records that a member has installed a suspect's snapshot.
    pub(super) fn add_copy(&mut self, node: NodeId) {
        include(&mut self.suspects, [node]);
        self.was_copied = true;
        if self.trusted() == Some(node) {
            self.reference = Reference::Undecided;
        }
    }

    /// Makes a member the reference. If it was a suspect, all others are until they have agreed
    /// with it for a whole pass.
    pub(super) fn trust(&mut self, node: NodeId, members: &Members) {
        if self.suspects.contains(&node) || self.reference == Reference::Undecided {
            self.suspects = members.iter().map(|(other, _)| other).filter(|other| *other != node).collect();
        }
        self.reference = Reference::Trusted(node);
    }
}
