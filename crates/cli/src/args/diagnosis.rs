//! Arguments of `pontoon doctor` and `pontoon slow`.

use clap::Args;
use pontoon_cli_support::args::CallArgs;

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
