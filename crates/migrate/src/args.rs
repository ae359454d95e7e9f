//! Command-line options for `pontoon import`, `copy`, `compare` and `export`.

mod import;
mod loss;
mod mapping;
mod source;

use std::{ffi::OsString, path::PathBuf};

use clap::{
    Args, ValueEnum,
    builder::{OsStringValueParser, TypedValueParser},
};
use pontoon_cli_support::args::{ClientArgs, list_item};

pub(crate) use self::loss::Losses;
pub use self::{
    import::ImportArgs,
    loss::Loss,
    mapping::Mapping,
    source::{Fingerprint, SourceArgs},
};

/// Options for `pontoon copy`.
#[derive(Debug, Args)]
#[command(after_help = "\
Copies keys of any size, preserving their TTLs and database numbers. The cluster stays available, and \
each key appears atomically. Stop writes to the source first.

If the source is sharded, run the command once per shard.

Examples:
  pontoon copy redis://127.0.0.1:7101 --match 'user:42:*'
  pontoon copy redis://127.0.0.1:7101 --match 'cart:*' --databases 0,3 --replace

Exit codes: 0 every matching key was copied or already existed; 1 a failure, no matching keys, or a \
matching timer fired on the source.")]
pub struct CopyArgs {
    /// Server to copy from, such as a restored backup: redis://HOST:PORT, or rediss:// for TLS
    #[arg(value_name = "URL")]
    pub url: String,
    /// Copy the keys that match a pattern such as 'user:*'. May be repeated
    #[arg(long = "match", value_name = "PATTERN", required = true, value_parser = pattern())]
    pub patterns: Vec<OsString>,
    /// Copy only from these databases [default: all]
    #[arg(long, value_name = "N,...", value_delimiter = ',', value_parser = list_item::<u64>)]
    pub databases: Vec<u64>,
    /// Overwrite keys that already exist in the cluster instead of skipping them
    #[arg(long)]
    pub replace: bool,
    /// How to connect to the source.
    #[command(flatten)]
    pub source: SourceArgs,
    /// How to connect to the cluster.
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Options for `pontoon compare`.
#[derive(Debug, Args)]
#[command(after_help = "\
Compares keys, values, key and hash field TTLs, consumer groups with their pending entries, functions and index \
definitions, and prints one line per difference. Neither side is modified. During a live import, keys that differ are \
rechecked once the import has caught up.

For a Redis Cluster, run the command once for each shard's master.

Examples:
  pontoon compare redis://old:6379
  pontoon compare rediss://old:6379 --source-user mover --source-password-file password

Exit codes: 0 equal; 1 different, or the comparison failed; 3 inconclusive (some keys kept changing).")]
pub struct CompareArgs {
    /// The Redis or Valkey server: redis://HOST:PORT, or rediss://HOST:PORT for TLS
    #[arg(value_name = "URL")]
    pub url: String,
    /// Ignore keys that match a pattern such as 'cache:*'. May be repeated
    #[arg(long, value_name = "PATTERN", value_parser = pattern())]
    pub skip: Vec<OsString>,
    /// Ignore the source's keys of types that Pontoon doesn't support, such as time series
    #[arg(long)]
    pub skip_unsupported: bool,
    /// Compare only these databases. 3:7 compares the source's database 3 with Pontoon's database 7
    /// [default: all]
    #[arg(long, value_name = "N[:N],...", value_delimiter = ',', value_parser = list_item::<Mapping>)]
    pub databases: Vec<Mapping>,
    /// With --databases, succeed although the source has no keys to compare
    #[arg(long, requires = "databases")]
    pub allow_empty: bool,
    /// Ignore the source's function libraries
    #[arg(long)]
    pub skip_functions: bool,
    /// How to connect to the source.
    #[command(flatten)]
    pub source: SourceArgs,
    /// How to connect to the cluster.
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Options for `pontoon export`.
#[derive(Debug, Args)]
#[command(after_help = "\
Writes a point-in-time snapshot (per shard) of all keys and functions, including every write acknowledged \
before the command started. The cluster stays available. Users, settings and cached scripts are not exported.

You need enough free space next to FILE for a temporary backup. An existing FILE is replaced only once the \
export is complete.

Examples:
  pontoon export dump.rdb --for redis-8.8
  redis-server --dir . --dbfilename dump.rdb --appendonly no --sanitize-dump-payload yes

Exit codes: 0 the file is complete; 1 otherwise.")]
pub struct ExportArgs {
    /// RDB file to write
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// The server that will load the file
    #[arg(long = "for", value_name = "SERVER")]
    pub target: ExportTarget,
    /// Write the file even if the target server can't fully represent some keys, which are listed
    #[arg(long)]
    pub accept_loss: bool,
    /// How to connect to the cluster.
    #[command(flatten)]
    pub client: ClientArgs,
}

/// The server that an exported RDB file must be compatible with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ExportTarget {
    /// Redis 7.0 to 8.6: drops hash field TTLs, XNACK release state and idempotent ids
    #[value(name = "redis-7.0")]
    Redis70,
    /// Redis 8.8: lossless
    #[value(name = "redis-8.8")]
    Redis88,
    /// Valkey 9.1: drops XNACK release state and idempotent ids
    #[value(name = "valkey-9")]
    Valkey9,
}

/// Parses a glob pattern. Other options take lists, but keys may have commas, so only a comma after
/// a wildcard is taken for a mistake.
fn pattern() -> impl TypedValueParser<Value = OsString> {
    OsStringValueParser::new().try_map(|pattern| match pattern.to_string_lossy().contains("*,") {
        true => Err(r"this option takes no list: repeat it for each pattern, or write \, to match a comma"),
        false => Ok(pattern),
    })
}
