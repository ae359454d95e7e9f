//! Applied entries are durable on a majority, so acknowledged writes survive a power failure of all
//! servers (Raft paper, figure 2: persistent state). While the membership is joint, an entry needs
//! a majority of the old voters and a majority of the new voters (section 6).

use std::collections::BTreeMap;

use pontoon_kv::{ConfState, Entry, Index, NodeId};

use super::{Violation, ensure};
use crate::world::Disk;

#[derive(Debug)]
pub(super) struct DurableMajority {
    checked: Index,
    /// Each membership, with the index of the log entry that introduced it.
    memberships: BTreeMap<Index, ConfState>,
}

impl DurableMajority {
    /// Creates a check of the entries after `checked`.
    pub(super) fn new(initial_members: Vec<NodeId>, checked: Index) -> DurableMajority {
        let initial = ConfState::of_voters(initial_members);
        DurableMajority { checked, memberships: [(Index(0), initial)].into() }
    }

    pub(super) fn checked(&self) -> Index {
        self.checked
    }

    pub(super) fn on_apply<'a>(
        &mut self,
        entry: &Entry,
        disks: &dyn Fn(NodeId) -> &'a Disk,
    ) -> Result<(), Violation> {
        if entry.index <= self.checked {
            return Ok(());
        }
        self.checked = entry.index;
        let holds = |node: &&NodeId| {
            let disk = disks(**node);
            let log = &disk.log;
            disk.state_index() >= entry.index
                || log.trimmed.0 >= entry.index
                || log.term_at(entry.index) == Some(entry.term)
        };
        let has_majority =
            |voters: &[NodeId]| voters.is_empty() || voters.iter().filter(holds).count() * 2 > voters.len();
        let decides =
            |(_, now): &(_, &ConfState)| has_majority(&now.voters) && has_majority(&now.voters_outgoing);
        // Until a leader has applied a membership change, it commits under the previous membership.
        let latest: Vec<_> = self.memberships.range(..entry.index).rev().take(2).collect();
        ensure!(
            latest.iter().any(decides),
            "applied entries are durable on a majority",
            "entry {}@{} isn't on the disks of a majority of {latest:?}",
            entry.index,
            entry.term
        );
        if let Some(Ok(membership)) = entry.membership() {
            self.memberships.insert(entry.index, membership);
        }
        Ok(())
    }
}
