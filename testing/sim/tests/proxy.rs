//! The pauses of a proxy's clients, in virtual time.

use pontoon_proxy::Settings;
use pontoon_sim::{
    cluster::Cluster,
    time::{MS, SECOND},
    trace::Trace,
    world::{AddressFault, Setup, World},
};

/// The median pause behind a server that hangs, in microseconds. Four given addresses are dead.
fn median_pause(uses_leader: bool) -> u64 {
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
        world.pause(route, 10 * SECOND);
        // A stall of its connection may have moved the proxy before.
        ((route == leader) == uses_leader).then(|| world.write_through_proxy().unwrap())
    };
    let mut pauses: Vec<u64> = (0..21).filter_map(pause).collect();
    assert!(pauses.len() > 10, "{pauses:?}");
    pauses.sort_unstable();
    pauses[pauses.len() / 2]
}

#[test]
fn a_silent_follower_costs_at_most_400_ms() {
    let pause = median_pause(false);
    assert!(pause <= 400 * MS, "{pause} µs");
}

#[test]
fn a_silent_leader_costs_at_most_900_ms() {
    let pause = median_pause(true);
    assert!(pause <= 900 * MS, "{pause} µs");
}
