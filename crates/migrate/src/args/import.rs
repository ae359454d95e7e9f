//! Options of `pontoon import`.

use std::{ffi::OsString, path::PathBuf};

use clap::Args;
use pontoon_cli_support::args::CallArgs;

use super::SourceArgs;

#[derive(Debug, Args)]
#[command(after_help = "\
The cluster must be empty. Until the import has finished, it refuses other writes, and no key expires. If the command \
is interrupted, run it again: it continues, and writes nothing twice. An import of files finishes by itself.

Examples:
  pontoon import dump.rdb --check       write nothing, and name all that wouldn't fit
  pontoon import dump.rdb
  pontoon import shard-*.rdb            the shards of a Redis Cluster
  pontoon import appendonlydir
  pontoon import redis://old:6379       copy the data, then follow all writes
  pontoon import --finish               in another terminal, once nobody writes to old:6379")]
pub struct ImportArgs {
    /// RDB files, an append-only file or its directory, or redis://HOST:PORT (rediss:// for TLS)
    #[arg(value_name = "SOURCE", required_unless_present = "end", conflicts_with = "end")]
    pub sources: Vec<PathBuf>,
    /// Write nothing. Count the keys, and name all that wouldn't fit or work
    #[arg(long, conflicts_with_all = ["end", "restart"])]
    pub check: bool,
    /// Leave out the keys that match this pattern, such as 'cache:*'. May be repeated
    #[arg(long, value_name = "PATTERN", conflicts_with = "end")]
    pub skip: Vec<OsString>,
    /// Import only these databases [default: all]
    #[arg(long, value_name = "N,...", value_delimiter = ',', conflicts_with = "end")]
    pub databases: Vec<u64>,
    /// Read the server's keys one by one, because it refuses replicas. Nobody may write meanwhile
    #[arg(long, conflicts_with = "end")]
    pub scan: bool,
    /// Directory for the server's snapshot, and for writes that the cluster doesn't have yet
    #[arg(long, value_name = "DIR", default_value = "pontoon-spool")]
    pub spool: PathBuf,
    /// Abort the open import, and begin again
    #[arg(long, conflicts_with = "end")]
    pub restart: bool,
    /// Let the running importer apply the last writes. Then keys expire, and clients may write
    #[arg(long, group = "end")]
    pub finish: bool,
    /// Finish without the importer, because the source is gone. Its last writes may be missing
    #[arg(long, requires = "finish", conflicts_with_all = ["sources", "abort"])]
    pub force: bool,
    /// End the open import, and remove all that it has written
    #[arg(long, group = "end")]
    pub abort: bool,
    #[command(flatten)]
    pub source: SourceArgs,
    #[command(flatten)]
    pub call: CallArgs,
}
