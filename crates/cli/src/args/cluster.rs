//! Options of the commands that change a running cluster, or wait for it.

use clap::Args;
use pontoon_cli_support::args::{CallArgs, ShardArg};

#[derive(Debug, Args)]
#[command(after_help = "\
If the cluster has a spare server, the spare takes the removed server's place. A leader transfers \
leadership before it leaves. The command waits for the removal to finish; Ctrl-C stops waiting but \
doesn't cancel the removal.

Examples:
  pontoon remove-server 3
  pontoon remove-server 3 --servers 10.0.0.1:7001,10.0.0.2:7001 --yes")]
pub struct RemoveServerArgs {
    /// Server id, as shown by `pontoon status`
    #[arg(value_name = "ID")]
    pub id: u64,
    /// Don't ask for confirmation, even if the remaining servers can't survive a failure
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub only: ShardArg,
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Waits like `pontoon wait --safe-to-stop`, and then stops the server as SIGTERM would: \
the server transfers leadership, finishes in-flight requests and exits. A service manager may then \
restart it.

Examples:
  pontoon drain 3
  pontoon drain --all --timeout 10m    # rolling restart with the Debian package")]
pub struct DrainArgs {
    /// Server id, as shown by `pontoon status`
    #[arg(value_name = "ID", required_unless_present = "all")]
    pub id: Option<u64>,
    /// Stop all servers one at a time, waiting for each to restart. --timeout applies per server
    #[arg(long, conflicts_with = "id")]
    pub all: bool,
    /// Don't ask for confirmation. Without --all, this also skips the health check, so requests may
    /// fail
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub only: ShardArg,
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  pontoon config
  pontoon config value-bytes-max 64MiB
  pontoon config db1-eviction allkeys
  pontoon config db1-bytes-max 1GiB

A new value takes effect on all servers at once and survives restarts. `pontoon serve --help` \
describes the settings. The list omits per-database settings that have their default value.")]
pub struct ConfigArgs {
    /// The setting's name
    #[arg(value_name = "NAME")]
    pub name: Option<String>,
    /// The new value
    #[arg(value_name = "VALUE")]
    pub value: Option<String>,
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
pub struct TransferLeaderArgs {
    /// Id of the new leader. If omitted, the first reachable server in --servers takes over, or
    /// picks another server if it's already the leader
    #[arg(value_name = "ID")]
    pub id: Option<u64>,
    #[command(flatten)]
    pub only: ShardArg,
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Run this after you have restarted every server and archiver with the new version. `pontoon status` \
tells you when the cluster is ready. You can downgrade servers until you run this command, but not \
afterward.")]
pub struct UpgradeArgs {
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Waits until `pontoon status` reports a healthy cluster and every server has responded and caught up. \
Use it in scripts, for example between the steps of a rolling restart.

Exit codes: 0 the cluster is healthy; 1 it didn't become healthy within --timeout, or another error \
occurred.")]
pub struct WaitArgs {
    /// Also accept `diverged` and `recovering`, which allow restarts
    #[arg(long)]
    pub safe_to_stop: bool,
    #[command(flatten)]
    pub only: ShardArg,
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
You don't need this command to change users, functions or settings, which reach all shards \
automatically. If a connection breaks, a shard may execute the command twice. Options must come \
before the command.

Examples:
  pontoon each SCRIPT LOAD - <script.lua
  pontoon each DBSIZE

Exit codes: 0 every shard executed the command; 1 otherwise. The error lists the shards that failed, \
so you can retry.")]
pub struct EachArgs {
    /// The command and its arguments. If the last argument is `-`, it's read from stdin
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
    #[command(flatten)]
    pub only: ShardArg,
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
After a restore, list one running server from each shard in --servers. After recovering a single \
shard, list its new server and any server from another shard. The shards must share a cluster id and \
cover every slot exactly once.

Example:
  pontoon meet --servers 10.0.0.1:7001,10.0.0.4:7001")]
pub struct MeetArgs {
    #[command(flatten)]
    pub call: CallArgs,
}
