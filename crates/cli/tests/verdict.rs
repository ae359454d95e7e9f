//! All tools and pages show the same verdict, and the doctor explains it.

use std::fs;

use pontoon_admin::{Cause, Diagnosis, Verdict};
use serde_json::Value as Json;

use crate::{
    consistency::diverged,
    support::{Cluster, Connection, eventually, http_get, proxy::Proxy, run},
};

fn start_healthy(count: usize, flags: &[&str]) -> Cluster {
    let cluster = Cluster::start(count, flags);
    cluster.run(&["wait", "--timeout", "1m"]).expect(0, &["healthy: "]);
    cluster
}

fn overview(cluster: &Cluster, server: usize) -> Json {
    serde_json::from_str(&http_get(cluster.admin_port(server), "/api/overview").1).unwrap_or_default()
}

fn leader_metrics(cluster: &Cluster) -> String {
    http_get(cluster.admin_port(cluster.await_leader()), "/metrics").1
}

/// Waits until every tool, and every page on the `asked` server, has shown this verdict.
fn await_verdict(cluster: &Cluster, asked: usize, verdict: Verdict, reason: &str) {
    let is_healthy = verdict == Verdict::Healthy;
    let sentence = format!("{verdict}: {reason}");
    let await_view = |name: &str, view: &dyn Fn() -> (bool, String)| {
        let agrees = |(is_good, text): &(bool, String)| *is_good == is_healthy && text.contains(&sentence);
        eventually(|| Some(view()).filter(agrees)).unwrap_or_else(|| panic!("{name} says {:?}", view()));
    };
    await_view("/clusterz", &|| {
        let (status, text) = http_get(cluster.admin_port(asked), "/clusterz");
        (status == 200, text)
    });
    for command in [&["status"][..], &["wait", "--timeout", "1s"]] {
        await_view(command[0], &|| {
            let ended = cluster.run(command);
            (ended.code == 0, ended.text())
        });
    }
    // On a busy machine, the doctor may report other problems too.
    await_view("doctor", &|| {
        let ended = cluster.run(&["doctor"]);
        (is_healthy || ended.code == 0, ended.text())
    });
    cluster.wait_until("PONTOON HEALTH agrees", || {
        format!("{:?}", cluster.connect(asked).call(&["PONTOON", "HEALTH"])).contains(&sentence)
    });
    cluster.wait_until("the console agrees", || {
        overview(cluster, asked)["health"]["verdict"] == verdict.to_string()
    });
    let gauge = format!("\npontoon_healthy {}\n", u8::from(is_healthy));
    cluster.wait_until("the metrics agree", || leader_metrics(cluster).contains(&gauge));
}

/// Waits until `pontoon doctor` reports this problem as current.
fn await_problem(cluster: &Cluster, cause: Cause, server: usize) -> Diagnosis {
    let has_it = |diagnosis: &Diagnosis| {
        let mut current = diagnosis.problems.iter().filter(|problem| !problem.is_past);
        current.any(|problem| (problem.cause, problem.server) == (cause, Some(server as u64)))
    };
    let doctor = || cluster.run(&["doctor", "--json"]);
    eventually(|| serde_json::from_str(&doctor().stdout).ok().filter(has_it))
        .unwrap_or_else(|| panic!("{:?}", doctor()))
}

#[test]
fn a_lone_voter_has_the_same_verdict_everywhere() {
    await_verdict(
        &start_healthy(1, &[]),
        1,
        Verdict::Healthy,
        "all servers are up, but the cluster needs three",
    );
}

#[test]
fn a_diverged_cluster_is_not_healthy_but_can_be_restarted() {
    let mut cluster = diverged(3);
    cluster.skip_final_comparison("the servers have diverged");
    await_verdict(&cluster, 1, Verdict::Diverged, "the data on server 3 differs");
    assert_eq!(overview(&cluster, 1)["members"][2]["is_diverged"], true);
    cluster.run_at(1, &["wait", "--safe-to-stop", "--timeout", "1m"]).expect(0, &["diverged: "]);
    cluster.run_at(1, &["drain", "2", "--timeout", "1m"]).expect(0, &["server 2 has stopped"]);
    cluster.await_end(2);
    cluster.run_at(1, &["wait", "--safe-to-stop", "--timeout", "1s"]).expect(1, &[]);
}

#[test]
fn a_recovered_server_is_not_healthy_without_its_peers() {
    let mut cluster = Cluster::start_some(1, 3, &[]);
    cluster.await_leader();
    cluster.kill(1);
    run(&["recover", cluster.data(1).to_str().unwrap(), "--accept-loss"]).expect(0, &[]);
    cluster.spawn(1, &[]);
    cluster.run_at(1, &["wait", "--timeout", "1m"]).expect(0, &["healthy: "]);
    cluster.kill(1);
    let peers = [1, 2, 3].map(|id| format!("127.0.0.1:{}", cluster.peer_port(id))).join(",");
    cluster.spawn(1, &["--peers", &peers]);
    cluster
        .run_at(1, &["wait", "--safe-to-stop", "--timeout", "1m"])
        .expect(0, &["recovering: the other voters"]);
    cluster.run_at(1, &["doctor"]).expect(1, &["A recovery or restore is unfinished"]);
    (2..=3).for_each(|id| cluster.spawn(id, &["--peers", &peers]));
    cluster.run_at(1, &["wait", "--timeout", "1m"]).expect(0, &["healthy: ", "one more failure"]);
}

#[test]
fn a_member_with_a_closed_peer_port_is_cut_off() {
    let mut cluster = start_healthy(3, &[]);
    // Server 1 still reaches the others, but they connect to a port at which it no longer listens.
    let members = (1..=3).map(|id| (id, cluster.peer_port(id))).collect();
    cluster.kill(1);
    cluster.relocate(1);
    cluster.restart_among(1, members);
    await_verdict(&cluster, 2, Verdict::Degraded, "server 1 is cut off from the leader");
    let diagnosis = await_problem(&cluster, Cause::CutOff, 1);
    assert_eq!(diagnosis.health.failures_survived, 0);
    assert!(diagnosis.problems.iter().all(|problem| !problem.command.contains("recover")), "{diagnosis:?}");
    assert_eq!(http_get(cluster.admin_port(1), "/clusterz").0, 503);
    let fault = "pontoon_member_fault{member=\"1\",fault=\"cut-off\"} 1";
    cluster.wait_until("a metric names the fault", || leader_metrics(&cluster).contains(fault));
    cluster.kill(1);
}

#[test]
fn a_hung_disk_is_detected_without_any_writes() {
    let cluster = start_healthy(3, &["--fault-hang-file", "hang", "--disk-timeout", "5m"]);
    let leader = cluster.await_leader();
    let (degraded, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    fs::write(cluster.data(degraded).join("hang"), "").unwrap();
    await_verdict(
        &cluster,
        other,
        Verdict::Degraded,
        &format!("log writes on server {degraded} have stalled"),
    );
    await_problem(&cluster, Cause::LogStalled, degraded);
    cluster.run(&["drain", &other.to_string(), "--timeout", "2s"]).expect(1, &[]);
    // An orchestrator must not restart a server for this, or divert clients from the others.
    assert_eq!(http_get(cluster.admin_port(degraded), "/livez").0, 200);
    cluster.wait_until("it's ready", || http_get(cluster.admin_port(other), "/readyz").0 == 200);
}

#[test]
fn the_doctor_reports_a_full_server_and_queries_the_others() {
    let cluster = start_healthy(3, &["--connections-max", "20"]);
    let mut accepted: Vec<Connection> = Vec::new();
    cluster.wait_until("the server is full", || {
        let mut client = cluster.connect(1);
        if client.try_call(&["SELECT", "0"]) == Some(pontoon_resp::Reply::Ok) {
            accepted.push(client);
        }
        accepted.len() == 20
    });
    await_problem(&cluster, Cause::Unreachable, 1);
    let status = run(&["status", "--servers", &cluster.addresses().join(",")]);
    assert_eq!(status.code, 1, "{}", status.stdout);
}

#[test]
fn status_and_the_console_show_proxies_and_round_trips() {
    let cluster = start_healthy(3, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    let address = format!("127.0.0.1:{}", proxy.port());
    let status = || run(&["status", "--servers", &address]).stdout;
    let is_complete = |text: &String| {
        let has_times =
            text.lines().any(|line| line.starts_with("from 3") && line.matches(" ms").count() == 2);
        has_times && text.contains(&format!("{address}  server "))
    };
    let text = eventually(|| Some(status()).filter(is_complete)).unwrap_or_else(|| panic!("{}", status()));
    let rows = |address: &String| text.lines().filter(|line| line.starts_with(address)).count();
    assert!(rows(&address) == 0 && cluster.addresses().iter().all(|server| rows(server) == 1), "{text}");
    cluster.wait_until("the console has both", || {
        let overview = overview(&cluster, 2);
        let mut proxies = overview["proxies"].as_object().into_iter().flatten();
        proxies.any(|(name, servers)| name.ends_with(&address) && servers[0].is_u64())
            && overview["members"][2]["health"]["round_trips_us"]["1"].is_u64()
    });
}
