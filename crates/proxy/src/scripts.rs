//! Remembers the scripts that only some shards are known to have.
//!
//! After one `EVAL` or `SCRIPT LOAD`, client libraries switch to `EVALSHA`, even in transactions,
//! where they can't recover from `NOSCRIPT`. The proxy therefore sends a shard the full script
//! until that shard has run it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pontoon_lua::sha1_hex;
use pontoon_resp::cluster::ShardId;

/// Maximum memory of the scripts. Above that, they're all forgotten.
const BYTES_MAX: usize = 1 << 20;
const SCRIPT_OVERHEAD_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Scripts {
    /// The text of each script, and the shards that have it, by its SHA-1.
    known: BTreeMap<Vec<u8>, (Bytes, BTreeSet<ShardId>)>,
    bytes: usize,
}

impl Scripts {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that only these shards are known to have a script.
    pub(crate) fn insert(&mut self, text: &[u8], shards: BTreeSet<ShardId>) {
        if self.bytes > BYTES_MAX {
            *self = Scripts::default();
        }
        let entry = self.known.entry(sha1_hex(text).into_bytes()).or_insert_with(|| {
            self.bytes += text.len() + SCRIPT_OVERHEAD_BYTES;
            (Bytes::copy_from_slice(text), BTreeSet::new())
        });
        entry.1 = shards;
    }

    /// Records that all shards have a script.
    pub(crate) fn remove(&mut self, text: &[u8]) {
        if self.known.remove(sha1_hex(text).as_bytes()).is_some() {
            self.bytes -= text.len() + SCRIPT_OVERHEAD_BYTES;
        }
    }

    pub(crate) fn on_executed(&mut self, sha1: &[u8], shard: ShardId) {
        if let Some((_, shards)) = self.known.get_mut(&sha1.to_ascii_lowercase()) {
            shards.insert(shard);
        }
    }

    /// The text of a script that the shard may lack.
    pub(crate) fn missing(&self, sha1: &[u8], shard: ShardId) -> Option<&Bytes> {
        let (text, shards) = self.known.get(&sha1.to_ascii_lowercase())?;
        (!shards.contains(&shard)).then_some(text)
    }
}
