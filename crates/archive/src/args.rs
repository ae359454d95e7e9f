//! The options of the commands that write and read archives.

use std::{
    path::PathBuf,
    str::FromStr,
    time::{SystemTime, UNIX_EPOCH},
};

use clap::{
    Args,
    builder::{OsStringValueParser, TypedValueParser},
};
use pontoon_cli_support::{args::ClientArgs, terminal::units::HumanDuration};
use pontoon_kv::{ClusterId, registry};
use pontoon_resp::cluster::ShardId;

use crate::{encryption::PublicKey, store::Location};

/// Options of the archiver.
#[derive(Debug, Args)]
pub struct ArchiverArgs {
    /// s3://BUCKET/NAME, or a directory
    #[arg(value_name = "URL", env = "PONTOON_ARCHIVE", value_parser = location())]
    pub location: Location,
    /// How far back you can restore. Older objects are deleted [default: delete nothing]
    #[arg(long, value_name = "TIME", env = "PONTOON_ARCHIVE_RETENTION")]
    pub retention: Option<HumanDuration>,
    /// Maximum time between two base backups. A restore replays the log since the last one
    #[arg(long, value_name = "TIME", env = "PONTOON_ARCHIVE_BASE_INTERVAL", default_value = "1d")]
    pub base_interval: HumanDuration,
    /// Time between two uploads of the log. About that much is lost with all servers
    #[arg(long, value_name = "TIME", env = "PONTOON_ARCHIVE_UPLOAD_INTERVAL", default_value = "1s")]
    pub upload_interval: HumanDuration,
    /// Store a base backup of each shard now, and exit. Another archiver may be running
    #[arg(long)]
    pub new_base: bool,
    /// Encrypt the archive to these public keys of age. Each private key can read it alone
    #[arg(long, value_name = "KEY,...", env = "PONTOON_ARCHIVE_ENCRYPT_TO", value_delimiter = ',')]
    pub encrypt_to: Vec<PublicKey>,
    /// Continue an encrypted archive without keys, or a post-quantum one with classic keys
    #[arg(long, env = "PONTOON_ARCHIVE_ACCEPT_WEAKER_ENCRYPTION")]
    pub accept_weaker_encryption: bool,
    /// Directory for a base backup, and for the log while the archive can't be reached
    #[arg(long, value_name = "DIR", env = "TMPDIR", default_value = "/var/tmp")]
    pub spool: PathBuf,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Options of all commands that read an archive.
#[derive(Debug, Args)]
#[command(next_help_heading = "Options for an archive")]
pub struct ReadArgs {
    /// The cluster, if the URL has the archives of several
    #[arg(long, value_name = "ID")]
    pub cluster_id: Option<ClusterId>,
    /// Use only this timeline, which `pontoon history` lists. With several shards: SHARD:N,...
    #[arg(long, value_name = "N", value_delimiter = ',')]
    pub timeline: Vec<InShard<u32>>,
    /// File with the private key of an encrypted archive, from age-keygen
    #[arg(long, value_name = "FILE", env = "PONTOON_IDENTITY_FILE")]
    pub identity_file: Option<PathBuf>,
}

/// The moment to restore.
#[derive(Debug, Args)]
#[command(next_help_heading = "Options for an archive")]
pub struct TargetArgs {
    /// Restore the writes up to this time: 2026-12-24T03:06:09Z, or 10m for ten minutes ago
    #[arg(long, value_name = "TIME", value_parser = unix_ms)]
    pub until: Option<u64>,
    /// Restore the writes before this log entry, which `pontoon history` finds. With shards:
    /// SHARD:N,... The others are restored up to --until, or up to the time of the first entry
    #[arg(long, value_name = "N", value_delimiter = ',')]
    pub before_entry: Vec<InShard<u64>>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Without options, lists the moments that can be restored. With options, lists the writes that match \
all of them: time, log entry, database, command and keys. That includes the commands of transactions. \
Without --key, a listed request may have failed, or be the copy of an earlier one.

The log has scripts, but not the commands that they call. --key finds their effects, too: it replays \
the log in TMPDIR, which needs room for the data. Add --since to make that quicker.

Examples:
  pontoon history s3://backups/orders
  pontoon history s3://backups/orders --command flushall,flushdb,swapdb --since 1h
  pontoon history s3://backups/orders --key 'user:42:*' --since 2026-12-24T03:00:00Z
  pontoon history s3://backups/orders --entry 81234")]
pub struct HistoryArgs {
    /// s3://BUCKET/NAME, or a directory
    #[arg(value_name = "URL", value_parser = location())]
    pub location: Location,
    /// Only these commands
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = command)]
    pub command: Vec<String>,
    /// Only writes that have changed a key with this pattern, as in KEYS
    #[arg(long, value_name = "PATTERN")]
    pub key: Option<String>,
    /// Only from this time on: 2026-12-24T03:06:09Z, or 10m for ten minutes ago
    #[arg(long, value_name = "TIME", value_parser = unix_ms)]
    pub since: Option<u64>,
    /// Only up to this time
    #[arg(long, value_name = "TIME", value_parser = unix_ms)]
    pub until: Option<u64>,
    /// Only the writes of this log entry
    #[arg(long, value_name = "N")]
    pub entry: Option<InShard<u64>>,
    #[command(flatten)]
    pub read: ReadArgs,
}

/// A log entry or a timeline: `5678`, or `8192:5678` in a cluster with several shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InShard<T> {
    pub shard: Option<ShardId>,
    pub number: T,
}

impl<T: FromStr> FromStr for InShard<T> {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<InShard<T>, &'static str> {
        let (shard, number) = text.split_once(':').map_or((None, text), |(shard, rest)| (Some(shard), rest));
        let number = number.parse().map_err(|_| "name it as `pontoon history` does")?;
        Ok(InShard { shard: shard.map(str::parse).transpose()?, number })
    }
}

/// The name under which `history` lists changes of users.
pub(crate) const USERS_COMMAND: &str = "acl";

fn command(text: &str) -> Result<String, &'static str> {
    let name = text.to_ascii_lowercase();
    let is_known = name == USERS_COMMAND || registry::find(name.as_bytes()).is_some();
    is_known.then_some(name).ok_or("the log has no such command: name one such as flushall or xgroup")
}

/// Parses an argument as a [`Location`].
pub fn location() -> impl TypedValueParser<Value = Location> {
    OsStringValueParser::new().try_map(Location::parse)
}

/// This machine's Unix time in milliseconds.
pub fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

fn unix_ms(text: &str) -> Result<u64, &'static str> {
    let ago = || SystemTime::now().checked_sub(text.parse::<HumanDuration>().ok()?.0);
    // A time without its zone could be meant as local time.
    let time = text.ends_with('Z').then(|| humantime::parse_rfc3339_weak(text).ok()).flatten().or_else(ago);
    let time = time.ok_or("use a time in UTC such as 2026-12-24T03:06:09Z, or an age such as 10m")?;
    Ok(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_in_utc_or_an_age() {
        assert_eq!(unix_ms("2026-12-24T03:06:09Z"), Ok(1_798_081_569_000));
        assert_eq!(unix_ms("2026-12-24 03:06:09.123Z"), Ok(1_798_081_569_123));
        assert!(unix_ms("2026-12-24T03:06:09").is_err() && unix_ms("2026-12-24T03:06:09+02:00").is_err());
        let before = now_ms();
        let ago = unix_ms("10m").unwrap();
        assert!((before..=now_ms()).contains(&(ago + 600_000)));
    }
}
