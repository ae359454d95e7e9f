//! A generation: an LSM tree in its own directory, fronted by memtables and a record cache.
//!
//! - Batches are written to a memtable. A flush writes an entire memtable to level 0 as one sorted
//!   run, so the tree never contains a partial batch.
//! - A batch's **sequence number** is its log index shifted left by [`GAP_BITS`], and all records
//!   in a flush take the number of its last batch. The tree also consumes a number for each flush
//!   and compaction. Those fall in the gap between two batches, so reading at the *next* batch's
//!   number sees exactly the batches so far.
//! - Every flush stores the index of its last batch under [`POSITION_KEY`]. The tree's highest
//!   sequence number can't be used instead, because it decreases when a compaction drops the newest
//!   tombstone.
//! - A view pins the unflushed records and reads the tree at a fixed sequence number, so later
//!   writes and flushes don't affect it.

mod blob_garbage;
mod estimates;
mod garbage;
mod levels;
mod maintenance;
mod ranges;
mod reads;
mod sampling;
mod sizes;
mod stall;
mod status;
mod tables;
mod throttle;
mod watermarks;

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use lsm_tree::{AbstractTree, AnyTree, SeqNo, SequenceNumberCounter};
use parking_lot::Mutex;
use pontoon_kv::{GroupId, Index, StoreError, WriteBatch};

pub(super) use self::reads::ReadPoint;
use self::{
    estimates::EstimateCache, maintenance::Maintenance, sizes::TreeSizes, status::Status, throttle::Throttle,
    watermarks::Watermarks,
};
use super::{
    Notify, OpenError, Resources,
    blobs::Blobs,
    current,
    keys::{self, POSITION_KEY, is_key},
    memtable::Memtables,
    records::Records,
    scrub::{self, Scrub},
    signals::{Pending, Signals},
    trees::{self, BLOB_DIRECTORY},
    vectors::Vectors,
};
use crate::{DiskWatch, disk};

/// Number of low bits that are zero in a batch's sequence number. They leave room for the numbers
/// that the tree takes between two batches: fewer than 2^20. The other bits suffice for 2^43 log
/// indexes.
const GAP_BITS: u32 = 20;

fn seqno_of(index: Index) -> SeqNo {
    assert!(index.0 < 1 << (63 - GAP_BITS), "log index {index} is beyond what sequence numbers can hold");
    index.0 << GAP_BITS
}

/// Sequence number at which a reader sees all batches up to `index`.
fn read_seqno(index: Index) -> SeqNo {
    seqno_of(Index(index.0 + 1))
}

/// An LSM tree with its memtables and record cache, shared by the writer, readers and workers.
///
/// Invariants:
///
/// - Only one thread writes batches, in increasing index order.
/// - Every applied batch is in `tree` or in `memtables`.
/// - While `memtables` is locked, no other thread can apply a batch or retire a flushed memtable.
/// - Whoever adds or removes tables calls [`Generation::update_tree_size`] afterwards.
///
/// Lock order: `maintenance`, `sizes`, `memtables`, then `records` or `throttle`.
pub(super) struct Generation {
    path: PathBuf,
    /// A stopped server's real directory, if `path` is a temporary copy of it.
    pub(super) original: Option<PathBuf>,
    group: GroupId,
    memtable_bytes: u64,
    table_bytes: u64,
    pub(super) garbage_interval: Duration,
    tree: AnyTree,
    blobs: Blobs,
    pub(super) records: Records,
    vectors: Vectors,
    memtables: Mutex<Memtables>,
    watermarks: Watermarks,
    sizes: TreeSizes,
    estimates: EstimateCache,
    maintenance: Maintenance,
    throttle: Throttle,
    status: Status,
    pub(super) signals: Signals,
    pub(super) disk: Arc<DiskWatch>,
}

impl Generation {
    pub(super) fn open(
        path: PathBuf,
        group: GroupId,
        resources: &Resources,
        notify: Notify,
    ) -> Result<Generation, OpenError> {
        for tree in [&path, &path.join(BLOB_DIRECTORY)] {
            current::check_manifest(tree)?;
            // Opening a tree deletes its older manifests and tables, but a killed process may not
            // have synced the file that names the newest manifest.
            disk::sync_directory(tree).map_err(OpenError::io(tree))?;
        }
        let corrupt = |reason: String| OpenError::Corrupt { path: path.clone(), reason };
        let seqno = SequenceNumberCounter::default();
        let (tree, blobs) = trees::open(&path, &seqno, resources).map_err(OpenError::tree(&path))?;
        let highest = tree.get_highest_persisted_seqno();
        let position = match highest {
            None => None,
            Some(highest) => {
                tree.get(POSITION_KEY, highest + 1).map_err(|error| corrupt(error.to_string()))?
            }
        };
        let applied = match (position, highest) {
            (Some(position), _) => keys::decode_position(group, &position).map_err(corrupt)?,
            (None, None) => Index(0),
            (None, Some(_)) => return Err(corrupt("its position record is missing".to_owned())),
        };
        if highest.is_some_and(|highest| highest >= read_seqno(applied)) {
            return Err(corrupt(format!("its position record names entry {applied}, but it has later ones")));
        }
        let generation = Generation {
            path,
            original: None,
            group,
            memtable_bytes: resources.memtable_bytes,
            table_bytes: resources.table_bytes,
            garbage_interval: resources.garbage_interval,
            watermarks: Watermarks::new(applied, seqno, blobs.tree.next_table_id()),
            tree,
            blobs,
            records: Records::new(resources.records_bytes, applied),
            vectors: Vectors::new(resources.records_bytes),
            memtables: Mutex::new(Memtables::new(applied)),
            sizes: TreeSizes::default(),
            estimates: EstimateCache::default(),
            maintenance: Maintenance::new(),
            throttle: Throttle::new(resources.memtable_bytes, resources.stalls.clone()),
            status: Status::new(notify),
            signals: Signals::new(Pending { compact: true, ..Pending::default() }),
            disk: resources.disk.clone(),
        };
        generation.update_tree_size();
        Ok(generation)
    }

    pub(super) fn applied(&self) -> Index {
        self.watermarks.applied()
    }

    pub(super) fn durable(&self) -> Index {
        self.watermarks.durable()
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.sizes.tree_bytes() + self.sizes.blob_bytes()
    }

    pub(super) fn scrub(&self) -> Scrub {
        let versions = [&self.tree, &self.blobs.tree].map(AbstractTree::current_version);
        let tables = versions.iter().flat_map(|version| version.iter_tables());
        let files = tables.map(|table| (table.path.to_path_buf(), table.checksum().into_u128()));
        Scrub::new(self.path.clone(), files.collect())
    }

    /// Makes the next start verify all tables, because the tree's errors don't name their file.
    pub(super) fn mark_corrupt(&self) {
        scrub::mark(&self.path, None);
    }

    /// Writes a batch. `None` removes a key. Only one thread may write.
    pub(super) fn write(&self, index: Index, batch: WriteBatch) -> Result<(), StoreError> {
        self.wait_while_stalled()?;
        self.watermarks.assert_can_apply(index);
        let batch = batch.into_iter().inspect(|(key, _)| {
            assert!(is_key(key), "a key has 1 to 65535 bytes and does not begin with {POSITION_KEY:?}");
        });
        let mut memtables = self.memtables.lock();
        self.disk.block_others();
        let bytes_before = memtables.bytes();
        let sealed = memtables.write(&self.records, index, batch, self.memtable_bytes)
            || (self.is_much_removed(memtables.removed()) || self.slows_scans(memtables.tombstones()))
                && memtables.seal(&self.records);
        self.watermarks.on_applied(index);
        self.throttle.plan_pause(bytes_before, memtables.bytes(), &self.sizes, &self.maintenance);
        drop(memtables);
        if sealed {
            self.signals.send(|pending| pending.flush = true);
        }
        Ok(())
    }

    pub(super) fn request_flush(&self) {
        self.memtables.lock().seal(&self.records);
        self.signals.send(|pending| (pending.flush, pending.announce) = (true, true));
    }

    /// Records a failure, and announces it if it's the first. Nothing is written afterwards.
    pub(super) fn fail(&self, reason: &str) {
        self.status.fail(StoreError::Failed(format!("{}: {reason}", self.path.display())));
        self.wake_stalled_writer();
    }

    /// Returns the reason why nothing can be written any more, if there is one.
    pub(super) fn failure(&self) -> Option<StoreError> {
        self.status.failure()
    }

    /// Refuses further batches, because a snapshot has replaced this generation. The directory is
    /// removed when the last view is dropped.
    pub(super) fn make_obsolete(&self) {
        self.status.make_obsolete();
        self.vectors.stop_caching();
        self.records.stop_caching();
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        if self.status.is_obsolete()
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            // The next start tries again to remove the directory.
            tracing::warn!(directory = %self.path.display(), %error, "a replaced state could not be removed");
        }
    }
}

/// Sets the sequence number of an ingestion to that of the snapshot's last batch.
pub(super) fn set_ingestion_seqno(seqno: &SequenceNumberCounter, index: Index) {
    seqno.set(seqno_of(index));
}
