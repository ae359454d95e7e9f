//! Excludes keys and databases from an import or comparison, and renumbers databases.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fmt,
    os::unix::ffi::OsStrExt,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use indicatif::HumanCount;
use pontoon_cli_support::terminal::{failure::Failure, output::print_warning};
use pontoon_kv::{glob, rdb::CRC64};

use crate::args::Mapping;

#[derive(Debug, Default)]
pub(crate) struct Filter {
    patterns: Vec<Vec<u8>>,
    /// Whether each pattern has matched a key so far.
    used: Vec<AtomicBool>,
    /// The databases to include. An empty list includes all of them.
    databases: Vec<Mapping>,
    /// Whether to leave out the values of types that Pontoon lacks, instead of refusing them.
    pub(crate) skips_unsupported: bool,
    /// Not a part of the fingerprint, so that an import can resume after a conflict of libraries.
    pub(crate) skips_functions: bool,
}

/// Counts the keys and commands that `--skip-unsupported` has left out, by their description.
#[derive(Debug, Default)]
pub(crate) struct Unsupported(BTreeMap<String, u64>);

impl Filter {
    pub(crate) fn new(
        patterns: &[OsString],
        databases: &[Mapping],
        skips_unsupported: bool,
        skips_functions: bool,
    ) -> Result<Filter, Failure> {
        let collide =
            |one: &Mapping, other: &Mapping| (one.source == other.source) != (one.target == other.target);
        if databases.iter().any(|one| databases.iter().any(|other| collide(one, other))) {
            return Err(Failure::new("--databases names a database twice: give each source its own target"));
        }
        let used = patterns.iter().map(|_| AtomicBool::new(false)).collect();
        let patterns = patterns.iter().map(|pattern| pattern.as_bytes().to_vec()).collect();
        Ok(Filter { patterns, used, databases: databases.to_vec(), skips_unsupported, skips_functions })
    }

    pub(crate) fn skips_database(&self, database: u64) -> bool {
        !self.databases.is_empty() && !self.databases.iter().any(|mapping| mapping.source == database)
    }

    /// The cluster's number for a database of the source. Commands such as `FLUSHALL` arrive in
    /// excluded databases too, so those map to the first target.
    pub(crate) fn target(&self, source: u64) -> u64 {
        let own = self.databases.iter().find(|mapping| mapping.source == source);
        own.or(self.databases.first()).map_or(source, |mapping| mapping.target)
    }

    /// The databases of `--databases`. Empty without that option.
    pub(crate) fn mappings(&self) -> &[Mapping] {
        &self.databases
    }

    /// The source's side of [`Filter::mappings`].
    pub(crate) fn sources(&self) -> Vec<u64> {
        self.databases.iter().map(|mapping| mapping.source).collect()
    }

    /// The cluster's side of [`Filter::mappings`].
    pub(crate) fn targets(&self) -> Vec<u64> {
        self.databases.iter().map(|mapping| mapping.target).collect()
    }

    pub(crate) fn skips(&self, database: u64, key: &[u8]) -> bool {
        if self.skips_database(database) {
            return true;
        }
        let matching =
            self.patterns.iter().zip(&self.used).filter(|(pattern, _)| glob::matches(pattern, key));
        let mut is_skipped = false;
        for (_, used) in matching {
            used.store(true, Relaxed);
            is_skipped = true;
        }
        is_skipped
    }

    /// Whether a pattern may match a key that begins with this prefix.
    pub(crate) fn may_skip_some(&self, prefix: &[u8]) -> bool {
        self.patterns.iter().any(|pattern| {
            let literal = pattern.iter().take_while(|byte| !b"*?[\\".contains(byte));
            literal.zip(prefix).all(|(one, other)| one == other)
        })
    }

    /// Names the patterns that have matched no key. They may be mistyped, or meant for later keys.
    pub(crate) fn warn_of_unused_patterns(&self) {
        for (pattern, _) in self.patterns.iter().zip(&self.used).filter(|(_, used)| !used.load(Relaxed)) {
            print_warning(format_args!(
                "--skip {:?} matches no key: give each pattern its own --skip, and check its spelling",
                String::from_utf8_lossy(pattern)
            ));
        }
    }

    pub(crate) fn has_patterns(&self) -> bool {
        !self.patterns.is_empty()
    }

    /// Hashes the filter for the import id, because an import can only be resumed with the same
    /// filter.
    pub(crate) fn fingerprint(&self) -> u64 {
        let types = if self.skips_unsupported { " supported" } else { "" };
        let sources = self.sources();
        let targets = self.targets();
        let targets = if targets == sources { String::new() } else { format!(" into {targets:?}") };
        CRC64.checksum(format!("{:?} {sources:?}{types}{targets}", self.patterns).as_bytes())
    }
}

impl Unsupported {
    /// Counts a key or command, and returns whether it's the first with this description.
    pub(crate) fn add(&mut self, description: &str) -> bool {
        let count = self.0.entry(description.to_string()).or_default();
        *count += 1;
        *count == 1
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<_> = self
            .0
            .iter()
            .map(|(description, count)| format!("{description} ({})", HumanCount(*count)))
            .collect();
        write!(f, "skipped as unsupported: {}", counts.join(", "))
    }
}
