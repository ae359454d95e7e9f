//! Follower commits must wait for `pontoon upgrade`, because the previous release neither knows the
//! leader's announcements nor makes its reads wait for them.

use std::{
    fs::{self, File},
    thread,
    time::Duration,
};

use pontoon_kv::Levels;
use pontoon_resp::Reply;

use super::{NEW, OLD_LEVEL, old};
use crate::support::{Cluster, Connection, bulk, http_get};

const LEADER: usize = 1;
/// The follower that forwards the writes.
const WRITER: usize = 2;
/// The follower that runs the previous release.
const READER: usize = 3;

/// The feature level that introduces follower commits.
const LEVEL: u32 = 5;

/// The leader must survive a pause, and append no entries of its own.
const FLAGS: [&str; 3] = ["--fault-hang-file=hang", "--election-ticks=200", "--consistency-check-rate=0"];

/// Starts a cluster at the old level, in which only `READER` runs the previous release.
fn mixed_cluster() -> Cluster {
    assert!(OLD_LEVEL.0 < LEVEL, "the previous release has follower commits: delete these tests");
    let mut cluster = Cluster::stopped(3, 3, &FLAGS);
    for (id, program) in [(LEADER, NEW), (WRITER, NEW), (READER, &old())] {
        cluster.set_program(program);
        cluster.restart(id);
    }
    cluster.await_leader();
    cluster.run(&["wait", "--timeout", "1m"]).expect(0, &[]);
    if cluster.await_leader() != LEADER {
        cluster.run(&["transfer-leader", &LEADER.to_string(), "--timeout", "1m"]).expect(0, &[]);
    }
    assert_eq!(cluster.connect(WRITER).ask("SET count 0"), Reply::Ok);
    assert_eq!(level(&cluster), OLD_LEVEL.0);
    cluster
}

fn level(cluster: &Cluster) -> u32 {
    cluster.raft_info(LEADER).expect("the leader runs")["raft_feature_level"].parse().unwrap()
}

fn install(cluster: &mut Cluster, program: &str) {
    cluster.watchdog.reset();
    cluster.terminate(READER);
    cluster.set_program(program);
    cluster.restart(READER);
    cluster.await_caught_up(READER);
}

fn upgrade(cluster: &Cluster) {
    cluster.run(&["upgrade", "--timeout", "1m"]).expect(0, &[]);
    assert_eq!(level(cluster), Levels::KNOWN.highest.0);
}

fn hang_log(cluster: &Cluster, id: usize) {
    File::create(cluster.data(id).join("hang")).unwrap();
}

fn release_log(cluster: &Cluster, id: usize) {
    fs::remove_file(cluster.data(id).join("hang")).unwrap();
}

fn log_syncs(cluster: &Cluster, id: usize) -> u64 {
    let (_, page) = http_get(cluster.admin_port(id), "/metrics");
    let line = page.lines().find(|line| line.starts_with("pontoon_log_sync_seconds_count"));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).expect("the server counts its syncs")
}

/// Increments the count, and returns the only reply that a later `GET` may get.
fn increment(connection: &mut Connection) -> Reply {
    match connection.ask("INCR count") {
        Reply::Integer(count) => bulk(&count.to_string()),
        other => panic!("INCR gets {other:?}"),
    }
}

/// Returns whether `WRITER` acknowledges a write that the leader has synced, but can't commit.
fn commits_without_leader(cluster: &Cluster, patience: Duration) -> bool {
    cluster.watchdog.reset();
    let mut client = cluster.connect(WRITER);
    increment(&mut client);
    cluster.ids().into_iter().for_each(|id| cluster.await_caught_up(id));
    hang_log(cluster, WRITER);
    hang_log(cluster, READER);
    let last_index = cluster.figure(WRITER, "raft_last_index");
    let [leader_syncs, writer_syncs] = [LEADER, WRITER].map(|id| log_syncs(cluster, id));

    client.send(b"SET alone yes\r\n").unwrap();
    cluster.wait_until("the leader syncs the write", || log_syncs(cluster, LEADER) > leader_syncs);
    cluster
        .wait_until("the follower has the write", || cluster.figure(WRITER, "raft_last_index") > last_index);
    // An announcement would arrive before the response to this read.
    assert_eq!(cluster.connect(WRITER).ask("GET missing"), Reply::Nil);
    cluster.pause(LEADER);
    release_log(cluster, WRITER);
    cluster.wait_until("the follower syncs the write", || log_syncs(cluster, WRITER) > writer_syncs);
    client.set_timeout(patience);
    let early = client.receive();

    cluster.resume(LEADER);
    release_log(cluster, READER);
    client.set_timeout(Duration::from_secs(60));
    let is_early = early.is_some();
    assert_eq!(early.or_else(|| client.receive()), Some(Reply::Ok));
    is_early
}

#[test]
#[ignore = "testing/upgrade runs it with the previous release"]
fn an_old_member_keeps_its_connections_and_reads_every_acknowledged_write() {
    let cluster = mixed_cluster();
    let mut reader = cluster.connect(READER);
    for id in [WRITER, READER] {
        let mut writer = cluster.connect(id);
        for _ in 0..200 {
            cluster.watchdog.reset();
            let count = increment(&mut writer);
            assert_eq!(reader.ask("GET count"), count);
        }
    }
    // The old member logs this when it gets a message that it doesn't know.
    assert!(!cluster.logs().contains("peer connection closed"));
    assert_eq!(cluster.await_leader(), LEADER);
}

#[test]
#[ignore = "testing/upgrade runs it with the previous release"]
fn a_follower_commits_by_itself_only_after_the_upgrade() {
    let mut cluster = mixed_cluster();
    let briefly = Duration::from_secs(1);
    assert!(!commits_without_leader(&cluster, briefly), "a member is running the previous release");
    install(&mut cluster, NEW);
    assert!(!commits_without_leader(&cluster, briefly), "a member can still be downgraded");
    upgrade(&cluster);
    assert!(commits_without_leader(&cluster, Duration::from_secs(30)));
}

#[test]
#[ignore = "testing/upgrade runs it with the previous release"]
fn a_member_that_is_downgraded_after_the_upgrade_serves_no_stale_read() {
    let mut cluster = mixed_cluster();
    install(&mut cluster, NEW);
    // The previous release still opens this member's data, because the upgrade never reaches it.
    hang_log(&cluster, READER);
    thread::scope(|scope| {
        scope.spawn(|| upgrade(&cluster));
        cluster.wait_until("the level is raised", || level(&cluster) > OLD_LEVEL.0);
        // Otherwise, the command would wait for this member until its timeout.
        cluster.pause(READER);
    });
    downgrade(&mut cluster);
    release_log(&cluster, READER);
    cluster.await_log(READER, "run a newer version");
    let mut readers = connect_readers(&cluster);
    send_reads(&cluster, &mut readers);
    assert_no_values(readers);
    cluster.kill(READER);
    assert_recovers(&mut cluster);
}

/// The leader refuses an old member only once it has applied the upgrade. This one is connected by
/// then, so only the read index protects its reads.
#[test]
#[ignore = "testing/upgrade runs it with the previous release"]
fn a_member_that_is_downgraded_during_the_upgrade_serves_no_stale_read() {
    let mut cluster = mixed_cluster();
    install(&mut cluster, NEW);
    let is_ready = || cluster.raft_info(LEADER).is_some_and(|info| info["raft_upgrade"] == "ready");
    cluster.wait_until("the cluster can be upgraded", is_ready);
    hang_log(&cluster, WRITER);
    hang_log(&cluster, READER);
    let last_index = cluster.figure(LEADER, "raft_last_index");
    let mut operator = cluster.connect(LEADER);
    operator.send(b"PONTOON UPGRADE\r\n").unwrap();
    cluster
        .wait_until("the upgrade is in the log", || cluster.figure(LEADER, "raft_last_index") > last_index);
    downgrade(&mut cluster);
    cluster.wait_until("the member follows", || cluster.figure(READER, "raft_leader") == Some(LEADER as u64));

    let mut readers = connect_readers(&cluster);
    // The member would stop at the upgrade before the reads arrive.
    cluster.pause(READER);
    release_log(&cluster, READER);
    release_log(&cluster, WRITER);
    cluster.wait_until("the level is raised", || level(&cluster) > OLD_LEVEL.0);
    send_reads(&cluster, &mut readers);
    cluster.resume(READER);
    assert_no_values(readers);
    assert!(!cluster.await_end(READER).success());
    cluster.await_log(READER, "run a newer version");
    assert_recovers(&mut cluster);
}

/// Kills `READER`, and starts it with the previous release.
fn downgrade(cluster: &mut Cluster) {
    cluster.watchdog.reset();
    cluster.kill(READER);
    cluster.set_program(&old());
    cluster.set_flags(&[&FLAGS[..], &["--request-timeout=2s"]].concat());
    cluster.restart(READER);
}

fn connect_readers(cluster: &Cluster) -> Vec<Connection> {
    let mut readers = Vec::from_iter((0..20).map(|_| cluster.connect(READER)));
    for reader in &mut readers {
        reader.ask("PING");
    }
    readers
}

/// Sends a read on each connection, after a write that `READER` can't apply.
fn send_reads(cluster: &Cluster, readers: &mut [Connection]) {
    let mut writer = cluster.connect(WRITER);
    for reader in readers {
        increment(&mut writer);
        reader.send(b"GET count\r\n").unwrap();
    }
}

fn assert_no_values(readers: Vec<Connection>) {
    for mut reader in readers {
        let reply = reader.receive();
        assert!(matches!(reply, None | Some(Reply::Error(_))), "a stale read: {reply:?}");
    }
}

/// Starts `READER` with the new version again, and checks that it has every write.
fn assert_recovers(cluster: &mut Cluster) {
    cluster.watchdog.reset();
    cluster.set_program(NEW);
    cluster.set_flags(&FLAGS);
    cluster.restart(READER);
    let count = increment(&mut cluster.connect(WRITER));
    cluster.await_caught_up(READER);
    assert_eq!(cluster.connect(READER).ask("GET count"), count);
}
