//! Options of the commands that change a running cluster, or wait for it.

use clap::Args;
use pontoon_cli_support::args::{CallArgs, ShardArg};

#[derive(Debug, Args)]
#[command(after_help = "\
A spare server takes its place, if there is one. If the leader is removed, it hands leadership over first. The command \
waits until the change is complete. Ctrl-C ends only the wait.

Examples:
  pontoon remove-server 3
  pontoon remove-server 3 --servers 10.0.0.1:7001,10.0.0.2:7001 --yes")]
pub struct RemoveServerArgs {
    /// The server's id: see `pontoon status`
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
The command first waits until the cluster is healthy, like `pontoon wait`. Then it stops the server, as \
SIGTERM does: the server hands over its leadership, replies to the requests in flight, and exits. If a service manager \
runs the server, it may start it again.

Examples:
  pontoon drain 3
  pontoon drain --all --timeout 10m    # restarts the servers of the Debian package")]
pub struct DrainArgs {
    /// The server's id: see `pontoon status`
    #[arg(value_name = "ID", required_unless_present = "all")]
    pub id: Option<u64>,
    /// Stop all servers one by one, and wait until each has started again. --timeout applies to
    /// each server
    #[arg(long, conflicts_with = "id")]
    pub all: bool,
    /// Don't ask for confirmation. Without --all, don't check the other servers either. Requests
    /// may then fail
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

All servers follow the new value from the same moment on, also after restarts. `pontoon serve --help` describes each \
setting.")]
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
    /// The next leader's id. Without an id, the first of --servers that answers takes over. If that
    /// server leads already, it chooses another one
    #[arg(value_name = "ID")]
    pub id: Option<u64>,
    #[command(flatten)]
    pub only: ShardArg,
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
First start the new version on all servers, one by one. Until this command, each server can return \
to the earlier version. Afterwards, none can. `pontoon status` says when it's due.")]
pub struct UpgradeArgs {
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Waits until the verdict of `pontoon status` is healthy, and each server has answered and caught up. \
Use it in scripts, for example between the restarts of two servers.

Exit codes: 0 the cluster is healthy; 1 otherwise, at the latest after --timeout.")]
pub struct WaitArgs {
    #[command(flatten)]
    pub only: ShardArg,
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Changes of users, functions and settings reach all shards without this command. If a connection breaks, a shard may execute the command twice. \
Options must come before the command.

Examples:
  pontoon each SCRIPT LOAD - <script.lua
  pontoon each DBSIZE

Exit codes: 0 all shards have executed it; 1 otherwise. The error names the others: run it again.")]
pub struct EachArgs {
    /// The command and its arguments. `-` as the last one reads it from stdin
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
    #[command(flatten)]
    pub only: ShardArg,
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
After a restore, name one running server of each shard in --servers. After the recovery of one shard, name its new \
server, and any server of another shard. The shards must have the same cluster id, and each slot once.

Example:
  pontoon meet --servers 10.0.0.1:7001,10.0.0.4:7001")]
pub struct MeetArgs {
    #[command(flatten)]
    pub call: CallArgs,
}
