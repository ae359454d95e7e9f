//! The leader's disk hangs, and clients write more than a leader may have uncommitted. At first,
//! the disks of the other servers suffice to commit writes. Then another server becomes the leader.

use super::append;
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, wait_until},
    time::{MS, SECOND},
    world::{Hangs, World},
};

/// Limit of a leader's entries that aren't committed, or not on its disk, in bytes.
pub(super) const UNCOMMITTED_BYTES_MAX: u64 = 4_000;

/// Time limit for a write: four election timeouts until the leader hands over, and an election.
const WRITE_US_MAX: u64 = 3 * SECOND;

pub(super) fn run(world: &mut World, old: Server) -> Result<(), Violation> {
    world.hang_disk(old, Hangs { log: true, flushes: true, ..Hangs::NONE });
    for round in 0..60 {
        let start = world.now();
        append(world, (old + round) % 3, 1)?;
        let took = world.now() - start;
        ensure!(took <= WRITE_US_MAX, "clients continue", "write {round} took {} ms", took / MS);
    }
    let handed_over = wait_until(world, WRITE_US_MAX, |world| world.leader() != Some(old))?;
    ensure!(handed_over, "a leader with a hanging disk hands over", "server {old} doesn't");
    Ok(())
}
