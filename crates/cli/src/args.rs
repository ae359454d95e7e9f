//! The command-line definition. Its doc comments are the source of `--help`, the man pages and
//! `docs/cli.md`.

mod archive;
pub mod bench;
mod cert;
mod cluster;
mod containers;
mod diagnosis;
mod directories;
pub mod help;
mod log;
mod proxy;
mod shell;
mod split;
mod usage;

use std::{any::TypeId, ffi::OsString, path::PathBuf, process::ExitCode};

use clap::{
    Arg, ArgAction, Args, CommandFactory, FromArgMatches, Parser, Subcommand,
    builder::BoolishValueParser,
    error::{ContextKind, ErrorKind},
};
use pontoon_archive::args::{HistoryArgs, UndoArgs};
use pontoon_cli_support::{
    args::{CallArgs, ClientArgs},
    login::{self, PasswordArgs},
    path,
    terminal::failure::Failure,
};
use pontoon_migrate::args::{CompareArgs, CopyArgs, ExportArgs, ImportArgs};
use pontoon_resp::cluster::Pins;

pub use self::archive::ArchiveArgs;
use self::bench::BenchArgs;
pub use self::cert::{CertArgs, Subject};
pub use self::cluster::{
    ConfigArgs, DrainArgs, EachArgs, MeetArgs, RemoveServerArgs, TransferLeaderArgs, UpgradeArgs, WaitArgs,
};
pub use self::containers::{ReadyArgs, SecretArgs};
pub use self::diagnosis::{DoctorArgs, MismatchArgs, SlowArgs};
pub use self::directories::{BackupArgs, InspectArgs, RecoverArgs, RestoreArgs, VerifyArgs};
pub use self::proxy::ProxyArgs;
pub use self::shell::ShellArgs;
pub use self::split::{PinArgs, SplitArgs, UnpinArgs};
pub use self::usage::usage_error;
use crate::config::{self, RawSettings};

/// A replicated key-value store that speaks the Redis protocol and never loses an acknowledged
/// write.
#[derive(Debug, Parser)]
#[command(name = "pontoon", version, max_term_width = 100, after_help = START_HERE)]
#[command(mut_subcommands = |command: clap::Command| command.mut_args(adapt_variable))]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

const START_HERE: &str = "\
Start here:
  pontoon up                       start three servers and a proxy on this machine
  pontoon cli set greeting hello   run a Redis command (any Redis client works too, on port 7000)
  pontoon cli                      type commands at a prompt
  pontoon status                   see which server is the leader
  pontoon help status              read more about a command

Exit codes:
  0    success
  1    usage error, or the command failed; the reason is on stderr
  2    `get`: no such key; `undo`: some keys have conflicts
  3    the outcome of a write is unknown, or `compare` is inconclusive
  75   `serve`: temporary failure, such as a port in use or a full disk; try again
  130  interrupted twice, or once in `cli`";

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start a cluster on this machine
    Up(UpArgs),
    /// Bootstrap a new single-server cluster that other servers can join
    Init(InitArgs),
    /// Start one server
    Serve(Box<ServeArgs>),
    /// Give any Redis client automatic failover and exactly-once writes
    Proxy(ProxyArgs),
    /// Run Redis commands from the arguments, from stdin, or at a prompt
    Cli(ShellArgs),
    /// Set a key
    Put(WriteArgs),
    /// Append to a key's value and print the new length in bytes
    Append(WriteArgs),
    /// Print a key's value
    Get(GetArgs),
    /// Delete keys atomically and print how many existed
    Del(DelArgs),
    /// Show the cluster's health, and each server's role and progress
    Status(StatusArgs),
    /// Diagnose problems from the last 15 minutes and suggest fixes
    Doctor(DoctorArgs),
    /// Show recent slow requests and where they spent their time
    Slow(SlowArgs),
    /// List the keys that differ between servers, or end a mismatch
    Mismatch(MismatchArgs),
    /// Remove a server from the cluster
    RemoveServer(RemoveServerArgs),
    /// Stop a server gracefully, without interrupting clients
    Drain(DrainArgs),
    /// Transfer leadership to another server
    TransferLeader(TransferLeaderArgs),
    /// Split a shard by moving some of its slots to new servers
    Split(SplitArgs),
    /// Pin a database to one shard, or list the pinned databases
    Pin(PinArgs),
    /// Unpin a database, so that splits can spread it across shards
    Unpin(UnpinArgs),
    /// Show or change cluster-wide settings
    Config(ConfigArgs),
    /// Run a Redis command on every shard
    Each(EachArgs),
    /// Enable a new version's features once all servers are running it
    Upgrade(UpgradeArgs),
    /// Reset the cluster time if it has run ahead of the servers' clocks
    ResetClock(CallArgs),
    /// Wait until the whole cluster is healthy
    Wait(WaitArgs),
    /// Check whether one server or proxy can serve clients (readiness probe)
    Ready(ReadyArgs),
    /// Write random secrets to files that don't exist yet
    Secret(SecretArgs),
    /// Create a certificate authority, and issue or renew TLS certificates
    Cert(CertArgs),
    /// Measure throughput and latency under load
    Bench(Box<BenchArgs>),
    /// Back up a running cluster
    Backup(BackupArgs),
    /// Continuously archive writes to S3 or a directory
    Archive(Box<ArchiveArgs>),
    /// List an archive's restorable time ranges, or search it for a request
    History(Box<HistoryArgs>),
    /// Reverse selected writes in the running cluster, without touching anyone else's
    Undo(Box<UndoArgs>),
    /// Verify a backup, an archive, or a stopped server's data directory
    Verify(VerifyArgs),
    /// Create a new cluster from a backup, or from any point in time in an archive
    Restore(RestoreArgs),
    /// Reconnect shards to each other after a restore or recovery
    Meet(MeetArgs),
    /// Import data from Redis or Valkey into an empty cluster or database
    Import(Box<ImportArgs>),
    /// Copy selected keys into the cluster from another server, such as a restored one
    Copy(CopyArgs),
    /// List the keys that differ between a Redis server and the cluster
    Compare(CompareArgs),
    /// Export all data to an RDB file for Redis or Valkey
    Export(ExportArgs),
    /// Create a new cluster from one server's data after quorum is permanently lost
    Recover(RecoverArgs),
    /// Show a stopped server's cluster, last log entry and known members
    Inspect(InspectArgs),
    /// Print a shell completion script
    Completions(CompletionsArgs),
    /// Write man pages to a directory
    #[command(hide = true)]
    Man(ManArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each server runs in its own process. A server that dies is restarted after a second, backing off to \
a minute if it keeps failing. Ctrl-C stops all servers. To resume with the same data, use the same \
--dir.

Examples:
  pontoon up
  pontoon up --size 5 --dir /tmp/five --port 7101
  pontoon up --shards 4 --pin 1:0,2:8192
  pontoon up -- --snapshot-log-bytes 1MiB --log-level debug")]
pub struct UpArgs {
    /// Number of servers. Raise it to add servers to the cluster in an existing --dir
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub size: u16,
    /// Number of shards, each with --size servers. More than one shard also sets
    /// `cluster-mode strict`. Raise it to split the cluster in an existing --dir
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub shards: u16,
    /// Databases to pin to a single shard, as with `pontoon pin`
    #[arg(long, value_name = "DATABASE:SLOT,...", value_parser = pins)]
    pub pin: Option<Pins>,
    /// Allow the first split of the cluster in an existing --dir: see `pontoon split --help`
    #[arg(long)]
    pub accept_reordering: bool,
    /// Don't pin the empty databases at the first split: see `pontoon split --help`
    #[arg(long)]
    pub spread: bool,
    /// Directory for data and logs, created if missing
    #[arg(long, value_name = "DIR", default_value = "pontoon-data")]
    pub dir: PathBuf,
    /// Client port of the first server. The other servers use the following ports
    #[arg(long, value_name = "PORT", default_value_t = 7001, value_parser = clap::value_parser!(u16).range(1..))]
    pub port: u16,
    /// Peer port of the first server. The other servers use the following ports [default: --port
    /// plus 1000]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub peer_port: Option<u16>,
    /// Proxy port for applications [default: --port minus 1, or any free port]
    #[arg(long, value_name = "PORT")]
    pub proxy_port: Option<u16>,
    /// Run a throwaway cluster for tests, with free ports, little memory and a temporary directory.
    /// When stdin closes, stop the cluster and delete its data
    #[arg(long, conflicts_with_all = ["dir", "port", "peer_port"])]
    pub temporary: bool,
    /// Once the cluster is ready, print its addresses and process ids as one line of JSON. All
    /// other messages go to stderr
    #[arg(long)]
    pub json: bool,
    /// Don't restart servers that die
    #[arg(long)]
    pub no_restart: bool,
    #[command(flatten)]
    pub password: PasswordArgs,
    /// `pontoon serve` options to pass to every server
    #[arg(last = true, value_name = "SERVE OPTIONS")]
    pub serve_options: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
You can also give each setting as an environment variable, or in a TOML file (--config) with the \
flag's name as the key. Flags override environment variables, which override the file.

Sizes are in bytes unless you add a unit: KiB, MiB or GiB. As in Redis, kb, mb and gb mean the \
same, while k, m and g are powers of 1000. Durations always need a unit: ms, s, m, h or d.

Examples:
  pontoon serve --data /var/lib/pontoon

  pontoon serve --data DIR --listen 127.0.0.1:7002 --peer-listen 127.0.0.1:8002 \\
    --join 127.0.0.1:8001

  pontoon serve --config pontoon.toml

pontoon.toml:
  data = \"/var/lib/pontoon\"
  listen = \"10.0.0.1:7001\"
  password-file = \"/etc/pontoon/password\"
  peer-listen = \"10.0.0.1:8001\"
  secret-file = \"/etc/pontoon/secret\"
  join = [\"10.0.0.2:8001\", \"10.0.0.3:8001\"]

On SIGTERM or SIGINT, the server transfers leadership, finishes in-flight requests and exits. A \
second signal makes it exit immediately.")]
pub struct ServeArgs {
    /// TOML configuration file
    #[arg(long, value_name = "FILE", env = "PONTOON_CONFIG")]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub settings: RawSettings,
    /// Stop when stdin closes, so that the server doesn't outlive its parent process
    #[arg(long, hide = true)]
    pub stop_on_stdin_eof: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Creates the first server's data directory. Then start the server with `pontoon serve`. You can skip \
`init` if the peer address is a loopback address, because `pontoon serve` then bootstraps the \
cluster itself.

Examples:
  pontoon init --data /var/lib/pontoon --cluster-name orders
  pontoon serve --config pontoon.toml")]
pub struct InitArgs {
    /// The first server's data directory, which must be new or empty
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

The write is applied exactly once, even if it has to be retried.

Exit codes: 0 success; 1 not executed; 3 unknown (the write may have been executed, or may still be).")]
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

Exit codes: 0 success; 1 no reply; 2 no such key.")]
pub struct GetArgs {
    /// The key
    #[arg(value_name = "KEY")]
    pub key: OsString,
    /// Don't print a newline after the value
    #[arg(long)]
    pub raw: bool,
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Exit codes: 0 success; 1 not executed; 3 unknown (the keys may have been deleted, or may still be).")]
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
  LEADER     the leader's id, as far as this server knows
  COMMIT     the last log entry stored on a majority of servers
  APPLIED    the last log entry that this server has applied
  LAST       the last entry in this server's log
  TRIMMED    the last entry that this server has deleted from its log
  SESSIONS   open client sessions
  WAITING    requests waiting for a reply
  VERSION    the server's Pontoon version

The table is followed by the round-trip times between servers, the connected proxies, the size of \
each database, any current problems, and the leader's verdict on the cluster's health.

Use `pontoon doctor` to see past problems as well, and `pontoon wait` to wait until the cluster is \
healthy.

Exit codes: 0 every shard is healthy; 1 otherwise.")]
pub struct StatusArgs {
    #[command(flatten)]
    pub client: ClientArgs,
    /// Print one JSON object per shard instead of tables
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

/// Keeps a variable's value out of the help, because it may be a URL with a password, and lets a
/// switch's variable be `1` or `yes` as well as `true`.
fn adapt_variable(arg: Arg) -> Arg {
    match (arg.get_env().is_some(), arg.get_action()) {
        (true, ArgAction::SetTrue) => arg.value_parser(BoolishValueParser::new()).hide_env_values(true),
        (true, _) => arg.hide_env_values(true),
        (false, _) => arg,
    }
}

fn pins(text: &str) -> Result<Pins, &'static str> {
    Vec::from_iter(text.split(',').map(str::trim)).join(",").parse()
}

/// Returns the text for `--version`. Only packaged builds know their commit, because asking Git in
/// a build script would recompile this crate after every commit.
fn version(commit: Option<&str>) -> &'static str {
    const VERSION: &str = env!("CARGO_PKG_VERSION");
    match commit {
        None | Some("") => VERSION,
        Some(commit) => format!("{VERSION} ({commit})").leak(),
    }
}

/// Parses the process's arguments.
///
/// # Errors
///
/// Returns the exit code to use after printing a usage error, the help or the version.
pub fn parse() -> Result<Cli, ExitCode> {
    login::check_environment().map_err(|error| Failure::new(error).report())?;
    // Usage errors are recognized by the command's name, even if the binary has another one.
    let command = with_local_paths(help::with_headings(Cli::command())).bin_name("pontoon");
    let matches = command.version(version(option_env!("PONTOON_COMMIT"))).try_get_matches();
    matches.and_then(|matches| Cli::from_arg_matches(&matches)).map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            // Fails only if stdout is closed.
            let _ = error.print();
            ExitCode::SUCCESS
        }
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            Failure::new("no command given: start with `pontoon up`, or see `pontoon --help`").report()
        }
        _ if error.get(ContextKind::InvalidSubcommand).is_some_and(|name| name.to_string() == "set") => {
            let advice =
                "`pontoon put KEY VALUE` sets a key, and `pontoon config NAME VALUE` changes a setting";
            Failure::new(format_args!("unknown command `set`: {advice}")).report()
        }
        ErrorKind::UnknownArgument if confuses_keep_and_retention(&error) => Failure::new(
            "this command has no such flag: use `pontoon backup --keep N`, or `pontoon archive --retention \
             TIME`",
        )
        .report(),
        _ => Failure::new(usage_error(&error)).report(),
    })
}

/// Makes every path argument refuse what doesn't look local. The exceptions are only read: options
/// such as `--tls-key-file`, and the sources of an import, which may be URLs.
fn with_local_paths(command: clap::Command) -> clap::Command {
    let checked = |argument: Arg| {
        let id = argument.get_id().as_str();
        let is_path = argument.get_value_parser().type_id() == TypeId::of::<PathBuf>();
        if is_path && !id.ends_with("_file") && id != "sources" {
            argument.value_parser(path::local())
        } else {
            argument
        }
    };
    command.mut_args(checked).mut_subcommands(with_local_paths)
}

/// Whether the unknown flag is `--keep` or `--retention`, and clap has no better suggestion.
fn confuses_keep_and_retention(error: &clap::Error) -> bool {
    let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    matches!(flag.as_deref(), Some("--keep" | "--retention"))
        && error.get(ContextKind::SuggestedArg).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_version_includes_the_commit_if_it_is_known() {
        let plain = env!("CARGO_PKG_VERSION");
        assert_eq!([None, Some(""), Some("abc")].map(version), [plain, plain, &format!("{plain} (abc)")]);
    }

    #[test]
    fn a_usage_error_fits_on_one_line() {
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
