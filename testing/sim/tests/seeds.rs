//! Random runs.

use pontoon_sim::{counts::Counts, scenario::Scenario, trace::Trace};
use pontoon_swarm::{in_parallel, scaled, seeds, short_or_long};

#[test]
fn some_seeds_pass() {
    let mut total = Counts::default();
    for seed in 1..=short_or_long(35, 60) {
        let report = Scenario::from_seed(seed).run(Trace::Off);
        let replay = format!("cargo run --release -p pontoon-sim -- --seed {seed} --trace");
        assert_eq!(report.violation, None, "seed {seed}, replay: {replay}");
        total.merge(&report.counts);
    }
    for (checked, min) in
        [("restores from archives", 100), ("gaps in archives", 5), ("reports of archivers", 500)]
    {
        assert!(total.get(checked) >= scaled(min), "too few {checked}:\n{total}");
    }
    for reached in [
        "keys evicted",
        "evictions after a policy change",
        "writes to full databases",
        "recorded timers",
        "batches with a slice of expiry",
        "deferred ticks",
        "clock repairs after a boot",
        "follower commits beside a slow disk",
        "follower commits with new voters",
    ] {
        assert!(total.get(reached) > 0, "no {reached}:\n{total}");
    }
}

#[test]
fn some_seeds_pass_with_applications() {
    run_applications(short_or_long(5, 20), Scenario::with_applications, "--applications");
}

#[test]
fn some_seeds_pass_with_a_proxy() {
    let total = run_applications(short_or_long(8, 30), Scenario::with_proxy, "--proxy");
    assert!(
        total.get("retries of the proxy") > scaled(200) && total.get("failovers of the proxy") > scaled(40),
        "{total}"
    );
    assert!(
        total.get("requests to another cluster") > scaled(20)
            && total.get("connections to full servers") > scaled(5),
        "{total}"
    );
    for reached in [
        "faults aimed at drains",
        "crashes of the proxy",
        "requeued jobs",
        "jobs for impatient workers",
        "stalled readers",
        "evicted links",
        "paused relays",
        "redirected invalidations",
        "shared reads",
        "shared writes",
        "workers woken to follow a push",
        "clients without a login",
        "large reads between writes",
    ] {
        assert!(total.get(reached) > 0, "no {reached}:\n{total}");
    }
    // This is too rare for the short form's seeds.
    assert!(total.get("pops whose clients have left") >= short_or_long(0, 1), "{total}");
}

#[test]
fn some_seeds_pass_with_splits() {
    let mut total = Counts::default();
    for seed in 1..=short_or_long(14, 24) {
        let (scenario, flag) = match (Scenario::from_seed(seed), seed % 4) {
            (scenario, 0) => (scenario.with_applications(), "--applications"),
            (scenario, 2) => (scenario.with_proxy(), "--proxy"),
            (scenario, _) => (scenario, ""),
        };
        let report = scenario.with_splits(None).run(Trace::Off);
        let replay = format!("cargo run --release -p pontoon-sim -- --seed {seed} --trace --splits {flag}");
        assert_eq!(report.violation, None, "seed {seed}, replay: {replay}");
        total.merge(&report.counts);
    }
    for reached in [
        "splits of a child",
        "follower commits after a split",
        "splits aborted after the cut",
        "faults aimed at splits",
        "gossip between parent and child",
        "redirects",
        "keys evicted after a split",
        "recorded timers in sharded clusters",
        "changes that several shards have confirmed",
        "changes that have missed a shard",
    ] {
        assert!(total.get(reached) > 0, "no {reached}:\n{total}");
    }
}

#[test]
fn some_seeds_pass_with_local_reads() {
    let mut total = Counts::default();
    for seed in 2..=short_or_long(3, 20) {
        let report = Scenario::from_seed(seed).with_local_reads().with_splits(None).run(Trace::Off);
        let replay =
            format!("cargo run --release -p pontoon-sim -- --seed {seed} --trace --splits --local-reads");
        assert_eq!(report.violation, None, "seed {seed}, replay: {replay}");
        total.merge(&report.counts);
    }
    assert!(total.get("local reads") + total.get("local reads after a split") > 0, "{total}");
}

fn run_applications(seeds: u64, change: fn(Scenario) -> Scenario, flag: &str) -> Counts {
    let mut total = Counts::default();
    for seed in 1..=seeds {
        let report = change(Scenario::from_seed(seed)).run(Trace::Off);
        let replay = format!("cargo run --release -p pontoon-sim -- --seed {seed} --trace {flag}");
        assert_eq!(report.violation, None, "seed {seed}, replay: {replay}");
        total.merge(&report.counts);
    }
    for checked in [
        "ordered replies in pipelines",
        "jobs for blocked workers",
        "messages for subscribers",
        "pipelined subscription changes",
        "invalidations of caches",
    ] {
        assert!(total.get(checked) > scaled(1_000), "too few {checked}:\n{total}");
    }
    assert!(total.get("leading reads in the log") > scaled(100), "{total}");
    assert!(total.get("keyspace notifications") > scaled(100), "{total}");
    total
}

#[test]
fn the_same_seed_gives_the_same_run() {
    in_parallel(seeds(20), run_twice);
}

fn run_twice(seed: u64) {
    let scenario = Scenario::from_seed(seed);
    let scenario = match seed % 10 {
        0 => scenario.with_applications(),
        1 => scenario.with_proxy(),
        2 => scenario.with_splits(None),
        _ => scenario,
    };
    let run = || scenario.run(Trace::Kept(String::new())).trace;
    let (first, second) = (run(), run());
    assert!(first.len() > 10_000, "seed {seed} has a trace");
    let difference = first.lines().zip(second.lines()).find(|(first, second)| first != second);
    assert_eq!(difference, None, "seed {seed} runs differently the second time");
    assert_eq!(first.len(), second.len(), "seed {seed} ends differently the second time");
}
