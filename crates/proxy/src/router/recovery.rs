//! Recovery after a crash: settles the sessions in the predecessors' [journals](crate::journal).
//!
//! Each session gets a requeue, which also fences its earlier writes. Unlike closing a session,
//! that needs only the secret, so it works even if the proxy's user has changed. It's idempotent,
//! and an entry stays in the journal until it has succeeded, so a recovery may crash too.
//!
//! Clients wait at the [barriers](crate::barriers) meanwhile, because they are likely to retry the
//! predecessor's writes.

use std::mem;

use pontoon_kv::mutants::{Mutant, planted};
use pontoon_resp::cluster::ShardId;
use tracing::info;

use super::{Availability, Router};
use crate::{
    barriers::Stamp,
    journal::{Entry, JournalMemory},
    sessions::FENCE,
};

/// The progress of a recovery, until the shards have taken over its sessions.
#[derive(Debug)]
pub(super) enum Recovery {
    /// The cluster id isn't known yet.
    Unbound,
    /// These sessions are waiting until their shards are known.
    Placing(Vec<Entry>),
    Done,
}

impl Router {
    /// Makes the router keep a journal, and recover from the one that `memory` may contain. Call
    /// this before the first step. `boot_id` must change whenever `memory` may have lost a store.
    pub fn keep_journal(&mut self, memory: Box<dyn JournalMemory>, boot_id: &[u8]) {
        self.journal.attach(memory, boot_id);
        self.recovery = Recovery::Unbound;
        if !self.journal.is_empty() {
            self.lowest.barriers.raise_all(Stamp::UNPLACED);
        }
    }

    /// Makes the router recover from the journal of a further proxy that has ended, at any time.
    pub fn inherit_journal(&mut self, memory: Box<dyn JournalMemory>, boot_id: &[u8]) {
        if self.journal.inherit(memory, boot_id) {
            self.lowest.barriers.raise_all(Stamp::UNPLACED);
            self.ask_for_step();
            if matches!(self.recovery, Recovery::Done) {
                self.recovery = Recovery::Placing(Vec::new());
            }
        }
    }

    /// Advances the recovery. No secret is sent before a later step, because that needs a route.
    pub(super) fn recover(&mut self) {
        let Some(cluster) = self.lowest.pool.cluster_id() else { return };
        let (mut entries, mut found) = match &mut self.recovery {
            Recovery::Done => return,
            Recovery::Placing(entries) => (mem::take(entries), Vec::new()),
            Recovery::Unbound => {
                let found = self.journal.bind(cluster);
                self.secret = format!("{:x}", self.journal.secret());
                (Vec::new(), found)
            }
        };
        found.extend(self.journal.bind_inherited(cluster));
        if !found.is_empty() {
            let pops = found.iter().filter(|entry| entry.requeue.is_some()).count();
            info!(sessions = found.len(), pops, "recovering from a previous proxy's journal");
        }
        entries.append(&mut found);
        if planted(Mutant::JournalWritesIgnored) {
            entries.retain(|entry| entry.requeue.is_some());
        }
        entries.retain(|entry| !self.place(*entry));
        if !entries.iter().any(|entry| self.is_worth_waiting_for(*entry)) {
            self.lowest.barriers.lower_all(Stamp::UNPLACED);
        }
        self.recovery = if entries.is_empty() { Recovery::Done } else { Recovery::Placing(entries) };
    }

    /// Hands a session to its shard, and returns whether that's known. Until a shard has answered a
    /// heartbeat, it seems to own the slots of its undiscovered children too.
    fn place(&mut self, Entry { session, slot, requeue }: Entry) -> bool {
        let is_certain = |id: &ShardId| id.0 == slot || self.shard(*id).has_served();
        let Some(owner) = self.owner(slot).filter(is_certain) else { return false };
        let shard = self.shard_mut(owner);
        shard
            .sessions
            .requeue(session, requeue.filter(|_| !planted(Mutant::JournalPopsIgnored)).unwrap_or(FENCE));
        shard.barriers.begin_fence(session, Stamp::INHERITED);
        true
    }

    /// Whether all clients should wait until a session is placed. A shard that is down mustn't keep
    /// them from using the others.
    fn is_worth_waiting_for(&self, entry: Entry) -> bool {
        match self.owner(entry.slot) {
            Some(owner) => owner == self.lowest.id() || !self.shard(owner).is_down(),
            None => self.unowned == Availability::Up,
        }
    }
}
