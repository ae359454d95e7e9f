//! Feeds measurements to the [health model](crate::health) and acts on its verdicts.

use std::collections::BTreeSet;

use pontoon_kv::{
    Index, NodeId, Term,
    mutants::{Mutant, planted},
};
use raft::ProgressState;

use super::Replica;
use crate::{
    Message, MessageKind, Output, Persist,
    health::{Action, Condition, Fault, GroupView, Health, MemberHealth, Positions, StepDownReason},
};

impl Replica {
    /// The group's health, or `None` if this member doesn't lead.
    pub fn health(&self) -> Option<Health> {
        if !self.leads() {
            return None;
        }
        let group_view = self.group_view();
        let nodes: BTreeSet<NodeId> =
            self.membership.nodes().filter(|node| !self.members.is_standby(*node)).collect();
        let members: Vec<_> = nodes.into_iter().map(|node| self.member_health(node, &group_view)).collect();
        let has_quorum = group_view.has_quorum();
        let mut failures_survived = if has_quorum { group_view.failures_survived(&members) } else { 0 };
        if planted(Mutant::HealthFromHeartbeats) {
            let silent = members.iter().filter(|member| member.fault == Some(Fault::Silent)).count();
            failures_survived = ((self.membership.voters.len() - 1) / 2).saturating_sub(silent);
        }
        Some(Health {
            leader: self.config.node,
            commit: Index(self.raft.raft.raft_log.committed),
            failures_survived,
            has_quorum,
            broken_links: group_view.broken_links(&members),
            members,
            standbys: self.standby_health(),
        })
    }

    /// Returns this member's assessment of its own health. Unlike [`Replica::health`], this works
    /// in any role.
    pub fn condition(&self) -> Condition {
        self.group_view().condition(self.leader())
    }

    fn member_health(&self, node: NodeId, group_view: &GroupView) -> MemberHealth {
        let (stored, has_space) = if node == self.config.node {
            (self.writes.disk().written(), !self.disk_space.is_own_low())
        } else {
            let matched = self.raft.raft.prs().get(node.0).map_or(0, |progress| progress.matched);
            (Index(matched), self.disk_space.has_space(node))
        };
        MemberHealth {
            node,
            fault: group_view.fault(node, stored, has_space),
            slowness: group_view.slowness(node),
            stored,
            applied: group_view.vitals(node).map(|vitals| vitals.applied),
            round_trips_us: group_view.round_trips_us(node),
            is_awaited: self.membership_changes.awaits(node),
        }
    }

    /// Sends a round of probes and reviews the leadership, if that's due at this tick.
    pub(super) fn check_health(&mut self, is_idle: bool) {
        let sends_heartbeats = self.leads() && self.raft.raft.heartbeat_elapsed() == 0;
        if !self.monitor.on_tick(is_idle, sends_heartbeats) || self.new_server.has_left() {
            return;
        }
        let raft = &self.raft.raft;
        let leads = self.leads();
        let followers = raft.prs().iter().filter(|(id, _)| leads && **id != raft.id);
        let stored = followers.map(|(id, progress)| (NodeId(*id), Index(progress.matched)));
        self.monitor.observe_followers(Index(raft.raft_log.last_index()), stored);
        self.monitor.observe_commit(Index(raft.raft_log.committed), self.applied);
        // A new member knows only its leader, until it has caught up.
        let peers = self.membership.nodes().chain(self.leader()).filter(|node| *node != self.config.node);
        // Links with a standby aren't probed, so that it can't influence any verdict.
        let peers = peers
            .filter(|peer| !self.members.is_standby(*peer) && !self.members.is_standby(self.config.node));
        self.monitor.probe(&peers.collect(), self.positions(), &mut self.messages);
        self.probe_log();
        self.review_suspicion();
        self.review_leadership();
    }

    pub(super) fn on_probe(&mut self, probe: &Message) {
        let response = self.monitor.respond(probe.from, probe.index, self.positions());
        self.messages.push(response);
    }

    fn probe_log(&mut self) {
        let may_write = !self.disk_space.is_own_exhausted() && self.new_server.pause().is_none();
        if may_write && self.monitor.is_log_idle() && self.writes.disk().oldest_pending().is_none() {
            let probe = self.writes.push(Persist { sync: true, ..Persist::default() });
            self.outputs.extend(probe.map(Output::Persist));
        }
    }

    fn review_leadership(&mut self) {
        let sends_snapshot =
            || {
                self.raft.raft.prs().iter().any(|(id, to)| {
                    to.state == ProgressState::Snapshot && !self.members.is_standby(NodeId(*id))
                })
            };
        let verdict = match self.group_view().step_down_reason(|node| self.disk_space.has_space(node)) {
            // A snapshot would fill the link of the next leader, too, and would start over.
            Some((StepDownReason::Slow, _)) if sends_snapshot() => None,
            // That voter would hand the leadership back.
            Some((StepDownReason::Slow, to)) if self.credibility(to) < self.credibility(self.config.node) => {
                None
            }
            Some((StepDownReason::NoQuorum, _)) if planted(Mutant::StalledLeaderStays) => None,
            verdict => verdict,
        };
        let (step_down_reason, successor) = verdict.unzip();
        match self
            .leadership
            .review(self.now, self.clock.uptime_ms(), self.leads(), step_down_reason)
            .zip(successor)
        {
            None => {}
            Some((Action::Transfer, successor)) => self.raft.transfer_leader(successor.0),
            Some((Action::StepDown, successor)) => {
                let term = self.raft.raft.term;
                // The successor may lack entries, but it can't win without all committed ones.
                let campaign = Message::new(MessageKind::TimeoutNow, self.config.node, successor);
                self.messages.push(Message { term: Term(term), ..campaign });
                self.raft.raft.become_follower(term, raft::INVALID_ID);
            }
        }
    }

    pub(super) fn group_view(&self) -> GroupView<'_> {
        self.monitor.group_view(&self.membership, self.positions())
    }

    fn positions(&self) -> Positions {
        Positions {
            last: Index(self.raft.raft.raft_log.last_index()),
            stored: self.writes.disk().written(),
            applied: self.applied,
            apply_stalled_ticks: self.apply_lag.stalled_ticks(self.now),
            apply_blocked_ticks: self.apply_lag.blocked_ticks(self.now),
            has_resigned: self.leadership.recent_resignation().is_some(),
        }
    }
}
