//! Election safety: a term has at most one leader (Raft paper, figure 3).

use std::collections::BTreeMap;

use pontoon_kv::{NodeId, Term};

use super::{Violation, ensure};

#[derive(Debug, Default)]
pub(super) struct ElectionSafety {
    leaders: BTreeMap<Term, NodeId>,
}

impl ElectionSafety {
    pub(super) fn terms(&self) -> u64 {
        self.leaders.len() as u64
    }

    pub(super) fn on_leader(&mut self, term: Term, node: NodeId) -> Result<(), Violation> {
        let first = *self.leaders.entry(term).or_insert(node);
        ensure!(first == node, "election safety", "n{first} and n{node} both lead in term {term}");
        Ok(())
    }
}
