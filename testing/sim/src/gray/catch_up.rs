//! The trial in which a follower catches up on a low-bandwidth link.

use pontoon_swarm::Rng;

use super::draw_other;
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, await_leader, reply},
    time::{MS, SECOND},
    world::{Defect, GrayFault, Scope, Symptom, World},
};

pub(super) fn thin_link(world: &mut World, rng: &mut Rng) -> Result<(), Violation> {
    let leader = await_leader(world)?;
    let server = draw_other(world, leader, rng);
    let defect = |defect| GrayFault { server, symptom: Symptom::Network(Scope::PEERS, defect) };
    world.crash(server);
    // The sizes are close to the size of one append, and of the entries in a leader's memory.
    let value_bytes: u64 = *rng.pick(&[10_000, 100_000, 900_000]);
    let values = rng.pick(&[900_000_u64, 1_200_000, 4_000_000, 9_000_000]).div_ceil(value_bytes);
    let write = format!("SET large {}", "x".repeat(value_bytes as usize));
    for _ in 0..values {
        let op = world.ask(leader, &write);
        reply(world, op)?;
    }
    world.run_for(rng.below(5 * SECOND))?;

    let mbit_per_s = *rng.pick(&[2, 4, 20, 100]);
    world.begin_gray_fault(defect(Defect::Thin { mbit_per_s }));
    world.begin_gray_fault(defect(Defect::Delayed { by_us: *rng.pick(&[0, 20 * MS]) }));
    world.start(server);
    let missing = values * value_bytes;
    let (last, before) = (world.state(leader).index(), world.bulk_bytes_to(server));
    let end = world.now() + 2 * missing * 8 / mbit_per_s + 3 * SECOND;
    // Each round of reads is a heartbeat, whose response invites the leader to repeat an append.
    let command = *rng.pick(&["GET small", "GET small", "INCR small"]);
    let pause_us = *rng.pick(&[3 * MS, 20 * MS, 500 * MS]);
    while world.state(server).index() < last {
        ensure!(world.now() < end, "a follower catches up at the speed of its link", "{missing} bytes");
        world.ask(leader, command);
        world.run_for(pause_us)?;
        let sent = world.bulk_bytes_to(server) - before;
        ensure!(2 * sent <= 3 * missing, "catching up sends each entry once", "{sent} bytes for {missing}");
    }
    Ok(())
}
