//! A generation: an LSM tree in its own directory, with the memtables and the record cache in front
//! of it.
//!
//! - Batches go to a memtable. A flush writes a whole memtable, and so whole batches, as a run of
//!   tables to the tree's first level.
//! - The **sequence number** of a batch is its log index shifted left by [`GAP_BITS`]. All records
//!   of a flush get the number of the memtable's last batch. The tree takes another number for each
//!   flush and compaction. These numbers are in the gap between two batches, so a reader at the
//!   *next* batch's number sees exactly the batches so far.
//! - Each flush writes the store's own record, [`POSITION_KEY`], with the index of the last batch
//!   in the tree. (The tree's highest sequence number can't replace this record, because that
//!   number decreases when a compaction removes the last tombstone.)
//! - A view holds the unflushed records, and reads the tree at its sequence number. So it doesn't
//!   matter whether these records are replaced or flushed in the meantime.

mod blob_garbage;
mod estimates;
mod garbage;
mod levels;
mod maintenance;
mod ranges;
mod reads;
mod sampling;
mod stall;

use std::{
    fs,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Instant,
};

use lsm_tree::{AbstractTree, AnyTree, SeqNo, SequenceNumberCounter};
use parking_lot::{Condvar, Mutex};
use pontoon_kv::{GroupId, Index, StoreError, WriteBatch};

pub(super) use self::reads::ReadPoint;
use super::{
    Notice, Notify, OpenError, Resources, StallWatch,
    blobs::Blobs,
    current,
    keys::{self, POSITION_KEY, is_key},
    memtable::Memtables,
    records::Records,
    signals::{Pending, Signals},
    trees::{self, BLOB_DIRECTORY},
};
use crate::DiskWatch;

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

pub(super) struct Generation {
    tree: AnyTree,
    blobs: Blobs,
    /// The tree has the pointers to all blob groups below this number. A flush may be writing
    /// the others.
    flushed_groups_end: AtomicU64,
    pub(super) records: Records,
    /// Shared with the tree, which takes a number for each flush and compaction.
    seqno: SequenceNumberCounter,
    path: PathBuf,
    group: GroupId,
    memtable_bytes: u64,
    table_bytes: u64,
    notify: Notify,
    pub(super) disk: Arc<DiskWatch>,
    stalls: Arc<StallWatch>,
    applied: AtomicU64,
    durable: AtomicU64,
    memtables: Mutex<Memtables>,
    /// Cached sizes of the tree: the number of runs in its first level, and the records and bytes
    /// in all levels. Asking the tree could mean waiting for the disk, because the tree holds its
    /// lock while it syncs files.
    level0_runs: AtomicUsize,
    tree_records: AtomicU64,
    tree_bytes: AtomicU64,
    uncompressed_bytes: AtomicU64,
    blob_bytes: AtomicU64,
    /// Held while the cached sizes are updated, so that older sizes never replace newer ones.
    measuring: Mutex<()>,
    last_estimates: Mutex<estimates::Estimates>,
    /// Earliest time for the next rewrite of the tree, while the disk has space.
    next_rewrite: Mutex<Instant>,
    last_flush: Mutex<Instant>,
    slowdown: Mutex<stall::Slowdown>,
    /// Held while tables of the tree are replaced. Locked before `flushing`.
    compacting: Mutex<()>,
    /// Held while tables are added to the first level. Locked before `memtables`.
    flushing: Mutex<()>,
    /// Held while garbage collection has `compacting`, so that a stalled writer can name the cause.
    garbage_blocks_compactions: Mutex<()>,
    /// Held while garbage collection has `flushing`, for the same purpose.
    garbage_blocks_flushes: Mutex<()>,
    failure: Mutex<Option<StoreError>>,
    pub(super) signals: Signals,
    /// Wakes a stalled writer. Used with the lock of `memtables`.
    unstalled: Condvar,
    /// Whether the directory is removed when the generation is dropped.
    obsolete: AtomicBool,
}

impl Generation {
    pub(super) fn open(
        path: PathBuf,
        group: GroupId,
        resources: &Resources,
        notify: Notify,
    ) -> Result<Generation, OpenError> {
        current::check_manifest(&path)?;
        current::check_manifest(&path.join(BLOB_DIRECTORY))?;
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
        seqno.set(seqno_of(applied) + 1);
        let generation = Generation {
            level0_runs: 0.into(),
            tree_records: 0.into(),
            tree_bytes: 0.into(),
            uncompressed_bytes: 0.into(),
            blob_bytes: 0.into(),
            measuring: Mutex::default(),
            flushed_groups_end: blobs.tree.next_table_id().into(),
            tree,
            blobs,
            records: Records::new(resources.records_bytes, applied),
            seqno,
            path,
            group,
            memtable_bytes: resources.memtable_bytes,
            table_bytes: resources.table_bytes,
            notify,
            disk: resources.disk.clone(),
            stalls: resources.stalls.clone(),
            applied: applied.0.into(),
            durable: applied.0.into(),
            memtables: Mutex::new(Memtables::new(applied)),
            last_estimates: Mutex::default(),
            next_rewrite: Mutex::new(Instant::now()),
            last_flush: Mutex::new(Instant::now()),
            slowdown: Mutex::default(),
            compacting: Mutex::default(),
            flushing: Mutex::default(),
            garbage_blocks_compactions: Mutex::default(),
            garbage_blocks_flushes: Mutex::default(),
            failure: Mutex::default(),
            signals: Signals::new(Pending { compact: true, ..Pending::default() }),
            unstalled: Condvar::new(),
            obsolete: AtomicBool::new(false),
        };
        generation.update_tree_size();
        Ok(generation)
    }

    pub(super) fn applied(&self) -> Index {
        Index(self.applied.load(Ordering::Acquire))
    }

    pub(super) fn durable(&self) -> Index {
        Index(self.durable.load(Ordering::Acquire))
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.tree_bytes() + self.blob_bytes.load(Ordering::Relaxed)
    }

    /// Size of the main tree's files.
    fn tree_bytes(&self) -> u64 {
        self.tree_bytes.load(Ordering::Relaxed)
    }

    /// Writes a batch. `None` removes a key. Only one thread may write.
    pub(super) fn write(&self, index: Index, batch: WriteBatch) -> Result<(), StoreError> {
        self.wait_while_stalled()?;
        let applied = self.applied();
        assert!(index > applied, "batch {index} comes after batch {applied}");
        assert!(
            self.seqno.get() < read_seqno(applied),
            "the tree has taken 2^20 numbers since batch {applied}"
        );
        let batch = batch.into_iter().inspect(|(key, _)| {
            assert!(is_key(key), "a key has 1 to 65535 bytes and does not begin with {POSITION_KEY:?}");
        });
        let mut memtables = self.memtables.lock();
        self.disk.block_others();
        let bytes_before = memtables.bytes();
        let sealed = memtables.write(&self.records, index, batch, self.memtable_bytes)
            || (self.is_much_removed(memtables.removed()) || self.slows_scans(memtables.tombstones()))
                && memtables.seal(&self.records);
        self.applied.store(index.0, Ordering::Release);
        // The sequence numbers that the tree takes next must come after this batch.
        self.seqno.set(seqno_of(index) + 1);
        self.slow_down(bytes_before, memtables.bytes());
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
        let error = StoreError::Failed(format!("{}: {reason}", self.path.display()));
        let first = self.failure.lock().replace(error.clone()).is_none();
        if first {
            (self.notify)(Notice::Failed(error));
        }
        self.wake_stalled_writer();
    }

    /// Returns the reason why nothing can be written any more, if there is one.
    pub(super) fn failure(&self) -> Option<StoreError> {
        self.failure.lock().clone()
    }

    /// Refuses further batches, because a snapshot has replaced this generation. The directory is
    /// removed when the last view is dropped.
    pub(super) fn make_obsolete(&self) {
        *self.failure.lock() = Some(StoreError::Failed("a snapshot has replaced this state".to_owned()));
        self.obsolete.store(true, Ordering::Release);
        self.records.stop_caching();
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        if self.obsolete.load(Ordering::Acquire)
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
