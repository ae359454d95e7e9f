//! Planted bugs that need more than a condition: see [`pontoon_kv::mutants`].

use pontoon_kv::{Index, NodeId};

use super::Replica;

impl Replica {
    pub(super) fn has_proposed_change(&self) -> bool {
        let raft = &self.raft.raft;
        raft.raft_log.term(raft.pending_conf_index).is_ok_and(|term| term == raft.term)
    }

    pub(super) fn commit_with_new_voters(&mut self) {
        let membership = &self.membership;
        if self.leads() && membership.is_joint() {
            let matched = |voter: &NodeId| self.raft.raft.prs().get(voter.0).map_or(0, |peer| peer.matched);
            let mut matched: Vec<u64> = membership.voters.iter().map(matched).collect();
            matched.sort_unstable();
            let held = matched[(matched.len() - 1) / 2];
            let term = self.raft.raft.term;
            self.raft.raft.raft_log.maybe_commit(held, term);
        }
    }

    pub(super) fn synced_with_parents_log(&self) -> Index {
        match self.parents_log {
            (term, last) if term.0 == self.raft.raft.term => {
                self.synced_index().max(last.min(self.last_index()))
            }
            _ => self.synced_index(),
        }
    }

    pub(super) fn commit_older_terms(&mut self) {
        if self.leads() {
            let (held, _) = self.raft.raft.mut_prs().maximal_committed_index();
            if held > self.raft.raft.raft_log.committed {
                self.raft.raft.raft_log.commit_to(held);
            }
        }
    }
}
