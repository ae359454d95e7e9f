//! Wrong clocks together with restarts.

use pontoon_kv::Reply;

use super::next;
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, await_leader, outcome},
    history::Outcome,
    time::SECOND,
    world::World,
};

const YEAR_MS: i64 = 365 * 24 * 3_600_000;

/// After an outage, two servers start with clocks that disagree. Then the third one returns.
pub(super) fn slow_clock(world: &mut World, absent: Server) -> Result<(), Violation> {
    let slow = next(world, absent);
    let right = next(world, slow);
    world.set_clock_error(slow, -60_000);
    world.servers().for_each(|server| world.crash(server));
    world.run_for(12 * SECOND)?;
    [slow, right].into_iter().for_each(|server| world.start(server));
    world.run_for(3 * SECOND)?;
    expect(world, right, "SET lock first NX PX 8000", Reply::Ok)?;
    // The next leader must also know that the time is in doubt.
    let leader = await_leader(world)?;
    world.crash(leader);
    [leader, absent].into_iter().for_each(|server| world.start(server));
    world.run_for(4 * SECOND)?;
    expect(world, absent, "SET lock second NX PX 8000", Reply::Nil)?;
    world.run_for(8 * SECOND)?;
    expect(world, absent, "SET lock second NX", Reply::Ok)?;
    world.repair_clock(absent)
}

pub(super) fn clock_reset(world: &mut World, server: Server) -> Result<(), Violation> {
    expect(world, server, "SET expired x PX 3600000", Reply::Ok)?;
    for error_ms in [YEAR_MS, 0] {
        for server in world.servers() {
            world.crash(server);
            world.set_clock_error(server, error_ms);
            world.start(server);
        }
        world.run_for(3 * SECOND)?;
    }
    expect(world, server, "SET lock first PX 8000", Reply::Ok)?;
    world.repair_clock(server)?;
    let leader = await_leader(world)?;
    world.crash(leader);
    world.start(leader);
    world.run_for(3 * SECOND)?;
    expect(world, server, "EXISTS expired", Reply::Integer(0))?;
    expect(world, server, "EXISTS lock", Reply::Integer(1))?;
    world.run_for(6 * SECOND)?;
    expect(world, server, "SET lock second NX", Reply::Ok)
}

fn expect(world: &mut World, server: Server, command: &str, reply: Reply) -> Result<(), Violation> {
    let outcome = outcome(world, server, command)?;
    ensure!(outcome == Outcome::Reply(reply), "keys expire on time", "{command}: {outcome:?}");
    Ok(())
}
