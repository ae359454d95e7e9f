//! Leader completeness: an entry that is committed in a term is in the logs of the leaders of all
//! later terms (Raft paper, figure 3).

use std::collections::BTreeMap;

use pontoon_kv::{Entry, Index, NodeId, Term};

use super::{Violation, ensure};
use crate::world::DiskLog;

#[derive(Debug, Default)]
pub(super) struct LeaderCompleteness {
    /// For each committed entry: its term, and the lowest term in which it's known to be committed.
    committed: BTreeMap<Index, (Term, Term)>,
}

impl LeaderCompleteness {
    pub(super) fn until(&self, last: Index) -> LeaderCompleteness {
        LeaderCompleteness {
            committed: self.committed.range(..=last).map(|(at, terms)| (*at, *terms)).collect(),
        }
    }

    pub(super) fn on_commit(&mut self, entry: &Entry, known_in: Term) {
        let known = self.committed.entry(entry.index).or_insert((entry.term, known_in));
        known.1 = known.1.min(known_in);
    }

    pub(super) fn on_leader(&self, term: Term, node: NodeId, log: &DiskLog) -> Result<(), Violation> {
        for (index, (entry_term, known_in)) in self.committed.range(log.trimmed.0..) {
            ensure!(
                *known_in >= term || log.term_at(*index) == Some(*entry_term),
                "leader completeness",
                "n{node} leads in term {term} without the committed entry {index}@{entry_term}"
            );
        }
        Ok(())
    }
}
