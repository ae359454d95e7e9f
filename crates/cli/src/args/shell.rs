//! The options of `pontoon cli`.

use std::{ffi::OsString, num::NonZero, path::PathBuf};

use clap::{ArgAction, Args};
use pontoon_cli_support::{args::ClientArgs, terminal::units::HumanDuration};

#[derive(Debug, Args)]
#[command(
    disable_help_flag = true,
    after_help = "\
Without a command, this reads one command per line from stdin, or opens a prompt if stdin is a \
terminal. Quoting and output follow redis-cli. Options must come before the command.

Commands go through a built-in proxy, so they survive a failover, and writes are applied exactly \
once. If there is no quorum, or your user lacks +session or +pontoon|members, you get a warning \
and a direct connection, which never resends a command.

Examples:
  pontoon cli
  pontoon cli -n 1 lrange jobs 0 9
  pontoon cli <commands.txt
  pontoon cli --pipe <data.resp
  pontoon cli --scan --pattern 'user:*'
  pontoon cli -x script load <script.lua
  pontoon cli --direct --servers 127.0.0.1:7002 info raft

Exit codes: 0 success; 1 an error reply, even inside EXEC, or another failure; 3 a command's \
outcome is unknown; 130 interrupted."
)]
pub struct ShellArgs {
    /// The command and its arguments
    #[arg(value_name = "COMMAND", trailing_var_arg = true)]
    pub command: Vec<OsString>,
    /// Database to select
    #[arg(short = 'n', long, value_name = "N", default_value_t = 0)]
    pub database: u8,
    /// Read the command's last argument from stdin
    #[arg(short = 'x', long, requires = "command")]
    pub last_from_stdin: bool,
    /// Load commands from stdin in a pipeline, either in the Redis protocol or one per line. Only
    /// errors and a summary are printed
    #[arg(long, conflicts_with_all = ["command", "scan"])]
    pub pipe: bool,
    /// List the database's keys, using SCAN
    #[arg(long, conflicts_with = "command")]
    pub scan: bool,
    /// With --scan, list only the keys that match a pattern such as 'user:*'
    #[arg(long, value_name = "PATTERN", requires = "scan")]
    pub pattern: Option<OsString>,
    /// With --scan, the number of keys to examine per request [default: 1000]
    #[arg(long, value_name = "N", requires = "scan")]
    pub count: Option<NonZero<u32>>,
    /// Print bare values, even on a terminal
    #[arg(long, overrides_with = "no_raw")]
    pub raw: bool,
    /// Format replies as on a terminal, even in a pipe
    #[arg(long)]
    pub no_raw: bool,
    /// Connect to the first server that responds, without failover. Use this for commands that
    /// concern one server, such as INFO, MONITOR and SHUTDOWN
    #[arg(long)]
    pub direct: bool,
    /// File for the prompt's history, or /dev/null to keep none [default: ~/.pontoon_history]
    #[arg(long, value_name = "FILE", env = "PONTOON_HISTORY_FILE")]
    pub history_file: Option<PathBuf>,
    /// How long to wait for a quorum. Blocking commands wait for their own timeout
    #[arg(long, value_name = "TIME", default_value = "10s")]
    pub timeout: HumanDuration,
    #[command(flatten)]
    pub client: ClientArgs,
    /// Print help
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
    /// The connection flags of `redis-cli`, which are refused. If `-h` printed the help, a load
    /// that was written for `redis-cli` would succeed without running anything.
    #[arg(short = 'h', short_aliases = ['p', 'a', 'u'], hide = true, num_args = 0..=1)]
    #[arg(default_missing_value = "")]
    pub redis_cli_flags: Vec<OsString>,
}
