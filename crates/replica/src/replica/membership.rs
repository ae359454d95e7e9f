//! Membership changes. The leader proposes them, and each member passes them to raft-rs as it
//! applies them.
//!
//! - A change is a log entry with the resulting membership ([`ConfState::to_payload`]). Nothing is
//!   decoded as protobuf, which raft-rs would use.
//! - A leader begins a change only after it has applied the previous one. So the memberships of two
//!   successive leaders differ by one change at most, and their majorities have a member in common.
//! - Restarts don't break this rule. The write that stores the entry of a change also stores that
//!   the previous change is committed, and raft-rs doesn't campaign before the previous change is
//!   applied.
//! - A member also stores that a change is committed as soon as it knows, so that the new voters
//!   don't need the old ones after a restart.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use pontoon_kv::{
    Change, ConfState, Entry, Index, Member, Members, NodeId,
    mutants::{Mutant, planted},
};
use raft::eraftpb::{self, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};

use super::Replica;
use crate::{
    convert,
    reconciler::{Activity, Step, next_step},
};

/// A learner counts as caught up once it has had nearly the whole log at this many consecutive
/// member checks.
const CAUGHT_UP_CHECKS: u32 = 3;
/// A member counts as silent after sending nothing for this many member checks, at which point a
/// spare takes over its vote.
const SILENT_CHECKS: u64 = 30;
/// Minimum number of member checks between leadership transfers, each of which interrupts writes.
const TRANSFER_CHECKS: u64 = 10;

/// Unapplied membership changes, and the replication history from which a leader chooses the next
/// change.
#[derive(Default)]
pub(crate) struct MembershipChanges {
    /// Memberships in committed entries that the state machine hasn't applied yet.
    committed: VecDeque<(Index, ConfState)>,
    /// Whether the leader should ask the reconciler for the next step.
    is_due: bool,
    checked_at: u64,
    leader_since: u64,
    transferred_at: Option<u64>,
    /// The index of the last log entry at the last check.
    last_checked: u64,
    /// The number of consecutive checks at which a member had all entries up to `last_checked`.
    checks_kept_up: BTreeMap<NodeId, u32>,
    /// Like `checks_kept_up`, but silence also resets the count. In an idle group, even a dead
    /// member has all entries.
    steady_checks: BTreeMap<NodeId, u32>,
    /// The last entry that each member had stored at the last check.
    stored: BTreeMap<NodeId, u64>,
    /// Members that lacked entries at the last two checks, and stored none in between.
    stalled: BTreeSet<NodeId>,
    awaited: Vec<NodeId>,
}

impl MembershipChanges {
    /// Whether a member stores the entries that it gets. A member with a full or hanging disk may
    /// answer heartbeats without storing anything.
    pub(super) fn stores_entries(&self, member: NodeId) -> bool {
        !self.stalled.contains(&member)
    }

    /// Whether the next membership change is waiting for this member.
    pub(super) fn awaits(&self, member: NodeId) -> bool {
        self.awaited.contains(&member)
    }

    /// Remembers each membership that a committed entry contains, until the state machine has
    /// applied the entry.
    pub(super) fn on_committed(&mut self, entries: &[Entry]) {
        let memberships = entries.iter().filter_map(|entry| Some((entry.index, entry.membership()?)));
        // The state machine reports an entry that can't be decoded, and stops this server.
        self.committed.extend(memberships.filter_map(|(index, decoded)| Some((index, decoded.ok()?))));
    }

    /// Drops memberships up to `index`, because raft-rs takes the membership from the snapshot at
    /// `index`.
    pub(super) fn on_snapshot(&mut self, index: Index) {
        self.committed.retain(|(changed_at, _)| *changed_at > index);
    }

    pub(super) fn on_leading(&mut self, now: u64) {
        *self = MembershipChanges {
            committed: std::mem::take(&mut self.committed),
            leader_since: now,
            ..MembershipChanges::default()
        };
    }
}

impl Replica {
    /// Tells raft-rs about the memberships up to the last applied entry.
    pub(super) fn apply_memberships(&mut self) {
        // Entries before a snapshot may be applied after raft-rs has taken the snapshot's
        // membership.
        if let Some(snapshot) = &self.raft.raft.raft_log.unstable.snapshot {
            self.membership_changes.on_snapshot(Index(snapshot.get_metadata().index));
        }
        let applied = self.applied;
        let is_due = |(index, _): &mut (Index, ConfState)| *index <= applied;
        while let Some((_, next)) = self.membership_changes.committed.pop_front_if(is_due) {
            if *self.membership == next {
                continue; // The entry only deleted the record of a member that left.
            }
            let change = change_to(&self.membership, &next);
            self.raft.apply_conf_change(&change).expect("the leader has checked the change");
            self.update_membership();
            assert_eq!(*self.membership, next, "raft-rs has another membership than the log");
            let raft = &mut self.raft.raft;
            if raft.state == raft::StateRole::Leader && !raft.promotable() {
                // The reconciler prevents this. raft-rs fails if a leader has no vote.
                raft.become_follower(raft.term, raft::INVALID_ID);
            }
            // The followers that used to confirm this leader may not be voters any more.
            self.read_index.release_withheld(&mut self.raft);
            self.leadership.on_membership(&next);
        }
    }

    /// Whether the leader may stop sending entries to this member at any time: it's leaving and no
    /// longer votes, or it has applied its own removal.
    pub(super) fn may_miss_entries(&self) -> bool {
        let node = self.config.node;
        match self.members.get(node) {
            Some(member) => member.leaving && !self.membership.voters.contains(&node),
            None => self.members.has_removed(node),
        }
    }

    /// Copies the membership from raft-rs after a change.
    pub(super) fn update_membership(&mut self) {
        let membership = convert::conf_state_from_raft(&self.raft.raft.prs().conf().to_conf_state());
        self.membership = Arc::new(membership);
    }

    /// If a check is due, updates this server's own member record and, on a leader, checks the
    /// other members.
    pub(super) fn check_members(&mut self) {
        if !self.now.is_multiple_of(self.config.member_check_ticks.max(1)) {
            // Asks the reconciler again, because the awaited members may have answered since the
            // last check.
            self.membership_changes.is_due |= !self.membership_changes.awaited.is_empty();
            return;
        }
        self.announce();
        self.check_consistency();
        if self.leads() {
            self.membership_changes.is_due = true;
            self.membership_changes.checked_at = self.now;
            self.check_progress();
            self.leave_to_members_with_space();
            self.leave_to_credible_voter();
        }
    }

    /// Proposes to update this server's member record if its addresses or feature levels are
    /// outdated.
    pub(super) fn announce(&mut self) {
        let node = self.config.node;
        let directory = self.config.directory;
        let levels = self.config.levels;
        let change = Change::Announce { node, directory, addresses: self.config.addresses.clone(), levels };
        let is_outdated = self.members.get(node).is_some() && !is_recorded(&change, &self.members);
        if is_outdated && self.leader().is_some() && !self.requests.is_stopping() {
            self.requests.propose_change(change);
        }
    }

    /// Installs new member records and withdraws any announcements that they already reflect. Every
    /// member announces an address change, and the retries would compete with other proposals.
    pub(super) fn on_members(&mut self, members: Arc<Members>) {
        self.requests.withdraw_changes(|change| is_recorded(change, &members));
        self.requests.gate.level = members.limits.level;
        self.requests.step_limits.configure(&members.limits, members.len());
        let before = std::mem::replace(&mut self.members, members);
        // The first report after a start changes nothing.
        if before.is_empty() {
            self.clock.on_state(self.members.clock);
        } else if before.clock != self.members.clock {
            self.clock.on_corrected(self.members.clock, Index(self.raft.raft.raft_log.committed));
        }
        // The servers of a split's child leave without the usual pause between two steps.
        let has_left = |(_, member): (_, &Member)| member.leaving && member.purpose.is_split();
        self.membership_changes.is_due |= self.members.iter().any(has_left);
        if before.cut().is_some() && before.cut() != self.members.cut() {
            self.requests.on_cut_ended();
        }
        self.sharding.on_members(&self.members, self.now);
        self.review_suspicion();
        self.greet_child(&before);
        self.confirm_metadata(&before);
        // After a start, the last applied entry may be a `Cut`: see `Restored::replay_split`.
        if before.is_empty() && self.members.cut() == Some(self.applied) {
            self.new_server.check(self.applied);
        }
    }

    /// Hands leadership over if this disk is full and a majority has space.
    fn leave_to_members_with_space(&mut self) {
        if self.disk_space.is_own_low() && !self.is_cluster_full() && self.may_transfer() {
            self.hand_over();
        }
    }

    /// Returns true at most once in `TRANSFER_CHECKS` checks, because each attempt to hand
    /// leadership over interrupts writes.
    pub(super) fn may_transfer(&mut self) -> bool {
        let pause = TRANSFER_CHECKS * self.config.member_check_ticks;
        let last = &mut self.membership_changes.transferred_at;
        let is_due = last.is_none_or(|at| self.now - at >= pause);
        if is_due {
            *last = Some(self.now);
        }
        is_due
    }

    fn check_progress(&mut self) {
        let raft = &self.raft.raft;
        let changes = &mut self.membership_changes;
        changes.checks_kept_up = raft
            .prs()
            .iter()
            .filter(|(_, progress)| progress.matched >= changes.last_checked)
            .map(|(id, _)| {
                (NodeId(*id), changes.checks_kept_up.get(&NodeId(*id)).map_or(1, |checks| checks + 1))
            })
            .collect();
        changes.steady_checks = changes
            .checks_kept_up
            .keys()
            .filter(|node| self.leadership.is_responsive(**node, self.now))
            .map(|node| (*node, changes.steady_checks.get(node).map_or(1, |checks| checks.saturating_add(1))))
            .collect();
        let stored = raft.prs().iter().map(|(id, progress)| (NodeId(*id), progress.matched));
        let before = std::mem::replace(&mut changes.stored, stored.collect());
        let is_stalled = |(node, stored): (&NodeId, &u64)| {
            (*stored < changes.last_checked && before.get(node) == Some(stored)).then_some(*node)
        };
        changes.stalled = changes.stored.iter().filter_map(is_stalled).collect();
        changes.last_checked = raft.raft_log.last_index();
    }

    /// Takes the next step toward the member records, if this leader can take one now.
    ///
    /// Like other proposals, a change waits until the entries before it are on disk. With a single
    /// voter, that's necessary for safety: raft-rs would send learners entries that aren't on this
    /// disk yet. After a crash, different entries could get the same index and term.
    pub(super) fn reconcile(&mut self) {
        let raft = &self.raft.raft;
        let is_free = !raft.has_pending_conf() && raft.lead_transferee.is_none() && !self.append_in_flight();
        if planted(Mutant::JointLeftByItsLeader) && self.membership.is_joint() && !self.has_proposed_change()
        {
            return;
        }
        if !self.membership_changes.is_due || !self.leads() || !is_free || !raft.commit_to_current_term() {
            return;
        }
        self.membership_changes.is_due = false;
        self.membership_changes.awaited.clear();
        match next_step(self.config.node, &self.membership, &self.members, &self.activity()) {
            None => {}
            Some(Step::Await(members)) => self.membership_changes.awaited = members,
            Some(Step::HandOver) if !self.is_trusted(self.config.node) && self.may_transfer() => {
                self.hand_over()
            }
            Some(Step::HandOver) => {}
            Some(Step::Change(next)) => self.propose_membership(&next),
        }
    }

    fn activity(&self) -> Activity {
        let leader_since = self.membership_changes.leader_since;
        let heard_at = |node: &NodeId| self.leadership.heard_at(*node);
        let silence = |node: &NodeId| self.now - heard_at(node).unwrap_or_default().max(leader_since);
        let others = || self.membership.nodes().filter(|node| *node != self.config.node);
        let heard_since = |tick: u64| {
            let others = others().filter(|node| heard_at(node).is_some_and(|at| at >= tick));
            others.chain([self.config.node]).collect()
        };
        let changes = &self.membership_changes;
        let mut storing: BTreeSet<NodeId> = heard_since(changes.checked_at);
        let progress = self.raft.raft.prs();
        storing.retain(|node| {
            let stored = progress.get(node.0).map_or(0, |progress| progress.matched);
            let has_progress = || changes.stored.get(node).is_some_and(|before| stored > *before);
            stored >= changes.last_checked || has_progress()
        });
        let checks_kept_up = changes.checks_kept_up.iter();
        let activity = Activity {
            storing,
            responsive: heard_since(self.leadership.responsive_since(self.now)),
            silent: others()
                .filter(|node| silence(node) >= SILENT_CHECKS * self.config.member_check_ticks)
                .collect(),
            caught_up: checks_kept_up
                .filter(|(_, checks)| **checks >= CAUGHT_UP_CHECKS)
                .map(|(id, _)| *id)
                .collect(),
            steady_checks: changes.steady_checks.clone(),
            healthy: self.health().map(|health| health.healthy_members().collect()).unwrap_or_default(),
        };
        if planted(Mutant::LearnerVotesEarly) {
            let caught_up = changes.stored.keys().copied().collect();
            return Activity { storing: heard_since(changes.checked_at), caught_up, ..activity };
        }
        activity
    }

    /// Appends a change of the membership to this leader's log.
    ///
    /// raft-rs would decode a proposed change as protobuf, so this function appends the entry
    /// itself. The caller has already made the checks that raft-rs would make.
    fn propose_membership(&mut self, next: &ConfState) {
        let mut entries = [eraftpb::Entry {
            entry_type: eraftpb::EntryType::EntryConfChangeV2,
            data: next.to_payload(),
            ..eraftpb::Entry::default()
        }];
        self.stamp(&mut entries);
        let raft = &mut self.raft.raft;
        if raft.append_entry(&mut entries) {
            raft.pending_conf_index = raft.raft_log.last_index();
            raft.bcast_append();
        }
    }
}

/// Returns the raft-rs change that leads from one membership to the next.
fn change_to(now: &ConfState, next: &ConfState) -> ConfChangeV2 {
    if now.is_joint() {
        return ConfChangeV2::default(); // Leaves the joint membership.
    }
    let single = |change_type, node: &NodeId| {
        let mut single = ConfChangeSingle { node_id: node.0, ..ConfChangeSingle::default() };
        single.set_change_type(change_type);
        single
    };
    let learns = |node: &&NodeId| next.learners.contains(node) || next.learners_next.contains(node);
    let is_kept = |node: &&NodeId| next.voters.contains(node) || learns(node);
    let promoted = next.voters.iter().filter(|node| !now.voters.contains(node));
    let learning =
        next.learners.iter().chain(&next.learners_next).filter(|node| !now.learners.contains(node));
    let removed = now.voters.iter().chain(&now.learners).filter(|node| !is_kept(node));
    let changes = promoted
        .map(|node| single(ConfChangeType::AddNode, node))
        .chain(learning.map(|node| single(ConfChangeType::AddLearnerNode, node)))
        .chain(removed.map(|node| single(ConfChangeType::RemoveNode, node)));
    let mut change = ConfChangeV2 { changes: changes.collect::<Vec<_>>().into(), ..ConfChangeV2::default() };
    if next.is_joint() {
        change.set_transition(ConfChangeTransition::Explicit);
    }
    change
}

/// Whether the change is an announcement that agrees with its member's record.
fn is_recorded(change: &Change, members: &Members) -> bool {
    let Change::Announce { node, directory, addresses, levels } = change else { return false };
    members.get(*node).is_some_and(|record| {
        (&record.directory, &record.addresses, &record.levels) == (directory, addresses, levels)
    })
}
