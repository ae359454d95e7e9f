//! Clusters whose replicas all have the same corruption, as a bug would leave it.

use std::fs;

use bytes::Bytes;
use pontoon_kv::{MemStore, Reader, SnapshotWriter};
use pontoon_resp::Reply;
use pontoon_server::GROUP;
use pontoon_storage::backup::BackupReader;

use crate::support::{Cluster, Ended, bulk, eventually, http_get, pontoon, wait_until};

#[track_caller]
fn expect(cluster: &Cluster, line: &str, succeeds: bool, text: &str) -> String {
    let ended = Ended::of(pontoon(&[]).args(line.split(' ')).current_dir(cluster.directory.path()));
    assert!((ended.code == 0) == succeeds && ended.text().contains(text), "{line}: {ended:?}");
    ended.text()
}

/// Returns three stopped servers without data. Their directory contains the file `backup`, with the
/// long strings `good` and `bad`, after `tamper` has changed its records.
fn with_backup(tamper: impl FnOnce(&mut MemStore)) -> Cluster {
    let mut cluster = Cluster::start_some(1, 3, &[]);
    for key in ["good", "bad"] {
        assert_eq!(cluster.connect(1).call(&["SET", key, &"v".repeat(10_000)]), Reply::Ok);
    }
    expect(&cluster, &format!("backup backup --servers {}", cluster.address(1)), true, "");
    cluster.kill(1);
    cluster.delete_data(1);
    let file = cluster.path("backup");
    let mut backup = BackupReader::new(fs::File::open(&file).unwrap(), GROUP).unwrap();
    let mut store =
        MemStore::from_pairs(std::iter::from_fn(|| backup.next_pairs().unwrap()).flatten()).unwrap();
    tamper(&mut store);
    let (mut bytes, mut snapshot) = (backup.header().to_bytes(), SnapshotWriter::new(store, GROUP).unwrap());
    bytes.extend(std::iter::from_fn(|| snapshot.next_block().unwrap()).flatten());
    fs::write(file, bytes).unwrap();
    cluster
}

/// Starts the first server on the new cluster in its directory, and lets the others join.
fn begin(cluster: &mut Cluster) {
    cluster.spawn(1, &[]);
    cluster.await_leader();
    cluster.join(2);
    cluster.join(3);
    let all_vote =
        |members: &Vec<(i64, String)>| members.iter().filter(|(_, role)| role == "voter").count() == 3;
    for id in cluster.ids() {
        eventually(|| cluster.members(id).filter(all_vote)).unwrap_or_else(|| panic!("{}", cluster.logs()));
    }
}

#[test]
fn a_corrupt_key_is_reported_and_other_keys_keep_working() {
    const NAMED: &str = "the key \"bad\" in database 0 has a corrupt value";
    let mut cluster = with_backup(|store| {
        let mut last_chunk = Bytes::new();
        let mut visit = |key, _| {
            last_chunk = key;
            true
        };
        store.scan(&[3], &[4], &mut visit).unwrap();
        store.tamper(last_chunk, None);
    });
    expect(&cluster, "verify backup", false, NAMED);
    expect(&cluster, "restore backup --data data-1", false, NAMED);
    expect(&cluster, "inspect data-1", false, "contains no server data");
    expect(&cluster, "restore backup --data data-1 --accept-corruption", true, NAMED);
    begin(&mut cluster);

    for (id, command) in [(2, "GET"), (3, "GETDEL")] {
        let reply = cluster.connect(id).call(&[command, "bad"]);
        assert!(matches!(&reply, Reply::Error(text) if text.contains(NAMED)), "{reply:?}");
        cluster.await_log(id, NAMED);
        assert!(http_get(cluster.admin_port(id), "/metrics").1.contains("\npontoon_corrupt_keys 1\n"));
    }
    assert_eq!(cluster.connect(2).call(&["GET", "good"]), bulk(&"v".repeat(10_000)));
    cluster.assert_states_equal();
    let servers = cluster.addresses().join(",");
    wait_until("the status reports the key", || {
        cluster.run(&["status"]).text().contains("has found 1 corrupt key")
    });
    let backups = cluster.path("backups");
    fs::create_dir(&backups).unwrap();
    let id = &cluster.raft_info(1).unwrap()["raft_cluster_id"];
    fs::write(backups.join(format!("pontoon-2026-01-01-00-00-00-{id}.backup")), "an old one").unwrap();
    expect(&cluster, &format!("backup backups --keep 1 --servers {servers}"), false, NAMED);
    assert_eq!(fs::read_dir(&backups).unwrap().count(), 2, "the new backup and the old one stay");

    assert_eq!(cluster.connect(1).call(&["DEL", "bad"]), Reply::Integer(1));
    for id in cluster.ids() {
        eventually(|| cluster.figure(id, "raft_corrupt_keys").filter(|count| *count == 0))
            .expect("it's gone");
    }
    expect(&cluster, &format!("backup backups --keep 1 --servers {servers}"), true, "");
}

/// Follows `docs/operations/request-stops-servers.md`.
#[test]
fn a_request_that_stops_all_servers_is_skipped() {
    // Each new script reads the directory of evaluated scripts, which doesn't belong to any key.
    let mut cluster = with_backup(|store| store.tamper(b"\x06\x09eval"[..].into(), Some("x".into())));
    expect(&cluster, "restore backup --data data-1", true, "");
    begin(&mut cluster);
    let mut client = cluster.connect(cluster.await_leader());
    for count in 1..=20 {
        assert_eq!(client.call(&["INCR", "counter"]), Reply::Integer(count));
    }
    client.send(b"SET before 1\r\nEVAL return 1 poison\r\nSET after 1\r\n").unwrap();
    // A follower stops once it knows that the entry is committed, which may take a new leader.
    let stopped =
        |cluster: &mut Cluster| cluster.running().into_iter().find(|id| cluster.try_end(*id).is_some());
    let first = eventually(|| stopped(&mut cluster)).expect("a server stops");
    eventually(|| stopped(&mut cluster)).expect("the majority is gone");
    let log = cluster.log(first);
    let message = log.lines().last().unwrap();
    assert!(message.contains("at EVAL \"poison\" in database 0"), "{log}");
    let request = message.rsplit_once("--skip ").unwrap().1;

    // The third server may stop by itself at any moment.
    for id in cluster.running() {
        cluster.terminate(id);
    }
    let last_entry = |id: &usize| {
        let said = expect(&cluster, &format!("inspect data-{id}"), true, "last term");
        let lines = said.lines().filter(|line| line.starts_with("last "));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect::<Vec<u64>>()
    };
    let newest = cluster.ids().into_iter().max_by_key(last_entry).unwrap();
    for id in cluster.ids() {
        let [from, to] = ["data", "old"].map(|name| cluster.directory.path().join(format!("{name}-{id}")));
        fs::rename(from, to).unwrap();
    }
    fs::rename(cluster.path(&format!("old-{newest}")), cluster.data(1)).unwrap();
    expect(&cluster, "recover data-1", false, "last write is from 20");
    let recover = "recover data-1 --accept-loss";
    expect(&cluster, &format!("{recover} --again"), false, "omit --again");
    expect(&cluster, recover, false, &format!("--skip {request}"));
    expect(&cluster, &format!("{recover} --skip 1:0"), false, "has already executed request");
    expect(&cluster, &format!("{recover} --skip 999999:0"), false, "has no request");
    expect(&cluster, &format!("{recover} --skip {request}"), true, "EVAL \"poison\"");
    expect(&cluster, recover, false, "has already been recovered");
    expect(&cluster, &format!("{recover} --again"), false, &format!("--skip {request}"));
    let other_slots = format!("{recover} --again --skip {request} --slots 5-9");
    expect(&cluster, &other_slots, false, "nothing was done");
    expect(&cluster, "inspect data-1", true, "server      5");
    // An interruption while the earlier result is being deleted.
    fs::remove_file(cluster.data(1).join("identity")).unwrap();
    expect(&cluster, "serve --data data-1", false, "`pontoon recover` was interrupted");
    expect(&cluster, &format!("{recover} --again --skip {request}"), true, "data-1/before-recovery");
    begin(&mut cluster);
    let values = cluster.connect(3).call(&["MGET", "counter", "before", "good"]);
    assert_eq!(values, Reply::Array(vec![bulk("20"), bulk("1"), bulk(&"v".repeat(10_000))]));
    assert_eq!(cluster.connect(2).call(&["INCR", "counter"]), Reply::Integer(21));
    cluster.assert_states_equal();
}
