//! Assesses a group from its members' vitals. A member without vitals never counts as healthy.

use std::{cmp::Reverse, collections::BTreeMap};

use pontoon_kv::{ConfState, Index, NodeId};

use super::{Condition, Fault, LinkVitals, MemberHealth, Part, Slowness, StepDownReason, Vitals};

/// A member is slow if it takes this many times as long as the others, and at least [`SLOW_US_MIN`]
/// longer.
pub(super) const SLOW_FACTOR: u64 = 4;
/// Smaller differences are usual between availability zones, and on busy machines.
const SLOW_US_MIN: u64 = 10_000;
/// Under load, a member is slow only if even its shortest round trip exceeds this.
const LOADED_SLOW_US_MIN: u64 = 25_000;

/// One member's knowledge of its group, at one moment.
pub(crate) struct GroupView<'a> {
    pub(super) own: NodeId,
    pub(super) membership: &'a ConfState,
    pub(super) own_vitals: Vitals,
    /// Whether this member has stalled for a reason other than a write that is slow on every
    /// member.
    pub(super) has_own_stall: bool,
    /// The vitals that have arrived lately.
    pub(super) others: BTreeMap<NodeId, &'a Vitals>,
    /// This leader's followers that are behind and making no progress, even if their probes
    /// succeed.
    pub(super) stuck: Vec<NodeId>,
    /// The commit index as of a few seconds ago.
    pub(super) old_commit: Index,
}

impl GroupView<'_> {
    /// On a leader: the fault of a member that has acknowledged the log up to `stored`.
    pub(crate) fn fault(&self, node: NodeId, stored: Index, has_space: bool) -> Option<Fault> {
        let Some(vitals) = self.vitals(node) else {
            return Some(if self.runs(node) { Fault::CutOff } else { Fault::Silent });
        };
        match () {
            () if !self.reaches(self.own, node) => Some(Fault::CutOff),
            () if !has_space => Some(Fault::DiskFull),
            () if vitals.state.is_stalled => Some(Fault::StateStalled),
            () if vitals.log.is_stalled => Some(Fault::LogStalled),
            () if vitals.is_in_long_write => Some(Fault::LongWrite),
            () if stored.min(vitals.applied) < self.old_commit => Some(Fault::Behind),
            () => None,
        }
    }

    /// On a leader: whether its entries reach the disks of a majority.
    pub(crate) fn has_quorum(&self) -> bool {
        self.is_majority(|voter| self.replicates(self.own, voter) && !self.stuck.contains(&voter))
    }

    /// Whether the chosen voters could commit entries without the others.
    pub(crate) fn has_quorum_among(&self, is_chosen: impl Fn(NodeId) -> bool) -> bool {
        let keeps_up = |vitals: &Vitals| !vitals.state.is_stalled && vitals.stored >= self.old_commit;
        let works = |node| is_chosen(node) && self.vitals(node).is_none_or(keeps_up);
        let mut leaders = self
            .membership
            .voters
            .iter()
            .copied()
            .filter(|node| self.vitals(*node).is_some() && works(*node));
        leaders.any(|leader| self.is_majority(|voter| works(voter) && self.replicates(leader, voter)))
    }

    /// Whether a member could replicate to a quorum, which may include this member.
    pub(crate) fn could_lead(&self, node: NodeId) -> bool {
        self.membership.voters.contains(&node) && self.is_majority(|voter| self.replicates(node, voter))
    }

    /// Returns how many voters could fail while leaving a fault-free, fully connected quorum. Full
    /// connectivity is required because only the longest log can win an election.
    pub(crate) fn failures_survived(&self, members: &[MemberHealth]) -> usize {
        let is_healthy = |member: &&MemberHealth| member.fault.is_none() && self.votes(member.node);
        let mut healthy: Vec<NodeId> = members.iter().filter(is_healthy).map(|member| member.node).collect();
        loop {
            let broken = |node| healthy.iter().filter(|other| !self.could_elect(node, **other)).count();
            match healthy.iter().map(|node| (broken(*node), *node)).max() {
                Some((1.., worst)) => healthy.retain(|node| *node != worst),
                _ => break,
            }
        }
        let spare = |voters: &Vec<NodeId>| {
            voters.iter().filter(|voter| healthy.contains(voter)).count().saturating_sub(voters.len() / 2 + 1)
        };
        self.voter_sets().map(spare).min().unwrap_or(0)
    }

    /// Returns the `(sender, receiver)` of each link that is down between running members.
    pub(crate) fn broken_links(&self, members: &[MemberHealth]) -> Vec<(NodeId, NodeId)> {
        let running = || members.iter().map(|member| member.node).filter(|node| self.runs(*node));
        let is_broken = |&(from, to): &(NodeId, NodeId)| match (self.link(from, to), self.link(to, from)) {
            // A new member doesn't know all others yet.
            (None, _) if self.vitals(from).is_some() => false,
            (_, None) if self.vitals(to).is_some() => false,
            (_, Some(receiver)) => !receiver.works_inbound,
            (sender, None) => sender.is_some_and(|sender| !sender.works_outbound),
        };
        running().flat_map(|from| running().map(move |to| (from, to))).filter(is_broken).collect()
    }

    pub(crate) fn round_trips_us(&self, node: NodeId) -> Vec<(NodeId, u64)> {
        let links = self.vitals(node).into_iter().flat_map(|vitals| &vitals.links);
        let measured = links.filter(|link| link.works() && link.round_trip_us > 0);
        measured.map(|link| (link.peer, link.round_trip_us)).collect()
    }

    /// Returns the member's slowest component among those that are much slower than on other
    /// voters.
    pub(crate) fn slowness(&self, node: NodeId) -> Option<Slowness> {
        let compare = |part| {
            let others = self.membership.voters.iter().filter(|voter| **voter != node);
            let mut others: Vec<u64> = others.filter_map(|voter| self.part_us(*voter, part)).collect();
            others.sort_unstable();
            let own_us = self.part_us(node, part)?;
            let others_us = *others.get(others.len() / 2)?;
            self.is_slower(own_us, others_us).then_some(Slowness { part, own_us, others_us })
        };
        [Part::Network, Part::Log, Part::State].into_iter().filter_map(compare).max_by_key(|slow| slow.own_us)
    }

    /// This member's verdict on itself.
    pub(crate) fn condition(&self, leader: Option<NodeId>) -> Condition {
        let is_cut_off = match leader {
            Some(leader) if leader != self.own => {
                self.link(self.own, leader).is_some_and(|link| !link.works())
            }
            _ => !self.has_quorum(),
        };
        if (is_cut_off || self.has_own_stall) && self.successors().next().is_some() {
            Condition::Faulty
        } else if self.slowness(self.own).is_some() {
            Condition::Slow
        } else {
            Condition::Healthy
        }
    }

    /// The reason why another voter would be a better leader than this member, with that voter.
    pub(crate) fn step_down_reason(
        &self,
        has_space: impl Fn(NodeId) -> bool,
    ) -> Option<(StepDownReason, NodeId)> {
        let longest_log = || self.successors().max_by_key(|(node, vitals)| (vitals.last, has_space(*node)));
        if !self.has_quorum() {
            return Some((StepDownReason::NoQuorum, longest_log()?.0));
        }
        if self.has_own_stall {
            return Some((StepDownReason::StalledDisk, longest_log()?.0));
        }
        // If leading itself makes a member slow, each one tries it only once.
        let fresh = self.successors().filter(|(node, vitals)| !vitals.has_resigned && has_space(*node));
        let (best_us, best) = fresh.filter_map(|(node, _)| Some((self.write_us(node)?, node))).min()?;
        let is_worthwhile = self.slowness(self.own).is_some()
            && self.write_us(self.own)? >= best_us.saturating_add(best_us.max(SLOW_US_MIN));
        is_worthwhile.then_some((StepDownReason::Slow, best))
    }

    /// Orders voters by their fitness to succeed this member. The greatest is best.
    pub(crate) fn rank(&self, node: NodeId) -> impl Ord + use<> {
        (self.successors().any(|(successor, _)| successor == node), Reverse(self.slowness(node).is_some()))
    }

    pub(crate) fn vitals(&self, node: NodeId) -> Option<&Vitals> {
        if node == self.own { Some(&self.own_vitals) } else { self.others.get(&node).copied() }
    }

    /// The voters that could lead without this member's help.
    fn successors(&self) -> impl Iterator<Item = (NodeId, &Vitals)> {
        self.others.iter().map(|(node, vitals)| (*node, *vitals)).filter(|(node, vitals)| {
            self.membership.voters.contains(node)
                && !vitals.is_stalled()
                && vitals.stored >= self.old_commit
                && self.is_majority(|voter| voter != self.own && self.replicates(*node, voter))
        })
    }

    /// Whether `voter` would store entries sent by `leader`. The report from `leader` is
    /// sufficient, because this member may be the one that can't hear the voter.
    fn replicates(&self, leader: NodeId, voter: NodeId) -> bool {
        self.reaches(leader, voter) && self.vitals(voter).is_none_or(|vitals| !vitals.log.is_stalled)
    }

    fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        from == to || self.link(from, to).is_some_and(LinkVitals::works)
    }

    /// Whether two members reach each other fast enough for an election. Under load, probes may
    /// wait behind entries in one direction, which votes don't.
    fn could_elect(&self, a: NodeId, b: NodeId) -> bool {
        let [there, back] =
            [self.link(a, b), self.link(b, a)].map(|link| link.is_some_and(|link| link.is_late));
        let is_late = if self.is_loaded() { there && back } else { there || back };
        self.reaches(a, b) && !is_late
    }

    fn runs(&self, node: NodeId) -> bool {
        let hears = |vitals: &Vitals| vitals.link(node).is_some_and(|link| link.is_heard);
        node == self.own || self.all_vitals().any(hears)
    }

    /// The time that a write would take if this member led.
    fn write_us(&self, leader: NodeId) -> Option<u64> {
        let stored_us =
            |voter| Some(self.round_trip_us(leader, voter)?.saturating_add(self.part_us(voter, Part::Log)?));
        Some(self.majority_us(leader, stored_us)?.saturating_add(self.part_us(leader, Part::State)?))
    }

    fn part_us(&self, node: NodeId, part: Part) -> Option<u64> {
        match part {
            Part::Network => self.majority_us(node, |voter| self.round_trip_us(node, voter)),
            // The mean of a disk varies too much with flushes and compactions.
            Part::Log => Some(self.vitals(node)?.log.latency?.min_us),
            Part::State => Some(self.vitals(node)?.state.latency?.min_us),
        }
    }

    /// The time after which a majority of the voters has answered this member.
    fn majority_us(&self, node: NodeId, time_us: impl Fn(NodeId) -> Option<u64>) -> Option<u64> {
        let voters = self.membership.voters.iter().copied().filter(|voter| self.replicates(node, *voter));
        let mut times_us: Vec<u64> = voters.filter_map(time_us).collect();
        times_us.sort_unstable();
        times_us.get(self.membership.voters.len() / 2).copied()
    }

    /// Returns the round-trip time between two members. Under load, the mean would penalize any
    /// leader, because only a leader's links have queues, so the minimum is used instead.
    fn round_trip_us(&self, a: NodeId, b: NodeId) -> Option<u64> {
        if a == b {
            return Some(0);
        }
        let there = self.link(a, b)?.latency?;
        let back = self.link(b, a)?.latency?;
        Some(if self.is_loaded() {
            there.min_us.min(back.min_us)
        } else {
            there.mean_us.midpoint(back.mean_us)
        })
    }

    fn is_slower(&self, own_us: u64, other_us: u64) -> bool {
        let margin_us = if self.is_loaded() { LOADED_SLOW_US_MIN } else { SLOW_US_MIN };
        own_us / SLOW_FACTOR >= other_us && own_us - other_us >= margin_us
    }

    fn is_loaded(&self) -> bool {
        self.all_vitals().any(|vitals| vitals.is_loaded)
    }

    fn all_vitals(&self) -> impl Iterator<Item = &Vitals> {
        self.others.values().copied().chain([&self.own_vitals])
    }

    fn link(&self, owner: NodeId, peer: NodeId) -> Option<&LinkVitals> {
        self.vitals(owner)?.link(peer)
    }

    fn is_majority(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        self.voter_sets()
            .all(|voters| voters.iter().filter(|voter| counts(**voter)).count() > voters.len() / 2)
    }

    fn votes(&self, node: NodeId) -> bool {
        self.voter_sets().any(|voters| voters.contains(&node))
    }

    /// The voters, and during a change also the outgoing voters. Each set needs a majority.
    fn voter_sets(&self) -> impl Iterator<Item = &Vec<NodeId>> {
        [&self.membership.voters, &self.membership.voters_outgoing].into_iter().filter(|set| !set.is_empty())
    }
}
