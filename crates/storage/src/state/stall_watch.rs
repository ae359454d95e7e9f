//! Tells other threads why the writer is waiting.

use std::fmt;

use parking_lot::Mutex;

/// The background work that a stalled or throttled writer is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stall {
    /// The memtables are full, and the oldest is being written to disk.
    Flush,
    /// The tree's first level has too many runs, and tables are being merged.
    Compaction,
    /// Garbage collection is holding up the flush or compaction that the writer needs.
    GarbageCollection,
}

/// Publishes the writer's current [`Stall`]. Unlike a handle, it doesn't keep the store open.
#[derive(Debug, Default)]
pub struct StallWatch(Mutex<Option<Stall>>);

impl StallWatch {
    /// Returns the current stall, or `None` if the writer isn't waiting. Never waits for the disk.
    pub fn current(&self) -> Option<Stall> {
        *self.0.lock()
    }

    pub(super) fn set(&self, stall: Option<Stall>) {
        *self.0.lock() = stall;
    }
}

impl fmt::Display for Stall {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Stall::Flush => "a memtable flush",
            Stall::Compaction => "compaction",
            Stall::GarbageCollection => "garbage collection",
        })
    }
}
