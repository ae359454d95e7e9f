//! The work that a log entry's commands leave for the reaper.

use std::mem;

use crate::{Database, data::reaper::Orphan};

/// The values that the reaper must free, and the extra work that it may do to keep up.
///
/// Invariants:
/// - The reaper takes everything at the end of each entry.
/// - An undo forgets the orphans and new chunks of the undone commands. It keeps their expiry
///   times, because looking for an expired key in vain is harmless.
#[derive(Debug, Default)]
pub(crate) struct Cleanup {
    orphans: Vec<Orphan>,
    chunks_created: u64,
    expiries_set: u64,
    wakes_ms: Vec<(Database, u64)>,
    /// The number of keys in the entry's [`Change::Expire`](crate::Change::Expire), if it has one.
    pub(crate) expiry_pace: Option<u32>,
}

/// A point to which a [`Cleanup`] can be rolled back.
#[derive(Debug)]
pub(super) struct Mark {
    orphans: usize,
    chunks_created: u64,
}

impl Cleanup {
    pub(crate) fn has_orphans(&self) -> bool {
        !self.orphans.is_empty()
    }

    pub(crate) fn add_orphan(&mut self, orphan: Orphan) {
        self.orphans.push(orphan);
    }

    /// Counts a new chunk or page, for which the reaper may free one more.
    pub(crate) fn count_chunk(&mut self) {
        self.chunks_created += 1;
    }

    /// Counts a new or changed expiry time, for which the reaper may examine one more key.
    pub(crate) fn count_expiry(&mut self) {
        self.expiries_set += 1;
    }

    pub(super) fn add_wake(&mut self, database: Database, wake_ms: u64) {
        self.wakes_ms.push((database, wake_ms));
    }

    /// Takes the removed values, and the number of new chunks.
    pub(crate) fn take_orphans(&mut self) -> (Vec<Orphan>, u64) {
        (mem::take(&mut self.orphans), mem::take(&mut self.chunks_created))
    }

    pub(crate) fn take_expiry_count(&mut self) -> u64 {
        mem::take(&mut self.expiries_set)
    }

    /// Takes the databases and wake times of the new expiry records.
    pub(crate) fn take_wakes(&mut self) -> impl Iterator<Item = (Database, u64)> {
        self.wakes_ms.drain(..)
    }

    pub(super) fn mark(&self) -> Mark {
        Mark { orphans: self.orphans.len(), chunks_created: self.chunks_created }
    }

    pub(super) fn undo(&mut self, mark: Mark) {
        self.orphans.truncate(mark.orphans);
        self.chunks_created = mark.chunks_created;
    }
}
