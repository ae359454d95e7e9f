//! Servers find diverged data and corrupt files in the background.

use std::{fs, os::unix::fs::FileExt};

use pontoon_resp::Reply;

use crate::support::{Cluster, binary_with_changed_error, http_get, noise, tables};

const FAST: [&str; 2] = ["--consistency-check-rate", "1GiB"];

/// Starts a cluster, and stores a value that differs on its last server.
pub(crate) fn diverged(servers: usize) -> Cluster {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::stopped(servers, servers + 1, &FAST);
    (1..servers).for_each(|id| cluster.restart(id));
    cluster.set_program(&binary_with_changed_error(directory.path()));
    cluster.restart(servers);
    cluster.set_program(env!("CARGO_BIN_EXE_pontoon"));
    cluster.await_leader();
    cluster.wait_until("a pass", || cluster.run_at(1, &["status"]).text().contains("last complete pass"));
    let script =
        "redis.call('SET', 'key', 1) return redis.call('SET', 'key', redis.pcall('LLEN', 'key').err)";
    assert_eq!(cluster.connect(1).call(&["EVAL", script, "0"]), Reply::Ok);
    cluster.await_log(1, "the replicas have diverged");
    cluster
}

fn await_diverged_members(cluster: &Cluster, count: usize) {
    let line = format!("\npontoon_diverged_members {count}\n");
    cluster.wait_until(&line, || http_get(cluster.admin_port(1), "/metrics").1.contains(&line));
}

#[test]
fn a_diverged_server_stops_until_it_is_replaced() {
    let mut cluster = diverged(3);
    assert!(!cluster.await_end(3).success());
    cluster.restart(3);
    assert!(!cluster.await_end(3).success());
    cluster.await_log(3, "this server's data has diverged");
    cluster.await_leader();
    await_diverged_members(&cluster, 1);
    cluster.run_at(1, &["doctor"]).expect(1, &["The data on server 3 has diverged", "MISMATCH on server 3"]);
    cluster.delete_data(3);
    cluster.join(3);
    await_diverged_members(&cluster, 0);
}

#[test]
fn without_a_majority_the_operator_decides() {
    let cluster = diverged(2);
    await_diverged_members(&cluster, 2);
    cluster.run_at(1, &["status"]).expect(1, &["MISMATCH on servers 1 and 2"]);
    assert_eq!(cluster.connect(2).ask("SET key repaired"), Reply::Ok);
    await_diverged_members(&cluster, 0);
}

#[test]
fn a_flipped_bit_stops_a_server_although_no_request_reads_it() {
    let mut cluster = Cluster::start(1, &FAST);
    let mut client = cluster.connect(cluster.await_leader());
    assert_eq!(client.call(&["SET", "key", &noise(1000)]), Reply::Ok);
    client.ask("DEBUG DIGEST");
    cluster.wait_until("a flush", || !tables(&cluster.data(1)).is_empty());
    cluster.terminate(1);
    cluster.restart(1);
    cluster.await_leader();
    // Only opening the table would read its last byte.
    let table = tables(&cluster.data(1)).remove(0);
    let bytes = fs::read(&table).unwrap();
    let file = fs::File::options().write(true).open(&table).unwrap();
    file.write_all_at(&[bytes[bytes.len() - 1] ^ 1], bytes.len() as u64 - 1).unwrap();
    assert!(!cluster.await_end(1).success());
    cluster.await_log(1, "does not match its checksum");
}
