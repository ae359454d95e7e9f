//! Arguments of `pontoon doctor`, `slow` and `mismatch`.

use clap::Args;
use pontoon_cli_support::args::{CallArgs, ShardArg};

#[derive(Debug, Args)]
#[command(after_help = "\
Checks the last 15 minutes on all servers for unresponsive, isolated or lagging servers, slow or \
failed disks and links, write stalls, processor or memory shortages, crashes, elections, clock skew, \
corrupt keys, low disk space, expiring certificates and overdue backups. It can therefore find \
problems even when `pontoon status` reports a healthy cluster.

Exit codes: 0 no current problems; 1 there is a current problem, or no server responded.")]
pub struct DoctorArgs {
    #[command(flatten)]
    pub call: CallArgs,
    /// Print JSON instead of text
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Shows the 50 most recent requests, across all servers, that took longer than slowlog-log-slower-than \
(10 ms by default), newest last. Arguments are shown only if your user can read all keys and run \
SLOWLOG GET.")]
pub struct SlowArgs {
    #[command(flatten)]
    pub call: CallArgs,
    /// Show the 50 slowest requests of the last 15 minutes instead, slowest last
    #[arg(long)]
    pub slowest: bool,
    /// Print JSON, including the time spent in every stage
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Reads all data on every server as of one log entry, which needs admin rights. --timeout applies per \
request.

Exit codes: 0 all servers agree; 1 they differ, or one is still a suspect or couldn't be compared.")]
pub struct MismatchArgs {
    /// Show at most this many keys
    #[arg(long, value_name = "N", default_value_t = 100, conflicts_with_all = ["trust", "dismiss"])]
    pub limit: usize,
    /// Declare this server's data correct, so that it leads and supplies the snapshots
    #[arg(long, value_name = "ID", conflicts_with = "dismiss")]
    pub trust: Option<u64>,
    /// End the mismatch without changing any data
    #[arg(long)]
    pub dismiss: bool,
    #[command(flatten)]
    pub only: ShardArg,
    #[command(flatten)]
    pub call: CallArgs,
}
