//! A hash of the whole state, to compare replicas.

use xxhash_rust::xxh3::Xxh3Default;

use crate::{Reader, StoreError};

/// Hashes a state. Replicas that have applied the same entries have the same hash.
/// `docs/internals/formats.md` defines the hash in the section "Snapshot".
///
/// # Errors
///
/// Returns an error if the state can't be read.
pub fn state_hash(reader: &dyn Reader) -> Result<u128, StoreError> {
    let mut hash = StateHash::new();
    reader.scan(&[], &[], &mut |key, value| {
        hash.pair(&key, &value);
        true
    })?;
    Ok(hash.digest())
}

/// Computes the hash of a state, pair by pair.
pub(crate) struct StateHash {
    hasher: Box<Xxh3Default>,
    pub(crate) pairs: u64,
}

impl StateHash {
    pub(crate) fn new() -> StateHash {
        StateHash { hasher: Box::default(), pairs: 0 }
    }

    /// Adds the next pair. Pairs must be added in key order.
    pub(crate) fn pair(&mut self, key: &[u8], value: &[u8]) {
        self.pairs += 1;
        self.hasher.update(&(key.len() as u32).to_le_bytes());
        self.hasher.update(&(value.len() as u32).to_le_bytes());
        self.hasher.update(key);
        self.hasher.update(value);
    }

    pub(crate) fn digest(&self) -> u128 {
        self.hasher.digest128()
    }
}

impl std::fmt::Debug for StateHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateHash").field("pairs", &self.pairs).finish_non_exhaustive()
    }
}
