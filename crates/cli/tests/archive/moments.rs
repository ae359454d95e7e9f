//! Finding restore points in an archive, and restoring them.

use std::fs;

use age::{pq::Identity, secrecy::ExposeSecret};
use nix::sys::signal::Signal;
use pontoon_archive_rules::time;
use pontoon_resp::Reply;

use super::{Archive, copy_into, metric, now_ms, parse};
use crate::{
    databases::overfill_cache,
    support::{Cluster, SingleServer, array, bulk, eventually, wait_until},
};

#[test]
fn a_mistake_is_found_and_undone() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster.connect(1);
    client.ask("SET in-base 1");
    let archive = Archive::of(&cluster);
    let mut archiver = archive.start(&cluster, &[]);
    for request in [
        "INCR counter",
        "INCR counter",
        "MULTI",
        "SET user:1 a",
        "GET user:1",
        "FLUSHALL",
        "EXEC",
        "SET later 1",
    ] {
        client.ask(request);
    }
    archive.await_writes(&cluster);
    archiver.signal(Signal::SIGTERM);
    assert!(archiver.wait().success());

    let found = archive.run("history", &["--command", "flushdb,flushall"]).stdout;
    let [when, "entry", entry, "db", "0", "FLUSHALL", "by", "default"] =
        found.split_whitespace().collect::<Vec<_>>()[..]
    else {
        panic!("{found}");
    };
    let search = |flags: &[&str]| archive.run("history", flags).expect(0, &[]).stdout.clone();
    assert_eq!(
        search(&["--key", "user:*"]),
        format!("{when}  entry {entry}  db 0  SET \"user:1\"  by default\n{found}")
    );
    assert_eq!(search(&["--entry", entry]).lines().count(), 2);
    assert_eq!(search(&["--command", "flushall", "--since", when, "--until", when]), found);
    assert_eq!(search(&["--command", "flushall", "--since", "0s"]), "");

    let values =
        |flags: &[&str]| archive.copy().serve(flags).call(&["MGET", "in-base", "counter", "user:1", "later"]);
    assert_eq!(
        values(&["--before-entry", entry]),
        Reply::Array(vec![bulk("1"), bulk("2"), Reply::Nil, Reply::Nil])
    );
    assert_eq!(values(&[]), Reply::Array(vec![Reply::Nil, Reply::Nil, Reply::Nil, bulk("1")]));
    archive.run("history", &["--command", "flushall", "--timeline", "7"]).expect(1, &["no timeline 7"]);
    archive.run("history", &["--entry", "5:3"]).expect(1, &["no shard 5"]);
    archive.expect_refusal(&["--until", "1d"], &["before the oldest base backup", "--before-entry"]);
    archive.expect_refusal(&["--before-entry", "999999"], &["before entry 999999", "pontoon history"]);
    archive.restore(&["--until", "2999-01-01T00:00:00Z"]).0.expect(0, &["later writes may be missing"]);
}

#[test]
fn a_restore_has_the_writes_and_ttls_as_of_its_target_time() {
    let cluster = Cluster::start(1, &[]);
    let archive = Archive::of(&cluster);
    let _archiver = archive.start(&cluster, &[]);
    let mut client = cluster.connect(1);
    client.ask("SET key first PX 600000");
    let first_ms = now_ms(&cluster, 1);
    wait_until("time passes", || now_ms(&cluster, 1) > first_ms + 2_000);
    client.ask("SET key second");
    archive.await_writes(&cluster);

    let until = time(first_ms);
    let expiry = |flags: &[&str]| {
        let server = archive.serve(&[&["--until", &until], flags].concat());
        assert_eq!(server.call(&["GET", "key"]), bulk("first"));
        let Reply::Integer(unix_ms) = server.call(&["PEXPIRETIME", "key"]) else { panic!("no expiry") };
        unix_ms as u64
    };
    assert!(expiry(&[]) <= first_ms + 600_000);
    assert!(expiry(&["--keep-ttls"]) > first_ms + 601_000);
}

#[test]
fn an_idle_cluster_writes_nothing_and_has_no_lag() {
    let cluster = Cluster::start(1, &[]);
    assert_eq!(metric(&cluster, 1, "pontoon_archive_lag_seconds"), None);
    let archive = Archive::of(&cluster);
    let archiver = archive.start(&cluster, &[]);
    let lag = || metric(&cluster, 1, "pontoon_archive_lag_seconds");
    let end_ms = || archive.objects("end").last().map_or(0, |end| parse(end).last.unix_ms);
    let figures = || (cluster.figure(1, "raft_last_index").unwrap(), archive.objects("log"));
    // The end of the archive advances without any new entry or segment.
    let idle_ms = eventually(|| {
        let (before, since_ms) = (figures(), end_ms());
        wait_until("the end moves", || end_ms() > since_ms + 2_000);
        (figures() == before && lag() == Some(0.0)).then(end_ms)
    });
    archive.serve(&["--until", &time(idle_ms.expect("the cluster comes to rest"))]);
    wait_until("older ends are deleted", || archive.objects("end").len() == 1);

    drop(archiver);
    cluster.connect(1).ask("SET key value");
    wait_until("the lag grows", || lag() > Some(2.0));
    assert_eq!(cluster.connect(1).ask("PONTOON FORGET-ARCHIVE"), Reply::Ok);
    wait_until("there's no archive", || lag().is_none());
}

#[test]
fn an_encrypted_archive_needs_one_of_its_keys() {
    let cluster = Cluster::start(1, &[]);
    let keys = [(); 3].map(|()| Identity::generate());
    let [_, right, wrong] = [0, 1, 2].map(|number| {
        let file = cluster.path(&format!("key-{number}"));
        fs::write(&file, keys[number].to_string().expose_secret()).unwrap();
        file.display().to_string()
    });
    let archive = Archive::of(&cluster);
    let flags = ["--encrypt-to", &format!("{},{}", keys[0].to_public(), keys[1].to_public())];
    cluster.connect(1).ask("SET a top-secret");
    drop(archive.start(&cluster, &flags));
    cluster.connect(1).ask("SET b top-secret");
    drop(archive.start(&cluster, &flags));

    for object in [archive.objects("base"), archive.objects("log")].concat() {
        assert!(!String::from_utf8_lossy(&fs::read(object).unwrap()).contains("top-secret"));
    }
    archive.run("history", &[]).expect(0, &["can be restored"]);
    archive.expect_refusal(&[], &["it's encrypted", "--identity-file"]);
    archive.expect_refusal(&["--identity-file", &wrong], &["no key in --identity-file"]);
    assert!(!archive.restore(&[]).0.stderr.contains("move it out"), "the base is good");
    archive.run("verify", &["--identity-file", &right]).expect(0, &["intact"]);
    assert_eq!(archive.serve(&["--identity-file", &right]).call(&["EXISTS", "a", "b"]), Reply::Integer(2));
}

#[test]
fn one_of_several_clusters_must_be_chosen() {
    let clusters = [(); 2].map(|()| Cluster::start(1, &[]));
    let [archive, other] = [0, 1].map(|number| {
        let (cluster, archive) = (&clusters[number], Archive::of(&clusters[number]));
        cluster.connect(1).call(&["SET", "number", &number.to_string()]);
        drop(archive.start(cluster, &[]));
        archive
    });
    copy_into(&other.path, &archive.path);
    let ids = clusters.each_ref().map(|cluster| cluster.raft_info(1).unwrap()["raft_cluster_id"].clone());
    archive.expect_refusal(&[], &["--cluster-id", &ids[0], &ids[1]]);
    assert_eq!(archive.serve(&["--cluster-id", &ids[1]]).call(&["GET", "number"]), bulk("1"));
}

#[test]
fn an_archive_still_verifies_after_retention() {
    let cluster = Cluster::start(1, &[]);
    let archive = Archive::of(&cluster);
    let archiver = archive.start(&cluster, &["--retention", "4s", "--base-interval", "1s"]);
    let first = [archive.objects("base").remove(0), archive.objects("log").remove(0)];
    let mut client = cluster.connect(1);
    let mut count = Reply::Nil;
    wait_until("old objects are deleted", || {
        count = client.ask("INCR counter");
        first.iter().all(|object| !object.exists()) && archive.objects("base").len() > 1
    });
    drop(archiver);
    drop(archive.start(&cluster, &[]));
    archive.run("verify", &[]).expect(0, &["the replay matches the base backup", "intact"]);
    assert_eq!(archive.serve(&[]).call(&["INCRBY", "counter", "0"]), count);
}

#[test]
fn the_history_of_a_key_lists_the_writes_that_changed_it() {
    let cluster = Cluster::start(1, &[]);
    let archive = Archive::of(&cluster);
    let _archiver = archive.start(&cluster, &[]);
    let mut client = cluster.connect(1);
    client.ask("MSET user:1 a top b cart c");
    client.call(&["EVAL", "redis.call('DEL', unpack(redis.call('KEYS', 'user:*')))", "0"]);
    let requests = "SORT nothing STORE top, SETNX cart d, SELECT 1, XGROUP CREATE s g 0 MKSTREAM, FLUSHDB, \
                    SWAPDB 0 1, FLUSHDB, ACL SETUSER eve >secret, ACL DELUSER eve, \
                    SET hot 1, MULTI, FLUSHDB, INCR hot, EXEC";
    for request in requests.split(", ") {
        assert!(!matches!(client.ask(request), Reply::Error(_)), "{request}");
    }
    archive.await_writes(&cluster);

    let commands = |key| {
        let lines = archive.run("history", &["--key", key]).stdout;
        lines.lines().map(|line| line.split_whitespace().nth(5).unwrap()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(["user:1", "top", "cart"].map(commands), ["MSET EVAL", "MSET SORT", "MSET SWAPDB FLUSHDB"]);
    assert_eq!(commands("hot"), "SET FLUSHDB INCR");
    let others = archive.run("history", &["--command", "xgroup,acl"]);
    assert!(!others.expect(0, &["XGROUP CREATE \"s\"", "ACL DELUSER \"eve\""]).stdout.contains("secret"));
    archive.run("history", &["--command", "flushal"]).expect(1, &["unknown command"]);
}

#[test]
fn ttls_count_from_the_restore_point_not_the_last_write() {
    let cluster = Cluster::start(1, &[]);
    let archive = Archive::of(&cluster);
    let _archiver = archive.start(&cluster, &[]);
    let expiry_ms = now_ms(&cluster, 1) + 600_000;
    cluster.connect(1).ask(&format!("SET key value PXAT {expiry_ms}"));
    archive.await_writes(&cluster);
    let last_ms = |kind| archive.objects(kind).last().map_or(0, |object| parse(object).last.unix_ms);
    wait_until("the cluster is idle", || last_ms("end") > last_ms("log") + 2_500);

    let until_ms = last_ms("end");
    let (_, data) = archive.restore(&["--until", &time(until_ms), "--keep-ttls"]);
    let latest_ms = pontoon_archive::args::now_ms() + expiry_ms - until_ms;
    let reply = SingleServer::start(&data, &[]).call(&["PEXPIRETIME", "key"]);
    assert!(matches!(reply, Reply::Integer(unix_ms @ 1..) if unix_ms as u64 <= latest_ms), "{reply:?}");
}

#[test]
fn a_new_key_triggers_a_base_and_removing_keys_needs_a_flag() {
    let cluster = Cluster::start(1, &[]);
    let archive = Archive::of(&cluster);
    let [lost, new] = [(); 2].map(|()| Identity::generate());
    drop(archive.start(&cluster, &["--encrypt-to", &lost.to_public().to_string()]));
    cluster.connect(1).ask("SET key value");
    let archiver = archive.start(&cluster, &["--encrypt-to", &new.to_public().to_string()]);
    wait_until("there's a new base", || archive.objects("base").len() == 2);
    drop(archiver);
    let file = cluster.path("key");
    fs::write(&file, new.to_string().expose_secret()).unwrap();
    assert_eq!(
        archive.serve(&["--identity-file", file.to_str().unwrap()]).call(&["GET", "key"]),
        bulk("value")
    );

    let plain = ["archive", archive.path.to_str().unwrap(), "--new-base", "--accept-weaker-encryption"];
    cluster.run(&plain[..3]).expect(1, &[plain[3]]);
    cluster.run(&plain).expect(0, &["have changed"]);
    assert_eq!(archive.serve(&[]).call(&["GET", "key"]), bulk("value"));
}

#[test]
fn a_restored_cluster_reports_lag_until_it_has_an_archiver() {
    let mut cluster = Cluster::start(1, &[]);
    let archive = Archive::of(&cluster);
    let archiver = archive.start(&cluster, &[]);
    let lag = |cluster: &Cluster| metric(cluster, 1, "pontoon_archive_lag_seconds");
    cluster.wait_until("the archiver has reported", || lag(&cluster).is_some());
    archive.await_writes(&cluster);
    drop(archiver);
    cluster.kill(1);
    cluster.delete_data(1);
    archive.run("restore", &["--data", cluster.data(1).to_str().unwrap()]).expect(0, &[]);
    cluster.spawn(1, &[]);
    cluster.await_leader();
    cluster.wait_until("the lag grows", || lag(&cluster) > Some(0.0));
}

#[test]
fn history_and_restores_include_evictions() {
    let cluster = Cluster::start(1, &[]);
    let archive = Archive::of(&cluster);
    let archiver = archive.start(&cluster, &[]);
    let mut client = cluster.connect(1);
    client.ask("CONFIG SET db1-bytes-max 1mb db1-eviction allkeys");
    let key = overfill_cache(&mut client).remove(0);
    archive.await_writes(&cluster);
    drop(archiver);

    archive.run("history", &["--command", "evict"]).expect(0, &["db 1  EVICT \"page:"]);
    archive.run("history", &["--key", &key]).expect(0, &[&format!("db 1  EVICT \"{key}\"\n")]);
    let restored = archive.serve(&[]);
    let keys = ["EVAL", "redis.call('SELECT', 1) return redis.call('KEYS', '*')", "0"];
    assert_eq!(restored.call(&keys), client.call(&keys));
    assert_eq!(restored.call(&["CONFIG", "GET", "db1-eviction"]), array(&["db1-eviction", "allkeys"]));
}
