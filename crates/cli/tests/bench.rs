//! `pontoon bench` against a real cluster.

use serde_json::Value;

use crate::support::{Cluster, Ended, free_port, pontoon};

/// Runs `pontoon bench` for a second on all servers.
fn bench(cluster: &Cluster, flags: &str) -> Ended {
    let flags = format!("bench --seconds 1 --keys 200 {flags}");
    cluster.run(&flags.split_whitespace().collect::<Vec<_>>())
}

fn report(cluster: &Cluster, flags: &str) -> Value {
    let ended = bench(cluster, &format!("--json {flags}"));
    assert_eq!(ended.code, 0, "{flags}: {}\n{}", ended.stderr, cluster.logs());
    serde_json::from_str(&ended.stdout).unwrap()
}

/// Checks that the figures from a fault-free run are consistent with each other.
fn assert_consistent(report: &Value) {
    let number = |name: &str| report[name].as_f64().unwrap_or_else(|| panic!("no {name} in {report}"));
    let operations = number("operations");
    assert!(operations > 0.0, "{report}");
    assert_eq!(report["errors"], serde_json::json!({}), "{report}");
    assert_eq!((&report["missing"], &report["connections_lost"]), (&0.into(), &0.into()), "{report}");
    let seconds = report["per_second"].as_array().unwrap();
    let sum: f64 = seconds.iter().map(|second| second["operations"].as_f64().unwrap()).sum();
    assert_eq!(sum, operations, "{report}");
    let in_time = operations - number("operations_late");
    assert!((number("operations_per_second") * number("seconds") - in_time).abs() < 1.0, "{report}");
    let latency = ["p50", "p99", "p999", "max"].map(|name| report["latency_us"][name].as_u64().unwrap());
    assert!(latency.is_sorted() && latency[0] > 0, "{report}");
}

#[test]
fn the_report_is_consistent_for_every_workload() {
    let cluster = Cluster::start(3, &[]);
    let length =
        |cluster: &Cluster, key: u64| match cluster.connect(1).call(&["STRLEN", &format!("key:{key:012}")]) {
            pontoon_resp::Reply::Integer(length) => length,
            other => panic!("{other:?}"),
        };

    let put = report(&cluster, "--op put --load --value-bytes 100 --clients 3 --inflight 8");
    assert_consistent(&put);
    assert!((0..200).all(|key| length(&cluster, key) == 100), "--load writes every key");

    let before = cluster.figure(1, "raft_last_index");
    let get = report(&cluster, "--op get --clients 7 --inflight 1");
    assert_consistent(&get);
    let after = cluster.figure(1, "raft_last_index");
    assert_eq!(before, after, "gets don't write to the log");
}

#[test]
fn requests_that_never_started_are_reported() {
    let cluster = Cluster::start(3, &[]);
    report(&cluster, "--op put --load");
    let kept = report(&cluster, "--op get --rate 20 --clients 4 --inflight 4");
    assert_consistent(&kept);
    let operations = kept["operations"].as_u64().unwrap();
    assert_eq!(operations + kept["unsent"].as_u64().unwrap(), 20, "{kept}");
    assert!(operations >= 10, "20 gets a second are few: {kept}");

    let too_much = report(&cluster, "--rate 50000000 --clients 1 --inflight 1");
    assert_consistent(&too_much);
    assert!(too_much["unsent"].as_u64().unwrap() > 40_000_000, "{too_much}");
    assert!(
        too_much["latency_us"]["p50"].as_u64().unwrap() > 100_000,
        "latency counts from the time when a request was due: {too_much}"
    );
}

#[test]
fn a_failed_benchmark_prints_a_one_line_error() {
    let cluster = Cluster::start(1, &[]);
    let (address, unused) = (cluster.address(1), free_port());
    for (flags, sentence) in [
        (
            format!("--servers {address},127.0.0.1:1"),
            "connection 1 to 127.0.0.1:1 failed: connection refused".to_string(),
        ),
        (format!("--servers 127.0.0.1:{unused}"), format!("connection 0 to 127.0.0.1:{unused}")),
    ] {
        let Ended { code, stderr: said, .. } = Ended::of(pontoon(&["bench"]).args(flags.split_whitespace()));
        assert!(said.contains(&sentence), "{flags}: {said}");
        assert_eq!((code, said.lines().count()), (1, 1), "{said}");
    }
    let text = bench(&cluster, "--op get").stdout;
    assert!(text.contains("throughput") && text.contains("gets found no such key"), "{text}");
}
