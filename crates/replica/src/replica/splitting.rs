//! Carries out the steps of a [split](crate::split) on this member's log.

use pontoon_kv::{
    Applied, Change, ConfState, Entry, Index, NodeId, Origin, SplitStep, Term,
    mutants::{Mutant, planted},
};
use raft::{StateRole, eraftpb};

use super::{Replica, membership::MembershipChanges, raw_node};
use crate::{
    HardState, Readiness, Restored,
    apply_lag::ApplyLag,
    convert,
    follower_commit::Announcements,
    io::{Output, Persist},
    split::{Decision, NewServer, PeriodicWork, Transition},
};

impl Replica {
    /// On a leader, appends the next step of a split, in an entry of its own.
    pub(super) fn propose_split_step(&mut self) {
        let Some(split) = self.members.split.as_ref().filter(|_| self.leads()) else { return };
        let term = Term(self.raft.raft.term);
        let Some(step) = self.sharding.coordinator().next_step(term, &self.config, self.now) else { return };
        let step = match step {
            // The child would combine the time of `Commit` with the clock's offset at `Cut`.
            SplitStep::Commit(cut) if !self.clock.is_steady_since(cut) => SplitStep::Retry(cut),
            step => step,
        };
        // A new server that needs a snapshot would skip the `Cut`.
        let is_in_log = |node: &NodeId| self.followers_in_log().iter().any(|follower| follower.node == *node);
        if matches!(step, SplitStep::Cut(_)) && !split.servers.iter().all(is_in_log) {
            return;
        }
        let Some(data) = self.requests.sole_payload(Change::Split(step)) else { return };
        if !self.hand_to_raft(vec![eraftpb::Entry { data, ..eraftpb::Entry::default() }]) {
            return;
        }
        self.sharding.on_split_step_proposed(term);
        // Writes wait until the members hear of the commit.
        let index = Index(self.raft.raft.raft_log.last_index());
        let is_listener = |node: &NodeId| match step {
            SplitStep::Cut(_) => self.membership.learners.contains(node),
            _ => *node != self.config.node,
        };
        for node in self.membership.nodes().filter(is_listener) {
            self.commit_notifier.notify_at(index, node);
        }
    }

    /// Whether this leader is holding back proposals so that a split's new servers can catch up.
    pub(super) fn is_throttled(&self) -> bool {
        self.leads() && self.sharding.coordinator().throttles(Index(self.raft.raft.raft_log.last_index()))
    }

    pub(super) fn tick_split(&mut self) {
        if self.members.split.is_some() {
            let log = &self.raft.raft.raft_log;
            self.sharding.on_split_tick(Index(log.last_index()), Index(log.committed), &self.config);
        }
        let has_leader = self.leader().is_some();
        match self.new_server.on_tick(has_leader, self.config.election_ticks.into(), self.now) {
            Some(PeriodicWork::Campaign) => self.begin_first_election(),
            Some(PeriodicWork::Gossip) if NewServer::split_of(self.config.node, &self.members).is_some() => {
                self.gossip_to_members(|_| true);
            }
            Some(PeriodicWork::Gossip) | None => {}
        }
    }

    /// The child's first server campaigns without a timeout, because clients are waiting. It tries
    /// at each tick, because the others may not have moved yet.
    fn begin_first_election(&mut self) {
        let is_first = self.membership.voters.first() == Some(&self.config.node);
        if is_first && self.raft.raft.state != StateRole::Candidate && !self.would_lead_too_early() {
            self.raft.campaign().expect("a voter may campaign");
        }
    }

    pub(super) fn readiness(&self) -> Readiness {
        let Some(split) = NewServer::split_of(self.config.node, &self.members) else {
            return Readiness::None;
        };
        self.new_server.readiness(self.config.node, split, self.leadership.responsive_since(self.now))
    }

    /// Moves a new server to its next stage, once the disk or the state machine has done its part.
    pub(super) fn advance_new_server(&mut self) {
        match self.new_server.advance(self.applied, &self.writes, self.now) {
            None => {}
            Some(Transition::CheckCut(index)) => self.check_cut(index),
            Some(Transition::ReportStop) => self.gossip_to_members(|_| true),
            Some(Transition::Apply(entry)) => self.outputs.push(Output::Apply(vec![entry])),
            Some(Transition::EnterChild(entry)) => self.enter_child(&entry),
        }
    }

    /// Stops at this applied entry if it's the `Cut` of this server's split, and resumes otherwise.
    fn check_cut(&mut self, index: Index) {
        if NewServer::split_of(self.config.node, &self.members).is_none_or(|split| split.cut != Some(index)) {
            return self.resume();
        }
        // The commit index must not be written before its entries.
        self.run_ready_loop();
        let hard_state = convert::hard_state_from_raft(&self.raft.raft.hard_state());
        let persist = self.write(hard_state, Vec::new());
        self.new_server.stop(index, persist);
    }

    pub(super) fn on_decision(&mut self, decision: Decision) {
        match decision {
            Decision::Commit(origin) => self.write_first_entry(origin),
            Decision::Abort => self.resume(),
        }
    }

    fn resume(&mut self) {
        let entries = self.new_server.resume();
        self.apply(entries);
    }

    /// Replaces all entries after `Cut` by the child's first one, in one atomic write.
    fn write_first_entry(&mut self, origin: Origin) {
        assert_eq!(self.applied, origin.cut, "the child begins with the state at the cut");
        let term = self.raft.raft.raft_log.term(origin.cut.0).expect("the log has the last applied entry");
        let entry = origin.first_entry(Term(term));
        let persist = self.write(self.first_hard_state(&entry), vec![entry.clone()]);
        self.new_server.leave(entry, persist);
    }

    fn first_hard_state(&self, entry: &Entry) -> HardState {
        HardState { term: Term(self.raft.raft.term), vote: NodeId(0), commit: entry.index }
    }

    fn write(&mut self, hard_state: HardState, entries: Vec<Entry>) -> u64 {
        let persist = Persist { sync: true, hard_state: Some(hard_state), entries, ..Persist::default() };
        self.outputs.extend(self.writes.push(persist).map(Output::Persist));
        self.writes.last()
    }

    /// Switches this server to the child's group once it has applied the child's first entry.
    /// Waiting requests carry over.
    fn enter_child(&mut self, entry: &Entry) {
        let conf_state = ConfState::of_voters(self.members.iter().map(|(node, _)| node));
        let applied = Applied { index: entry.index, term: entry.term, conf_state, ..Applied::default() };
        // No member needs an earlier entry. The disk drops them at the next trim.
        let hard_state = self.first_hard_state(entry);
        let trimmed = (entry.index, entry.term);
        let log = Restored { hard_state, applied, trimmed, ..Restored::default() };
        if planted(Mutant::ChildCountsParentsLog) {
            self.parents_log = (hard_state.term, self.last_index());
        }
        self.raft = raw_node(&self.config, log);
        // The child's terms repeat the parent's.
        self.announcements = Announcements::default();
        self.update_membership();
        self.membership_changes = MembershipChanges::default();
        self.new_server = NewServer::electing(self.now);
        self.clock.on_stamp(self.clock.now().max(entry.clock).0);
        self.apply_lag = ApplyLag::default();
        self.leadership.start_over(self.now);
        self.read_index.reads.start_over();
        self.requests.start_over(&mut self.answers);
    }
}
