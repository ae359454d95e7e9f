//! A group's persistent state: an LSM tree that uses the Raft log as its write-ahead log.
//!
//! Writes go to a memtable and don't wait for the disk. Memtables are flushed in the background, in
//! order and on batch boundaries, so after a crash the store holds exactly the batches up to some
//! index ([`StateStore::applied`]) and the rest are replayed from the Raft log. The log may be
//! trimmed up to [`StateStore::durable`], which is announced through [`Notice::Durable`].
//!
//! Chunks of large values are kept in a second tree so that compactions don't have to copy them.
//!
//! Both trees live in a *generation* directory. An incoming snapshot is written to a new generation
//! ([`StateHandle::stage`]), which then atomically replaces the current one
//! ([`StateStore::install`]). After an I/O error the store rejects all writes; unflushed batches
//! remain safe in the log.
//!
//! The files are specified in `docs/internals/formats.md`.

mod blobs;
mod current;
mod directory;
mod error;
mod gaps;
mod generation;
mod handle;
mod keys;
mod memtable;
mod records;
mod scrub;
mod signals;
mod stage;
mod stall_watch;
mod stopped;
pub(crate) mod table_file;
mod trees;
mod vectors;
mod workers;

use std::{
    fmt::Display,
    fs::File,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use bytes::Bytes;
use lsm_tree::Cache;
use parking_lot::RwLock;
use pontoon_kv::{
    GroupId, Index, LongString, Reader, Store, StoreError, VectorFormat, VisitSketch, Wanted, WriteBatch,
    layout::ValueId,
};

pub(crate) use self::stopped::view_stopped;
use self::{
    current::Current,
    gaps::{Gaps, Visit},
    generation::{Generation, ReadPoint},
    workers::Workers,
};
pub use self::{
    error::OpenError,
    handle::{CachedReader, StateHandle},
    scrub::Scrub,
    stage::{Stage, StageError, Staged},
    stall_watch::{Stall, StallWatch},
};
use crate::{DiskWatch, disk, disk_watch};

/// Memory limits, file limits and timing for a [`StateStore`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateOptions {
    /// The size at which a memtable is flushed. Writes stall when unflushed data reaches twice this
    /// size.
    pub memtable_bytes: u64,
    /// The total cache size. Three quarters go to the record cache and one quarter to the block
    /// cache.
    pub cache_bytes: u64,
    /// Approximate size of the table files that a compaction writes, before compression.
    pub table_bytes: u64,
    /// Capacity of each generation's cache of open table files.
    pub open_files_max: usize,
    /// Interval between garbage checks while the store is idle.
    pub garbage_interval: Duration,
}

impl Default for StateOptions {
    fn default() -> StateOptions {
        StateOptions::for_memory(128 << 20)
    }
}

impl StateOptions {
    /// Options for a store that uses about `bytes` of memory: half for unflushed records, up to
    /// 512 MiB, and the rest for caches.
    pub fn for_memory(bytes: u64) -> StateOptions {
        // Unflushed records must fit into the space that a server keeps free on its disk.
        let memtable_bytes = (bytes / 4).min(256 << 20);
        let cache_bytes = bytes - 2 * memtable_bytes;
        StateOptions {
            memtable_bytes,
            cache_bytes,
            table_bytes: 32 << 20,
            open_files_max: 256,
            garbage_interval: Duration::from_secs(10),
        }
    }

    /// The capacity of the vector cache, in bytes.
    pub fn vector_cache_bytes(&self) -> u64 {
        vectors::bytes_max(self.records_bytes() as usize) as u64
    }

    fn records_bytes(&self) -> u64 {
        self.cache_bytes / 4 * 3
    }
}

/// A report from the store's background threads.
#[derive(Debug, Clone)]
pub enum Notice {
    /// The state is durable up to this index, so the log can be trimmed that far.
    Durable(Index),
    /// A write failed. The data on this disk can't be trusted, so the store refuses all batches,
    /// and the server must stop.
    Failed(StoreError),
}

/// Callback for notices. The store's own threads call it, so it must not block.
pub type Notify = Arc<dyn Fn(Notice) + Send + Sync>;

/// A group's state. [`Store`] lists its guarantees.
pub struct StateStore {
    shared: Arc<Shared>,
    generation: Arc<Generation>,
    gaps: Gaps,
    /// Threads of the current generation, then the threads of replaced generations that are still
    /// running.
    workers: Vec<Workers>,
}

/// Everything that a store shares with its handles, and with the store that replaces it.
struct Shared {
    directory: PathBuf,
    group: GroupId,
    resources: Resources,
    notify: Notify,
    current: RwLock<Arc<Generation>>,
    next_generation: AtomicU64,
    /// Keeps the directory locked.
    _lock: File,
}

/// Limits and caches that all generations share.
#[derive(Clone)]
struct Resources {
    memtable_bytes: u64,
    table_bytes: u64,
    garbage_interval: Duration,
    /// Maximum size of the cached records that are also in the tree.
    records_bytes: u64,
    cache: Arc<Cache>,
    open_files_max: usize,
    disk: Arc<DiskWatch>,
    stalls: Arc<StallWatch>,
}

impl Resources {
    fn new(options: StateOptions) -> Resources {
        Resources {
            memtable_bytes: options.memtable_bytes,
            table_bytes: options.table_bytes,
            garbage_interval: options.garbage_interval,
            records_bytes: options.records_bytes(),
            cache: Arc::new(Cache::with_capacity_bytes(options.cache_bytes / 4)),
            open_files_max: options.open_files_max,
            disk: Arc::default(),
            stalls: Arc::default(),
        }
    }
}

impl StateStore {
    /// Opens the state in a directory, or creates an empty one. Removes snapshots that weren't
    /// installed.
    ///
    /// # Errors
    ///
    /// Returns an error if the directory is in use, unreadable or corrupt, or has another format
    /// version.
    pub fn open(
        path: &Path,
        group: GroupId,
        options: StateOptions,
        notify: Notify,
    ) -> Result<StateStore, OpenError> {
        directory::prepare(path)?;
        let lock = disk::lock(path).map_err(OpenError::io(&path.join(disk::LOCK)))?;
        let lock = lock.ok_or_else(|| OpenError::Locked(path.to_owned()))?;
        let resources = Resources::new(options);
        let current = match Current::read(path, group)? {
            Some(current) => current,
            None => directory::create_first_generation(path, group, &resources)?,
        };
        let generation_path = directory::generation_path(path, current.generation);
        let generation = Generation::open(generation_path.clone(), group, &resources, notify.clone())?;
        current.check(&generation_path, generation.applied())?;
        directory::remove_other_generations(path, current.generation)?;
        let generation = Arc::new(generation);
        let workers = vec![Workers::start(&generation).map_err(OpenError::io(path))?];
        let shared = Arc::new(Shared {
            directory: path.to_owned(),
            group,
            resources,
            notify,
            current: RwLock::new(generation.clone()),
            next_generation: AtomicU64::new(current.generation + 1),
            _lock: lock,
        });
        Ok(StateStore { shared, generation, gaps: Gaps::default(), workers })
    }

    /// Returns the index of the last batch. Right after opening, that's the last durable batch.
    pub fn applied(&self) -> Index {
        self.generation.applied()
    }

    /// Returns the index up to which all batches are durable.
    pub fn durable(&self) -> Index {
        self.generation.durable()
    }

    /// Returns the total size of the table files, which excludes unflushed data.
    pub fn disk_bytes(&self) -> u64 {
        self.generation.disk_bytes()
    }

    /// Returns a handle for threads other than the one that writes batches.
    pub fn handle(&self) -> StateHandle {
        StateHandle { shared: self.shared.clone() }
    }

    /// Replaces the state with a snapshot, atomically and durably, and returns the new store. From
    /// then on, existing handles refer to the new store.
    ///
    /// The old store can still be read, but refuses batches. Its files are removed when its last
    /// view is dropped. Reset the log to the snapshot's position only after this function has
    /// returned.
    ///
    /// # Errors
    ///
    /// Returns an error if the disk fails, now or earlier. Then both stores refuse batches.
    ///
    /// # Panics
    ///
    /// If the snapshot is older than the state.
    pub fn install(&mut self, mut staged: Staged) -> Result<StateStore, StoreError> {
        let applied = self.applied();
        assert!(
            staged.index >= applied,
            "a snapshot of entry {} does not replace the state of {applied}",
            staged.index
        );
        if let Some(failure) = self.generation.failure() {
            return Err(failure);
        }
        // If a later step fails, the file `CURRENT` may name either generation. So the new
        // generation's directory must stay for the next start.
        staged.installed = true;
        let next = self.switch_to(&staged).inspect_err(|error| self.generation.fail(&error.to_string()))?;
        self.generation.make_obsolete();
        (self.shared.notify)(Notice::Durable(staged.index));
        Ok(next)
    }

    fn switch_to(&mut self, staged: &Staged) -> Result<StateStore, StoreError> {
        let Shared { directory, group, resources, notify, .. } = &*self.shared;
        let failed = |error: &dyn Display| {
            StoreError::Failed(format!("installing the snapshot of entry {}: {error}", staged.index))
        };
        let path = directory::generation_path(directory, staged.generation);
        let next =
            Generation::open(path, *group, resources, notify.clone()).map_err(|error| failed(&error))?;
        assert_eq!(next.applied(), staged.index, "the snapshot of group {group} is of another entry");
        let current = Current { generation: staged.generation, base: staged.index };
        current.write(directory, *group).map_err(|error| failed(&error))?;
        let next = Arc::new(next);
        let mut workers = vec![Workers::start(&next).map_err(|error| failed(&error))?];
        for replaced in &self.workers {
            replaced.stop();
        }
        workers.append(&mut self.workers);
        workers.retain(|workers| !workers.have_ended());
        *self.shared.current.write() = next.clone();
        Ok(StateStore { shared: self.shared.clone(), generation: next, gaps: Gaps::default(), workers })
    }
}

impl Store for StateStore {
    type View = View;

    fn wait_for_room(&self) -> Result<(), StoreError> {
        self.generation.wait_while_stalled()
    }

    fn write(&mut self, index: Index, mut batch: WriteBatch) -> Result<(), StoreError> {
        /// Batches of at least this size are too large to hold in memory twice while they are
        /// copied.
        const LARGE_BYTES: usize = 16 << 20;
        self.gaps.clear();
        let bytes: usize = batch.iter().filter_map(|(_, record)| record.as_ref()).map(Bytes::len).sum();
        if bytes >= LARGE_BYTES {
            // Keys and records share allocations. Without the keys, and in the order of the
            // records' addresses, the batch's memory is freed as fast as the copies need it.
            batch.sort_unstable_by_key(|(_, record)| record.as_ref().map(|record| record.as_ptr()));
            for (key, _) in &mut batch {
                *key = Bytes::copy_from_slice(key);
            }
        }
        self.generation.write(index, batch)
    }

    fn view(&self) -> View {
        View::new(self.generation.clone())
    }
}

impl Reader for StateStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.generation.get(key, None)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(Bytes, Bytes) -> bool,
    ) -> Result<(), StoreError> {
        let scan = |from: &[u8], to: &[u8], visit: Visit<'_>| self.generation.scan(from, to, None, visit);
        self.gaps.scan_around(from, to, scan, visit)
    }

    fn get_cached(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.generation.in_memory(key, None).flatten().map(Bytes::from_owner))
    }

    fn long_string(&self, string: LongString) -> Result<Option<Bytes>, StoreError> {
        self.generation.long_string(string, None)
    }

    fn preload(&self, keys: &[&[u8]]) {
        self.generation.records.preload(keys.iter().copied());
    }

    fn waits(&self) -> u32 {
        disk_watch::waits()
    }

    fn peek(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.generation.peek(key, None)
    }

    fn prefetch(&self, wanted: &[Wanted], bytes_max: usize) -> Vec<Result<Option<Bytes>, StoreError>> {
        self.generation.prefetch(wanted, bytes_max, None)
    }

    fn on_progress(&self) -> Result<(), StoreError> {
        self.shared.resources.disk.progress();
        Ok(())
    }
}

/// A consistent, read-only view of the state as of its creation.
///
/// Views are cheap to create and don't block the writer, but they pin the files and unflushed
/// records that they can see. Dropping a view may delete files, so it can block on the disk.
pub struct View {
    generation: Arc<Generation>,
    read_point: ReadPoint,
}

impl View {
    fn new(generation: Arc<Generation>) -> View {
        let read_point = generation.register_view();
        View { generation, read_point }
    }
}

impl Reader for View {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.generation.get(key, Some(&self.read_point))
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(Bytes, Bytes) -> bool,
    ) -> Result<(), StoreError> {
        self.generation.scan(from, to, Some(&self.read_point), visit)
    }

    fn long_string(&self, string: LongString) -> Result<Option<Bytes>, StoreError> {
        self.generation.long_string(string, Some(&self.read_point))
    }

    fn get_cached(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.generation.in_memory(key, Some(&self.read_point)).flatten().map(Bytes::from_owner))
    }

    fn waits(&self) -> u32 {
        disk_watch::waits()
    }

    fn peek(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.generation.peek(key, Some(&self.read_point))
    }

    fn prefetch(&self, wanted: &[Wanted], bytes_max: usize) -> Vec<Result<Option<Bytes>, StoreError>> {
        self.generation.prefetch(wanted, bytes_max, Some(self.read_point.clone()))
    }

    fn cached_estimate(&self, string: LongString) -> Option<u64> {
        self.generation.records.estimate(string)
    }

    fn cache_estimate(&self, string: LongString, estimate: u64) {
        self.generation.records.insert_estimate(string, estimate);
    }

    fn sketches(
        &self,
        ids: &[ValueId],
        format: VectorFormat,
        visit: VisitSketch<'_>,
    ) -> Result<(), StoreError> {
        self.generation.sketches(ids, format, &self.read_point, visit)
    }

    fn on_progress(&self) -> Result<(), StoreError> {
        self.generation.disk.progress();
        Ok(())
    }
}

impl Drop for View {
    fn drop(&mut self) {
        self.generation.release_view(&self.read_point);
    }
}
