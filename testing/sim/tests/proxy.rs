//! The pauses that proxy clients see after each fault in the failover table, in virtual time.
//!
//! The limits are for the median, because the simulator's connections sometimes stall for seconds.
//! Those connections are also slower than the benchmark's, so some limits exceed its figures.

use pontoon_proxy::Settings;
use pontoon_sim::{
    cluster::{Cluster, Server},
    time::{MS, SECOND},
    trace::Trace,
    world::{AddressFault, Setup, World},
};

type Fault = fn(&mut World, Server);

/// Checks the pauses after the proxy's server fails, both as a follower and as the leader.
fn check_pauses(fault: Fault, limits_ms: [u64; 2]) {
    let pauses_ms = [false, true].map(|uses_leader| median_pause(fault, uses_leader) / MS);
    assert!(pauses_ms[0] <= limits_ms[0] && pauses_ms[1] <= limits_ms[1], "{pauses_ms:?} ms");
}

/// The median pause after a fault, in microseconds. Four seed addresses are dead.
fn median_pause(fault: Fault, uses_leader: bool) -> u64 {
    let pause = |seed| {
        let mut world = World::new(Setup { scheduling_us_max: MS, ..Setup::new(seed, 3) }, Trace::Off);
        world.run_for(2 * SECOND).unwrap();
        let leader = world.leader().unwrap();
        let given = World::dead_addresses(4).chain((0..3).map(|server| world.address_of(server))).collect();
        world.add_proxy(given, Some(Settings::REQUEST_TIMEOUT));
        if !uses_leader {
            world.break_address(world.address_of(leader), AddressFault::Drops, 2 * SECOND);
        }
        world.run_for(4 * SECOND + seed * 7 * MS).unwrap();
        world.write_through_proxy().unwrap();
        let route = world.route_of_proxy().unwrap();
        fault(&mut world, route);
        // A stalled connection may already have made the proxy fail over.
        ((route == leader) == uses_leader).then(|| world.write_through_proxy().unwrap())
    };
    let mut pauses: Vec<u64> = (0..21).filter_map(pause).collect();
    assert!(pauses.len() > 10, "{pauses:?}");
    pauses.sort_unstable();
    pauses[pauses.len() / 2]
}

#[test]
fn a_killed_server_causes_only_a_short_pause() {
    check_pauses(|world, server| world.crash(server), [200, 700]);
}

#[test]
fn a_silent_server_causes_only_a_short_pause() {
    check_pauses(|world, server| world.pause(server, 10 * SECOND), [400, 900]);
}

#[test]
fn a_partitioned_server_causes_only_a_short_pause() {
    check_pauses(|world, server| world.partition(&[server]), [1_100, 1_100]);
}

#[test]
fn a_planned_stop_causes_only_a_short_pause() {
    check_pauses(|world, server| world.terminate(server, false), [450, 600]);
}
