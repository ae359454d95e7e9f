//! Random runs with gray faults.

use pontoon_kv::Reply;
use pontoon_sim::{
    cluster::{Cluster, await_leader},
    counts::Counts,
    gray::{self, Trial},
    history::Outcome,
    time::{MS, SECOND},
    trace::Trace,
    world::{Defect, Direction, GrayFault, Scope, Setup, Symptom, World},
};
use pontoon_swarm::{Rng, scaled};

fn run(trial: Trial) -> Counts {
    let mut total = Counts::default();
    for seed in (1..=scaled(100)).filter(|seed| Trial::of(*seed) == trial) {
        let report = gray::run(seed, Trace::Off);
        let replay = format!("cargo run --release -p pontoon-sim -- --seed {seed} --trace --gray");
        assert_eq!(report.violation, None, "seed {seed}, replay: {replay}");
        total.merge(&report.counts);
    }
    total
}

#[test]
fn a_degraded_minority_causes_no_errors_or_long_pauses() {
    let total = run(Trial::DegradedMinority);
    assert!(total.get(gray::ONE_DEGRADED) > 0 && total.get(gray::LONG_PAUSES) == 0, "{total}");
    assert!(
        total.get("timed replies") > scaled(5_000) && total.get("connections reset") > scaled(10),
        "{total}"
    );
}

#[test]
fn a_cluster_survives_the_failures_it_claims_to_tolerate() {
    let total = run(Trial::HonestHealth);
    assert!(
        total.get("promises proved") >= scaled(5) && total.get("promises withheld") >= scaled(5),
        "{total}"
    );
}

#[test]
fn a_server_too_distant_for_an_election_adds_no_fault_tolerance() {
    for (by_us, survived) in [(100 * MS, 1), (250 * MS, 0)] {
        let mut world = World::new(Setup::new(1, 3), Trace::Off);
        let server = (await_leader(&mut world).unwrap() + 1) % 3;
        let symptom = Symptom::Network(Scope::PEERS, Defect::Delayed { by_us });
        world.begin_gray_fault(GrayFault { server, symptom });
        world.run_for(4 * SECOND).unwrap();
        assert_eq!(world.health().unwrap().failures_survived, survived, "{by_us} µs each way");
    }
}

#[test]
fn a_server_that_keeps_pausing_adds_no_fault_tolerance() {
    for (period_us, survived) in [(100 * MS, 1), (250 * MS, 1), (500 * MS, 0), (700 * MS, 0)] {
        let mut world = World::new(Setup::new(1, 3), Trace::Off);
        let server = (await_leader(&mut world).unwrap() + 1) % 3;
        world.run_for(SECOND).unwrap();
        world.begin_gray_fault(GrayFault { server, symptom: Symptom::SlowCpu { running_us: MS, period_us } });
        world.run_for(4 * SECOND).unwrap();
        for _ in 0..40 {
            world.run_for(50 * MS).unwrap();
            assert_eq!(world.health().unwrap().failures_survived, survived, "a period of {period_us} µs");
        }
    }
}

#[test]
fn an_idle_leader_with_a_wrong_mtu_is_replaced_in_time() {
    for delay_us in (0..20).map(|step| step * 100 * MS) {
        let mut world = World::new(Setup::new(1, 3), Trace::Off);
        let server = await_leader(&mut world).unwrap();
        world.run_for(SECOND + delay_us).unwrap();
        let scope = Scope { direction: Direction::Incoming, ..Scope::PEERS };
        let symptom = Symptom::Network(scope, Defect::LosesAbove { bytes: 1_200 });
        world.begin_gray_fault(GrayFault { server, symptom });
        world.run_for(2_800 * MS).unwrap();
        assert!(world.leader().is_some_and(|leader| leader != server), "a fault after {delay_us} µs");
    }
}

#[test]
fn a_log_that_stalls_on_every_write_is_reported_as_faulty() {
    let mut world = World::new(Setup::new(1, 3), Trace::Off);
    let server = (await_leader(&mut world).unwrap() + 1) % 3;
    world.run_for(SECOND).unwrap();
    world.begin_gray_fault(GrayFault { server, symptom: Symptom::SlowLog { by_us: 1_250 * MS } });
    let mut faults = 0;
    for _ in 0..200 {
        world.run_for(100 * MS).unwrap();
        faults += u64::from(world.health().unwrap().members[server].fault.is_some());
    }
    assert!(faults > 50, "{faults}");
}

#[test]
fn a_bare_majority_with_slow_logs_elects_a_leader() {
    for (servers, slow) in [(3, 1), (3, 2), (5, 1), (5, 2), (5, 3)] {
        for by_us in [500 * MS, 700 * MS, 900 * MS, 1_100 * MS] {
            for seed in 1..=scaled(20) {
                let serves = serves_with_slow_logs(Setup::new(seed, servers), slow, by_us);
                assert!(serves, "seed {seed}: {slow} of {servers} logs take {by_us} µs");
            }
        }
    }
}

/// Kills the largest minority, including the leader. Returns whether the others execute a write
/// within 13 s, even though `slow` of them need `by_us` longer for each sync.
fn serves_with_slow_logs(setup: Setup, slow: usize, by_us: u64) -> bool {
    let mut rng = Rng::new(setup.seed);
    let mut world = World::new(setup, Trace::Off);
    let mut servers: Vec<_> = world.servers().collect();
    servers.rotate_left(await_leader(&mut world).unwrap());
    let (killed, survivors) = servers.split_at(servers.len() / 2);
    for &server in &survivors[..slow] {
        world.begin_gray_fault(GrayFault { server, symptom: Symptom::SlowLog { by_us } });
    }
    world.run_for(rng.within((SECOND, 3 * SECOND))).unwrap();
    killed.iter().for_each(|server| world.crash(*server));
    let mut ops = Vec::new();
    (0..13).any(|_| {
        ops.extend(survivors.iter().map(|server| world.ask(*server, "SET key value")));
        world.run_for(SECOND).unwrap();
        ops.iter().any(|op| world.outcome(*op) == Some(Outcome::Reply(Reply::Ok)))
    })
}

#[test]
fn equally_slow_servers_keep_their_roles() {
    run(Trial::EquallySlow);
}

#[test]
fn a_long_write_gets_its_reply_and_causes_no_election() {
    run(Trial::LongWrite);
}

#[test]
fn a_slow_leader_hands_over() {
    run(Trial::SlowLeader);
}

#[test]
fn catching_up_over_a_slow_link_sends_each_entry_once() {
    run(Trial::CatchUp);
}

#[test]
fn the_same_seed_gives_the_same_gray_run() {
    let run = || gray::run(1, Trace::Kept(String::new())).trace;
    assert!(run() == run());
}
