//! Performs the decisions of a [split](crate::split) on this member's log.

use pontoon_kv::{Applied, ConfState, Entry, Index, NodeId, Origin, SplitStep, Term};
use raft::{StateRole, eraftpb};

use super::{Replica, membership::MembershipChanges, raw_node};
use crate::{
    HardState, Readiness, Restored,
    apply_lag::ApplyLag,
    convert,
    io::{Output, Persist},
    split::{Decision, NewServer, Stage},
};

/// Time between two gossip messages of a new server that still copies the shard.
const GOSSIP_TICKS: u64 = 4;

impl Replica {
    /// On a leader, appends the next step of a split, in an entry of its own.
    pub(super) fn propose_split_step(&mut self) {
        let Some(split) = self.members.split.as_ref().filter(|_| self.leads()) else { return };
        let term = Term(self.raft.raft.term);
        let Some(step) = self.coordinator.next_step(term, &self.config, self.now) else { return };
        // A new server that needs a snapshot would skip the `Cut`.
        let is_in_log = |node: &NodeId| self.followers_in_log().iter().any(|follower| follower.node == *node);
        if matches!(step, SplitStep::Cut(_)) && !split.servers.iter().all(is_in_log) {
            return;
        }
        let data = step.to_payload(self.call_id());
        if !self.hand_to_raft(vec![eraftpb::Entry { data, ..eraftpb::Entry::default() }]) {
            return;
        }
        self.coordinator.on_proposed(term);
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

    /// Whether this leader lets proposals wait, so that the new servers of a split catch up.
    pub(super) fn is_throttled(&self) -> bool {
        self.leads() && self.coordinator.throttles(Index(self.raft.raft.raft_log.last_index()))
    }

    pub(super) fn tick_split(&mut self) {
        if self.members.split.is_some() {
            let log = &self.raft.raft.raft_log;
            self.coordinator.on_tick(Index(log.last_index()), Index(log.committed), &self.config);
        }
        let election_ticks = u64::from(self.config.election_ticks);
        let is_due = match self.new_server.stage {
            Stage::Following => self.now.is_multiple_of(GOSSIP_TICKS),
            // The parent decides within seconds, unless it has no majority.
            Stage::Stopped { since, .. } => {
                self.now - since <= 8 * election_ticks || self.now.is_multiple_of(election_ticks)
            }
            Stage::Founded(since) if self.leader().is_none() && self.now - since <= election_ticks => {
                return self.begin_first_election();
            }
            Stage::Founded(_) => {
                self.new_server.stage = Stage::Following;
                false
            }
            _ => false,
        };
        if is_due && NewServer::split_of(self.config.node, &self.members).is_some() {
            self.gossip_to_members(|_| true);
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
        let answers = |node: &NodeId| {
            let heard_at = self.new_server.heard_at.get(node);
            *node == self.config.node || heard_at.is_some_and(|at| *at >= self.responsive_since())
        };
        match self.new_server.stage {
            Stage::Stopped { cut, .. } => Readiness::Stopped(cut),
            Stage::Following if split.servers.iter().all(answers) => Readiness::Connected,
            _ => Readiness::None,
        }
    }

    /// Moves a new server to its next stage, once the disk or the state machine has done its part.
    pub(super) fn advance_new_server(&mut self) {
        match &self.new_server.stage {
            Stage::Checking(index) if *index <= self.applied => self.check_cut(*index),
            Stage::Stopping { cut, persist } if self.writes.is_durable(*persist) => {
                self.new_server.stage = Stage::Stopped { cut: *cut, since: self.now };
                self.gossip_to_members(|_| true);
            }
            Stage::Founding { found, persist } if self.writes.is_durable(*persist) => {
                self.outputs.push(Output::Apply(vec![found.clone()]));
                self.new_server.stage = Stage::Applying(found.clone());
            }
            Stage::Applying(found) if found.index <= self.applied => self.enter_child(&found.clone()),
            _ => {}
        }
    }

    /// Stops at this applied entry if it's the `Cut` of this server's split. Otherwise goes on.
    fn check_cut(&mut self, index: Index) {
        if NewServer::split_of(self.config.node, &self.members).is_none_or(|split| split.cut != Some(index)) {
            return self.resume();
        }
        // The commit index must not be written before its entries.
        self.run_ready_loop();
        let hard_state = convert::hard_state_from_raft(&self.raft.raft.hard_state());
        let persist = self.write(hard_state, Vec::new());
        self.new_server.stage = Stage::Stopping { cut: index, persist };
    }

    pub(super) fn on_decision(&mut self, decision: Decision) {
        match decision {
            Decision::Commit(origin) => self.write_found(origin),
            Decision::Abort => self.resume(),
        }
    }

    fn resume(&mut self) {
        let entries = self.new_server.resume();
        self.apply(entries);
    }

    /// Replaces all entries after `Cut` by the child's first one, in one atomic write.
    fn write_found(&mut self, origin: Origin) {
        assert_eq!(self.applied, origin.cut, "the child begins with the state at the cut");
        let term = self.raft.raft.raft_log.term(origin.cut.0).expect("the log has the last applied entry");
        let found = origin.founding_entry(Term(term));
        let persist = self.write(self.first_hard_state(&found), vec![found.clone()]);
        self.new_server.stage = Stage::Founding { found, persist };
    }

    fn first_hard_state(&self, found: &Entry) -> HardState {
        HardState { term: Term(self.raft.raft.term), vote: NodeId(0), commit: found.index }
    }

    fn write(&mut self, hard_state: HardState, entries: Vec<Entry>) -> u64 {
        let persist = Persist { sync: true, hard_state: Some(hard_state), entries, ..Persist::default() };
        self.outputs.extend(self.writes.push(persist).map(Output::Persist));
        self.writes.last()
    }

    /// Makes this server a member of the child, whose first entry it has applied. Waiting requests
    /// go on there.
    fn enter_child(&mut self, found: &Entry) {
        let conf_state = ConfState::of_voters(self.members.iter().map(|(node, _)| node));
        let applied = Applied { index: found.index, term: found.term, conf_state, ..Applied::default() };
        // No member needs an earlier entry. The disk drops them at the next trim.
        let (hard_state, trimmed) = (self.first_hard_state(found), (found.index, found.term));
        let log = Restored { hard_state, applied, trimmed, ..Restored::default() };
        self.raft = raw_node(&self.config, log);
        self.update_membership();
        self.membership_changes = MembershipChanges::default();
        self.new_server = NewServer::default();
        self.new_server.stage = Stage::Founded(self.now);
        self.clock.on_stamp(self.clock.now().max(found.clock).0);
        self.apply_lag = ApplyLag::default();
        self.heard_at.clear();
        self.led_at = self.now;
        self.removed_at = None;
        self.repeat_at = None;
        self.leadership = (0, 0, StateRole::Follower);
        self.read_index.reads.start_over();
        self.server_session.start_over(&mut self.answers);
        self.calls.withdraw_changes(|_| true);
    }
}
