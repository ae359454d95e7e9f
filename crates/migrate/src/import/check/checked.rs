//! The result of a check: what the input contains, and what the import would leave out.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Range,
    path::PathBuf,
};

use indicatif::HumanCount;
use pontoon_kv::{ValueType, rdb::Version};

use crate::{
    args::{Loss, Losses},
    filter::Unsupported,
    import::{commands::Words, doubts::Doubts, input::Templates, writer::OnFailure},
    reader::Libraries,
};

/// A part of a file. Before Redis 7.0, an append-only file has a snapshot and then commands.
#[derive(Debug)]
pub(crate) struct Section {
    pub(crate) path: PathBuf,
    /// The records, without a snapshot's header and end.
    pub(crate) range: Range<u64>,
    /// The RDB version, or `None` if the section contains commands.
    pub(crate) version: Option<Version>,
    /// The commands that create a snapshot's search indexes and their aliases.
    pub(crate) indexes: Vec<Words>,
    /// A resumed import starts after the records that define these.
    pub(crate) templates: Templates,
}

/// The input files after successful validation.
#[derive(Debug, Default)]
pub(crate) struct Checked {
    pub(crate) sections: Vec<Section>,
    /// Hash of the contents and the filter.
    pub(crate) fingerprint: u64,
    /// The database in which the replication stream continues after the snapshot.
    pub(crate) stream_database: u64,
    /// How to handle a command in these files that fails.
    pub(crate) on_failure: OnFailure,
    /// With `--databases`, the function libraries as of the end of the input.
    pub(crate) final_libraries: Libraries,
    pub(super) keys: BTreeMap<&'static str, u64>,
    pub(super) libraries: u64,
    pub(super) indexes: u64,
    pub(crate) commands: u64,
    pub(super) skipped: u64,
    pub(super) unsupported: Unsupported,
    pub(super) doubts: Doubts,
    /// Number of warnings about data that the import leaves out.
    pub(super) omissions: u64,
    pub(super) losses: Losses,
    /// The source databases that have a stream of expired keys.
    pub(crate) expiry_streams: BTreeSet<u64>,
    /// The estimated bytes of each target database that gets keys. The commands of an append-only
    /// file add nothing, because they may overwrite each other.
    pub(crate) sizes: BTreeMap<u64, u64>,
}

impl Checked {
    /// Whether the import keeps all data other than the excluded keys and databases.
    pub(crate) fn is_complete(&self) -> bool {
        self.omissions == 0 && self.unsupported.is_empty()
    }

    pub(crate) fn losses(&self) -> impl Iterator<Item = Loss> {
        self.losses.iter().copied().chain(self.doubts.losses())
    }
}

/// Returns the name under which the report counts keys of this type.
pub(super) fn type_label(value_type: ValueType) -> &'static str {
    match value_type {
        // Few users would recognize the name of a module's type.
        ValueType::Json => "JSON",
        ValueType::Bloom => "Bloom filter",
        ValueType::String
        | ValueType::Hash
        | ValueType::List
        | ValueType::Set
        | ValueType::SortedSet
        | ValueType::Stream => value_type.name(),
    }
}

/// A text such as `1,200 keys (200 hash, 1,000 string), 2 libraries`.
impl fmt::Display for Checked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let types: Vec<_> =
            self.keys.iter().map(|(name, count)| format!("{} {name}", HumanCount(*count))).collect();
        let keys = format!("{} keys ({})", HumanCount(self.keys.values().sum()), types.join(", "));
        let others = [
            (self.libraries, "libraries"),
            (self.indexes, "indexes"),
            (self.commands, "commands"),
            (self.skipped, "keys skipped"),
            (self.omissions, "warnings about skipped data"),
        ];
        let others = others
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, name)| format!("{} {name}", HumanCount(*count)));
        let parts: Vec<_> = (!types.is_empty()).then_some(keys).into_iter().chain(others).collect();
        f.write_str(&if parts.is_empty() { "no keys".into() } else { parts.join(", ") })?;
        if !self.unsupported.is_empty() {
            write!(f, "\n{}", self.unsupported)?;
        }
        write!(f, "{}", self.doubts)
    }
}
