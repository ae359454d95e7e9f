//! The values of `--accept-loss`.

use std::{collections::BTreeSet, fmt};

use clap::ValueEnum;
use pontoon_cli_support::terminal::failure::Failure;

/// A kind of data or behavior that an import can't preserve, or can't verify.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Loss {
    /// Writes that the source receives during --scan, or from users outside of --fence-users
    Writes,
    /// TTLs of members in KeyDB and Redis 8.12, and those that KEEPTTL inherits from a skipped key
    Ttls,
    /// Idempotent ids of streams
    Ids,
    /// Synonyms of search indexes
    Synonyms,
    /// Search indexes, and documents that are too large to index
    Indexes,
    /// Aliases of search indexes, if the source of a --scan can't list them
    Aliases,
    /// The PHONETIC and TEMPORARY options of the search indexes that --scan copies
    IndexOptions,
    /// Timers that fire during --scan, or that the target database wouldn't record
    Timers,
    /// Keyspace notifications that the cluster doesn't publish
    Notifications,
    /// Users and settings of a Pontoon source, if the cluster has users of its own
    Users,
    /// Items of a Bloom filter that may be created with the wrong defaults
    Bloom,
    /// Function libraries that --scan can't list, or that fail to load from an append-only file
    Functions,
    /// Data that a module stores outside of keys
    Modules,
    /// Keys that a database evicts, or writes that it refuses, because it exceeds its size limit
    Capacity,
    /// Keys that expire too early or too late, because the source's clock differs from the cluster's
    Clock,
    /// The keys of a Redis Cluster's shard whose file is missing
    Slots,
    /// Whatever ordinary commands don't show of a value that --scan finds in an unknown encoding
    Encodings,
}

/// The kinds of loss that have been detected. Each has been described in a warning.
pub(crate) type Losses = BTreeSet<Loss>;

impl Loss {
    /// Fails unless the user has accepted everything that was `found`. `outcome` says what has
    /// become of the import.
    pub(crate) fn check(found: &Losses, accepted: &[Loss], outcome: &str) -> Result<(), Failure> {
        if found.iter().all(|loss| accepted.contains(loss)) {
            return Ok(());
        }
        let all: Losses = found.iter().chain(accepted).copied().collect();
        let names: Vec<_> = all.iter().map(Loss::to_string).collect();
        Err(Failure::new(format_args!(
            "{outcome}, because of the losses in the warnings above: fix their causes, or run the command \
             again with --accept-loss {}",
            names.join(",")
        )))
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no value is hidden").get_name())
    }
}
