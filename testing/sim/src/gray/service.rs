//! Trials that evaluate a cluster from the perspective of its proxy's clients.

use pontoon_proxy::Settings;
use pontoon_swarm::Rng;

use super::{LONG_PAUSES, ONE_DEGRADED, add_proxy, health::check_promise, inject_any_fault};
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, await_leader},
    time::{MS, SECOND},
    world::{Defect, Direction, GrayFault, Scope, Symptom, TimedLoad, World},
};

/// The longest pause that one degraded server should cost a client. See [`LONG_PAUSES`].
const PAUSE_US_MAX: u64 = 3 * SECOND;

/// The pause that no degraded minority may ever exceed.
const PAUSE_US_CEILING: u64 = 4_500 * MS;

/// Time limit for leadership and the proxy to leave a slow server.
const SETTLES_WITHIN_US: u64 = 30 * SECOND;

pub(super) const LIGHT_LOAD: TimedLoad =
    TimedLoad { pause_us_max: 100 * MS, writes_percent: 100, values_percent: 0, value_bytes: 10 };

pub(super) fn degraded_minority(world: &mut World, rng: &mut Rng) -> Result<(), Violation> {
    let servers = world.servers().len();
    let degraded = rng.within((1, servers as u64 / 2));
    add_proxy(world);
    for _ in 0..rng.below(4) {
        world.add_timed_client(draw_load(rng), PAUSE_US_CEILING);
    }
    world.run_for(rng.within((SECOND, 3 * SECOND)))?;
    for _ in 0..degraded {
        let any = rng.index(servers);
        let server = rng.pick(&[world.leader(), world.route_of_proxy(), None]).unwrap_or(any);
        for _ in 0..*rng.pick(&[1, 1, 1, 2]) {
            inject_any_fault(world, server, rng);
        }
        world.run_for(rng.below(5 * SECOND))?;
        world.add_timed_client(draw_load(rng), PAUSE_US_CEILING);
    }
    // In the long runs, a degraded server may campaign again, and the proxy may try it again.
    world.run_for(*rng.pick(&[6, 6, 12, 45]) * SECOND)?;
    world.stop_timed_clients()?;
    if degraded == 1 {
        world.count(ONE_DEGRADED);
        if world.longest_latency_us() > PAUSE_US_MAX {
            world.count(LONG_PAUSES);
        }
    }
    check_promise(world, rng)
}

pub(super) fn equally_slow(world: &mut World, rng: &mut Rng) -> Result<(), Violation> {
    let outgoing = Scope { direction: Direction::Outgoing, ..Scope::PEERS };
    let by_us = *rng.pick(&[10 * MS, 50 * MS, 200 * MS]);
    let symptom = *rng.pick(&[
        None,
        Some(Symptom::Network(outgoing, Defect::Delayed { by_us: 10 * MS })),
        Some(Symptom::Network(outgoing, Defect::Delayed { by_us: 20 * MS })),
        Some(Symptom::Network(outgoing, Defect::Thin { mbit_per_s: 4 })),
        Some(Symptom::SlowCpu { running_us: 5 * MS, period_us: 30 * MS }),
        Some(Symptom::SlowLog { by_us }),
        Some(Symptom::SlowState { by_us }),
    ]);
    let elections = world.counts().get("terms with a leader");
    if let Some(symptom) = symptom {
        world.servers().for_each(|server| world.begin_gray_fault(GrayFault { server, symptom }));
    }
    add_proxy(world);
    world.add_timed_client(LIGHT_LOAD, PAUSE_US_MAX);
    world.run_for(15 * SECOND)?;

    // The proxy prefers the leader. With throttled CPUs, it may take a while to see that the leader
    // is equally near.
    let count_failovers = |world: &mut World| {
        world.counts().get("failovers of the proxy") - world.failovers_of_proxy("follower")
    };
    let failovers = count_failovers(world);
    // This load keeps a slow component busy all the time.
    let full_load =
        TimedLoad { pause_us_max: 20 * MS, writes_percent: 70, values_percent: 50, value_bytes: 12_000 };
    let (clients, load) = if rng.chance(0.5) { (8, full_load) } else { (2, draw_load(rng)) };
    (0..clients).for_each(|_| world.add_timed_client(load, PAUSE_US_MAX));
    world.run_for(20 * SECOND)?;
    world.stop_timed_clients()?;
    slow_write(world, rng)?;
    let elections = world.counts().get("terms with a leader") - elections;
    let failovers = count_failovers(world) - failovers;
    ensure!(
        elections == 0 && failovers == 0,
        "equal servers keep their roles",
        "{elections} elections and {failovers} failovers under {load:?}"
    );
    Ok(())
}

/// Sends one write that is slow on all servers. On some, it takes up to three times as long.
fn slow_write(world: &mut World, rng: &mut Rng) -> Result<(), Violation> {
    let bytes = 20_000;
    let any_us = rng.within((300 * MS, 3 * SECOND));
    let quickest_us = *rng.pick(&[1_200 * MS, any_us]);
    let slowest_us = 3 * quickest_us;
    for server in world.servers() {
        let between_us = rng.within((quickest_us, slowest_us));
        let symptom = Symptom::SlowWrite { bytes, by_us: *rng.pick(&[quickest_us, between_us, slowest_us]) };
        world.begin_gray_fault(GrayFault { server, symptom });
    }
    let limit_us = (slowest_us + 500 * MS).max(Settings::REQUEST_TIMEOUT.as_micros() as u64);
    // A client's first request writes its value.
    world.add_timed_client(TimedLoad { writes_percent: 0, value_bytes: bytes, ..LIGHT_LOAD }, limit_us);
    world.run_for(slowest_us + 3 * SECOND)?;
    world.stop_timed_clients()
}

pub(super) fn slow_leader(world: &mut World, rng: &mut Rng) -> Result<(), Violation> {
    add_proxy(world);
    (0..2).for_each(|_| world.add_timed_client(LIGHT_LOAD, PAUSE_US_MAX));
    world.run_for(2 * SECOND)?;
    let direction = *rng.pick(&[Direction::Incoming, Direction::Outgoing, Direction::Both]);
    let scope = Scope { direction, ..*rng.pick(&[Scope::ALL, Scope::PEERS]) };
    let by_us = rng.within((50 * MS, 150 * MS));
    let symptom = *rng.pick(&[
        Symptom::Network(scope, Defect::Delayed { by_us }),
        Symptom::SlowCpu { running_us: MS, period_us: 100 * MS },
        Symptom::SlowState { by_us: 2 * by_us },
    ]);
    let server = await_leader(world)?;
    world.begin_gray_fault(GrayFault { server, symptom });
    world.run_for(SETTLES_WITHIN_US)?;
    ensure!(world.leader() != Some(server), "a slow leader hands over", "{:?}", world.health());

    let degraded_us = measure_latency_us(world)?;
    world.crash(server);
    let stopped_us = measure_latency_us(world)?;
    ensure!(
        degraded_us <= 2 * stopped_us,
        "a slow server costs little more than a stopped one",
        "the median is {degraded_us} µs instead of {stopped_us} µs"
    );
    world.stop_timed_clients()
}

fn measure_latency_us(world: &mut World) -> Result<u64, Violation> {
    world.take_median_latency_us();
    world.run_for(PAUSE_US_MAX)?;
    let silence = || Violation::new("a request gets a reply", "no timed client gets one".to_string());
    world.take_median_latency_us().ok_or_else(silence)
}

/// Draws a load whose values are around the sizes of packets, padded probes and bursts.
fn draw_load(rng: &mut Rng) -> TimedLoad {
    TimedLoad {
        pause_us_max: *rng.pick(&[40 * MS, 200 * MS, 2 * SECOND]),
        writes_percent: *rng.pick(&[0, 50, 50, 100]),
        values_percent: *rng.pick(&[2, 20, 100]),
        value_bytes: *rng.pick(&[10, 1_100, 1_350, 3_000, 3_000, 9_000, 12_000, 40_000]),
    }
}
