//! Values that exceed a request or a reply, and timers that have become due.

use std::process::Command;

use pontoon_resp::Reply;

use super::{Scene, ask_all};
use crate::support::{Cluster, Connection, Ended, bulk, run, text, wait_until};

const MIB: usize = 1 << 20;

/// Starts a server whose requests are limited to 4 MiB. A replay then starts with replies of 5 MiB.
fn with_low_limits() -> Cluster {
    let cluster = Cluster::start(1, &[]);
    ask_all(&mut cluster.connect(1), &format!("CONFIG SET value-bytes-max {MIB}"));
    cluster
}

#[track_caller]
fn call(client: &mut Connection, request: &[&str]) {
    let reply = client.call(request);
    assert!(!matches!(reply, Reply::Error(_) | Reply::Nil), "{} {}: {reply:?}", request[0], request[1]);
}

/// Writes values whose first page, or whose only reply, is too large.
fn write_large_values(client: &mut Connection) {
    let long = |number: usize| number.to_string() + &"\0".repeat(MIB - 100);
    let string = format!("\"{}\"", "x".repeat(MIB - 100));
    ask_all(client, "JSON.SET array $ [], JSON.SET object $ {}, JSON.SET names $ {}");
    for number in 0..6 {
        call(client, &["RPUSH", "list", &long(number)]);
        call(client, &["JSON.ARRAPPEND", "array", "$", &string, "null", &number.to_string()]);
        call(client, &["JSON.SET", "object", &format!("$[\"{number} \\\"\\\\\n\"]"), &string]);
        call(client, &["HSET", "hash", &long(number), "value"]);
        call(client, &["XADD", "stream", "*", "field", &long(number)]);
        call(client, &["SADD", "set", &long(number)]);
        call(client, &["ZADD", "sorted", "1.5", &long(number)]);
    }
    call(client, &["HPEXPIREAT", "hash", "9999999999999", "FIELDS", "1", &long(3)]);
    ask_all(client, "XGROUP CREATE stream g 0");
    let members = (0..9000).map(|number| match number % 1000 {
        0 => format!("\"n{number}\":null"),
        1 => format!("\"n{number}\":{{\"a\":{{\"b\":null}},\"c\":{{}}}}"),
        _ => format!("\"n{number}\":[null,{number}.5]"),
    });
    let members = format!("{{{}}}", Vec::from_iter(members).join(","));
    call(client, &["JSON.SET", "object", "$.nested", &format!("[1,{members},[{members}],2]")]);
    call(client, &["JSON.SET", "object", "$.nothing", "null"]);
    // No path can name these members.
    let name = "n".repeat(200_000);
    call(client, &["JSON.SET", "object", "$.long", &format!("{{\"{name}\":null}}")]);
    call(client, &["JSON.MERGE", "names", "$", &format!("{{\"{name}\":1}}")]);
    for number in 0..120 {
        call(client, &["JSON.SET", "names", &format!("$.n{number}{}", "n".repeat(50_000)), "1"]);
    }
}

#[test]
fn values_beyond_the_size_of_a_reply_are_restored_copied_and_compared() {
    let [original, copy] = [(); 2].map(|()| with_low_limits());
    let mut client = original.connect(1);
    write_large_values(&mut client);
    let url = format!("redis://{}", original.address(1));
    copy.run(&["copy", &url, "--match", "*"]).expect(0, &["copied: 8,"]);

    let scene = Scene::start(original, &[]);
    let order = client.ask("JSON.GET object $.nested");
    let since = scene.now();
    ask_all(&mut client, "DEL list hash set sorted stream array object names");
    scene.undo(&since, &["--command", "del", "--apply"]).expect(0, &["restored: 8,"]);
    assert!(client.ask("JSON.GET object $.nested") == order, "the members have changed");
    ask_all(&mut client, "DEL mark");
    copy.run(&["compare", &url]).expect(0, &["equal: 8 keys"]);
    ask_all(&mut client, "JSON.SET array $[-1] 0, JSON.DEL object $.nothing");
    copy.run(&["compare", &url]).expect(1, &["differences: 2", "the documents differ"]);
}

#[test]
fn a_stream_with_an_entry_of_the_maximum_size_is_restored() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let mut client = scene.cluster.connect(1);
    call(&mut client, &["XADD", "stream", "1-1", "field", &"\0".repeat(16 * MIB - 100)]);
    let entries = client.ask("XRANGE stream - +");
    let since = scene.now();
    // The stream stays, so its swap needs a digest.
    ask_all(&mut client, "XGROUP CREATE stream junk 0");
    scene.undo(&since, &["--command", "xgroup", "--apply"]).expect(0, &["restored: 1,"]);
    assert!(client.ask("XRANGE stream - +") == entries, "the entry has changed");
    assert_eq!(client.ask("XINFO GROUPS stream"), Reply::Array(Vec::new()));
}

#[test]
fn a_timer_that_has_become_due_fires_once() {
    check_due_timers(Cluster::start(1, &[]));
}

/// That level deletes a key without recording it if it gets a deadline in the past.
#[test]
fn a_timer_that_has_become_due_fires_once_at_level_3() {
    let mut cluster = Cluster::stopped(1, 1, &[]);
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compatibility/3.tgz");
    let unpacked = tempfile::tempdir().unwrap();
    Ended::of(Command::new("tar").args(["-xzf", sample]).current_dir(&unpacked)).expect(0, &[]);
    let [backup, data] =
        [unpacked.path().join("backup"), cluster.data(1)].map(|path| path.display().to_string());
    run(&["restore", &backup, "--keep-users", "--data", &data]).expect(0, &[]);
    cluster.spawn(1, &[]);
    cluster.await_leader();
    assert_eq!(cluster.figure(1, "raft_feature_level"), Some(3));
    check_due_timers(cluster);
}

fn check_due_timers(cluster: Cluster) {
    let scene = Scene::start(cluster, &[]);
    let mut client = scene.cluster.connect(1);
    ask_all(&mut client, "CONFIG SET db9-bytes-max 1gb db9-record-expired yes, SELECT 9");
    let since = scene.now();
    // One pipeline, so that no timer fires before the mistake.
    let requests = [
        "SET canceled 1 PX 2000",
        "SET postponed 1 PX 2000",
        "SET later 1 PXAT 9999999999999",
        "SETRANGE large 200000 x",
        "PEXPIRE large 2000",
        "SET untouched 1 PX 2000",
        "UNLINK canceled large later",
        "EXPIRE postponed 3600",
    ];
    client.pipeline(&requests.map(super::words));
    wait_until("the deadlines have passed", || client.ask("XLEN __expired__") == Reply::Integer(1));

    for _ in 0..2 {
        scene
            .undo(&since, &["--database", "9", "--command", "unlink,expire", "--apply"])
            .expect(0, &["expired: 0,"]);
        wait_until("the timers have fired", || client.ask("DBSIZE") == Reply::Integer(2));
        let script = "local keys = {} for i, entry in ipairs(redis.call('XRANGE', KEYS[1], '-', '+')) do \
            keys[i] = entry[2][2] end table.sort(keys) return table.concat(keys, ' ')";
        let fired = text(&client.call(&["EVAL", script, "1", "__expired__"]));
        assert_eq!(fired, "canceled large postponed untouched");
        assert_eq!(client.ask("GET later"), bulk("1"));
        assert_eq!(client.ask("PEXPIRETIME later"), Reply::Integer(9_999_999_999_999));
    }
}
