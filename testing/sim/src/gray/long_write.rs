//! The trial in which one write computes for far longer than any timeout, on every server.

use pontoon_kv::Reply;
use pontoon_swarm::Rng;

use super::{add_proxy, service::LIGHT_LOAD};
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, await_leader, wait_until},
    history::{Op, Outcome},
    time::{MS, SECOND},
    world::{GrayFault, Hangs, Symptom, TimedLoad, World},
};

const PROPERTY: &str = "a long write is not a failure";

/// The size by which the servers recognize the long write.
const BYTES: usize = 20_000;

/// Time limit for a request that isn't in the log: a simulated server's request timeout, plus
/// scheduling delays.
const REFUSAL_US_MAX: u64 = 5_500 * MS;

/// How the long write reaches the cluster.
#[derive(Debug, Clone, Copy)]
enum Client {
    Direct,
    Clerk,
    Proxy,
}

/// A failure of the leader in the middle of the long write.
#[derive(Debug, Clone, Copy)]
enum Failure {
    Crash,
    HangingDisk,
}

pub(super) fn run(world: &mut World, rng: &mut Rng) -> Result<(), Violation> {
    let quickest_us = *rng.pick(&[2, 5, 8, 8, 15, 40]) * SECOND + rng.below(SECOND);
    let slowest_us = quickest_us * *rng.pick(&[10, 12, 30]) / 10;
    let limit_us = slowest_us + 8 * SECOND;
    let client = *rng.pick(&[Client::Direct, Client::Clerk, Client::Proxy, Client::Proxy]);
    let failure = *rng.pick(&[None, None, Some(Failure::Crash), Some(Failure::HangingDisk)]);

    add_proxy(world);
    for writes_percent in [0, 50, 100] {
        let pause_us_max = *rng.pick(&[40 * MS, 2 * SECOND]);
        let load = TimedLoad { writes_percent, pause_us_max, ..LIGHT_LOAD };
        world.add_timed_client_with(load, limit_us, Some(REFUSAL_US_MAX));
    }
    world.run_for(3 * SECOND)?;
    let (leader, before) = (await_leader(world)?, world.counts());
    for server in world.servers() {
        let between_us = rng.within((quickest_us, slowest_us));
        let by_us = *rng.pick(&[quickest_us, between_us, slowest_us]);
        world.begin_gray_fault(GrayFault { server, symptom: Symptom::SlowWrite { bytes: BYTES, by_us } });
    }
    let survivors: Vec<_> = world.servers().filter(|server| failure.is_none() || *server != leader).collect();
    let (end, write) = (world.now() + limit_us, format!("APPEND long {}", "x".repeat(BYTES)));
    let long_write = match client {
        Client::Direct => Some(world.ask(*rng.pick(&survivors), &write)),
        Client::Clerk => {
            let clerk = world.add_clerk_with(None, limit_us);
            Some(world.submit(clerk, &write))
        }
        Client::Proxy => {
            // A timed client's first request writes its value, and it checks the reply itself.
            world.add_timed_client(
                TimedLoad { writes_percent: 0, value_bytes: BYTES, ..LIGHT_LOAD },
                limit_us,
            );
            None
        }
    };
    let in_log: Vec<Op> = survivors.iter().map(|server| world.ask(*server, "INCR early")).collect();

    world.run_for(rng.within((SECOND, quickest_us)))?;
    match failure {
        Some(Failure::Crash) => world.crash(leader),
        Some(Failure::HangingDisk) => world.hang_disk(leader, Hangs::ALL),
        None => {}
    }
    let late = ["INCR late", "GET late"].map(|command| world.ask(*rng.pick(&survivors), command));
    world.run_for(REFUSAL_US_MAX)?;
    for outcome in late.map(|op| world.outcome(op)) {
        let is_certain = matches!(outcome, Some(Outcome::Reply(_) | Outcome::NotExecuted));
        ensure!(is_certain, PROPERTY, "a later request gets {outcome:?}, with {failure:?}");
    }

    world.run_for(end - world.now())?;
    for outcome in in_log.into_iter().map(|op| world.outcome(op)) {
        ensure!(matches!(outcome, Some(Outcome::Reply(_))), PROPERTY, "a write in the log gets {outcome:?}");
    }
    if let Some(outcome) = long_write.map(|op| world.outcome(op)) {
        let once = Some(Outcome::Reply(Reply::Integer(BYTES as i64)));
        ensure!(outcome == once, PROPERTY, "{client:?} gets {outcome:?}, with {failure:?}");
    }
    world.stop_timed_clients()?;
    if failure.is_some() {
        let is_replaced =
            wait_until(world, 3 * SECOND, |world| world.leader().is_some_and(|new| new != leader))?;
        ensure!(is_replaced, "a long write hides no failure", "the leader stays after {failure:?}");
        return Ok(());
    }
    let [elections, failovers] = ["terms with a leader", "failovers of the proxy"]
        .map(|name| world.counts().get(name) - before.get(name));
    let failovers = failovers.saturating_sub(world.failovers_of_proxy("follower"));
    // The proxy leaves a server that is still busy 8 s after another one has finished.
    let failovers_max = u64::from(slowest_us - quickest_us > 7 * SECOND);
    ensure!(
        elections == 0 && failovers <= failovers_max,
        PROPERTY,
        "{elections} elections, {failovers} failovers"
    );
    Ok(())
}
