//! How long a server takes to stop while its disk hangs.

use std::{
    fs::{self, File},
    process::Command,
    time::Duration,
};

use crate::support::{Cluster, Ended, bulk, eventually, generation};

#[test]
fn a_server_stops_in_time_while_its_disk_hangs() {
    let _alone = pontoon_watchdog::run_alone();
    let mut cluster = Cluster::start(1, &["--fault-hang-file", "hang"]);
    cluster.await_leader();
    let mut connection = cluster.connect(1);
    File::create(cluster.path("data-1/hang")).unwrap();
    connection.send(b"SET k v\r\n").unwrap();
    let waits = || cluster.figure(1, "raft_waiting").filter(|waiting| *waiting > 0);
    eventually(waits).expect("the write waits for the disk");
    let (end, time) = cluster.terminate(1);
    assert!(end.success() && time < Duration::from_secs(10), "{end} after {time:?}\n{}", cluster.log(1));
}

#[test]
fn a_server_stops_in_time_while_its_state_disk_hangs() {
    let _alone = pontoon_watchdog::run_alone();
    let mut cluster = Cluster::start(1, &[]);
    cluster.connect(1).ask("SET key value");
    // The first flush writes this manifest, and opening a pipe without a reader blocks forever.
    let manifest = generation(&cluster.data(1)).join("v1");
    Ended::of(Command::new("mkfifo").arg(&manifest)).expect(0, &[]);
    let (end, time) = cluster.terminate(1);
    assert!(end.success() && time < Duration::from_secs(15), "{end} after {time:?}\n{}", cluster.log(1));
    cluster.await_log(1, "the state wasn't flushed");

    fs::remove_file(manifest).unwrap();
    cluster.restart(1);
    cluster.await_leader();
    assert_eq!(cluster.connect(1).ask("GET key"), bulk("value"));
}

#[test]
fn a_failing_server_does_not_drain() {
    let _alone = pontoon_watchdog::run_alone();
    let flags = ["--fault-hang-file", "hang", "--disk-timeout", "3s", "--drain-time", "1m"];
    let mut cluster = Cluster::start(1, &flags);
    File::create(cluster.path("data-1/hang")).unwrap();
    cluster.connect(1).send(b"SET k v\r\n").unwrap();
    let (_, time) = cluster.terminate(1);
    assert!(time < Duration::from_secs(30), "{time:?}\n{}", cluster.log(1));
}
