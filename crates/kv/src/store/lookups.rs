//! Keyspace hit and miss counters for `INFO`.

use std::ops::AddAssign;

/// Counts of the key lookups that commands made for reading.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lookups {
    /// Keys that existed, with any type.
    pub hits: u64,
    /// Keys that were missing, or had expired.
    pub misses: u64,
}

impl AddAssign for Lookups {
    fn add_assign(&mut self, other: Lookups) {
        self.hits += other.hits;
        self.misses += other.misses;
    }
}
