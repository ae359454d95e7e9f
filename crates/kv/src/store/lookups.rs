//! Hits and misses, for `INFO`.

use std::ops::AddAssign;

/// Numbers of the keys that commands have looked up to read them.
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
