//! Command-line options for writing and reading archives.

mod time;

use std::{path::PathBuf, str::FromStr, time::UNIX_EPOCH};

use clap::{
    Args,
    builder::{OsStringValueParser, TypedValueParser},
};
use pontoon_cli_support::{
    args::{ClientArgs, list_item},
    terminal::units::HumanDuration,
};
use pontoon_kv::{ClusterId, Database, ProxyId, registry};
use pontoon_resp::cluster::ShardId;

use self::time::unix_ms;
use crate::{encryption::PublicKey, store::Location};

/// Options for `pontoon archive`.
#[derive(Debug, Args)]
pub struct ArchiverArgs {
    /// Archive location: s3://BUCKET/NAME or a directory
    #[arg(value_name = "URL", env = "PONTOON_ARCHIVE", value_parser = location())]
    pub location: Location,
    /// How far back restores must reach; older objects are deleted [default: keep everything]
    #[arg(long, value_name = "TIME", env = "PONTOON_ARCHIVE_RETENTION")]
    pub retention: Option<HumanDuration>,
    /// Maximum interval between base backups. A restore replays the log from the preceding one
    #[arg(long, value_name = "TIME", env = "PONTOON_ARCHIVE_BASE_INTERVAL", default_value = "1d")]
    pub base_interval: HumanDuration,
    /// Interval between log uploads: roughly the window of writes at risk if all servers are lost
    #[arg(long, value_name = "TIME", env = "PONTOON_ARCHIVE_UPLOAD_INTERVAL", default_value = "1s")]
    pub upload_interval: HumanDuration,
    /// Take a base backup of each shard now, then exit. Safe while another archiver is running
    #[arg(long)]
    pub new_base: bool,
    /// Encrypt the archive to these age public keys. Any one of the private keys can decrypt it
    #[arg(long, value_name = "KEY,...", env = "PONTOON_ARCHIVE_ENCRYPT_TO", value_delimiter = ',')]
    #[arg(value_parser = list_item::<PublicKey>)]
    pub encrypt_to: Vec<PublicKey>,
    /// Allow an existing archive to continue unencrypted, or with classic instead of post-quantum
    /// keys
    #[arg(long, env = "PONTOON_ARCHIVE_ACCEPT_WEAKER_ENCRYPTION")]
    pub accept_weaker_encryption: bool,
    /// Directory for staging base backups and for buffering the log while the archive is
    /// unreachable
    #[arg(long, value_name = "DIR", env = "TMPDIR", default_value = "/var/tmp")]
    pub spool: PathBuf,
    /// How to connect to the cluster.
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Options shared by all commands that read an archive.
#[derive(Debug, Args)]
#[command(next_help_heading = "Archive options")]
pub struct ReadArgs {
    /// Cluster to read, if the location holds archives of several clusters
    #[arg(long, value_name = "ID")]
    pub cluster_id: Option<ClusterId>,
    /// Use only this timeline, as listed by `pontoon history`. For a sharded cluster: SHARD:N,...
    #[arg(long, value_name = "N", value_delimiter = ',', value_parser = list_item::<InShard<u32>>)]
    pub timeline: Vec<InShard<u32>>,
    /// Private key file for an encrypted archive, as written by age-keygen
    #[arg(long, value_name = "FILE", env = "PONTOON_IDENTITY_FILE")]
    pub identity_file: Option<PathBuf>,
}

/// Options that select the point in time to restore.
#[derive(Debug, Args)]
#[command(next_help_heading = "Archive options")]
pub struct TargetArgs {
    /// Restore the writes up to this time: 2026-12-24T03:06:09Z, or 10m for ten minutes ago
    #[arg(long, value_name = "TIME", value_parser = unix_ms)]
    pub until: Option<u64>,
    /// Restore the writes before this log entry; find it with `pontoon history`. For a sharded
    /// cluster: SHARD:N,... Unlisted shards are restored to --until, or else to the time of the
    /// first entry given
    #[arg(long, value_name = "N", value_delimiter = ',', value_parser = list_item::<InShard<u64>>)]
    pub before_entry: Vec<InShard<u64>>,
}

/// Options that select writes. A write must match all of them.
#[derive(Debug, Args)]
#[command(next_help_heading = "Filters")]
pub struct FilterArgs {
    /// Only writes at or after this time: 2026-12-24T03:06:09Z, or 10m for ten minutes ago
    #[arg(long, value_name = "TIME", value_parser = unix_ms)]
    pub since: Option<u64>,
    /// Only writes up to this time
    #[arg(long, value_name = "TIME", value_parser = unix_ms)]
    pub until: Option<u64>,
    /// Only writes by these users
    #[arg(long = "user", value_name = "NAME,...", value_delimiter = ',', value_parser = list_item::<String>)]
    pub users: Vec<String>,
    /// Only writes through the proxies with these ids, as shown by `pontoon status`
    #[arg(long = "proxy", value_name = "ID,...", value_delimiter = ',', value_parser = list_item::<ProxyId>)]
    pub proxies: Vec<ProxyId>,
    /// Only writes in these databases
    #[arg(long = "database", value_name = "N,...", value_delimiter = ',', value_parser = database)]
    pub databases: Vec<Database>,
    /// Only these commands. The name undo selects the writes of `pontoon undo`
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = command)]
    pub command: Vec<String>,
    /// Only writes that changed a key matching this glob pattern
    #[arg(long, value_name = "PATTERN")]
    pub key: Option<String>,
    /// Only the writes in this log entry
    #[arg(long, value_name = "N")]
    pub entry: Option<InShard<u64>>,
}

/// Options for `pontoon history`.
#[derive(Debug, Args)]
#[command(after_help = "\
Without filters, lists the time ranges that can be restored. With filters, lists the writes that match \
all of them, showing the time, log entry, database, command, keys, user and proxy. Commands inside \
transactions are included, and evictions appear as the command EVICT. Unless you use --key, the list can \
include failed requests, and keys that were picked for eviction but then kept. If a listed request may have \
been deferred or sent again, the log is replayed in TMPDIR, so that only the copy that ran is shown.

The log records scripts, but not the commands they call. To find a script's effects, use --key, which \
replays the log in TMPDIR and needs enough space there for the data set. Add --since to speed it up.

The period that was searched is printed on stderr. It never extends beyond the archive.

Examples:
  pontoon history s3://backups/orders
  pontoon history s3://backups/orders --command flushall,flushdb,swapdb --since 1h
  pontoon history s3://backups/orders --key 'user:42:*' --since 2026-12-24T03:00:00Z
  pontoon history s3://backups/orders --user billing --since 10m --values --json")]
pub struct HistoryArgs {
    /// Archive location: s3://BUCKET/NAME or a directory
    #[arg(value_name = "URL", value_parser = location())]
    pub location: Location,
    /// Show each command's arguments, including the values that it wrote
    #[arg(long)]
    pub values: bool,
    /// Print each write as a line of JSON
    #[arg(long)]
    pub json: bool,
    /// Which writes to show.
    #[command(flatten)]
    pub filter: FilterArgs,
    /// How to select and decrypt the archive.
    #[command(flatten)]
    pub read: ReadArgs,
}

/// Options for `pontoon undo`.
#[derive(Debug, Args)]
#[command(mut_arg("user", |login| login.long("login-user")))]
#[command(mut_arg("since", |since| since.required(true)))]
#[command(after_help = "\
Returns each key that the selected writes changed to its state before the first of them, with its TTL, \
and deletes the keys that they created. The cluster stays available. Without --apply, this only lists \
what would be done.

A key is left alone if anyone else has sent a write for it since, even one that changed nothing, or if a \
selected write may have handed out a job or an id from it. Keys that one write changed are restored together \
or not at all, apart from counters, skipped keys and plain deletions.

Keep the archiver running: --apply checks the log afterward, and without a live archive it changes nothing \
unless you add --force. The log is replayed in TMPDIR, which needs enough space for the data set. If \
the command is interrupted, repeat it with the --since and --until that it has printed.

Examples:
  pontoon undo s3://backups/orders --since 20m --proxy 5f0c21aa
  pontoon undo s3://backups/orders --since 2026-12-24T03:06:00Z --command flushall --apply

Exit codes: 0 every selected write was, or can be, undone; 1 a failure, or no write matches; 2 some keys \
are left alone without --skip, but all others were, or can be, restored.")]
pub struct UndoArgs {
    /// Archive location: s3://BUCKET/NAME or a directory
    #[arg(value_name = "URL", value_parser = location())]
    pub location: Location,
    /// Change the keys, instead of only listing them
    #[arg(long)]
    pub apply: bool,
    /// Leave the keys that match this glob pattern alone, even with --force. Can be repeated
    #[arg(long, value_name = "PATTERN")]
    pub skip: Vec<String>,
    /// Restore queues and counters too, although jobs may run twice and ids may repeat
    #[arg(long)]
    pub allow_repeats: bool,
    /// Restore conflicting keys too, which discards other clients' writes. Implies --allow-repeats
    #[arg(long)]
    pub force: bool,
    /// How long to wait for the archive to catch up with the cluster
    #[arg(long, value_name = "TIME", default_value = "45s")]
    pub wait: HumanDuration,
    /// Private key file for an encrypted archive, as written by age-keygen
    #[arg(long, value_name = "FILE", env = "PONTOON_IDENTITY_FILE")]
    pub identity_file: Option<PathBuf>,
    /// How to connect to the cluster.
    #[command(flatten)]
    pub client: ClientArgs,
    /// Which writes to undo.
    #[command(flatten)]
    pub filter: FilterArgs,
}

/// An entry or timeline number with an optional shard prefix, such as `5678` or `8192:5678`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InShard<T> {
    /// The shard, or `None` if the argument had no prefix.
    pub shard: Option<ShardId>,
    /// The log index or timeline number.
    pub number: T,
}

impl<T: FromStr> FromStr for InShard<T> {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<InShard<T>, &'static str> {
        let (shard, number) = text.split_once(':').map_or((None, text), |(shard, rest)| (Some(shard), rest));
        let number = number.parse().map_err(|_| "expected N or SHARD:N, as shown by `pontoon history`")?;
        Ok(InShard { shard: shard.map(str::parse).transpose()?, number })
    }
}

/// The command name under which `history` lists ACL changes.
pub(crate) const USERS_COMMAND: &str = "acl";
/// The command name under which `history` lists evictions.
pub(crate) const EVICTION_COMMAND: &str = "evict";
/// The command name that selects the writes of `pontoon undo`.
pub(crate) const UNDO_COMMAND: &str = "undo";

fn database(text: &str) -> Result<Database, &'static str> {
    text.trim().parse().ok().and_then(Database::new).ok_or("use a database number from 0 to 15")
}

fn command(text: &str) -> Result<String, &'static str> {
    let name = text.trim().to_ascii_lowercase();
    let is_known = [USERS_COMMAND, EVICTION_COMMAND, UNDO_COMMAND].contains(&&*name)
        || registry::find(name.as_bytes()).is_some();
    is_known.then_some(name).ok_or("unknown command: use a command name such as flushall or xgroup")
}

/// Parses an argument as a [`Location`].
pub fn location() -> impl TypedValueParser<Value = Location> {
    OsStringValueParser::new().try_map(Location::parse)
}

/// This machine's Unix time in milliseconds.
pub fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}
