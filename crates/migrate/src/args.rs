//! Options of `pontoon import`, `copy`, `compare` and `export`.

mod import;
mod source;

use std::{ffi::OsString, path::PathBuf};

use clap::{Args, ValueEnum};
use pontoon_cli_support::args::ClientArgs;

pub use self::{import::ImportArgs, source::SourceArgs};

#[derive(Debug, Args)]
#[command(after_help = "\
Copies keys of any size with their TTLs, each into the database that it has in the source. Clients of the cluster \
continue meanwhile, and see each key whole or not at all. Nobody should write to the source.

If the source has several shards, copy from a server of each in turn.

Examples:
  pontoon copy redis://127.0.0.1:7101 --match 'user:42:*'
  pontoon copy redis://127.0.0.1:7101 --match 'cart:*' --databases 0,3 --replace

Exit codes: 0 each key that matches is copied, or exists already; 1 otherwise, or no key matches.")]
pub struct CopyArgs {
    /// The source, such as a restored server: redis://HOST:PORT, or rediss://HOST:PORT for TLS
    #[arg(value_name = "URL")]
    pub url: String,
    /// Copy the keys that match a pattern such as 'user:*'. May be repeated
    #[arg(long = "match", value_name = "PATTERN", required = true)]
    pub patterns: Vec<OsString>,
    /// Copy only from these databases [default: all]
    #[arg(long, value_name = "N,...", value_delimiter = ',')]
    pub databases: Vec<u64>,
    /// Replace the keys that the cluster has. Otherwise, they stay as they are
    #[arg(long)]
    pub replace: bool,
    #[command(flatten)]
    pub source: SourceArgs,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Reads both sides with ordinary commands, and changes nothing. It compares all databases: keys, values, TTLs \
(also of hash fields), consumer groups with their pending entries, and functions. Each key that differs gets a line. \
While an import follows the source, a key that differs is read again after the import has caught up.

For a Redis Cluster, compare each shard's master in turn.

Examples:
  pontoon compare redis://old:6379
  pontoon compare rediss://old:6379 --source-user mover --source-password-file password

Exit codes: 0 equal; 1 different, or not compared; 3 no difference was found, but some keys changed too often to tell.")]
pub struct CompareArgs {
    /// The Redis or Valkey server: redis://HOST:PORT, or rediss://HOST:PORT for TLS
    #[arg(value_name = "URL")]
    pub url: String,
    /// Leave out the keys that match a pattern such as 'cache:*'. May be repeated
    #[arg(long, value_name = "PATTERN")]
    pub skip: Vec<OsString>,
    /// Compare only these databases [default: all]
    #[arg(long, value_name = "N,...", value_delimiter = ',')]
    pub databases: Vec<u64>,
    #[command(flatten)]
    pub source: SourceArgs,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The file has all keys and functions as they were at one moment (one for each shard), with every write that was acknowledged before the \
command began. Clients continue meanwhile. It has no users, settings or cached scripts.

The command needs room for a backup next to FILE. An existing FILE is replaced only when the export is complete.

Examples:
  pontoon export dump.rdb --for redis-8.8
  redis-server --dir . --dbfilename dump.rdb --appendonly no --sanitize-dump-payload yes

Exit codes: 0 the file is complete; 1 otherwise.")]
pub struct ExportArgs {
    /// The new RDB file
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// The server that will load the file
    #[arg(long = "for", value_name = "SERVER")]
    pub target: ExportTarget,
    /// Write the file even if keys lose a feature that this server lacks. They are named
    #[arg(long)]
    pub accept_loss: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ExportTarget {
    /// Redis 7.0 to 8.6: no TTLs of hash fields, released entries or idempotent ids
    #[value(name = "redis-7.0")]
    Redis70,
    /// Redis 8.8, which holds everything
    #[value(name = "redis-8.8")]
    Redis88,
    /// Valkey 9.1: no released entries or idempotent ids
    #[value(name = "valkey-9")]
    Valkey9,
}
