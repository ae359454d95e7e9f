//! The command line.

mod archive;
pub mod bench;
mod cluster;
mod containers;
mod diagnosis;
mod directories;
pub mod help;
mod proxy;
mod split;

use std::{ffi::OsString, path::PathBuf, process::ExitCode};

use clap::{
    Args, CommandFactory, FromArgMatches, Parser, Subcommand,
    error::{ContextKind, ErrorKind},
};
use pontoon_archive::args::HistoryArgs;
use pontoon_cli_support::{
    args::{CallArgs, ClientArgs},
    login::PasswordArgs,
    terminal::failure::Failure,
};
use pontoon_migrate::args::{CompareArgs, CopyArgs, ExportArgs, ImportArgs};
use pontoon_resp::cluster::Pins;

pub use self::archive::ArchiveArgs;
use self::bench::BenchArgs;
pub use self::cluster::{
    ConfigArgs, DrainArgs, EachArgs, MeetArgs, RemoveServerArgs, TransferLeaderArgs, UpgradeArgs, WaitArgs,
};
pub use self::containers::{ReadyArgs, SecretArgs};
pub use self::diagnosis::{DoctorArgs, SlowArgs};
pub use self::directories::{BackupArgs, InspectArgs, RecoverArgs, RestoreArgs, VerifyArgs};
pub use self::proxy::ProxyArgs;
pub use self::split::{PinArgs, SplitArgs, UnpinArgs};
use crate::config::{self, RawSettings};

/// A replicated key-value store that speaks the Redis protocol and never loses an acknowledged
/// write.
#[derive(Debug, Parser)]
#[command(name = "pontoon", version, max_term_width = 100, after_help = START_HERE)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

const START_HERE: &str = "\
Start here:
  pontoon up                             start three servers and a proxy on this machine
  redis-cli -p 7000 set greeting hello   write through the proxy
  pontoon get greeting                   read the value from the cluster
  pontoon status                         see which server leads
  pontoon help status                    read more about a command

Exit codes:
  0    success
  1    wrong usage, or nothing was changed; the reason is on stderr
  2    `get`: no such key
  3    the outcome of a write is unknown
  75   `serve`: the problem may pass, for example a port in use or a full disk; try again
  130  interrupted twice";

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start a cluster on this machine
    Up(UpArgs),
    /// Begin a new cluster with one server. Others join it
    Init(InitArgs),
    /// Start one server
    Serve(Box<ServeArgs>),
    /// Let any Redis client survive a failed server, and write exactly once
    Proxy(ProxyArgs),
    /// Set a key
    Put(WriteArgs),
    /// Append to a key's value, and print the new length in bytes
    Append(WriteArgs),
    /// Print a key's value
    Get(GetArgs),
    /// Delete keys in one atomic step, and print how many existed
    Del(DelArgs),
    /// Show whether the cluster is healthy now, and each server's role and progress
    Status(StatusArgs),
    /// Explain the problems of the last 15 minutes, each with a command that helps
    Doctor(DoctorArgs),
    /// Show the latest slow requests, and where each has spent its time
    Slow(SlowArgs),
    /// Remove a server from the cluster
    RemoveServer(RemoveServerArgs),
    /// Stop a server without an interruption for clients
    Drain(DrainArgs),
    /// Hand leadership over to another server
    TransferLeader(TransferLeaderArgs),
    /// Give a part of the keys to new servers, which become a shard of their own
    Split(SplitArgs),
    /// Keep all keys of a database in one shard, or print the pinned databases
    Pin(PinArgs),
    /// Let splits spread a pinned database again
    Unpin(UnpinArgs),
    /// Print or change the settings of the whole cluster
    Config(ConfigArgs),
    /// Send a Redis command to each shard
    Each(EachArgs),
    /// Enable the features of a new version, once all servers run it
    Upgrade(UpgradeArgs),
    /// Set the cluster's time back to that of the servers' clocks, if it's ahead
    ResetClock(CallArgs),
    /// Wait until the whole cluster is healthy: for scripts
    Wait(WaitArgs),
    /// Check that one server or proxy can serve clients: for readiness probes
    Ready(ReadyArgs),
    /// Write random secrets to files that don't exist yet
    #[command(hide = true)]
    Secret(SecretArgs),
    /// Measure throughput and latency under load
    Bench(Box<BenchArgs>),
    /// Write all data of a running cluster to a file
    Backup(BackupArgs),
    /// Copy each write to S3 or a directory, for point-in-time recovery
    Archive(Box<ArchiveArgs>),
    /// List the moments of an archive, or find a request in it
    History(HistoryArgs),
    /// Check a backup, an archive, or the data directory of a stopped server
    Verify(VerifyArgs),
    /// Begin a new cluster from a backup, or from any point in time in an archive
    Restore(RestoreArgs),
    /// Tell restored or recovered shards each other's addresses
    Meet(MeetArgs),
    /// Move the data of Redis or Valkey into an empty cluster
    Import(Box<ImportArgs>),
    /// Copy some keys of another server, such as a restored one, into the cluster
    Copy(CopyArgs),
    /// Find the keys in which a Redis server and the cluster differ
    Compare(CompareArgs),
    /// Write all data to a file that Redis or Valkey loads
    Export(ExportArgs),
    /// Begin a new cluster from one server's data, after a majority is permanently lost
    Recover(RecoverArgs),
    /// Show the cluster, the last log entry and the members that a stopped server knows
    Inspect(InspectArgs),
    /// Print a script that completes commands and flags in your shell
    Completions(CompletionsArgs),
    /// Write manual pages to a directory
    #[command(hide = true)]
    Man(ManArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each server runs in its own process. A server that dies is restarted after a second, or after up to \
a minute if it fails repeatedly. Ctrl-C stops all servers. To continue with the same data, use the \
same --dir.

Examples:
  pontoon up
  pontoon up --size 5 --dir /tmp/five --port 7101
  pontoon up --shards 4 --pin 1:0,2:8192
  pontoon up -- --snapshot-log-bytes 1MiB --log-level debug")]
pub struct UpArgs {
    /// Number of servers. To add servers to the cluster in an existing --dir, use a higher number
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub size: u16,
    /// Number of shards, each with --size servers. Several need `cluster-mode strict`, so this sets
    /// it. To split the cluster in an existing --dir, use a higher number
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub shards: u16,
    /// Databases to keep in one shard each, as with `pontoon pin`
    #[arg(long, value_name = "DATABASE:SLOT,...")]
    pub pin: Option<Pins>,
    /// Allow the first split of the cluster in an existing --dir: see `pontoon split --help`
    #[arg(long)]
    pub accept_reordering: bool,
    /// Directory for data and logs, created if missing
    #[arg(long, value_name = "DIR", default_value = "pontoon-data")]
    pub dir: PathBuf,
    /// Client port of the first server. The other servers get the next ports
    #[arg(long, value_name = "PORT", default_value_t = 7001, value_parser = clap::value_parser!(u16).range(1..))]
    pub port: u16,
    /// Peer port of the first server. The other servers get the next ports [default: --port + 1000]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub peer_port: Option<u16>,
    /// Port of the proxy, for applications [default: --port - 1, or any free port]
    #[arg(long, value_name = "PORT")]
    pub proxy_port: Option<u16>,
    /// For an application's tests: use free ports, little memory and a temporary directory. Stop at
    /// the end of stdin, and delete the data
    #[arg(long, conflicts_with_all = ["dir", "port", "peer_port"])]
    pub temporary: bool,
    /// Once the cluster serves, print its addresses and process ids as one line of JSON. All other
    /// messages go to stderr
    #[arg(long)]
    pub json: bool,
    /// Don't restart servers that die
    #[arg(long)]
    pub no_restart: bool,
    #[command(flatten)]
    pub password: PasswordArgs,
    /// Options of `pontoon serve` for all servers
    #[arg(last = true, value_name = "SERVE OPTIONS")]
    pub serve_options: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each setting can also be an environment variable, or a line in a TOML file (--config) with the name \
of the flag. Flags override environment variables, and those override the file.

Sizes are in bytes or have a unit: KiB, MiB, GiB, or kB, MB, GB for powers of 1000. Times have a \
unit: ms, s, m, h.

Examples:
  pontoon serve --data /var/lib/pontoon

  pontoon serve --data DIR --listen 127.0.0.1:7002 --peer-listen 127.0.0.1:8002 --join 127.0.0.1:8001

  pontoon serve --config pontoon.toml

pontoon.toml:
  data = \"/var/lib/pontoon\"
  listen = \"10.0.0.1:7001\"
  password-file = \"/etc/pontoon/password\"
  peer-listen = \"10.0.0.1:8001\"
  secret-file = \"/etc/pontoon/secret\"
  join = [\"10.0.0.2:8001\", \"10.0.0.3:8001\"]

On SIGTERM or SIGINT, the server hands over its leadership, replies to the requests in flight, and \
exits. On a second signal, it exits immediately.")]
pub struct ServeArgs {
    /// TOML file with settings
    #[arg(long, value_name = "FILE", env = "PONTOON_CONFIG")]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub settings: RawSettings,
    /// Stop at the end of stdin, so that the server doesn't outlive its parent process
    #[arg(long, hide = true)]
    pub stop_on_stdin_eof: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Creates the data directory of the first server, which you then start with `pontoon serve`. On a server \
that only its own machine can reach, `pontoon serve` does both.

Examples:
  pontoon init --data /var/lib/pontoon --cluster-name orders
  pontoon serve --config pontoon.toml")]
pub struct InitArgs {
    /// Data directory of the first server: a new or empty one
    #[arg(long, value_name = "DIR", env = "PONTOON_DATA")]
    pub data: PathBuf,
    /// Name of the cluster
    #[arg(long, value_name = "NAME", default_value = "pontoon", value_parser = config::cluster_name)]
    pub cluster_name: String,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  pontoon put greeting hello
  pontoon append log \"one more line\"
  pontoon put picture - <picture.png
  pontoon put -- --key --value

The write takes effect exactly once, even if it has to be sent several times.

Exit codes: 0 done; 1 not done; 3 unknown (the write may have been executed, or may still be).")]
pub struct WriteArgs {
    /// The key
    #[arg(value_name = "KEY")]
    pub key: OsString,
    /// The value. `-` reads it from stdin
    #[arg(value_name = "VALUE", allow_negative_numbers = true)]
    pub value: OsString,
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  pontoon get greeting
  pontoon get picture --raw >picture.png

Exit codes: 0 printed; 1 no reply; 2 no such key.")]
pub struct GetArgs {
    /// The key
    #[arg(value_name = "KEY")]
    pub key: OsString,
    /// Print no line break after the value
    #[arg(long, alias = "no-newline")]
    pub raw: bool,
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Exit codes: 0 done; 1 not done; 3 unknown (the keys may have been deleted, or may still be).")]
pub struct DelArgs {
    /// The keys
    #[arg(value_name = "KEY", required = true)]
    pub keys: Vec<OsString>,
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Columns:
  ID         the server's id
  LEADER     the id of the leader, as far as this server knows
  COMMIT     the last log entry that is on a majority of servers
  APPLIED    the last log entry that this server has executed
  LAST       the last entry in this server's log
  TRIMMED    the last entry that this server has deleted from its log
  SESSIONS   open client sessions
  WAITING    requests without a reply
  VERSION    the server's version of Pontoon

Below the table are the round-trip times between the servers, the proxies, the current problems, and the leader's verdict.

`pontoon doctor` explains problems, including past ones. `pontoon wait` waits for a healthy verdict.

Exit codes: 0 the verdict is healthy; 1 otherwise. With several shards, each must be healthy.")]
pub struct StatusArgs {
    #[command(flatten)]
    pub client: ClientArgs,
    /// Print a JSON object for each shard instead of tables
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The Debian package installs the scripts for bash, fish and zsh.

Example:
  pontoon completions bash >~/.local/share/bash-completion/completions/pontoon")]
pub struct CompletionsArgs {
    /// Shell to generate the script for
    #[arg(value_name = "SHELL")]
    pub shell: clap_complete::Shell,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The Debian package installs these pages.

Example:
  pontoon man ~/.local/share/man/man1")]
pub struct ManArgs {
    /// The directory, created if missing
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
}

/// Parses the arguments of this process. `Err`: this function has printed an error or a help text,
/// and the process must exit with this code.
pub fn parse() -> Result<Cli, ExitCode> {
    let matches = help::with_headings(Cli::command()).try_get_matches();
    matches.and_then(|matches| Cli::from_arg_matches(&matches)).map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            // Fails only if stdout is closed.
            let _ = error.print();
            ExitCode::SUCCESS
        }
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            Failure::new("no command is given: start with `pontoon up`, or see `pontoon --help`").report()
        }
        _ if error.get(ContextKind::InvalidSubcommand).is_some_and(|name| name.to_string() == "set") => {
            let advice =
                "`pontoon put KEY VALUE` sets a key, and `pontoon config NAME VALUE` changes a setting";
            Failure::new(format_args!("there is no command `set`: {advice}")).report()
        }
        ErrorKind::UnknownArgument if confuses_keep_and_retention(&error) => Failure::new(
            "this command has no such flag: use `pontoon backup --keep N`, or `pontoon archive --retention TIME`",
        )
        .report(),
        _ => Failure::new(usage_error(&error)).report(),
    })
}

/// Whether the unknown flag is one of these two, and its command has no similar one.
fn confuses_keep_and_retention(error: &clap::Error) -> bool {
    let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    matches!(flag.as_deref(), Some("--keep" | "--retention"))
        && error.get(ContextKind::SuggestedArg).is_none()
}

/// Shortens clap's error to one line.
pub fn usage_error(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let message = text
        .split("\n\nUsage:")
        .next()
        .and_then(|text| text.split("\n\nFor more").next())
        .unwrap_or_default();
    let words: Vec<_> = message.trim_start_matches("error: ").split_whitespace().collect();
    let line = words.join(" ").replace(" tip: ", "; ");
    format!("{line}; see --help")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_usage_error_has_one_line() {
        for args in [
            vec!["pontoon", "serve", "--dta", "x"],
            vec!["pontoon", "put", "key"],
            vec!["pontoon", "up", "--size", "many"],
            vec!["pontoon", "get", "k", "--servers", "nowhere"],
        ] {
            let line = usage_error(&Cli::try_parse_from(&args).unwrap_err());
            let leftover = ["\n", "Usage", "tip"].iter().find(|part| line.contains(**part));
            assert_eq!(leftover, None, "{line}");
            assert!(line.len() > 30, "{line}");
        }
    }
}
