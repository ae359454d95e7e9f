//! How often the proxy executes the writes of clients that retry by themselves.

use pontoon_proxy::Settings;
use pontoon_sim::{
    cluster::Cluster,
    time::{MS, SECOND},
    trace::Trace,
    world::{Library, Setup, World},
};

/// Returns the highest execution count of any write, in a run with these clients and this event.
fn executions(seed: u64, libraries: &[Library], event: impl Fn(&mut World)) -> u64 {
    let setup = Setup { scheduling_us_max: MS, steady_proxy_links: true, ..Setup::new(seed, 3) };
    let mut world = World::new(setup, Trace::Off);
    let given = (0..3).map(|server| world.address_of(server)).collect();
    world.add_proxy(given, Some(Settings::REQUEST_TIMEOUT));
    world.run_for(4 * SECOND).unwrap();
    libraries.iter().for_each(|library| world.add_retrying_client(*library));
    world.run_for(300 * MS + seed * MS).unwrap();
    event(&mut world);
    world.stop_clients();
    world.run_for(5 * SECOND).unwrap();
    world.check_retrying_clients().unwrap()
}

#[test]
fn an_outage_causes_at_most_one_extra_execution() {
    let libraries = [100, 250, 500, 1_000].map(|ms| Library {
        timeout_us: ms * MS,
        pipeline: 1,
        pause_us_max: 50 * MS,
        greets: true,
    });
    let outage = |seed| {
        executions(seed, &libraries, |world| {
            let length_us = SECOND + seed * 400 * MS;
            world.pause(0, length_us);
            world.pause(1, length_us);
            world.run_for(length_us + 3 * SECOND).unwrap();
        })
    };
    let counts: Vec<u64> = (0..15).map(outage).collect();
    assert_eq!(counts.iter().max(), Some(&2), "{counts:?}");
}

#[test]
fn a_proxy_restart_never_duplicates_a_write() {
    let libraries = [(1, MS), (20, MS), (100, 200 * MS)].map(|(pipeline, pause_us_max)| Library {
        timeout_us: 5 * SECOND,
        pipeline,
        pause_us_max,
        greets: true,
    });
    for seed in 0..6 {
        let count = executions(seed, &libraries, |world| {
            world.restart_proxy().unwrap();
            world.run_for(300 * MS).unwrap();
            world.crash(seed as usize % 3);
            world.restart_proxy().unwrap();
            world.start(seed as usize % 3);
            world.run_for(SECOND).unwrap();
        });
        assert_eq!(count, 1, "seed {seed}");
    }
}
