//! The keys of the writes that have arrived, but haven't been applied yet.
//!
//! Redis executes requests in order of arrival, and some libraries rely on that: they send a write,
//! don't wait for its reply, and read the key on another connection. So a read waits for the
//! pending writes of its keys. Linearizability never depends on that, which allows a bounded table.

use std::collections::VecDeque;

use pontoon_kv::{
    Command, Index, NodeId,
    mutants::{Mutant, planted},
    registry::READONLY,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Only a command's first keys count, so that a single request can't fill the table.
const COMMAND_KEYS_MAX: usize = 64;
/// Size of the table, which forgets its oldest keys first. A lookup scans all of them.
pub(super) const KEYS_MAX: usize = 4_096;

/// The hash of a database and a key. It's part of the peer protocol.
pub type KeyHash = u32;

/// A point in a member's progress. A read waits for one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Horizon {
    /// The writes of this member's own clients have ended, up to but excluding this number.
    pub(crate) own_writes: u64,
    /// The log is applied up to this index.
    pub(crate) applied: Index,
}

/// The pending writes of this member's clients and, on a leader, those of the followers' clients.
///
/// Invariant: `keys` and `writes` have the same length, and are in order of arrival.
#[derive(Default)]
pub(crate) struct PendingWrites {
    /// Separate from `writes`, so that a scan can compare many hashes at once.
    keys: VecDeque<KeyHash>,
    writes: VecDeque<Write>,
    /// The leader has been told about this member's writes up to but excluding this number.
    announced: u64,
}

#[derive(Clone, Copy)]
struct Write {
    origin: Origin,
    /// On a leader, the first index of the append that should carry the write.
    index: Index,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The write has this number among those of this member's clients.
    Own(u64),
    Forwarded(NodeId),
}

impl Horizon {
    pub(super) fn is_within(self, reached: Horizon) -> bool {
        self.own_writes <= reached.own_writes && self.applied <= reached.applied
    }

    /// Returns the earliest horizon that includes both.
    pub(super) fn join(self, other: Horizon) -> Horizon {
        Horizon {
            own_writes: self.own_writes.max(other.own_writes),
            applied: self.applied.max(other.applied),
        }
    }
}

impl Write {
    /// Returns the horizon from which reads see the write, if it has been executed at all.
    fn horizon(&self) -> Horizon {
        match self.origin {
            Origin::Own(_) if planted(Mutant::ReadOvertakesWrite) => Horizon::default(),
            Origin::Own(number) => Horizon { own_writes: number + 1, ..Horizon::default() },
            Origin::Forwarded(_) => Horizon { applied: self.index, ..Horizon::default() },
        }
    }
}

impl PendingWrites {
    /// Records a command of this member's clients. `index` follows the last entry in the log.
    pub(super) fn add_own(&mut self, number: u64, command: &Command, index: Index) {
        written_key_hashes(command)
            .for_each(|key| self.push(key, Write { origin: Origin::Own(number), index }));
    }

    /// Records the keys that a follower has announced with its proposals.
    pub(super) fn add_forwarded(&mut self, from: NodeId, keys: impl Iterator<Item = KeyHash>, index: Index) {
        keys.for_each(|key| self.push(key, Write { origin: Origin::Forwarded(from), index }));
    }

    fn push(&mut self, key: KeyHash, write: Write) {
        if self.keys.len() == KEYS_MAX {
            self.pop();
        }
        self.keys.push_back(key);
        self.writes.push_back(write);
    }

    fn pop(&mut self) {
        self.keys.pop_front();
        self.writes.pop_front();
    }

    /// Forgets the oldest writes, as far as they have ended.
    pub(super) fn on_progress(&mut self, reached: Horizon) {
        while self.writes.front().is_some_and(|write| write.horizon().is_within(reached)) {
            self.pop();
        }
    }

    /// Forgets the positions in the old leader's log. The new leader has yet to hear of any write.
    pub(super) fn on_leader_changed(&mut self) {
        self.writes.iter_mut().for_each(|write| write.index = Index(0));
        self.announced = 0;
    }

    /// Returns the keys of this member's writes that the leader doesn't know about yet.
    pub(super) fn announce(&mut self) -> Vec<KeyHash> {
        let announced = self.announced;
        let mut keys = Vec::new();
        for (key, write) in self.keys.iter().zip(&self.writes).rev() {
            match write.origin {
                Origin::Own(number) if number < announced => break,
                Origin::Own(number) => {
                    self.announced = self.announced.max(number + 1);
                    keys.push(*key);
                }
                Origin::Forwarded(_) => {}
            }
        }
        keys
    }

    /// Returns the horizon that a read arriving now must wait for, if its keys are being written.
    #[inline]
    pub(super) fn horizon_for(&self, read: &Command) -> Option<Horizon> {
        if self.keys.is_empty() {
            return None;
        }
        // A forwarded write doesn't cover the own ones before it, which may miss their append.
        let of_key = |key| {
            let mut horizon = None::<Horizon>;
            for write in self.writes_of(key) {
                horizon = Some(horizon.unwrap_or_default().join(write.horizon()));
                if matches!(write.origin, Origin::Own(_)) {
                    break;
                }
            }
            horizon
        };
        key_hashes(read).filter_map(of_key).reduce(Horizon::join)
    }

    /// Returns the index that a follower's read of this key must wait for. The follower's own
    /// writes don't count, because only the follower knows whether they arrived before the read.
    pub(super) fn index_for(&self, follower: NodeId, key: KeyHash) -> Option<Index> {
        self.writes_of(key).find(|write| write.origin != Origin::Forwarded(follower)).map(|write| write.index)
    }

    /// Whether a forwarded write of one of the read's keys is waiting for the append at `index`.
    pub(super) fn has_forwarded(&self, read: &Command, index: Index) -> bool {
        let is_waiting = |write: &Write| matches!(write.origin, Origin::Forwarded(_)) && write.index == index;
        key_hashes(read).any(|key| self.writes_of(key).any(is_waiting))
    }

    /// Returns a key's writes, latest first.
    fn writes_of(&self, key: KeyHash) -> impl Iterator<Item = &Write> {
        // Most keys have no write, and `contains` is several times faster than a search.
        let count = if self.keys.contains(&key) { self.keys.len() } else { 0 };
        let all = self.keys.range(..count).zip(self.writes.range(..count)).rev();
        all.filter(move |(own, _)| **own == key).map(|(_, write)| write)
    }
}

/// Returns the hashes of the keys that a read names.
pub fn key_hashes(read: &Command) -> impl Iterator<Item = KeyHash> {
    hashes(read.parts().iter())
}

/// Returns the hashes of the keys that a command names and may change.
pub fn written_key_hashes(command: &Command) -> impl Iterator<Item = KeyHash> {
    hashes(command.parts().iter().filter(|part| !part.spec().has(READONLY)))
}

fn hashes<'a>(parts: impl Iterator<Item = &'a Command>) -> impl Iterator<Item = KeyHash> {
    let of_part = |part: &'a Command| {
        let seed = part.database().number().into();
        part.spec().named_keys(part.args()).map(move |key| xxh3_64_with_seed(key, seed) as KeyHash)
    };
    parts.flat_map(of_part).take(COMMAND_KEYS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_forgets_its_oldest_keys() {
        let mut pending = PendingWrites::default();
        for number in 0..=KEYS_MAX as u64 {
            pending.add_own(number, &Command::set(number.to_string(), "v"), Index(1));
        }
        let awaited = ["0", "1"].map(|key| pending.horizon_for(&Command::get(key)));
        assert_eq!(awaited, [None, Some(Horizon { own_writes: 2, applied: Index(0) })]);
        assert_eq!(pending.announce().len(), KEYS_MAX);
        assert!(pending.announce().is_empty());
    }
}
