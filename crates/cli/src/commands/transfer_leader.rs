//! `pontoon transfer-leader`.

use pontoon_cli_support::{
    remote::shards,
    terminal::{failure::Failure, output},
};

use super::admin_client::{AdminClient, shards_to_change};
use crate::args::TransferLeaderArgs;

/// Hands leadership over, and waits for the new leader.
pub fn transfer_leader(args: TransferLeaderArgs) -> Result<(), Failure> {
    let shard = shards::select(shards_to_change(&args.call)?, args.only.shard)?;
    let mut cluster = AdminClient::of_shard(&shard, args.call.timeout.0);
    let before = cluster.leader()?;
    if before.is_some() && before == args.id {
        output::print_line(format_args!("server {} is already the leader", before.unwrap_or_default()));
        return Ok(());
    }
    match args.id {
        Some(id) => cluster.call(&["PONTOON", "TRANSFER", &id.to_string()])?,
        None => cluster.call(&["PONTOON", "TRANSFER"])?,
    };
    let is_wanted = |leader| args.id.map_or(Some(leader) != before, |id| leader == id);
    let reason = "leadership hasn't moved: the new leader must be running and caught up";
    let leader = cluster.await_leader(is_wanted, reason)?;
    output::print_line(format_args!("server {leader} is now the leader"));
    Ok(())
}
