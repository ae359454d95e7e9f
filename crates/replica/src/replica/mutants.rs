//! Planted bugs that need more than a condition: see [`pontoon_kv::mutants`].

use pontoon_kv::{NodeId, WaitKey};

use super::Replica;

impl Replica {
    /// Planted bug: mistakes another server's write for the write that this server has lost.
    pub(super) fn taken_for_own(&self, key: WaitKey) -> WaitKey {
        match (key, self.server_session.id(), self.server_session.oldest_repeated()) {
            (WaitKey::Server(session, _), Some(own), Some(seq)) if session != own => {
                WaitKey::Server(own, seq)
            }
            _ => key,
        }
    }

    /// Planted bug: counts this leader's entries as stored before its disk has them.
    pub(super) fn count_unwritten(&mut self) {
        if self.leads() {
            let (id, last) = (self.raft.raft.id, self.raft.raft.raft_log.last_index());
            let own = self.raft.raft.mut_prs().get_mut(id).expect("a leader is a member");
            own.maybe_update(last);
            self.raft.raft.maybe_commit();
        }
    }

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

    pub(super) fn commit_older_terms(&mut self) {
        if self.leads() {
            let (held, _) = self.raft.raft.mut_prs().maximal_committed_index();
            if held > self.raft.raft.raft_log.committed {
                self.raft.raft.raft_log.commit_to(held);
            }
        }
    }
}
