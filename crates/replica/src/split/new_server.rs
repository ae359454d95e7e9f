//! A new server's side of a split: it stops at `Cut` and waits for the parent's decision.

use std::collections::BTreeMap;

use pontoon_kv::{Entry, Index, Machine, Members, NodeId, Origin, Split, SplitStep, Store, StoreError};
use pontoon_resp::cluster::ShardId;

use crate::{Gossip, MessageKind, Readiness, Restored, log::WriteQueue};

/// Gossip interval of a new server that is still copying the shard.
const GOSSIP_TICKS: u64 = 4;

/// A member's progress from the parent shard into the child. Other members stay at
/// [`Stage::Following`].
///
/// - From the moment that `Cut` goes to the state machine until the decision, the server applies no
///   later entry and accepts no snapshot, so it keeps the state that the child will start from.
/// - The server only reports that it has stopped once the stop is durable.
/// - The child's first entry is only applied once it's durable.
#[derive(Debug, Default)]
pub(crate) struct NewServer {
    stage: Stage,
    /// Committed entries after the `Cut`. No more arrive, because the server drops appends.
    withheld: Vec<Entry>,
    /// The tick of the last gossip from each other server of this shard.
    heard_at: BTreeMap<NodeId, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
enum Stage {
    #[default]
    Following,
    /// This `Cut` is being applied. Only the result shows whether the server must stop.
    Checking(Index),
    /// The commit of `cut` is being written to disk, so that the server stops there even after a
    /// crash.
    Stopping { cut: Index, persist: u64 },
    /// The server has waited for the decision since this tick.
    Stopped { cut: Index, since: u64 },
    /// The child's first entry is being written to disk.
    Bootstrapping { entry: Entry, persist: u64 },
    /// The child's first entry is being applied.
    Applying(Entry),
    /// The child was created at this tick and hasn't elected a leader yet.
    Electing(u64),
}

/// The outcome of a split in the parent's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Decision {
    Commit(Origin),
    /// No child begins at this `Cut`.
    Abort,
}

/// Periodic work that the replica does for a new server.
pub(crate) enum PeriodicWork {
    /// Report progress to the shard's other members.
    Gossip,
    /// Start the child's first election.
    Campaign,
}

/// The replica's next action after the disk or the state machine has completed a stage.
pub(crate) enum Transition {
    /// This `Cut` has been applied, so either stop there or resume.
    CheckCut(Index),
    /// The stop is durable, so report it to the other members.
    ReportStop,
    /// The child's first entry is durable, so apply it.
    Apply(Entry),
    /// The child's first entry has been applied, so switch to the child's group.
    EnterChild(Entry),
}

impl NewServer {
    /// Returns the state of a server that has just entered the child.
    pub(crate) fn electing(now: u64) -> NewServer {
        NewServer { stage: Stage::Electing(now), ..NewServer::default() }
    }

    /// Pauses at a `Cut` until it's known whether this server must stop there.
    pub(crate) fn check(&mut self, cut: Index) {
        self.stage = Stage::Checking(cut);
    }

    /// Waits for the log write `persist`, which records that `cut` is committed.
    pub(crate) fn stop(&mut self, cut: Index, persist: u64) {
        self.stage = Stage::Stopping { cut, persist };
    }

    /// Leaves the parent, and waits for the log write `persist` with the child's first entry.
    pub(crate) fn leave(&mut self, entry: Entry, persist: u64) {
        self.stage = Stage::Bootstrapping { entry, persist };
    }

    /// Returns the next transition if the current stage is complete.
    #[inline]
    pub(crate) fn advance(&mut self, applied: Index, writes: &WriteQueue, now: u64) -> Option<Transition> {
        match &self.stage {
            Stage::Checking(index) if *index <= applied => Some(Transition::CheckCut(*index)),
            Stage::Stopping { cut, persist } if writes.is_durable(*persist) => {
                self.stage = Stage::Stopped { cut: *cut, since: now };
                Some(Transition::ReportStop)
            }
            Stage::Bootstrapping { entry, persist } if writes.is_durable(*persist) => {
                let entry = entry.clone();
                self.stage = Stage::Applying(entry.clone());
                Some(Transition::Apply(entry))
            }
            Stage::Applying(entry) if entry.index <= applied => Some(Transition::EnterChild(entry.clone())),
            _ => None,
        }
    }

    pub(crate) fn on_tick(
        &mut self,
        has_leader: bool,
        election_ticks: u64,
        now: u64,
    ) -> Option<PeriodicWork> {
        match self.stage {
            Stage::Following => now.is_multiple_of(GOSSIP_TICKS).then_some(PeriodicWork::Gossip),
            // The parent decides within seconds, unless it has no quorum.
            Stage::Stopped { since, .. } => {
                let is_due = now - since <= 8 * election_ticks || now.is_multiple_of(election_ticks);
                is_due.then_some(PeriodicWork::Gossip)
            }
            Stage::Electing(since) if !has_leader && now - since <= election_ticks => {
                Some(PeriodicWork::Campaign)
            }
            Stage::Electing(_) => {
                self.stage = Stage::Following;
                None
            }
            _ => None,
        }
    }

    /// Processes gossip. Returns the parent's decision if this server has stopped and the gossip
    /// reveals it.
    pub(crate) fn on_gossip(
        &mut self,
        gossip: &Gossip,
        parent: ShardId,
        split: &Split,
        now: u64,
    ) -> Option<Decision> {
        if gossip.shard.id == parent && split.servers.contains(&gossip.from) {
            self.heard_at.insert(gossip.from, now);
        }
        match self.stage {
            Stage::Stopped { .. } => Decision::of(gossip, parent, split),
            _ => None,
        }
    }

    /// Returns the progress to report. Gossip from before the tick `since` is ignored.
    pub(crate) fn readiness(&self, own: NodeId, split: &Split, since: u64) -> Readiness {
        let answers = |node: &NodeId| *node == own || self.heard_at.get(node).is_some_and(|at| *at >= since);
        match self.stage {
            Stage::Stopped { cut, .. } => Readiness::Stopped(cut),
            Stage::Following if split.servers.iter().all(answers) => Readiness::Connected,
            _ => Readiness::None,
        }
    }

    /// Returns the entry at which applying is paused, if any.
    pub(crate) fn pause(&self) -> Option<Index> {
        match &self.stage {
            Stage::Following | Stage::Electing(_) => None,
            Stage::Checking(cut) | Stage::Stopping { cut, .. } | Stage::Stopped { cut, .. } => Some(*cut),
            Stage::Bootstrapping { entry, .. } | Stage::Applying(entry) => Some(entry.index),
        }
    }

    /// Whether the server is between the two groups.
    pub(crate) fn has_left(&self) -> bool {
        matches!(self.stage, Stage::Bootstrapping { .. } | Stage::Applying(_))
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
    /// Returns the outcome of `parent`'s split, if the gossip proves one.
    fn of(gossip: &Gossip, parent: ShardId, split: &Split) -> Option<Decision> {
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
    /// Applies the log up to a child's first entry, or up to the `Cut` at which this server
    /// stopped. Call this at every startup before contacting other servers. Otherwise the state
    /// could name the wrong shard, or the server could break its promise to stop.
    ///
    /// # Errors
    ///
    /// Returns any error from [`Machine::apply`].
    pub fn replay_split<S: Store>(
        &mut self,
        node: NodeId,
        machine: &mut Machine<S>,
    ) -> Result<(), StoreError> {
        if machine.members().get(node).is_none_or(|member| !member.purpose.is_split()) {
            return Ok(());
        }
        let up_to = |index| self.entries.partition_point(|entry| entry.index <= index);
        let first = up_to(machine.applied().index);
        let committed = &self.entries[first..up_to(self.hard_state.commit).max(first)];
        let is_bootstrap = |entry: &Entry| matches!(entry.split_step(), Some(SplitStep::Bootstrap(_)));
        if let Some(at) = committed.iter().position(is_bootstrap) {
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
