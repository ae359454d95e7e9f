//! A new server's side of a split: its stop at `Cut`, and the decision that ends the stop.

use std::collections::BTreeMap;

use pontoon_kv::{Entry, Index, Machine, Members, NodeId, Origin, Split, SplitStep, Store, StoreError};
use pontoon_resp::cluster::ShardId;

use crate::{Gossip, MessageKind, Restored};

/// A member's way from the parent into the child. Other members stay at [`Stage::Following`].
///
/// From the moment when `Cut` goes to the state machine until the decision, the server applies no
/// later entry, and takes no snapshot. So its state stays the one with which the child begins.
#[derive(Debug, Default)]
pub(crate) struct NewServer {
    pub(crate) stage: Stage,
    /// Committed entries after the `Cut`. No more arrive, because the server drops appends.
    withheld: Vec<Entry>,
    /// The tick of the last gossip from each other server of this shard.
    pub(crate) heard_at: BTreeMap<NodeId, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) enum Stage {
    #[default]
    Following,
    /// The state machine applies this entry. Only its result tells whether the server must stop.
    Checking(Index),
    /// The disk writes that `cut` is committed, so that the server stops there after a crash, too.
    Stopping { cut: Index, persist: u64 },
    /// The server has waited for the decision since this tick.
    Stopped { cut: Index, since: u64 },
    /// The disk writes the child's first entry.
    Founding { found: Entry, persist: u64 },
    /// The state machine applies the child's first entry.
    Applying(Entry),
    /// The child is new at this tick, and has had no leader yet.
    Founded(u64),
}

/// The outcome of a split in the parent's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Decision {
    Commit(Origin),
    /// No child begins at this `Cut`.
    Abort,
}

impl NewServer {
    /// The entry after which this server applies nothing for now.
    pub(crate) fn pause(&self) -> Option<Index> {
        match &self.stage {
            Stage::Following | Stage::Founded(_) => None,
            Stage::Checking(cut) | Stage::Stopping { cut, .. } | Stage::Stopped { cut, .. } => Some(*cut),
            Stage::Founding { found, .. } | Stage::Applying(found) => Some(found.index),
        }
    }

    /// Whether the server is between the two groups.
    pub(crate) fn has_left(&self) -> bool {
        matches!(self.stage, Stage::Founding { .. } | Stage::Applying(_))
    }

    /// Whether the server must ignore such a message.
    pub(crate) fn drops(&self, kind: MessageKind) -> bool {
        self.pause().is_some()
            && (self.has_left() || matches!(kind, MessageKind::Append | MessageKind::Snapshot))
    }

    /// Takes out the committed entries that must not be applied yet.
    pub(crate) fn withhold(&mut self, entries: &mut Vec<Entry>) {
        if self.pause().is_some() {
            self.withheld.append(entries);
        } else if let Some(at) = entries.iter().position(is_cut) {
            self.stage = Stage::Checking(entries[at].index);
            self.withheld = entries.split_off(at + 1);
        }
    }

    /// Ends the pause, and returns the entries that have waited.
    pub(crate) fn resume(&mut self) -> Vec<Entry> {
        self.stage = Stage::Following;
        std::mem::take(&mut self.withheld)
    }

    /// The split for which `node` is a new server.
    pub(crate) fn split_of(node: NodeId, members: &Members) -> Option<&Split> {
        members.split.as_ref().filter(|split| split.servers.contains(&node))
    }
}

impl Decision {
    /// The decision that gossip proves about a split of the shard `parent`.
    pub(crate) fn of(gossip: &Gossip, parent: ShardId, split: &Split) -> Option<Decision> {
        let cut = split.cut?;
        let mut shards = gossip.others.iter().chain([&gossip.shard]);
        match shards.find(|shard| shard.id == ShardId(split.at)) {
            Some(child) if child.origin.cut == cut => Some(Decision::Commit(child.origin)),
            // Another attempt has made this shard.
            Some(_) => Some(Decision::Abort),
            // A committed split leaves the child's record forever.
            None => {
                let is_past = gossip.shard.id == parent && gossip.shard.index > cut;
                (is_past && gossip.cut != Some(cut)).then_some(Decision::Abort)
            }
        }
    }
}

impl Restored {
    /// Applies the log up to a child's first entry, or up to a `Cut` at which this server has
    /// stopped. Call this at each start, before the server talks to any other: until then, the
    /// state may name the wrong shard, or the server may forget its promise to stop.
    ///
    /// # Errors
    ///
    /// Like [`Machine::apply`].
    pub fn replay_split<S: Store>(
        &mut self,
        node: NodeId,
        machine: &mut Machine<S>,
    ) -> Result<(), StoreError> {
        if machine.members().get(node).is_none_or(|member| member.for_split.is_none()) {
            return Ok(());
        }
        let up_to = |index| self.entries.partition_point(|entry| entry.index <= index);
        let first = up_to(machine.applied().index);
        let committed = &self.entries[first..up_to(self.hard_state.commit).max(first)];
        let is_found = |entry: &Entry| matches!(entry.split_step(), Some(SplitStep::Found(_)));
        if let Some(at) = committed.iter().position(is_found) {
            apply_all(machine, &committed[..=at])?;
        } else {
            for part in committed.split_inclusive(is_cut).filter(|part| part.last().is_some_and(is_cut)) {
                let cut = NewServer::split_of(node, machine.members()).and_then(|split| split.cut);
                if cut == Some(machine.applied().index) {
                    break;
                }
                apply_all(machine, part)?;
            }
        }
        self.applied = machine.applied().clone();
        Ok(())
    }
}

fn is_cut(entry: &Entry) -> bool {
    matches!(entry.split_step(), Some(SplitStep::Cut(_)))
}

fn apply_all<S: Store>(machine: &mut Machine<S>, mut entries: &[Entry]) -> Result<(), StoreError> {
    while !entries.is_empty() {
        machine.apply_for(None, entries)?;
        entries = &entries[entries.partition_point(|entry| entry.index <= machine.applied().index)..];
    }
    Ok(())
}
