//! The consistency check, with planted differences and under load.

use std::collections::BTreeSet;

use pontoon_kv::DiskSpace::{Enough, Low};
use pontoon_sim::{
    cluster::{Cluster, await_leader, outcome},
    counts::Counts,
    divergence,
    time::{MS, SECOND},
    trace::Trace,
    world::{Setup, World},
};
use pontoon_swarm::scaled;

#[test]
fn differences_are_reported_and_cost_no_availability() {
    let mut total = Counts::default();
    for seed in 1..=scaled(80) {
        let report = divergence::run(seed, Trace::Off);
        let replay = format!("cargo run --release -p pontoon-sim -- --seed {seed} --trace --divergence");
        assert_eq!(report.violation, None, "seed {seed}, replay: {replay}");
        total.merge(&report.counts);
    }
    for name in [
        "mismatches with a quorum",
        "suspects trusted",
        "copied suspects",
        "absent standbys",
        "snapshots installed",
    ] {
        assert!(total.get(name) > 0, "no {name}: {total}");
    }
}

fn slowly_checked() -> World {
    let mut setup = Setup::new(1, 3);
    setup.config.member_check_ticks = 4;
    setup.config.check_range_bytes = 2 << 10;
    World::new(setup, Trace::Off)
}

#[test]
fn passes_end_although_writes_outrun_the_check() {
    // Chunks and expiry records get ascending store keys.
    let long = "x".repeat(5_000);
    let writes: [&dyn Fn(u64) -> String; 2] =
        [&|number| format!("SET {} {long}", number % 10), &|number| format!("SET {number} x PX 1000")];
    for write in writes {
        let world = &mut slowly_checked();
        let leader = await_leader(world).unwrap();
        let mut ends = BTreeSet::new();
        for number in 0.. {
            world.ask(leader, &write(number));
            world.run_for(5 * MS).unwrap();
            ends.extend(world.records().consistency.last_pass.as_ref().map(|pass| pass.ended));
            if ends.len() == 3 {
                break;
            }
            assert!(world.now() < 60 * SECOND, "{:?}", world.records().consistency);
        }
    }
}

#[test]
fn a_pass_that_cannot_continue_becomes_overdue() {
    let world = &mut slowly_checked();
    let leader = await_leader(world).unwrap();
    outcome(world, leader, "SET key value").unwrap();
    for (space, seconds, is_overdue) in [(Enough, 65, false), (Low, 65, true), (Enough, 5, false)] {
        world.servers().for_each(|server| world.set_disk_space(server, space));
        world.run_for(seconds * SECOND).unwrap();
        assert_eq!(world.status(leader).unwrap().is_check_overdue, is_overdue, "{space:?}");
    }
}
