//! Applies the rules by which a [follower commits by itself](crate::follower_commit).

use pontoon_kv::{
    Change, Index, Term,
    mutants::{Mutant, planted},
};
use raft::StateRole;

use super::Replica;
use crate::{Message, MessageKind, follower_commit::Floor};

// The leader's side.
impl Replica {
    /// Tells the followers that are waiting for a commit how far this leader's disk has the log.
    pub(super) fn announce_synced(&mut self) {
        let committed = Index(self.raft.raft.raft_log.committed);
        let synced = if planted(Mutant::AnnouncesUnsynced) { self.last_index() } else { self.synced_index() };
        if synced <= committed || !self.may_announce() {
            return;
        }
        let raft = &self.raft.raft;
        let term = Term(raft.term);
        for (index, follower) in self.commit_notifier.awaited(synced) {
            let is_news = index > committed.max(self.announcements.sent_to(term, follower));
            let is_quorum = || raft.prs().has_quorum(&[raft.id, follower.0].into_iter().collect());
            // A listener that has died would never lower its floor.
            let is_alive = || self.leadership.is_responsive(follower, self.now);
            if is_news && (is_quorum() || planted(Mutant::AnnouncesWithoutQuorum)) && is_alive() {
                self.announcements.on_sent(term, follower, synced);
                let message = Message::new(MessageKind::Synced, self.config.node, follower);
                self.messages.push(Message { term, index: synced, ..message });
            }
        }
    }

    /// Nothing is announced before the term's first commit or during a membership change, so an
    /// uncommitted announcement is always of this term, and of the current membership.
    fn may_announce(&self) -> bool {
        let raft = &self.raft.raft;
        self.leads()
            && self.members.limits.level.rules().follower_commit
            && raft.commit_to_current_term()
            && !raft.has_pending_conf()
    }

    /// Spares a follower the notice of a commit that it has made by itself.
    pub(super) fn note_follower_commits(&mut self) {
        let raft = &self.raft.raft;
        for (follower, announced) in self.announcements.sent(Term(raft.term)) {
            if let Some(progress) = raft.prs().get(follower.0) {
                self.commit_notifier.on_known(follower, announced.min(Index(progress.matched)));
            }
        }
    }

    /// Counts a follower's report as an acknowledgement of the announced entries that it covers.
    ///
    /// The follower may have committed them, so reads wait until this leader has. If the real
    /// acknowledgement was lost, the next one could be stuck behind a write to a hanging disk.
    pub(super) fn on_synced_report(&mut self, report: &Message) {
        let term = report.term;
        if !self.leads_in(term) || report.log_term != term {
            return;
        }
        let index = report.index.min(self.announcements.sent_to(term, report.from));
        if index.0 > self.raft.raft.raft_log.committed {
            let response = Message::new(MessageKind::AppendResponse, report.from, report.to);
            self.step_append_response(Message { term, index, ..response });
        }
    }

    /// Returns the floor of the reads that have reached this leader so far.
    pub(super) fn floor(&self) -> Floor {
        let raft = &self.raft.raft;
        match self.leads() {
            true => self.announcements.floor(Term(raft.term), Index(raft.raft_log.committed)),
            false => Floor::default(),
        }
    }

    /// On a leader, the last entry that any member may know to be committed.
    pub(super) fn commit_bound(&self) -> Index {
        Index(self.raft.raft.raft_log.committed).max(self.floor().index())
    }
}

// The follower's side.
impl Replica {
    /// Commits the entries that both this follower's disk and its leader's have.
    pub(super) fn commit_announced(&mut self) {
        let raft = &self.raft.raft;
        let term = raft.term;
        let announced = self.announcements.received(Term(term));
        if raft.state != StateRole::Follower || announced.0 <= raft.raft_log.committed {
            return;
        }
        // Servers look up users and settings without a read index, so the leader must be first.
        if self.requests.has_change(Change::changes_metadata) {
            return;
        }
        let synced = if planted(Mutant::FollowerCommitsUnsynced) {
            self.last_index()
        } else if planted(Mutant::ChildCountsParentsLog) {
            self.synced_with_parents_log()
        } else {
            self.synced_index()
        };
        let index = announced.min(synced).0;
        let log = &mut self.raft.raft.raft_log;
        if planted(Mutant::FollowerCommitsOlderTerms) {
            log.commit_to(index);
        }
        // The term also proves that this log matches the leader's up to that entry.
        log.maybe_commit(index, term);
    }

    /// Returns the last entry of this member's log that is on its disk. raft-rs may have replaced
    /// entries since its last `Ready`, which the write queue doesn't know yet.
    pub(super) fn synced_index(&self) -> Index {
        self.writes.disk().written().min(Index(self.raft.raft.raft_log.unstable.offset - 1))
    }
}
