//! Options of the commands for backups and data directories.

use std::path::PathBuf;

use clap::Args;
use pontoon_archive::{
    args::{ReadArgs, TargetArgs, location},
    store::Location,
};
use pontoon_cli_support::args::{ClientArgs, ShardArg};
use pontoon_cli_support::terminal::units::HumanDuration;
use pontoon_kv::{ClusterId, Generation, Index, ProposalId};
use pontoon_resp::cluster::{Pins, ShardId, SlotRange};

#[derive(Debug, Args)]
#[command(after_help = "\
The backup includes every write acknowledged before the command started. It's taken from a follower \
if possible, and doesn't interrupt clients. Because it contains all your data, protect it as \
carefully as the servers.

Examples:
  pontoon backup monday.backup
  pontoon backup monday.backup --servers 10.0.0.1:7001,10.0.0.2:7001,10.0.0.3:7001
  pontoon backup - | ssh vault 'cat >monday.backup'
  pontoon backup /var/backups/pontoon --keep 14
  pontoon backup s3://backups/monday.backup

An existing FILE is replaced only once the backup is complete. When you write to `-`, check the exit \
code of `pontoon`, or run `pontoon verify` on the result.

With --keep, the command names the new file after the cluster, the time and the cluster id, prints its \
path, and verifies it before removing old backups. If the new backup contains corrupt keys, nothing is \
removed and the exit code is 1. Only backups with the same cluster id are removed, so those from before \
a restore remain.

The backup of a sharded cluster is a directory with one file per shard, unless you select a shard \
with --shard.

Exit codes: 0 the backup is complete; 1 otherwise.")]
pub struct BackupArgs {
    /// Output file, s3://BUCKET/NAME, or `-` for stdout. With --keep, the directory to write to
    #[arg(value_name = "FILE|URL|DIR", value_parser = location())]
    pub location: Location,
    /// Write a new file in DIR (created if missing), and then remove all but this cluster's N
    /// newest backups
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..), conflicts_with = "shard")]
    pub keep: Option<u16>,
    /// Back up a server's data even without a quorum. Acknowledged writes may be missing
    #[arg(long, conflicts_with = "keep")]
    pub accept_loss: bool,
    #[command(flatten)]
    pub only: ShardArg,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Checks every checksum and record without changing anything, and lists any corrupt keys. The printed \
hash matches `DEBUG DIGEST`.

For an archive, it also replays the log from each base backup to the next and compares the results, \
so TMPDIR needs enough space for the data. A gap in the archive counts as a failure.

Examples:
  pontoon verify monday.backup
  pontoon verify /var/lib/pontoon
  pontoon verify s3://backups/orders

Exit codes: 0 intact; 1 corrupt, or the check couldn't run.")]
pub struct VerifyArgs {
    /// A backup, an archive, or a stopped server's data directory. `-` reads a backup from stdin,
    /// using a temporary copy in TMPDIR
    #[arg(value_name = "FILE|URL|DIR", value_parser = location())]
    pub location: Location,
    #[command(flatten)]
    pub read: ReadArgs,
    /// Fail if the end of the archive is older than this
    #[arg(long, value_name = "TIME", default_value = "10m")]
    pub max_age: HumanDuration,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The new cluster starts with one server, which others can join with empty data directories. Sessions \
from the old cluster don't carry over. The backup is never modified, so you can rerun an interrupted \
restore. If you restore several shards, reconnect them with `pontoon meet`.

The restored data is verified. If any keys are corrupt, the command lists them and restores nothing \
unless you pass --accept-corruption.

Old passwords may have been revoked, and the newest may be an intruder's. So if a backup has \
passwords, or an archive's users changed after the restore point, the command lists the users and \
restores nothing unless you pass --keep-users or --users-from.

Examples:
  pontoon restore monday.backup --users-from /mnt/old --data /var/lib/pontoon
  ssh vault cat monday.backup | pontoon restore - --keep-users --data restored
  pontoon restore s3://backups/orders --data /var/lib/pontoon
  pontoon restore s3://backups/orders --before-entry 81234 --data /var/lib/pontoon

Then start the server:
  pontoon serve --data /var/lib/pontoon")]
pub struct RestoreArgs {
    /// A backup, or an archive. `-` reads a backup from stdin
    #[arg(value_name = "FILE|URL", value_parser = location())]
    pub location: Location,
    /// The new server's data directory, which must be new or empty
    #[arg(long, value_name = "NEW")]
    pub data: PathBuf,
    /// Restore only this shard. By default, each shard of a sharded cluster is restored to a
    /// subdirectory of --data
    #[arg(long, value_name = "SLOT")]
    pub shard: Option<ShardId>,
    /// Cluster id that was printed when you restored the first shard. All shards need the same id
    #[arg(long, value_name = "ID")]
    pub new_id: Option<ClusterId>,
    /// The shard's current slots, such as 0-8191. Required if the shard rejoins its running cluster
    #[arg(long, value_name = "FIRST-LAST", requires = "new_id")]
    pub slots: Option<SlotRange>,
    /// The current output of `pontoon pin`. Required if the data predates the first split
    #[arg(long, value_name = "DATABASE:SLOT,...", requires = "slots")]
    pub pins: Option<Pins>,
    #[command(flatten)]
    pub supersede: SupersedeArg,
    /// Restore the backup even if it contains corrupt keys. Commands on those keys fail until you
    /// remove them with DEL
    #[arg(long)]
    pub accept_corruption: bool,
    /// Give each key the TTL that it had at the restore point. By default, keys whose expiry time
    /// has since passed expire immediately
    #[arg(long)]
    pub keep_ttls: bool,
    /// Restore the users and passwords as they were at the restore point, even if some have been
    /// revoked since
    #[arg(long)]
    pub keep_users: bool,
    /// Take the users and passwords from a stopped server's data directory, a backup, or the end of
    /// an archive
    #[arg(long, value_name = "DIR|FILE|URL", value_parser = location(), conflicts_with_all = ["keep_users", "slots"])]
    pub users_from: Option<Location>,
    #[command(flatten)]
    pub target: TargetArgs,
    #[command(flatten)]
    pub read: ReadArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Use this only if a majority of the servers is permanently lost, or if a request crashes or stalls \
every server. In any other case, restart the other servers, which loses no data.

The new cluster contains only the writes that this server received, so acknowledged writes may be \
missing. If several servers survive, run `pontoon inspect` on each and choose the highest last term, \
breaking ties by the highest last index. Without --accept-loss, the command only shows the time of \
the last write and the requests that it would skip.

The recovery needs space for a second copy of the data. It keeps the old files unmodified in \
DIR/before-recovery, so you can rerun it after an interruption.

This command also promotes a standby after the main region is lost. Stop or fence off all voters first.

Examples:
  pontoon inspect /var/lib/pontoon
  pontoon recover /var/lib/pontoon --accept-loss
  pontoon recover /var/lib/pontoon --accept-loss --data /mnt/larger/pontoon

Then start the server:
  pontoon serve --data /var/lib/pontoon")]
pub struct RecoverArgs {
    /// Data directory of a stopped server from the old cluster
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
    /// Leave DIR as it is, and recover to this new or empty directory instead
    #[arg(long, value_name = "NEW")]
    pub data: Option<PathBuf>,
    /// Repeat a completed recovery from DIR/before-recovery, discarding all writes since
    #[arg(long, conflicts_with = "data")]
    pub again: bool,
    /// Confirm that acknowledged writes may be lost
    #[arg(long)]
    pub accept_loss: bool,
    /// The shard's current slots, such as 0-8191. Required with cluster-mode strict
    #[arg(long, value_name = "FIRST-LAST")]
    pub slots: Option<SlotRange>,
    /// The current output of `pontoon pin`. Required if the data predates the first split
    #[arg(long, value_name = "DATABASE:SLOT,...", requires = "slots")]
    pub pins: Option<Pins>,
    /// Skip a request that crashes or stalls every server, as named in their logs. Can be repeated
    #[arg(long, value_name = "ENTRY:POSITION")]
    pub skip: Vec<ProposalId>,
    #[command(flatten)]
    pub supersede: SupersedeArg,
}

#[derive(Debug, Args)]
pub struct SupersedeArg {
    /// Outrank an earlier recovery that has this generation and log index. If you need this, an
    /// error prints the value
    #[arg(long = "supersede", value_name = "GENERATION:INDEX", value_parser = rank)]
    rank: Option<(Generation, Index)>,
}

impl SupersedeArg {
    pub fn rank(&self) -> (Generation, Index) {
        self.rank.unwrap_or_default()
    }
}

fn rank(text: &str) -> Result<(Generation, Index), &'static str> {
    // JSON must represent the generation exactly, and the log needs room for more entries.
    let below = |text: &str, limit: u64| text.parse().ok().filter(|number| *number < limit);
    let parse =
        |(generation, index)| Some((Generation(below(generation, 1 << 52)?), Index(below(index, 1 << 41)?)));
    text.split_once(':').and_then(parse).ok_or("use the two numbers that the error has printed")
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  pontoon inspect /var/lib/pontoon")]
pub struct InspectArgs {
    /// Data directory of a stopped server
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
}
