//! A snapshot transfer stalls, another leader takes over, and the follower's state becomes newer
//! than the snapshot. When the rest of the snapshot arrives, the state must not go back.

use super::{append, begin_snapshot, next};
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, wait_until},
    time::{MS, SECOND},
    world::World,
};

pub(super) fn run(world: &mut World, leader: Server) -> Result<(), Violation> {
    let heir = next(world, leader);
    let lagging = next(world, heir);
    begin_snapshot(world, leader, lagging)?;
    // Blocks that a paused process has sent still arrive.
    world.pause(leader, 30 * SECOND);
    let caught_up = wait_until(world, 10 * SECOND, |world| world.counts().get("snapshots installed") > 0)?;
    ensure!(caught_up, "the script continues", "the new leader sends no snapshot");
    append(world, heir, 10)?;
    world.stall_transfers(leader, false);
    world.run_for(500 * MS)?;
    append(world, lagging, 1)
}
