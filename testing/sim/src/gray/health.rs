//! Checks that the leader's health report is accurate: it promises no more than the cluster
//! survives, and finds no fault in a healthy cluster.

use pontoon_kv::Reply;
use pontoon_swarm::Rng;

use super::inject_any_fault;
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, wait_until},
    history::Outcome,
    time::{MS, SECOND},
    workload::Workload,
    world::{GrayFault, Symptom, World},
};

/// A promise counts once the leader has made it for this long without a new fault.
const PROMISED_FOR_US: u64 = 5 * SECOND;

/// Time limit for each request after the promised failures. The survivors may be slow.
const SERVES_WITHIN_US: u64 = 10 * SECOND;

/// The delay when several logs slow down together. An election plus a write takes about ten syncs,
/// which must fit into [`SERVES_WITHIN_US`].
const SHARED_LOG_DELAY_US: (u64, u64) = (200 * MS, 750 * MS);

/// Time limit for health to become good after the faults.
const RECOVERS_WITHIN_US: u64 = 15 * SECOND;

/// A value size that doesn't fit in one packet.
const LARGE_BYTES: usize = 12_000;

pub(super) fn honest_health(world: &mut World, rng: &mut Rng) -> Result<(), Violation> {
    if rng.chance(0.5) {
        world.add_clerk(Some(Workload {
            prefix: "k".to_string(),
            shared_keys: Some(4),
            in_flight: 1,
            pause_us: (10 * MS, *rng.pick(&[100 * MS, SECOND])),
            appends: 0,
            puts: *rng.pick(&[0, 50]),
            deletes: 0,
            padding_bytes_max: *rng.pick(&[0, 2_000, 12_000]),
        }));
    }
    let servers = world.servers().len();
    if rng.chance(0.15) {
        // Disks of one storage service slow down together, which independent faults rarely do.
        let symptom = Symptom::SlowLog { by_us: rng.within(SHARED_LOG_DELAY_US) };
        (rng.index(servers)..servers)
            .for_each(|server| world.begin_gray_fault(GrayFault { server, symptom }));
    } else {
        for _ in 0..rng.within((1, servers as u64 - 1)) {
            world.run_for(rng.below(2 * SECOND))?;
            inject_any_fault(world, rng.index(servers), rng);
        }
    }
    world.run_for(*rng.pick(&[0, 2, 10]) * SECOND)?;
    check_promise(world, rng)
}

/// Kills as many random servers as the leader has consistently promised to survive, and checks that
/// the others keep serving.
pub(super) fn check_promise(world: &mut World, rng: &mut Rng) -> Result<(), Violation> {
    let mut promised = usize::MAX;
    let end = world.now() + PROMISED_FOR_US;
    while world.now() < end {
        world.run_for(50 * MS)?;
        promised = promised.min(world.health().map_or(0, |health| health.failures_survived));
        if promised == 0 {
            world.count("promises withheld");
            return Ok(());
        }
    }
    let mut servers: Vec<Server> = world.servers().collect();
    rng.shuffle(&mut servers);
    let (killed, survivors) = servers.split_at(promised);
    killed.iter().for_each(|server| world.crash(*server));
    for letter in ["a", "b"] {
        let value = letter.repeat(LARGE_BYTES);
        let serves = any_replies(world, survivors, &format!("SET proof-{letter} {value}"), Reply::Ok)?
            && any_replies(world, survivors, &format!("GET proof-{letter}"), Reply::Bytes(value.into()))?;
        ensure!(serves, "a cluster survives the failures that it promises", "not those of {killed:?}");
    }
    world.count("promises proved");
    Ok(())
}

/// Sends a command to each server once a second. Returns whether any gives this reply in time.
fn any_replies(
    world: &mut World,
    servers: &[Server],
    command: &str,
    reply: Reply,
) -> Result<bool, Violation> {
    let expected = Some(Outcome::Reply(reply));
    let mut ops = Vec::new();
    for _ in 0..SERVES_WITHIN_US / SECOND {
        ops.extend(servers.iter().map(|server| world.ask(*server, command)));
        if wait_until(world, SECOND, |world| ops.iter().any(|op| world.outcome(*op) == expected))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Waits until the leader finds no fault, no slow member and no broken link.
pub(super) fn await_full_health(world: &mut World) -> Result<(), Violation> {
    let is_healthy = |world: &World| {
        world.health().is_some_and(|health| {
            health.has_quorum
                && health.failures_survived == world.servers().len() / 2
                && health.broken_links.is_empty()
                && health.members.iter().all(|member| member.fault.is_none() && member.slowness.is_none())
        })
    };
    let end = world.now() + RECOVERS_WITHIN_US;
    while !is_healthy(world) {
        ensure!(world.now() < end, "a cluster without faults is reported as healthy", "{:?}", world.health());
        world.run_for(50 * MS)?;
    }
    Ok(())
}
