//! During a long snapshot transfer, clients write more than the log may hold. Afterwards the
//! follower must find its next entries in the log. Otherwise it needs another snapshot, and never
//! catches up.

use super::{LOG_BYTES_MAX, append, begin_snapshot, next};
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, wait_until},
    time::SECOND,
    world::World,
};

pub(super) fn run(world: &mut World, leader: Server) -> Result<(), Violation> {
    let lagging = next(world, leader);
    begin_snapshot(world, leader, lagging)?;
    let applied = |world: &World, server| world.status(server).map_or(0, |status| status.applied.0);
    let start = applied(world, leader);
    while world.log_bytes(leader) < 8 * LOG_BYTES_MAX {
        append(world, leader, 1)?;
        let keeps = applied(world, leader) <= start + 400;
        ensure!(keeps, "the log keeps entries that a follower needs", "it was trimmed");
    }
    world.stall_transfers(leader, false);
    let caught_up = wait_until(world, 5 * SECOND, |world| applied(world, lagging) >= applied(world, leader))?;
    ensure!(caught_up, "a follower catches up", "it doesn't");
    let snapshots = world.counts().get("snapshots installed");
    ensure!(snapshots == 1, "one snapshot is enough", "there were {snapshots}");
    Ok(())
}
