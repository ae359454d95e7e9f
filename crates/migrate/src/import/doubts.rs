//! Reports replayed commands that may have had another effect in the source.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fmt,
};

use super::writer::{Operation, shown};
use crate::args::Loss;

/// Something that a command's effect depends on, but that the importer can't be sure of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Doubt {
    /// The source's defaults for a Bloom filter that can fill up. A file doesn't record them, and a
    /// server can hide them or change them at any time.
    BloomDefaults,
    /// The TTL that `KEEPTTL` inherits, if `--skip-unsupported` has left out the replaced key.
    SkippedTtl,
}

/// The warning about the first operation with each kind of doubt.
#[derive(Debug, Default)]
pub(crate) struct Doubts(BTreeMap<Doubt, String>);

impl Doubts {
    pub(crate) fn losses(&self) -> impl Iterator<Item = Loss> {
        self.0.keys().map(|doubt| match doubt {
            Doubt::BloomDefaults => Loss::Bloom,
            Doubt::SkippedTtl => Loss::Ttls,
        })
    }

    /// Notes an operation's doubt, and returns a warning if it's the first of its kind.
    pub(crate) fn add(&mut self, operation: &Operation) -> Option<&str> {
        let Entry::Vacant(entry) = self.0.entry(operation.doubt?) else { return None };
        let risk = match entry.key() {
            Doubt::BloomDefaults => {
                "if it created a Bloom filter with other defaults than those that the importer has assumed, \
                 the filter may fill up early and lose items"
            }
            Doubt::SkippedTtl => {
                "if it replaced a skipped key with KEEPTTL, the new value has lost that key's TTL"
            }
        };
        Some(entry.insert(format!(
            "warning: {} in database {}, and all others like it: {risk}. Check with `pontoon compare`",
            shown(&operation.words),
            operation.database
        )))
    }
}

/// Each warning, preceded by a line break so that it can follow the last line of a report.
impl fmt::Display for Doubts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.values().try_for_each(|warning| write!(f, "\n{warning}"))
    }
}
