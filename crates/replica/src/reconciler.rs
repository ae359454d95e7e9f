//! Moves Raft's membership toward the member records, one safe step at a time.
//!
//! An operator only adds and removes [member records](Members). The leader calls [`next_step`] once
//! a second while no earlier step is pending. The member records and the membership determine the
//! next step, so a new leader continues where the last one stopped. The first rule that applies
//! wins:
//!
//! 1. The membership is joint, and the leader isn't among the new voters: hand leadership over to a
//!    new voter. (A leader that completed the change itself would lose its vote and stop leading,
//!    perhaps before the new voters know that the change is committed.)
//! 2. The membership is joint: complete the change.
//! 3. A member with a record isn't in Raft's membership: add it as a learner.
//! 4. A leaving member isn't in Raft's membership: propose the same membership again. When the
//!    state machine applies this entry, it deletes the member's record.
//! 5. A learner is leaving: remove it.
//! 6. A voter is leaving, or silent: make it a learner, and promote a spare to voter in the same
//!    step. A silent voter keeps its vote until there is a spare.
//! 7. There are enough spares for the next odd number of voters: make them voters.
//! 8. A voter that a spare replaced has stayed caught up: swap them back, so that the votes are in
//!    the zones where the operator put them. Since this isn't urgent, it waits until all resulting
//!    voters are healthy and no split is in progress.
//!
//! A *spare* is a learner that keeps up with the log, and [may vote](Member::may_vote). Changes of
//! voters are joint (Raft paper, section 6), and begin only if a majority of the resulting voters
//! stores entries now. Otherwise, the cluster could commit nothing until a failed voter returns.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_kv::{ConfState, Member, Members, NodeId, Replacement};

/// Maximum number of voters. More voters would make every write slower.
const VOTERS_MAX: usize = 5;

/// A replaced voter must stay caught up for this many checks to get its vote back.
const RETURN_CHECKS: u32 = 20;
/// Each relapse doubles [`RETURN_CHECKS`], up to this many times.
const RETURN_DOUBLINGS_MAX: u8 = 5;

/// How each member has been replicating, as observed at the leader's recent checks.
#[derive(Debug, Clone, Default)]
pub struct Activity {
    /// Members that store entries now. Since the leader's last check, each has sent a message, and
    /// has stored an entry or needed none.
    pub storing: BTreeSet<NodeId>,
    /// Members that have sent a message recently.
    pub responsive: BTreeSet<NodeId>,
    /// Members that have sent nothing for a long time.
    pub silent: BTreeSet<NodeId>,
    /// Members that have kept up with the log for several checks in a row.
    pub caught_up: BTreeSet<NodeId>,
    /// The number of consecutive checks at which each member was responsive and had kept up.
    pub steady_checks: BTreeMap<NodeId, u32>,
    /// Members that have no fault and no broken link.
    pub healthy: BTreeSet<NodeId>,
}

/// The leader's next action to make Raft's membership agree with the member records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Hand leadership over to one of the new voters.
    HandOver,
    /// Make this the membership.
    Change(ConfState),
    /// Wait for these members, which don't answer or don't keep up with the log.
    Await(Vec<NodeId>),
}

/// Returns the next step toward the member records, or `None` if the membership agrees with them.
pub fn next_step(leader: NodeId, now: &ConfState, members: &Members, activity: &Activity) -> Option<Step> {
    if now.is_joint() {
        if now.voters.contains(&leader) {
            return Some(Step::Change(completed(now)));
        }
        return Some(Step::HandOver);
    }
    let is_leaving = |node: &&NodeId| members.get(**node).is_some_and(|member| member.leaving);
    let is_new = |node: &NodeId, leaving: bool| !leaving && !now.nodes().any(|known| known == *node);
    if let Some((node, _)) = members.iter().find(|(node, member)| is_new(node, member.leaving)) {
        return Some(with_learners(now, now.learners.iter().copied().chain([node])));
    }
    if members.iter().any(|(node, member)| member.leaving && !now.nodes().any(|known| known == node)) {
        return Some(Step::Change(now.clone()));
    }
    if let Some(node) = now.learners.iter().find(is_leaving) {
        return Some(with_learners(now, now.learners.iter().copied().filter(|learner| learner != node)));
    }

    let stays = |node: &&NodeId| {
        !is_leaving(node) && !members.is_reserved(**node) && activity.responsive.contains(node)
    };
    let (spares, lagging): (Vec<NodeId>, Vec<NodeId>) =
        now.learners.iter().filter(stays).partition(|node| activity.caught_up.contains(node));
    // Voters that don't answer leave first, so that more of the remaining voters answer.
    let leaving = now.voters.iter().filter(is_leaving);
    let leaving = leaving.min_by_key(|voter| (activity.responsive.contains(voter), **voter == leader));
    if leaving.is_some() && spares.is_empty() && !lagging.is_empty() {
        return Some(Step::Await(lagging)); // One of them is about to become a spare.
    }
    let silent = || now.voters.iter().find(|voter| activity.silent.contains(voter) && !spares.is_empty());
    let (promoted, demoted) = match leaving.or_else(silent) {
        Some(voter) => (&spares[..spares.len().min(1)], Some(*voter)),
        None => (&spares[..promotions(now.voters.len(), spares.len())], None),
    };
    if promoted.is_empty() && demoted.is_none() {
        return return_vote(now, members, activity);
    }
    let next = joint(now, promoted, demoted);
    let stores = |voter: &&NodeId| **voter == leader || activity.storing.contains(voter);
    let (storing, others): (Vec<NodeId>, Vec<NodeId>) = next.voters.iter().partition(stores);
    Some(if storing.len() > others.len() { Step::Change(next) } else { Step::Await(others) })
}

/// Returns the step that gives a replaced voter its vote back, if one is due.
fn return_vote(now: &ConfState, members: &Members, activity: &Activity) -> Option<Step> {
    if members.split.is_some() {
        return None;
    }
    let swap = |(node, member): (NodeId, &Member)| {
        let Replacement { spare, count, .. } = member.replacement;
        let spare = spare.filter(|spare| now.voters.contains(spare))?;
        let needed = RETURN_CHECKS << count.saturating_sub(1).min(RETURN_DOUBLINGS_MAX);
        let is_due = now.learners.contains(&node) && *activity.steady_checks.get(&node)? >= needed;
        is_due.then(|| joint(now, &[node], Some(spare)))
    };
    let is_healthy = |next: &ConfState| next.voters.iter().all(|voter| activity.healthy.contains(voter));
    let next = members.iter().filter_map(swap).find(is_healthy)?;
    // A member's health is up to a second old, so each one must also have responded just now.
    let awaited: Vec<NodeId> =
        next.voters.iter().copied().filter(|voter| !activity.storing.contains(voter)).collect();
    Some(if awaited.is_empty() { Step::Change(next) } else { Step::Await(awaited) })
}

/// Returns the number of spares to promote, so that the number of voters is odd. An even number of
/// voters survives no more failures than the odd number below it.
pub fn promotions(voters: usize, spares: usize) -> usize {
    let wanted = 1 + voters % 2;
    if voters + wanted <= VOTERS_MAX && spares >= wanted { wanted } else { 0 }
}

fn with_learners(now: &ConfState, learners: impl Iterator<Item = NodeId>) -> Step {
    let learners: BTreeSet<NodeId> = learners.collect();
    Step::Change(ConfState { learners: learners.into_iter().collect(), ..now.clone() })
}

/// Returns the joint membership that begins a change of voters. The demoted voter becomes a learner
/// when the change is complete.
fn joint(now: &ConfState, promoted: &[NodeId], demoted: Option<NodeId>) -> ConfState {
    let stay = now.voters.iter().filter(|voter| Some(**voter) != demoted);
    let voters: BTreeSet<NodeId> = stay.chain(promoted).copied().collect();
    ConfState {
        voters: voters.into_iter().collect(),
        learners: now.learners.iter().filter(|learner| !promoted.contains(learner)).copied().collect(),
        voters_outgoing: now.voters.clone(),
        learners_next: demoted.into_iter().collect(),
        auto_leave: false,
    }
}

/// Returns the membership that ends a joint change: the outgoing voters no longer vote.
fn completed(now: &ConfState) -> ConfState {
    let learners: BTreeSet<NodeId> = now.learners.iter().chain(&now.learners_next).copied().collect();
    ConfState { voters: now.voters.clone(), learners: learners.into_iter().collect(), ..ConfState::default() }
}
