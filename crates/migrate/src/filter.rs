//! Excludes keys and databases from an import or comparison.

use std::{ffi::OsString, os::unix::ffi::OsStrExt};

use pontoon_kv::{glob, rdb::CRC64};

#[derive(Debug, Default)]
pub(crate) struct Filter {
    patterns: Vec<Vec<u8>>,
    /// The databases to include. An empty list includes all of them.
    databases: Vec<u64>,
}

impl Filter {
    pub(crate) fn new(patterns: &[OsString], databases: &[u64]) -> Filter {
        let patterns = patterns.iter().map(|pattern| pattern.as_bytes().to_vec()).collect();
        Filter { patterns, databases: databases.to_vec() }
    }

    pub(crate) fn skips_database(&self, database: u64) -> bool {
        !self.databases.is_empty() && !self.databases.contains(&database)
    }

    pub(crate) fn skips(&self, database: u64, key: &[u8]) -> bool {
        self.skips_database(database) || self.patterns.iter().any(|pattern| glob::matches(pattern, key))
    }

    pub(crate) fn has_patterns(&self) -> bool {
        !self.patterns.is_empty()
    }

    /// Hashes the filter for the import id, because an import can only be resumed with the same
    /// filter.
    pub(crate) fn fingerprint(&self) -> u64 {
        CRC64.checksum(format!("{:?} {:?}", self.patterns, self.databases).as_bytes())
    }
}
