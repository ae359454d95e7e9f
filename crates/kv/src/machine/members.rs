//! Member records: the cluster's servers, with their data directories and addresses.
//!
//! Raft's membership ([`ConfState`]) determines who votes. These records add each member's
//! addresses, its data directory, and whether it is leaving. The leader reconciles the Raft
//! membership with them (`replica::reconciler`): a new member becomes a learner and then a voter,
//! and a leaving member loses its vote and then its record.

mod record;

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_resp::cluster::{Pins, ShardId, SlotRange};

pub use self::record::{Addresses, Member, MemberPurpose, Replacement};
use super::{
    consistency::Consistency,
    lineage::Lineage,
    metadata::Metadata,
    shards::{Origin, Shard, ShardRecords, ShardServer},
    split::{self, Split, SplitRefusal},
};
use crate::{
    Applied, ClockState, ClusterMode, ClusterRecord, ClusterTime, ConfState, DecodeError, DirectoryId,
    FeatureLevel, Index, Levels, Limits, NodeId, Outcome, Reader, Refusal, Reply, StoreError,
    codec::{Decoder, Encoding, put_list, put_varint},
    commands::run_id,
    data::{
        overlay::Overlay,
        slots::{self, Placement},
    },
    mutants::{Mutant, planted},
    store::{
        layout::{FORMER_MEMBERS, MEMBER, SYSTEM, corrupt},
        try_scan,
    },
};

/// Maximum number of members of a cluster, voters and learners together.
pub const MEMBERS_MAX: usize = 32;

/// Maximum number of removed members whose data directories the state remembers.
const REMOVED_MAX: usize = 32;

/// The cluster's members, together with its settings, clock and shard layout.
///
/// Invariants:
/// - Every node of Raft's membership is in the list.
/// - A vote is owed only by a voter, to at most one member, which doesn't vote.
/// - The next id is higher than that of any present or former member.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Members {
    /// The cluster settings and feature level.
    pub limits: Limits,
    /// The relation of cluster time to Unix time.
    pub clock: ClockState,
    /// The cluster's id and backup status.
    pub cluster: ClusterRecord,
    /// The slots that the members' shard owns.
    pub slots: SlotRange,
    /// The pinned databases. All shards have inherited the same ones.
    pub pins: Pins,
    /// The split of this shard that is in progress.
    pub split: Option<Split>,
    /// This shard's version of the cluster metadata.
    pub metadata: Metadata,
    /// The state of the members' consistency check.
    pub consistency: Consistency,
    pub(super) shards: ShardRecords,
    /// `None` until the first recovery or restore.
    pub(super) lineage: Option<Lineage>,
    former: FormerMembers,
    list: BTreeMap<NodeId, Member>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct FormerMembers {
    /// The lowest id that no server of this cluster has ever had.
    next: u64,
    /// The data directories of the latest removed members, oldest first.
    removed: Vec<DirectoryId>,
}

impl Members {
    pub(crate) fn load(reader: &dyn Reader, applied: &Applied) -> Result<Members, StoreError> {
        let mut members = Members { limits: Limits::load(reader, applied.level)?, ..Members::default() };
        members.clock = ClockState::load(reader)?;
        members.cluster = ClusterRecord::load(reader)?;
        Placement { slots: members.slots, pins: members.pins } = Placement::load(reader)?;
        members.consistency = Consistency::load(reader)?;
        members.split = Split::load(reader)?;
        members.shards = ShardRecords::load(reader)?;
        members.lineage = Lineage::load(reader)?;
        members.metadata = Metadata::load(reader, members.slots)?;
        if let Some(record) = reader.get(&[SYSTEM, FORMER_MEMBERS])? {
            members.former =
                FormerMembers::decode(record).map_err(|error| corrupt("the former members", error))?;
        }
        try_scan(reader, &[SYSTEM, MEMBER], &[SYSTEM, MEMBER + 1], |key, record| {
            let id = key.get(2..).and_then(|id| id.try_into().ok()).map(u64::from_be_bytes);
            let id = id.ok_or_else(|| corrupt("a member record", "its key has the wrong length"))?;
            let member = Member::decode(record).map_err(|error| corrupt("a member record", error))?;
            members.list.insert(NodeId(id), member);
            Ok(())
        })?;
        members.include(&applied.conf_state);
        Ok(members)
    }

    /// Adds the nodes of Raft's membership that aren't in the list yet, and keeps the next id above
    /// all ids in use.
    fn include(&mut self, membership: &ConfState) {
        for node in membership.nodes() {
            self.list.entry(node).or_default();
        }
        let last = self.list.keys().next_back().map_or(0, |last| last.0);
        self.former.next = self.former.next.max(last + 1);
    }

    /// Looks up a member by id.
    pub fn get(&self, node: NodeId) -> Option<&Member> {
        self.list.get(&node)
    }

    /// Whether the member with this id is a standby.
    pub fn is_standby(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|member| member.purpose == MemberPurpose::Standby)
    }

    /// Whether the member with this id is reserved for a split or as a standby, so that proxies and
    /// Clerks must not use it.
    pub fn is_reserved(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|member| member.purpose != MemberPurpose::Voter)
    }

    /// All members in id order, including learners and leaving members.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.list.iter().map(|(node, member)| (*node, member))
    }

    /// The `run_id` of `INFO`: 40 hexadecimal digits that change whenever a member's record does.
    pub fn run_id(&self) -> String {
        // An initial member has no record until it has announced itself.
        let members = self.list.values().filter(|member| **member != Member::default());
        run_id(&members.map(Member::encode).collect::<Vec<_>>())
    }

    /// Number of members, including learners and leaving members.
    pub fn len(&self) -> usize {
        self.list.len()
    }

    /// Whether there are no members.
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// The next feature level and the members whose binaries don't support it yet. Returns `None`
    /// if no member supports it.
    pub fn next_level(&self) -> Option<(FeatureLevel, Vec<NodeId>)> {
        let next = self.limits.level.next();
        let unaware = self.iter().filter(|(_, member)| member.levels.highest < next);
        let unaware: Vec<NodeId> = unaware.map(|(node, _)| node).collect();
        (unaware.len() < self.len()).then_some((next, unaware))
    }

    /// Raises the feature level to `level` if it is the next one and all members support it. A
    /// duplicate proposal has no effect.
    pub(crate) fn raise_level(&mut self, level: FeatureLevel) -> Outcome {
        if level > self.limits.level {
            if self.next_level() != Some((level, Vec::new())) {
                return Outcome::Refused(Refusal::Level);
            }
            if self.mismatch().is_some() {
                return Outcome::Refused(Refusal::Diverged);
            }
            self.limits.level = level;
        }
        Outcome::Done
    }

    /// Whether this shard owns these slots, or would after splits that this state has missed.
    pub fn can_keep(&self, slots: SlotRange) -> bool {
        let may_split = self.limits.cluster_mode == ClusterMode::Strict;
        slots == self.slots || (may_split && slots.first == self.slots.first && slots.last < self.slots.last)
    }

    pub(super) fn set_pins(&mut self, pins: Pins, state: &mut Overlay<'_>) {
        self.pins = pins;
        Placement { slots: self.slots, pins }.save(state);
    }

    /// Whether the cluster's first split has begun, and wasn't aborted.
    pub(super) fn has_shards(&self) -> bool {
        self.slots != SlotRange::ALL || self.split.is_some()
    }

    /// Gives up all other slots, at the end of a split.
    pub(crate) fn keep_slots(&mut self, slots: SlotRange, state: &mut Overlay<'_>) {
        self.slots = slots;
        slots::keep(slots, state);
    }

    /// The index of a split's `Cut`, while the shard holds writes until the decision.
    pub fn cut(&self) -> Option<Index> {
        self.split.as_ref()?.cut
    }

    /// The split phase for display: `none`, `copying` or `cut`.
    pub fn split_phase(&self) -> &'static str {
        match &self.split {
            None => "none",
            Some(Split { cut: None, .. }) => "copying",
            Some(Split { cut: Some(_), .. }) => "cut",
        }
    }

    /// The place where this shard's log branches off its parent's.
    pub fn origin(&self) -> Origin {
        self.shards.get(self.slots.shard()).map(|own| own.origin).unwrap_or_default()
    }

    /// The records of the other shards, in the order of their slots.
    pub fn shards(&self) -> impl DoubleEndedIterator<Item = &Shard> {
        self.shards.iter().filter(|shard| shard.id != self.slots.shard())
    }

    /// The record of another shard.
    pub fn shard(&self, id: ShardId) -> Option<&Shard> {
        self.shards.get(id).filter(|_| id != self.slots.shard())
    }

    /// The record that other shards should have of this one. `index` is the last applied entry.
    pub fn own_shard(&self, index: Index) -> Shard {
        let servers = self.servers(|_, member| member.may_vote());
        Shard { id: self.slots.shard(), origin: self.origin(), index, servers, generation: self.generation() }
    }

    /// The chosen members, except for initial members that haven't announced themselves yet.
    pub(super) fn servers(&self, is_chosen: impl Fn(NodeId, &Member) -> bool) -> Vec<ShardServer> {
        let announced = self.iter().filter(|(_, member)| member.directory != DirectoryId(0));
        let server = |(node, member): (NodeId, &Member)| ShardServer {
            node,
            directory: member.directory,
            addresses: member.addresses.clone(),
        };
        announced.filter(|(node, member)| is_chosen(*node, member)).map(server).collect()
    }

    /// Stores the record of another shard. Only a split takes slots from this one.
    pub(super) fn record_shard(&mut self, shard: &Shard, state: &mut Overlay<'_>) -> Outcome {
        let level = self.limits.level;
        // Any member may propose a record, so an older one can arrive late.
        let is_late = level.rules().records_generations
            && self.shard(shard.id).is_some_and(|old| shard.rank() < old.rank())
            && !planted(Mutant::GossipGoesBack);
        if !self.slots.contains(shard.id.0) && !is_late {
            self.shards.put(shard.clone().at_level(level), state);
        }
        Outcome::Done
    }

    /// Whether the server with this id was a member and isn't any more.
    pub fn has_removed(&self, node: NodeId) -> bool {
        node.0 < self.former.next && !self.list.contains_key(&node)
    }

    /// Whether the data directory belonged to a recently removed member.
    pub fn has_removed_directory(&self, directory: DirectoryId) -> bool {
        self.former.removed.contains(&directory)
    }

    /// Adds a server and replies with its id.
    ///
    /// Duplicate proposals get the same id and have no effect. A duplicate that arrives after the
    /// server's removal is refused, because that member would never run and would displace
    /// whichever member uses the address now.
    ///
    /// An existing member with the same peer address is marked as leaving: its data directory must
    /// be gone, since the new server now answers at that address. If a spare owes that member a
    /// vote, the new server inherits the claim.
    pub(crate) fn join(
        &mut self,
        directory: DirectoryId,
        addresses: &Addresses,
        levels: Levels,
        purpose: MemberPurpose,
        state: &mut Overlay<'_>,
    ) -> Outcome {
        if self.has_removed_directory(directory) {
            return Outcome::Refused(Refusal::NotAMember);
        }
        if let Some((node, _)) = self.iter().find(|(_, member)| member.directory == directory) {
            return Outcome::Reply(Reply::Integer(node.0 as i64));
        }
        if let MemberPurpose::Split { at: Some(at) } = purpose {
            if self.slots.split(at).is_none() {
                return Outcome::Refused(Refusal::Split(SplitRefusal::SlotOutside));
            }
            // The server would stay in the parent, which is about to lose that slot.
            if self.split.as_ref().is_some_and(|split| split.at < at) {
                return Outcome::Refused(Refusal::Split(SplitRefusal::InProgress));
            }
        }
        if self.list.len() >= MEMBERS_MAX {
            return Outcome::Refused(Refusal::TooManyMembers);
        }
        let replaced =
            |(_, member): &(NodeId, &Member)| member.addresses.peer == addresses.peer && !member.leaving;
        let replaced: Vec<NodeId> = self.iter().filter(replaced).map(|(node, _)| node).collect();
        let mut replacement = Replacement::default();
        for node in replaced {
            self.change(node, state, |member| {
                member.leaving = true;
                replacement = std::mem::take(&mut member.replacement);
            });
        }
        let node = NodeId(self.former.next);
        self.change(node, state, |member| {
            member.directory = directory;
            member.addresses = addresses.clone();
            member.levels = levels;
            member.purpose = purpose;
            if member.may_vote() {
                member.replacement = replacement;
            }
        });
        split::check_servers(self, state);
        Outcome::Reply(Reply::Integer(node.0 as i64))
    }

    /// The server that has joined at the address of this leaving member, and so replaces it.
    pub fn successor(&self, node: NodeId) -> Option<NodeId> {
        let old = self.get(node).filter(|old| old.leaving && !old.addresses.peer.is_empty())?;
        let is_successor =
            |(id, new): &(NodeId, &Member)| *id > node && new.addresses.peer == old.addresses.peer;
        self.iter().filter(is_successor).map(|(id, _)| id).max()
    }

    /// Updates a member's addresses and feature levels. An initial member's first announcement
    /// binds its id to its data directory.
    pub(crate) fn announce(
        &mut self,
        node: NodeId,
        directory: DirectoryId,
        addresses: &Addresses,
        levels: Levels,
        state: &mut Overlay<'_>,
    ) -> Outcome {
        match self.list.get(&node) {
            Some(member) if member.directory == directory || member.directory == DirectoryId(0) => {}
            _ => return Outcome::Refused(Refusal::NotAMember),
        }
        self.change(node, state, |member| {
            member.directory = directory;
            member.addresses = addresses.clone();
            member.levels = levels;
        });
        Outcome::Done
    }

    /// Marks a member as leaving.
    pub(crate) fn remove(&mut self, node: NodeId, state: &mut Overlay<'_>) -> Outcome {
        if !self.list.contains_key(&node) {
            return Outcome::Refused(Refusal::NotAMember);
        }
        if !self.iter().any(|(other, member)| other != node && member.may_vote()) {
            return Outcome::Refused(Refusal::LastMember);
        }
        self.change(node, state, |member| member.leaving = true);
        split::check_servers(self, state);
        Outcome::Done
    }

    /// Records who replaced whom, and forgets the removed members that are no longer in Raft's
    /// membership.
    pub(crate) fn on_membership(
        &mut self,
        membership: &ConfState,
        now: ClusterTime,
        state: &mut Overlay<'_>,
    ) {
        if membership.is_joint() {
            self.record_replacement(membership, now, state);
        }
        let is_gone = |(node, member): &(&NodeId, &Member)| {
            let has_record = **member != Member::default();
            (member.leaving || !has_record) && !membership.nodes().any(|remaining| remaining == **node)
        };
        let gone: Vec<NodeId> = self.list.iter().filter(is_gone).map(|(node, _)| *node).collect();
        for node in gone {
            self.forget(node, state);
        }
        self.include(membership);
    }

    /// Updates the votes that spares owe when a change of voters begins. Deriving this from the
    /// membership entry itself means that no leader can fail between the change and its record.
    fn record_replacement(&mut self, joint: &ConfState, now: ClusterTime, state: &mut Overlay<'_>) {
        // A member that regains a vote passes its claim on, because its own spare is still voting.
        let mut spare = None;
        for &promoted in joint.voters.iter().filter(|voter| !joint.voters_outgoing.contains(voter)) {
            let own_spare = self.get(promoted).and_then(|member| member.replacement.spare);
            if own_spare.is_some() {
                self.change(promoted, state, |member| member.replacement.spare = None);
            }
            spare = own_spare.or(Some(promoted));
        }
        // A spare that is giving its vote back gets no claim in return.
        let Some(&demoted) = joint.learners_next.first().filter(|demoted| spare != Some(**demoted)) else {
            return;
        };
        let claimant = self.iter().find(|(_, member)| member.replacement.spare == Some(demoted));
        if let Some((claimant, _)) = claimant {
            return self.change(claimant, state, |member| member.replacement.spare = spare);
        }
        let owner = self.successor(demoted).unwrap_or(demoted);
        if let Some(spare) = spare
            && !joint.voters.contains(&owner)
            && self.get(owner).is_some_and(Member::may_vote)
        {
            self.change(owner, state, |member| {
                member.replacement = member.replacement.followed_by(spare, now)
            });
        }
    }

    /// Deletes a member's record.
    pub(super) fn forget(&mut self, node: NodeId, state: &mut Overlay<'_>) {
        let member = self.list.remove(&node).expect("the caller has found the member");
        state.put(member_key(node), None);
        if member.directory != DirectoryId(0) {
            let removed = &mut self.former.removed;
            removed.drain(..(removed.len() + 1).saturating_sub(REMOVED_MAX));
            removed.push(member.directory);
        }
        state.put(vec![SYSTEM, FORMER_MEMBERS].into(), Some(self.former.encode()));
    }

    /// Replaces all members with a single initial member, and returns its id. Keeps `slots` and the
    /// ids of the other shards.
    pub(crate) fn begin_cluster(&mut self, slots: SlotRange, state: &mut Overlay<'_>) -> NodeId {
        assert!(self.can_keep(slots), "{slots} aren't a shard of {}", self.slots);
        if let Some(child) = slots.last.next().filter(|_| slots != self.slots) {
            self.shards.put(Shard { id: ShardId(child), ..Shard::default() }, state);
            self.keep_slots(slots, state);
        }
        split::set(None, self, state);
        self.shards.forget_servers(state);
        self.list.keys().for_each(|node| state.put(member_key(*node), None));
        let initial_member = NodeId(self.former.next);
        self.list = BTreeMap::from([(initial_member, Member::default())]);
        self.former.next += 1;
        state.put(vec![SYSTEM, FORMER_MEMBERS].into(), Some(self.former.encode()));
        initial_member
    }

    pub(super) fn change(&mut self, node: NodeId, state: &mut Overlay<'_>, change: impl FnOnce(&mut Member)) {
        let member = self.list.entry(node).or_default();
        change(member);
        state.put(member_key(node), Some(member.encode()));
        // The highest id isn't used again, even if its member is removed.
        self.former.next = self.former.next.max(node.0 + 1);
        state.put(vec![SYSTEM, FORMER_MEMBERS].into(), Some(self.former.encode()));
    }
}

fn member_key(node: NodeId) -> Bytes {
    [&[SYSTEM, MEMBER], &node.0.to_be_bytes()[..]].concat().into()
}

impl Encoding for FormerMembers {
    const NAME: &'static str = "record of former members";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.next);
        put_list(out, &self.removed, |out, directory| directory.write(out));
    }

    fn read(from: &mut Decoder) -> Result<FormerMembers, DecodeError> {
        Ok(FormerMembers { next: from.varint()?, removed: from.list(16, DirectoryId::read)? })
    }
}
