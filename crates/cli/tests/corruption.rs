//! A flipped bit in the files of a stopped server.
//!
//! The server refuses to start and names the file, or stops when it reads the corruption. The
//! others continue. Once the file is restored, the server works again, as
//! `docs/operations/corrupt-files.md` says.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use pontoon_clerk::Clerk;
use pontoon_resp::Reply;
use tokio::task::block_in_place;

use crate::support::{
    Cluster, Connection, bulk, eventually, files, generation, noise, run, tables, tokens, wait_until,
};

/// Starts a cluster, flushes tables to its disks, and stops a follower.
async fn cluster_with_a_follower_down() -> (Cluster, Clerk, usize) {
    let mut cluster = Cluster::start(3, &["--snapshot-log-bytes", "65536"]);
    let clerk = tokens::clerk(cluster.addresses());
    for n in 0..300 {
        clerk.put(key(n), value(n)).await.unwrap();
    }
    let down = block_in_place(|| {
        cluster.assert_states_equal();
        let down = cluster.await_leader() % 3 + 1;
        wait_until("the state is flushed", || !tables(&cluster.data(down)).is_empty());
        down
    });
    // Comparing states flushed everything, so these keys are only in the follower's log.
    for n in 300..309 {
        clerk.put(key(n), value(n)).await.unwrap();
    }
    block_in_place(|| {
        // A follower may apply an entry before its own sync. Without the other follower, the leader
        // needs this one's acknowledgment.
        let other = down % 3 + 1;
        cluster.pause(other);
        assert_eq!(cluster.connect(down).call(&["SET", &key(309), &value(309)]), Reply::Ok);
        cluster.resume(other);
    });
    cluster.kill(down);
    (cluster, clerk, down)
}

fn key(n: usize) -> String {
    format!("key-{n}")
}

fn value(n: usize) -> String {
    format!("{n}-").repeat(300)
}

fn flip(file: &Path, offset: usize) {
    let byte = fs::read(file).unwrap()[offset] ^ 0x10;
    fs::File::options().write(true).open(file).unwrap().write_all_at(&[byte], offset as u64).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_with_corrupt_files_starts_once_they_are_restored() {
    let (mut cluster, clerk, down) = cluster_with_a_follower_down().await;
    let data = cluster.data(down);
    let version = fs::read(generation(&data).join("current")).unwrap()[0];
    let manifest = generation(&data).join(format!("v{version}"));
    // Corrupt the log's first batch. The later batches prove that it was durable.
    let log = files(&data.join("log"), ".raftlog").pop().unwrap();
    for (file, offset) in
        [(log, 100), (data.join("identity"), 20), (data.join("state/1/CURRENT"), 20), (manifest, 50)]
    {
        flip(&file, offset);
        cluster.restart(down);
        let status = block_in_place(|| cluster.await_end(down));
        assert!(!status.success(), "{}", file.display());
        let log = cluster.log(down);
        let sentence = log.lines().last().unwrap_or_default();
        let names_it = sentence.contains(file.to_str().unwrap()) && sentence.contains("is corrupt");
        assert!(names_it && sentence.contains("Recover the exact files"), "{}:\n{log}", file.display());
        clerk.put("meanwhile", "1").await.expect("the other servers continue");
        flip(&file, offset);
    }
    cluster.restart(down);
    block_in_place(|| cluster.assert_states_equal());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_table_is_never_served() {
    let (mut cluster, clerk, down) = cluster_with_a_follower_down().await;
    let data = cluster.data(down);
    let intact: Vec<(PathBuf, Vec<u8>)> =
        tables(&data).into_iter().map(|table| (table.clone(), fs::read(table).unwrap())).collect();
    for (table, bytes) in &intact {
        // This corrupts every block of values.
        let mut corrupt = bytes.clone();
        (0..bytes.len() / 2).step_by(1000).for_each(|offset| corrupt[offset] ^= 0x10);
        fs::write(table, corrupt).unwrap();
    }
    cluster.restart(down);
    let status = block_in_place(|| {
        eventually(|| {
            (0..50).for_each(|n| assert_not_served_corrupt(&cluster, down, n));
            cluster.try_end(down)
        })
    });
    assert!(!status.expect("the server stops").success());
    let log = cluster.log(down);
    assert!(log.contains("gen-") && log.contains("Recover the exact files"), "{log}");
    clerk.put("meanwhile", "1").await.expect("the other servers continue");
    for (table, bytes) in intact {
        fs::write(table, bytes).unwrap();
    }
    cluster.restart(down);
    block_in_place(|| cluster.assert_states_equal());
}

/// Asserts that the server replies with the right value, an error, or not at all.
fn assert_not_served_corrupt(cluster: &Cluster, id: usize, n: usize) {
    let Ok(mut connection) = Connection::open(cluster.port(id)) else { return };
    match connection.try_call(&["GET", &key(n)]) {
        None | Some(Reply::Error(_)) => {}
        Some(reply) => assert_eq!(reply, bulk(&value(n))),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_at_the_end_of_the_log_stops_the_server() {
    let (mut cluster, clerk, down) = cluster_with_a_follower_down().await;
    let log = files(&cluster.data(down).join("log"), ".raftlog").pop().unwrap();
    let bytes = fs::read(&log).unwrap();
    flip(&log, bytes.windows(8).rposition(|part| part == b"309-309-").unwrap());
    cluster.restart(down);
    // Recovery mistakes the corruption for a torn write and removes it. Then the leader refers to
    // an entry that the server has acknowledged and no longer has.
    block_in_place(|| cluster.await_panic(down, "is out of range"));
    clerk.put("meanwhile", "1").await.expect("the other servers continue");
}

#[test]
fn corruption_that_no_request_reads_keeps_a_server_stopped() {
    let mut cluster = Cluster::start(1, &["--consistency-check-rate", "1GiB"]);
    let mut client = cluster.connect(cluster.await_leader());
    assert_eq!(client.call(&["SET", "key", &noise(1000)]), Reply::Ok);
    client.ask("DEBUG DIGEST");
    let data = cluster.data(1);
    cluster.wait_until("a flush", || !tables(&data).is_empty());
    cluster.terminate(1);
    cluster.restart(1);
    cluster.await_leader();
    let table = tables(&data).remove(0);
    let last = fs::read(&table).unwrap().len() - 1;
    flip(&table, last);
    assert!(!cluster.await_end(1).success());
    cluster.restart(1);
    assert_eq!(cluster.await_end(1).code(), Some(1), "another restart can't help");
    let (directory, sentence) = (data.to_str().unwrap(), format!("at {} is corrupt", table.display()));
    cluster.await_log(1, &sentence);
    run(&["verify", directory]).expect(1, &[&sentence]);
    flip(&table, 100);
    run(&["recover", directory, "--accept-loss"]).expect(1, &[&sentence]);
    flip(&table, 100);

    cluster.set_flags(&["--no-file-check"]);
    cluster.restart(1);
    let mut client = cluster.connect(cluster.await_leader());
    // The background check would reach the file after a second.
    client.ask("BLPOP nothing 2");
    assert_eq!(client.ask("EXISTS key"), Reply::Integer(1));
}
