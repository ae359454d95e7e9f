//! Caches reassembled long strings in the record table, under the same memory limit.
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
}

/// Returns a key that no record has, because the data never uses the prefix [`POSITION_KEY`].
fn key_of(string: LongString) -> [u8; 17] {
    let mut key = [POSITION_KEY[0]; 17];
    key[1..].copy_from_slice(&string.version().to_be_bytes());
    key
}
