//! Caches reassembled long strings and HyperLogLog estimates in the record table, under its limit.
//!
//! Strings are keyed by [immutable version](LongString), so writes don't need to invalidate them.
//! Stale versions are evicted like any other unused record.

use std::sync::atomic::Ordering;

use pontoon_kv::LongString;

use super::{NEWEST, Record, Records};
use crate::state::keys::POSITION_KEY;

/// A string is cached only if a shard has room for this many of its size.
const STRINGS_PER_SHARD_MIN: usize = 4;

impl Records {
    /// Looks up a string and marks it as recently used.
    pub(in crate::state) fn long_string(&self, string: LongString) -> Option<Record> {
        self.get(&key_of(string), NEWEST)?
    }

    pub(in crate::state) fn can_cache(&self, string: LongString) -> bool {
        string.bytes() <= self.bytes_max.load(Ordering::Relaxed) / self.shards.len() / STRINGS_PER_SHARD_MIN
    }

    pub(in crate::state) fn insert_long_string(&self, string: LongString, bytes: Record) {
        let key = key_of(string);
        let hash = self.hash(&key);
        self.shard(hash).write().insert_clean(hash, &key, Some(bytes), self.flushed(), self.seed);
        // Marks the string as used, so that it isn't evicted to make room for itself.
        self.long_string(string);
        // The short scan of a write isn't enough, because a string can displace thousands of keys.
        self.evict_excess_of(self.shard(hash));
    }

    pub(in crate::state) fn estimate(&self, string: LongString) -> Option<u64> {
        let record = self.get(&estimate_key_of(string), NEWEST)??;
        record.first_chunk().copied().map(u64::from_le_bytes)
    }

    pub(in crate::state) fn insert_estimate(&self, string: LongString, estimate: u64) {
        self.insert_clean(&estimate_key_of(string), Some(estimate.to_le_bytes().into()), self.flushed());
    }
}

fn estimate_key_of(string: LongString) -> [u8; 18] {
    let mut key = [0; 18];
    key[..17].copy_from_slice(&key_of(string));
    key
}

/// Returns a key that no record has, because the data never uses the prefix [`POSITION_KEY`].
fn key_of(string: LongString) -> [u8; 17] {
    let mut key = [POSITION_KEY[0]; 17];
    key[1..].copy_from_slice(&string.version().to_be_bytes());
    key
}
