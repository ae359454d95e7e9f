//! Arguments of `pontoon split`.

use clap::Args;
use pontoon_cli_support::{args::ClientArgs, terminal::units::HumanDuration};
use pontoon_resp::cluster::{ShardId, Slot};

#[derive(Debug, Args)]
#[command(after_help = "\
The shard keeps its lower slots. New servers get the upper ones, and become a shard of their own. First \
run `pontoon config cluster-mode strict`, and start as many new servers as the shard has voters, with \
`pontoon serve --join ADDRESS --for-split`. Shards never merge again.

The command waits until the new shard serves clients. Ctrl-C ends only the wait. If the slot of --at \
begins a shard already, the command succeeds.

Examples:
  pontoon split 0
  pontoon split --at 12288
  pontoon split 0 --cancel")]
pub struct SplitArgs {
    /// The shard's first slot: see `pontoon status`. A cluster that has never split is shard 0.
    /// [default: the shard with the slot of --at]
    #[arg(value_name = "SHARD", required_unless_present = "at")]
    pub shard: Option<ShardId>,
    /// The first slot of the new shard. [default: the middle of the shard's slots]
    #[arg(long, value_name = "SLOT")]
    pub at: Option<Slot>,
    /// End the split that is in progress. Its new servers wait for the next one
    #[arg(long, conflicts_with = "at")]
    pub cancel: bool,
    #[command(flatten)]
    pub client: ClientArgs,
    /// Time limit of the wait
    #[arg(long, value_name = "TIME", default_value = "24h")]
    pub timeout: HumanDuration,
}
