//! Memory of server processes.

#![cfg(target_os = "linux")]

mod support;

use std::fs;

use support::Cluster;

/// Number and size of the values in a reply of 20 MiB, to a command of about 200 bytes.
const VALUES: usize = 20;
const VALUE_BYTES: usize = 1 << 20;
/// Together, the replies have 400 MiB.
const COMMANDS: u64 = 20;

/// Limit for a server that executes these commands from its log, in MiB. An idle server needs about
/// 100.
const MEMORY_MIB_MAX: u64 = 250;

/// Returns a server's peak memory since its start, in MiB.
fn peak_mib(cluster: &Cluster, id: usize) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.pid(id))).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    peak.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
}

#[test]
fn catching_up_with_large_replies_takes_bounded_memory() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.await_leader();
    let follower = leader % 3 + 1;
    let mut client = cluster.connect(leader);
    let (keys, value) = ((0..VALUES).map(|key| format!("k{key}")), "x".repeat(VALUE_BYTES));
    let keys: Vec<String> = keys.collect();
    for key in &keys {
        client.call(&["SET", key, &value]);
    }
    let written = cluster.figure(leader, "raft_commit_index").unwrap();
    cluster.await_applied(follower, written);

    cluster.pause(follower);
    let count = (VALUES + 1).to_string();
    let mut command = vec!["BATCH", "2", &count, "MGET"];
    command.extend(keys.iter().map(String::as_str));
    command.extend(["3", "SET", "t", "x"]);
    for _ in 0..COMMANDS {
        client.call(&command);
    }
    let committed = cluster.figure(leader, "raft_commit_index").unwrap();
    cluster.resume(follower);
    cluster.await_applied(follower, committed);
    let peak = peak_mib(&cluster, follower);
    assert!(peak < MEMORY_MIB_MAX, "the follower needed {peak} MiB to catch up");

    cluster.ids().into_iter().for_each(|id| cluster.kill(id));
    cluster.ids().into_iter().for_each(|id| cluster.restart(id));
    for id in cluster.ids() {
        cluster.await_applied(id, committed);
        let peak = peak_mib(&cluster, id);
        assert!(peak < MEMORY_MIB_MAX, "server {id} needed {peak} MiB to start");
    }
}
