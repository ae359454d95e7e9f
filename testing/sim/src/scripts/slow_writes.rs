//! Clients on all servers repeat slow writes, and the leader's clients never pause.

use pontoon_swarm::Rng;

use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server},
    history::Outcome,
    time::{MS, SECOND},
    world::World,
};

const PROPERTY: &str = "no write starves behind slow ones";

/// Time limit for a write. A slow write takes no more time than others here, so this is enough for
/// many attempts.
const WRITE_US_MAX: u64 = 300 * MS;

/// Returns a transaction that counts as slow: with five flushes, it makes the next write late.
fn write(flushes: u64) -> String {
    format!("BATCH {} 2 INCR n{}", flushes + 1, " 2 SCRIPT FLUSH".repeat(flushes as usize))
}

pub(super) fn run(world: &mut World, leader: Server, seed: u64) -> Result<(), Violation> {
    let mut rng = Rng::new(seed);
    let mut clients = vec![(leader, write(5)); rng.within((2, 4)) as usize];
    for server in world.servers() {
        clients.extend((0..rng.within((1, 3))).map(|_| (server, write(rng.below(6)))));
    }
    let end = world.now() + SECOND;
    let mut calls: Vec<_> =
        clients.iter().map(|(server, command)| (world.ask(*server, command), world.now())).collect();
    while world.now() < end {
        world.step()?;
        for ((server, command), (op, start)) in clients.iter().zip(&mut calls) {
            let took = world.now() - *start;
            ensure!(took <= WRITE_US_MAX, PROPERTY, "{command} on server {server} takes {} ms", took / MS);
            if let Some(outcome) = world.outcome(*op) {
                ensure!(matches!(outcome, Outcome::Reply(_)), PROPERTY, "{command}: {outcome:?}");
                (*op, *start) = (world.ask(*server, command), world.now());
            }
        }
    }
    Ok(())
}
