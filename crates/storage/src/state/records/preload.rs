//! Prefetches several records into the CPU cache at once, so that their cache misses overlap.

use std::hint::black_box;

use super::{Records, shard::Access};

/// Number of records that are preloaded together. More would evict each other from the cache.
pub(in crate::state) const PRELOAD_MAX: usize = 64;

/// Number of bytes that the CPU loads at once.
const CACHE_LINE_BYTES: usize = 64;

/// Maximum number of bytes to preload from a record. The CPU detects a longer sequential
/// read, and loads the rest by itself.
const PRELOAD_BYTES_MAX: usize = 512;

/// Loads a key or a record into the CPU's cache.
fn preload(bytes: &[u8]) {
    let bytes = &bytes[..bytes.len().min(PRELOAD_BYTES_MAX)];
    let (lines, rest) = bytes.as_chunks::<CACHE_LINE_BYTES>();
    let ends = rest.first().unwrap_or(&0) | bytes.last().unwrap_or(&0);
    black_box(lines.iter().fold(ends, |all, line| all | line[0]));
}

impl Records {
    /// Loads the entries and records of these keys into the CPU's cache, before the caller
    /// looks them up. `keys` should have at most [`PRELOAD_MAX`].
    pub(in crate::state) fn preload<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let access = |key| Access { hash: self.hash(key), len_written: None };
        self.preload_accesses(&keys.map(access).collect::<Vec<_>>());
    }

    /// Loads the entries and records that these accesses need. Skips shards that are being written,
    /// because waiting would take longer than preloading saves.
    pub(super) fn preload_accesses(&self, accesses: &[Access]) {
        if accesses.len() < 2 {
            return; // A single access gains nothing.
        }
        let shards: Vec<_> = accesses.iter().map(|access| self.shard(access.hash).try_read()).collect();
        // Collects all addresses before the first key or record is read, so that the CPU can
        // load them in parallel.
        let mut entries = Vec::with_capacity(accesses.len());
        for (access, shard) in accesses.iter().zip(&shards) {
            if let Some(entry) = shard.as_ref().and_then(|shard| shard.guess(access.hash)) {
                entries.push((access, entry));
            }
        }
        for (access, entry) in entries {
            preload(&entry.key);
            preload(access.needed(entry.record.as_deref().unwrap_or_default()));
        }
    }
}
