//! A follower asks its leader for the read index, and asks again because no answer comes. In
//! between, a write is acknowledged. The late answer to the first request must not count for the
//! second one, or the read would miss the write.

use bytes::Bytes;

use super::next;
use crate::{
    check::Violation,
    cluster::{Cluster, Server, put, wait_until},
    linearizability::Action,
    time::{MS, SECOND},
    world::World,
};

/// Delay of the leader's answer: longer than a follower waits before it asks again, and shorter
/// than its election timeout.
const LATE_US: u64 = 300 * MS;

pub(super) fn run(world: &mut World, leader: Server) -> Result<(), Violation> {
    let key = Bytes::from_static(b"k");
    let follower = next(world, leader);
    let writer = world.add_plain_client(None, &[leader]);
    let [early, late] = [0; 2].map(|_| world.add_plain_client(None, &[follower]));
    put(world, writer, "k", "old;")?;
    world.run_for(SECOND)?;

    world.slow_link(leader, follower, LATE_US);
    world.call(early, &key, Action::Get);
    // The follower's core may take 20 ms to ask.
    world.run_for(25 * MS)?;
    // From now on, only messages that are already in flight arrive.
    world.set_link(leader, follower, false);
    put(world, writer, "k", "new;")?;
    world.call(late, &key, Action::Get);
    world.run_for(LATE_US + 20 * MS)?;
    world.slow_link(leader, follower, 0);
    world.connect();
    wait_until(world, 10 * SECOND, |world| world.in_flight() == 0).map(drop)
}
