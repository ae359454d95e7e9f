//! Options of the commands for backups and data directories.

use std::path::PathBuf;

use clap::Args;
use pontoon_archive::{
    args::{ReadArgs, TargetArgs, location},
    store::Location,
};
use pontoon_cli_support::args::{ClientArgs, ShardArg};
use pontoon_cli_support::terminal::units::HumanDuration;
use pontoon_kv::{ClusterId, ProposalId};
use pontoon_resp::cluster::{Pins, ShardId, SlotRange};

#[derive(Debug, Args)]
#[command(after_help = "\
The backup has every write that was acknowledged before the command began. Clients continue meanwhile. \
The backup contains all data, so keep it as safe as the servers. If possible, a follower sends it.

Examples:
  pontoon backup monday.backup
  pontoon backup monday.backup --servers 10.0.0.1:7001,10.0.0.2:7001,10.0.0.3:7001
  pontoon backup - | ssh vault 'cat >monday.backup'
  pontoon backup /var/backups/pontoon --keep 14
  pontoon backup s3://backups/monday.backup

An existing FILE is replaced only when the backup is complete. With `-`, check the exit code of \
`pontoon`, or the backup with `pontoon verify`.

With --keep, the new file is named after the cluster and the time, and its path is printed. The \
backup is verified before old ones are removed. If it has corrupted keys, the new file and all old ones \
stay, and the exit code is 1. Other files in the directory stay. \
Clusters with the same name need different directories.

With several shards, the backup is a directory with a file for each, unless --shard names one.

Exit codes: 0 the backup is complete; 1 otherwise.")]
pub struct BackupArgs {
    /// The new file, or s3://BUCKET/NAME. `-` writes to stdout. With --keep, the directory for the
    /// new file
    #[arg(value_name = "FILE|URL|DIR", value_parser = location())]
    pub location: Location,
    /// Write a new file in DIR, which is created if needed, then
    /// remove all but the newest N backups of this cluster
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..), conflicts_with = "shard")]
    pub keep: Option<u16>,
    /// Back up a server's data even without a majority. Acknowledged writes may be missing
    #[arg(long, conflicts_with = "keep")]
    pub accept_loss: bool,
    #[command(flatten)]
    pub only: ShardArg,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Reads everything, checks all checksums and records, and changes nothing. Names each corrupt key. The hash is that of \
`DEBUG DIGEST`.

In an archive, it also replays the log from each base backup to the next, and compares the states. That needs \
space for the data in TMPDIR. A gap is a failure.

Examples:
  pontoon verify monday.backup
  pontoon verify /var/lib/pontoon
  pontoon verify s3://backups/orders

Exit codes: 0 intact; 1 corrupt, or not checked.")]
pub struct VerifyArgs {
    /// A backup, an archive, or the data directory of a stopped server. `-` reads a backup from
    /// stdin, and keeps a copy in TMPDIR meanwhile
    #[arg(value_name = "FILE|URL|DIR", value_parser = location())]
    pub location: Location,
    #[command(flatten)]
    pub read: ReadArgs,
    /// Fail if the archive ends longer ago than this
    #[arg(long, value_name = "TIME", default_value = "10m")]
    pub max_age: HumanDuration,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The new cluster has one server. Others join it with empty data directories. Sessions of the old cluster \
have ended. The backup isn't changed, and an interrupted restore can be repeated. Several shards \
find each other with `pontoon meet`.

The restored data is verified. If keys are corrupt, they are named, and nothing is restored without \
--accept-corruption.

Examples:
  pontoon restore monday.backup --data /var/lib/pontoon
  ssh vault cat monday.backup | pontoon restore - --data /var/lib/pontoon
  pontoon restore s3://backups/orders --data /var/lib/pontoon
  pontoon restore s3://backups/orders --before-entry 81234 --data /var/lib/pontoon

Then start the server:
  pontoon serve --data /var/lib/pontoon")]
pub struct RestoreArgs {
    /// A backup, or an archive. `-` reads a backup from stdin
    #[arg(value_name = "FILE|URL", value_parser = location())]
    pub location: Location,
    /// Data directory of the new server: a new or empty one
    #[arg(long, value_name = "NEW")]
    pub data: PathBuf,
    /// Restore only this shard. Otherwise, each of several gets a directory below --data
    #[arg(long, value_name = "SLOT")]
    pub shard: Option<ShardId>,
    /// The id that the restore of the first shard has printed. All shards need the same one
    #[arg(long, value_name = "ID")]
    pub new_id: Option<ClusterId>,
    /// The shard's slots of today, such as 0-8191. Needed if it returns to its running cluster
    #[arg(long, value_name = "FIRST-LAST", requires = "new_id")]
    pub slots: Option<SlotRange>,
    /// The output of `pontoon pin` today. Needed if the data has missed the first split
    #[arg(long, value_name = "DATABASE:SLOT,...", requires = "slots")]
    pub pins: Option<Pins>,
    /// Restore a backup that has corrupted keys. Commands on these keys fail until DEL removes them
    #[arg(long)]
    pub accept_corruption: bool,
    /// Give each key the TTL that it had at the restored moment. Otherwise, the keys whose
    /// time has passed since then expire at once
    #[arg(long)]
    pub keep_ttls: bool,
    #[command(flatten)]
    pub target: TargetArgs,
    #[command(flatten)]
    pub read: ReadArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Use this only if a majority of the servers is permanently lost, or if a request stops all servers. \
Otherwise, start the others again, and nothing is lost.

The new cluster has the writes that this server has received. Some that were acknowledged may be \
missing. If several servers are left, `pontoon inspect` shows which one has the most: the one with \
the highest last term, and if several have it, the highest last index. OLD isn't changed.

Examples:
  pontoon inspect /var/lib/pontoon
  pontoon recover /var/lib/pontoon --data /var/lib/pontoon-new --accept-loss

Then start the server:
  pontoon serve --data /var/lib/pontoon-new")]
pub struct RecoverArgs {
    /// Data directory of a stopped server of the old cluster
    #[arg(value_name = "OLD")]
    pub old: PathBuf,
    /// Data directory of the new server: a new or empty one
    #[arg(long, value_name = "NEW")]
    pub data: PathBuf,
    /// Accept that writes of the old cluster may be lost
    #[arg(long)]
    pub accept_loss: bool,
    /// The shard's slots of today, such as 0-8191. Needed with cluster-mode strict
    #[arg(long, value_name = "FIRST-LAST")]
    pub slots: Option<SlotRange>,
    /// The output of `pontoon pin` today. Needed if the data has missed the first split
    #[arg(long, value_name = "DATABASE:SLOT,...", requires = "slots")]
    pub pins: Option<Pins>,
    /// Leave out a request that stops all servers. Their logs name it. May be repeated
    #[arg(long, value_name = "ENTRY:POSITION")]
    pub skip: Vec<ProposalId>,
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
