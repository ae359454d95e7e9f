//! Arguments of `pontoon split`, `pin` and `unpin`.

use clap::Args;
use pontoon_cli_support::{
    args::{CallArgs, ClientArgs},
    terminal::units::HumanDuration,
};
use pontoon_resp::cluster::{Pins, ShardId, Slot};

#[derive(Debug, Args)]
#[command(after_help = "\
The shard keeps its lower slots. New servers get the upper ones, and become a shard of their own. First \
run `pontoon config cluster-mode strict`, and start as many new servers as the shard has voters, with \
`pontoon serve --join ADDRESS --for-split`. Shards never merge again.

The split begins once this command, all running proxies and the archiver have logged in at each new \
server. Keep the command running: after Ctrl-C, the split goes on, but nothing checks those logins \
any more. If the slot of --at begins a shard already, the command succeeds.

Examples:
  pontoon split --shard 0 --check
  pontoon split --shard 0
  pontoon split --at 12288
  pontoon split --shard 0 --cancel")]
pub struct SplitArgs {
    /// The shard's first slot: see `pontoon status`. A cluster that has never split is shard 0.
    /// [default: the shard with the slot of --at]
    #[arg(long, value_name = "SLOT", required_unless_present = "at")]
    pub shard: Option<ShardId>,
    /// The first slot of the new shard. [default: the middle of the shard's slots]
    #[arg(long, value_name = "SLOT")]
    pub at: Option<Slot>,
    /// End the split that is in progress. Its new servers wait for the next one
    #[arg(long, conflicts_with = "at")]
    pub cancel: bool,
    /// Only check whether the split could begin, and change nothing
    #[arg(long, conflicts_with_all = ["cancel", "skip_logins"])]
    pub check: bool,
    /// Accept that pipelines keep their order only within a slot, except in pinned databases. The
    /// first split needs this if another database has keys
    #[arg(long)]
    pub accept_reordering: bool,
    /// Begin without proof that clients, proxies and the archiver can log in at the new servers
    #[arg(long)]
    pub skip_logins: bool,
    #[command(flatten)]
    pub client: ClientArgs,
    /// Time limit of the wait
    #[arg(long, value_name = "TIME", default_value = "24h")]
    pub timeout: HumanDuration,
}

#[derive(Debug, Args)]
#[command(after_help = "\
All keys of a pinned database count as keys of one slot. So it stays in one shard, and behaves as one \
Redis through the proxy. Cluster clients can't use it. Pins can change only before the first split, \
so pin some spare databases, too. The command prints all pins.

Examples:
  pontoon pin
  pontoon pin 1:0,2:8192")]
pub struct PinArgs {
    /// The databases to pin, each with a slot from 0 to 16383. Other pins stay
    #[arg(value_name = "DATABASE:SLOT,...")]
    pub pins: Option<Pins>,
    #[command(flatten)]
    pub call: CallArgs,
}

#[derive(Debug, Args)]
pub struct UnpinArgs {
    /// The database's number
    #[arg(value_parser = clap::value_parser!(u8).range(0..16))]
    pub database: u8,
    #[command(flatten)]
    pub call: CallArgs,
}
