//! Arguments of `pontoon doctor` and `pontoon slow`.

use clap::Args;
use pontoon_cli_support::args::CallArgs;

#[derive(Debug, Args)]
#[command(after_help = "\
Asks all servers, and looks at the last 15 minutes for servers that are silent, cut off or behind, \
slow or broken disks and links, write stalls, too little \
CPU time or memory, crashes, elections, wrong clocks, corrupt keys, disks that fill up, \
expiring certificates and old backups. So it can find a problem in a cluster that `pontoon status` \
calls healthy.

Exit codes: 0 no current problem; 1 a current problem, or no reply.")]
pub struct DoctorArgs {
    #[command(flatten)]
    pub call: CallArgs,
    /// Print a JSON object instead of sentences
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Shows the newest 50 requests of all servers that took longer than slowlog-log-slower-than (10 ms), \
the newest last. Only a user who may read all keys and run SLOWLOG GET sees their arguments.")]
pub struct SlowArgs {
    #[command(flatten)]
    pub call: CallArgs,
    /// Show the slowest 50 requests of the last 15 minutes instead, the slowest last
    #[arg(long)]
    pub slowest: bool,
    /// Print a JSON object with all stages instead of lines
    #[arg(long)]
    pub json: bool,
}
