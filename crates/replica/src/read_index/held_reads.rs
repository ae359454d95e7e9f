//! Reads that have their read index, and are waiting for [pending writes](super::pending_writes).

use std::collections::{BTreeMap, VecDeque};

use pontoon_kv::{
    Index,
    mutants::{Mutant, planted},
};

use super::{deferred_writes::DeferredWrites, pending_writes::Horizon};
use crate::io::Read;

/// How long a read waits for a write to be committed, which may never happen. It's well below the
/// time after which a proxy tries another server.
/// Tested by `replica/tests/arrival_order.rs: a_read_stops_waiting_for_a_write_that_never_commits`.
pub(super) const WAIT_US_MAX: u64 = 250_000;

/// The held reads of each connection, in order.
///
/// Invariant: no queue is empty.
#[derive(Default)]
pub(super) struct HeldReads(BTreeMap<u32, VecDeque<Held>>);

struct Held {
    read: Read,
    read_index: Index,
    awaited: Horizon,
    /// The uptime at which the read stops waiting for uncommitted writes.
    until_us: u64,
}

impl HeldReads {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a read must wait for an earlier read of its connection.
    pub(super) fn blocks(&self, read: &Read) -> bool {
        read.follows_writes
            && !read.may_overtake
            && self.0.contains_key(&read.connection)
            && !planted(Mutant::ReadOvertakesHeldRead)
    }

    pub(super) fn push(&mut self, read: Read, read_index: Index, awaited: Horizon, uptime_us: u64) {
        let queue = self.0.entry(read.connection).or_default();
        queue.push_back(Held { read, read_index, awaited, until_us: uptime_us + WAIT_US_MAX });
    }

    /// Adds a read that precedes the held reads of its connection, and awaits no pending write.
    pub(super) fn push_front(&mut self, read: Read, read_index: Index, uptime_us: u64) {
        let (awaited, until_us) = (Horizon::default(), uptime_us + WAIT_US_MAX);
        self.0.entry(read.connection).or_default().push_front(Held { read, read_index, awaited, until_us });
    }

    /// Removes the reads that can be executed now.
    pub(super) fn take_ready(
        &mut self,
        reached: Horizon,
        committed: Index,
        deferred: &DeferredWrites,
        uptime_us: u64,
    ) -> Vec<Read> {
        let mut ready = Vec::new();
        let is_ready = |held: &mut Held| {
            if held.until_us <= uptime_us {
                // A committed write is worth waiting for, even if it's a long script.
                held.awaited = Horizon { own_writes: 0, applied: committed };
                held.until_us = u64::MAX;
            }
            let awaits_deferred = held.until_us != u64::MAX && deferred.blocks(&held.read);
            held.read_index <= reached.applied && held.awaited.is_within(reached) && !awaits_deferred
        };
        self.0.retain(|_, queue| {
            while let Some(held) = queue.pop_front_if(is_ready) {
                ready.push(held.read);
            }
            !queue.is_empty()
        });
        ready
    }

    /// Removes all reads, and returns each with what it was waiting for.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = (Read, Horizon)> + use<> {
        std::mem::take(&mut self.0).into_values().flatten().map(|held| (held.read, held.awaited))
    }

    /// Removes the reads for which `is_meant` returns true.
    pub(super) fn take_if(&mut self, is_meant: impl Fn(&Read) -> bool) -> Vec<Read> {
        let mut taken = Vec::new();
        self.0.retain(|_, queue| {
            let (meant, kept): (VecDeque<_>, _) = queue.drain(..).partition(|held| is_meant(&held.read));
            taken.extend(meant.into_iter().map(|held| held.read));
            *queue = kept;
            !queue.is_empty()
        });
        taken
    }
}
