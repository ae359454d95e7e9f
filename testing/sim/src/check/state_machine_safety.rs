//! State machine safety: no two servers apply different entries at the same index (Raft paper,
//! figure 3). That also holds for one server before and after a crash.

use std::collections::BTreeMap;

use pontoon_kv::{Entry, Index};

use super::{Violation, ensure};

#[derive(Debug, Default)]
pub(super) struct StateMachineSafety {
    applied: BTreeMap<Index, Entry>,
}

impl StateMachineSafety {
    pub(super) fn until(&self, last: Index) -> StateMachineSafety {
        StateMachineSafety {
            applied: self.applied.range(..=last).map(|(at, entry)| (*at, entry.clone())).collect(),
        }
    }

    pub(super) fn on_apply(&mut self, entry: &Entry) -> Result<(), Violation> {
        let first = self.applied.entry(entry.index).or_insert_with(|| entry.clone());
        ensure!(
            first == entry,
            "state machine safety",
            "entries of term {} and of term {} are applied at index {}",
            first.term,
            entry.term,
            entry.index
        );
        Ok(())
    }
}
