//! Tracks how far a generation has applied and flushed the log.

use std::sync::atomic::{AtomicU64, Ordering};

use lsm_tree::SequenceNumberCounter;
use pontoon_kv::Index;

use super::{read_seqno, seqno_of};

/// The applied and durable positions of a generation, which any thread can read without a lock.
///
/// Invariants:
///
/// - `durable <= applied`, and neither ever decreases.
/// - Between batches, `seqno` lies in the gap that follows the sequence number of `applied`.
/// - Only the writer advances `applied`, under the memtables lock. Only a flush advances `durable`
///   and `flushed_groups_end`, under the flush lock.
pub(super) struct Watermarks {
    applied: AtomicU64,
    durable: AtomicU64,
    /// Shared with the trees, which take a number for each flush and compaction.
    seqno: SequenceNumberCounter,
    flushed_groups_end: AtomicU64,
}

impl Watermarks {
    /// Starts at the position of a newly opened tree, where every applied batch is durable.
    pub(super) fn new(applied: Index, seqno: SequenceNumberCounter, groups_end: u64) -> Watermarks {
        seqno.set(seqno_of(applied) + 1);
        Watermarks {
            applied: applied.0.into(),
            durable: applied.0.into(),
            seqno,
            flushed_groups_end: groups_end.into(),
        }
    }

    pub(super) fn applied(&self) -> Index {
        Index(self.applied.load(Ordering::Acquire))
    }

    pub(super) fn durable(&self) -> Index {
        Index(self.durable.load(Ordering::Acquire))
    }

    /// Returns the first blob group that a flush may still be writing. The main tree already has
    /// the pointers to all lower groups.
    pub(super) fn flushed_groups_end(&self) -> u64 {
        self.flushed_groups_end.load(Ordering::Acquire)
    }

    /// Panics if applying the batch `index` next would violate an invariant.
    pub(super) fn assert_can_apply(&self, index: Index) {
        let applied = self.applied();
        assert!(index > applied, "batch {index} comes after batch {applied}");
        assert!(
            self.seqno.get() < read_seqno(applied),
            "the tree has taken 2^20 numbers since batch {applied}"
        );
    }

    pub(super) fn on_applied(&self, index: Index) {
        self.applied.store(index.0, Ordering::Release);
        // The sequence numbers that the tree takes next must come after this batch.
        self.seqno.set(seqno_of(index) + 1);
    }

    pub(super) fn on_blobs_flushed(&self, groups_end: u64) {
        self.flushed_groups_end.store(groups_end, Ordering::Release);
    }

    pub(super) fn on_durable(&self, index: Index) {
        self.durable.store(index.0, Ordering::Release);
    }
}
