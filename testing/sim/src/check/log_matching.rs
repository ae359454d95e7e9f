//! Log matching: if two logs contain an entry with the same index and term, the logs are identical
//! up to that entry (Raft paper, figure 3). By induction, it suffices to compare the entry, and the
//! term of the entry before it.

use std::collections::BTreeMap;

use pontoon_kv::{Entry, Index, Term};

use super::{Violation, ensure};
use crate::world::Synced;

#[derive(Debug, Default)]
pub(super) struct LogMatching {
    /// For each index and term: the first entry that was seen, and the term of the entry before it.
    entries: BTreeMap<(Index, Term), (Entry, Option<Term>)>,
}

impl LogMatching {
    pub(super) fn until(&self, last: Index) -> LogMatching {
        LogMatching {
            entries: self
                .entries
                .range(..=(last, Term(u64::MAX)))
                .map(|(at, seen)| (*at, seen.clone()))
                .collect(),
        }
    }

    pub(super) fn on_durable(&mut self, synced: &Synced) -> Result<(), Violation> {
        let mut before = synced.before;
        for entry in &synced.persist.entries {
            let (index, term) = (entry.index, entry.term);
            let first = self.entries.entry((index, term)).or_insert_with(|| (entry.clone(), before));
            let is_equal = (&first.0, first.1) == (entry, before);
            ensure!(is_equal, "log matching", "two logs differ at or before entry {index}@{term}");
            before = Some(term);
        }
        Ok(())
    }
}
