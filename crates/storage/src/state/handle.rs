//! Access to a state from threads other than the writer's.

use std::{
    sync::{Arc, atomic::Ordering},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::RwLockReadGuard;
use pontoon_kv::{Index, LongString};

use super::{Scrub, Shared, Stage, StageError, StallWatch, View, generation::Generation};
use crate::DiskWatch;

/// A handle on a group's state, for any thread. Cloning is cheap. The directory stays locked as
/// long as there is a handle.
#[derive(Clone)]
pub struct StateHandle {
    pub(super) shared: Arc<Shared>,
}

impl StateHandle {
    /// Makes all applied batches durable in the background. A
    /// [`Notice::Durable`](super::Notice::Durable) follows even if there was nothing to flush,
    /// unless the store fails or stops.
    pub fn request_flush(&self) {
        self.generation().request_flush();
    }

    /// Makes all applied batches durable, and waits for that until `deadline`. Returns whether they
    /// are durable. The deadline holds even if the disk hangs.
    pub fn flush_until(&self, deadline: Instant) -> bool {
        const POLL_INTERVAL: Duration = Duration::from_millis(2);
        let generation = self.generation();
        let applied = generation.applied();
        generation.request_flush();
        while generation.durable() < applied && generation.failure().is_none() && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
        }
        generation.durable() >= applied
    }

    /// Requests urgent garbage collection of key ranges that are at least 25% garbage. Garbage
    /// caused by unflushed writes needs a second call.
    ///
    /// Use this only when the disk is full. The store collects garbage automatically once it
    /// reaches 40%.
    pub fn request_space(&self) {
        self.generation().signals.send(|pending| pending.reclaim = true);
    }

    /// Returns the index up to which all batches are durable.
    pub fn durable(&self) -> Index {
        self.generation().durable()
    }

    /// Returns the total size of the table files, which excludes unflushed data.
    pub fn disk_bytes(&self) -> u64 {
        self.generation().disk_bytes()
    }

    /// Returns the [`DiskWatch`] that monitors flushes. Callers should also wrap their own writes
    /// and reads in [`DiskWatch::run`].
    pub fn disk(&self) -> &Arc<DiskWatch> {
        &self.shared.resources.disk
    }

    /// Returns the watch that says why the writer is waiting. It stays valid after a snapshot.
    pub fn stalls(&self) -> &Arc<StallWatch> {
        &self.shared.resources.stalls
    }

    /// Returns a reader of records in memory, which never waits for the disk.
    pub fn cached(&self) -> CachedReader<'_> {
        CachedReader { generation: self.shared.current.read() }
    }

    /// Returns a view of the state after the last whole batch.
    pub fn view(&self) -> View {
        View::new(self.generation())
    }

    /// Begins to verify the checksums of the current table files.
    pub fn scrub(&self) -> Scrub {
        self.generation().scrub()
    }

    /// Starts to receive a snapshot of the state after log entry `index`. The current state stays
    /// in use.
    ///
    /// # Errors
    ///
    /// Returns an error if the thread that writes the snapshot can't start.
    pub fn stage(&self, index: Index) -> Result<Stage, StageError> {
        let Shared { directory, group, resources, next_generation, .. } = &*self.shared;
        Stage::start(directory, next_generation.fetch_add(1, Ordering::Relaxed), *group, index, resources)
    }

    fn generation(&self) -> Arc<Generation> {
        self.shared.current.read().clone()
    }
}

/// Reads records in memory: unflushed ones, and those that were recently read or written.
///
/// The reader borrows the current generation instead of owning a reference to it. Otherwise,
/// dropping the reader could remove the files of a replaced generation, and wait for the disk.
/// Don't keep the reader: the installation of a snapshot waits for it.
pub struct CachedReader<'a> {
    generation: RwLockReadGuard<'a, Arc<Generation>>,
}

impl CachedReader<'_> {
    /// Looks up several keys as of batch `last`. For each key, `Some(None)` means that it doesn't
    /// exist, and `None` means that its record isn't in memory or was overwritten by a later batch.
    pub fn get(&self, keys: &[Bytes], last: Index) -> Vec<Option<Option<Bytes>>> {
        let records = &self.generation.records;
        records.preload(keys.iter().map(|key| &key[..]));
        keys.iter().map(|key| records.get(key, last).map(|record| record.map(Bytes::from_owner))).collect()
    }

    /// Returns a long string if it is cached. Its head record must have come from this reader.
    pub fn long_string(&self, string: LongString) -> Option<Bytes> {
        self.generation.records.long_string(string).map(Bytes::from_owner)
    }
}
