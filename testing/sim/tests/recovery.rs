//! Recoveries of a shard whose old servers come back.

use pontoon_sim::{counts::Counts, recovery, trace::Trace};
use pontoon_swarm::short_or_long;

#[test]
fn nobody_goes_back_to_the_servers_from_before_a_recovery() {
    let mut total = Counts::default();
    for seed in 1..=short_or_long(12, 100) {
        let report = recovery::run(seed, Trace::Off);
        let replay = format!("cargo run --release -p pontoon-sim -- --seed {seed} --trace --recovery");
        assert_eq!(report.violation, None, "seed {seed}, replay: {replay}");
        total.merge(&report.counts);
    }
    for name in [
        "drills",
        "old servers that nobody can stop",
        "recoveries with a lower index",
        "successors at a member's address",
    ] {
        assert!(total.get(name) > 0, "no run has {name}");
    }
}
