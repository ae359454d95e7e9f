//! Command-line options for `pontoon import`.

use std::{ffi::OsString, path::PathBuf};

use clap::Args;
use pontoon_cli_support::args::{CallArgs, list_item};

use super::{Loss, Mapping, SourceArgs, pattern};

/// Options for `pontoon import`.
#[derive(Debug, Args)]
#[command(after_help = "\
The cluster must be empty. Until the import finishes, the cluster rejects other writes and keys don't \
expire. With --databases, all this applies only to the databases that you import into. If the command is interrupted, run it again to resume: every write is applied exactly once. A file \
import finishes automatically, while a live import runs until you use --finish.

Examples:
  pontoon import dump.rdb --check       dry run: report incompatible data
  pontoon import dump.rdb
  pontoon import shard-*.rdb            the shards of a Redis Cluster
  pontoon import appendonlydir
  pontoon import redis://old:6379       copy the data, then follow all writes
  pontoon import redis+sentinel://s1,s2/mymaster
  pontoon import --finish --fence       in another terminal: stop writes to the source, and cut over")]
pub struct ImportArgs {
    /// RDB files, an append-only file or its directory, redis://HOST:PORT, or
    /// redis+sentinel://HOST:PORT,.../MASTER (rediss for TLS)
    #[arg(value_name = "SOURCE", required_unless_present = "end", conflicts_with = "abort")]
    pub sources: Vec<PathBuf>,
    /// Dry run: count the keys, report anything that is unsupported or over a limit, and exit as
    /// the import would. Without a cluster, it reports on the source and then fails
    #[arg(long, conflicts_with = "end")]
    pub check: bool,
    /// Exclude keys that match a pattern such as 'cache:*'. May be repeated
    #[arg(long, value_name = "PATTERN", conflicts_with = "end", value_parser = pattern())]
    pub skip: Vec<OsString>,
    /// Exclude and report the keys of types that Pontoon doesn't support, such as time series
    #[arg(long, conflicts_with = "end")]
    pub skip_unsupported: bool,
    /// Import only these databases, while the cluster's others stay in use. 3:7 imports the
    /// source's database 3 into database 7. With --finish, names the import [default: all]
    #[arg(long, value_name = "N[:N],...", value_delimiter = ',', value_parser = list_item::<Mapping>)]
    #[arg(conflicts_with = "abort")]
    pub databases: Vec<Mapping>,
    /// With --databases, go on although one of them has no keys in the source
    #[arg(long, requires = "databases", conflicts_with = "end")]
    pub allow_empty: bool,
    /// With --databases, don't add the source's function libraries to the cluster
    #[arg(long, requires = "databases")]
    pub skip_functions: bool,
    /// Go on although the import loses, or may lose, data of these kinds
    #[arg(
        long,
        value_name = "KIND,...",
        value_delimiter = ',',
        conflicts_with = "abort",
        hide_possible_values = true
    )]
    pub accept_loss: Vec<Loss>,
    /// Copy key by key, for a source that doesn't allow replicas. Stop all writes to it first
    #[arg(long, conflicts_with = "end")]
    pub scan: bool,
    /// Don't copy users and settings when scanning another Pontoon cluster
    #[arg(long, requires = "scan")]
    pub data_only: bool,
    /// Directory for buffering the source's snapshot and replication stream
    #[arg(long, value_name = "DIR", default_value = "pontoon-spool")]
    pub spool: PathBuf,
    /// Abort the import in progress and start over, or repeat one that has finished
    #[arg(long, conflicts_with = "end")]
    pub restart: bool,
    /// Cut over: verify that the source refuses writes, wait for the importer to apply the last
    /// ones, then enable client writes and key expiry
    #[arg(long, group = "end")]
    pub finish: bool,
    /// With --finish, first make the source and its replicas refuse all writes
    #[arg(long, requires = "finish", conflicts_with_all = ["abort", "force", "writers_stopped"])]
    pub fence: bool,
    /// Like --fence, even if the source has databases or keys in use that the import leaves behind
    #[arg(long, requires = "finish", conflicts_with_all = ["abort", "force", "writers_stopped", "fence", "fence_users"])]
    pub fence_all: bool,
    /// Like --fence, but only for these Redis users, who must be the only writers of the imported
    /// data
    #[arg(
        long,
        value_name = "USER,...",
        value_delimiter = ',',
        requires = "finish",
        conflicts_with_all = ["abort", "force", "writers_stopped"]
    )]
    pub fence_users: Vec<String>,
    /// Make the fence outlast a restart with CONFIG REWRITE. That may write passwords into the
    /// source's configuration file, and duplicate users or modules so that Redis no longer starts
    #[arg(long, requires = "finish", conflicts_with_all = ["abort", "force", "writers_stopped"])]
    pub save_fence: bool,
    /// Finish without a fence, because you have stopped all writers yourself
    #[arg(long, requires = "finish", conflicts_with_all = ["abort", "force"])]
    pub writers_stopped: bool,
    /// Finish without the importer when the source is gone. Its most recent writes may be lost
    #[arg(long, requires = "finish", conflicts_with_all = ["sources", "abort"])]
    pub force: bool,
    /// Cancel the import in progress and delete everything it has written
    #[arg(long, group = "end")]
    pub abort: bool,
    /// How to connect to the source.
    #[command(flatten)]
    pub source: SourceArgs,
    /// How to connect to the cluster, and the request timeout.
    #[command(flatten)]
    pub call: CallArgs,
}

impl ImportArgs {
    pub(crate) fn raises_fence(&self) -> bool {
        self.fence || self.fence_all || !self.fence_users.is_empty()
    }
}
