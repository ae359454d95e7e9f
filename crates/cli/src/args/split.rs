//! Arguments of `pontoon split`, `pin` and `unpin`.

use clap::Args;
use pontoon_cli_support::{
    args::{CallArgs, ClientArgs},
    terminal::units::HumanDuration,
};
use pontoon_resp::cluster::{Pins, ShardId, Slot};

#[derive(Debug, Args)]
#[command(after_help = "\
The shard keeps its lower slots, and the upper slots move to new servers that form a new shard. \
Before you split, run `pontoon config cluster-mode strict`, and start one new server for each of the \
shard's voters with `pontoon serve --join ADDRESS --for-split`. Shards can't be merged again.

The first split pins each empty database other than 0, so that an application that arrives later \
still gets a database that behaves like a single Redis server. --check lists these pins.

The split starts once this command, all running proxies and the archiver have logged in to every new \
server. Keep the command running: the split continues after Ctrl-C, but those logins are no longer \
checked. If a shard already starts at the --at slot, the command succeeds without changing anything.

Examples:
  pontoon split --shard 0 --accept-reordering --check
  pontoon split --shard 0 --accept-reordering
  pontoon split --at 12288
  pontoon split --shard 0 --cancel")]
pub struct SplitArgs {
    /// Shard to split, identified by its first slot (see `pontoon status`). An unsharded cluster is
    /// shard 0 [default: the shard that owns the --at slot]
    #[arg(long, value_name = "SLOT", required_unless_present = "at")]
    pub shard: Option<ShardId>,
    /// First slot of the new shard [default: the middle of the shard's range]
    #[arg(long, value_name = "SLOT")]
    pub at: Option<Slot>,
    /// Cancel the split in progress. Its new servers remain available for the next split
    #[arg(long, conflicts_with = "at")]
    pub cancel: bool,
    /// Check whether the split could start, without changing anything
    #[arg(long, conflicts_with_all = ["cancel", "skip_logins"])]
    pub check: bool,
    /// Accept that pipelines preserve order only within a slot, except in pinned databases.
    /// Without this, the first split asks before it spreads any database, even an empty one
    #[arg(long)]
    pub accept_reordering: bool,
    /// Don't pin the empty databases at the first split. They then behave like Redis Cluster, and
    /// can never be pinned
    #[arg(long)]
    pub spread: bool,
    /// Don't check that clients, proxies and the archiver can log in to the new servers
    #[arg(long)]
    pub skip_logins: bool,
    #[command(flatten)]
    pub client: ClientArgs,
    /// How long to wait for the split to finish
    #[arg(long, value_name = "TIME", default_value = "24h")]
    pub timeout: HumanDuration,
}

#[derive(Debug, Args)]
#[command(after_help = "\
All keys in a pinned database belong to one slot, so the database stays on one shard and behaves \
like a single Redis server through the proxy. Cluster clients can't use it. You can change pins only \
before the first split, which also pins each empty database other than 0. The command prints the resulting pins.

Examples:
  pontoon pin
  pontoon pin 1:0,2:8192")]
pub struct PinArgs {
    /// Databases to pin, each with a slot from 0 to 16383. Other pins are unchanged
    #[arg(value_name = "DATABASE:SLOT,...")]
    pub pins: Option<Pins>,
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
pub struct UnpinArgs {
    /// Database number
    #[arg(value_parser = clap::value_parser!(u8).range(0..16))]
    pub database: u8,
    #[command(flatten)]
    pub call: CallArgs,
}
