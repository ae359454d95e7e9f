//! `pontoon copy` from one cluster into another.

use std::thread;

use pontoon_resp::Reply;

use super::{
    command,
    data::{run, write_large, write_random},
    pontoon,
    server::Program,
    start_cluster,
};
use crate::support::{Cluster, Ended, array, bulk, text};

fn url(source: &Cluster) -> String {
    format!("redis://{}", source.address(1))
}

/// Starts a server with a list that needs about a hundred requests.
fn with_long_list() -> Cluster {
    let source = start_cluster();
    let script = "for i = 1, 20 do redis.call('RPUSH', 'list', ARGV[1] .. i .. string.rep('x', 200000)) end";
    for round in 0..15 {
        assert_eq!(source.connect(1).call(&["EVAL", script, "0", &round.to_string()]), Reply::Nil);
    }
    source
}

/// Waits for a temporary key, and returns its name.
fn await_temporary_key(target: &Cluster) -> String {
    let (mut client, mut key) = (target.connect(1), Reply::Nil);
    target.wait_until("the copy has begun", || {
        key = client.ask("RANDOMKEY");
        key != Reply::Nil
    });
    text(&key)
}

#[test]
fn keys_of_all_types_and_sizes_reach_their_shards() {
    let (source, mut target) = (start_cluster(), Cluster::start_some(1, 2, &[]));
    target.split(1, 8192, &[2]);
    write_random(source.port(1), 0..8);
    write_large(source.port(1), Program::Redis88);
    let mut client = source.connect(1);
    run(&mut client, "FUNCTION FLUSH; SETBIT sparse 200000000 1");
    // No request can carry this hash.
    for field in 0..36 {
        client.call(&["HSET", "odd}{name", &field.to_string(), &"x".repeat(1 << 20)]);
    }
    // Without `DUMP`, the random keys take the same code path as large keys.
    for (permissions, pattern) in [("+dump", "*"), ("-dump", "?:*")] {
        run(&mut client, &format!("ACL SETUSER default {permissions}"));
        pontoon(&target, &["copy", &url(&source), "--match", pattern, "--replace"]).expect(0, &["failed: 0"]);
        pontoon(&target, &["compare", &url(&source)]).expect(0, &["differences: 0"]);
    }
}

#[test]
fn values_that_exceed_a_reply_of_the_source_are_copied_and_compared() {
    // The target has the memory to send them whole, so `compare` gets different pages from it.
    let [source, target] = ["256MiB", "2GiB"].map(|bytes| Cluster::start(1, &["--memory-bytes", bytes]));
    let mut client = source.connect(1);
    run(&mut client, "CONFIG SET value-bytes-max 4194304; JSON.SET document $ {}");
    let element = format!("\"{}\"", "x".repeat(4_000_000));
    for number in 0..19 {
        run(&mut client, &format!("RPUSH list {number}{element}; JSON.SET document $.m{number} {element}"));
    }
    for read in ["LRANGE list 0 63", "JSON.GET document"] {
        client.error_of(read);
    }
    pontoon(&target, &["copy", &url(&source), "--match", "*"]).expect(0, &["copied: 2,"]);
    pontoon(&target, &["compare", &url(&source)]).expect(0, &["differences: 0"]);
}

#[test]
fn a_key_is_replaced_only_if_asked_and_if_it_fits() {
    let (source, target) = (start_cluster(), start_cluster());
    let long = "x".repeat(2 << 20);
    run(&mut source.connect(1), &format!("MSET a:1 old a:2 old b old a:text {long}; RPUSH a:list 1 {long}"));
    let mut client = target.connect(1);
    run(&mut client, "MSET a:1 new a:text new a:list new; CONFIG SET value-bytes-max 1048576");
    let copy =
        |flags: &[&str]| pontoon(&target, &[&["copy", &url(&source), "--match", "a:*"], flags].concat());

    copy(&["--databases", "1"]).expect(1, &["no matching keys"]);
    copy(&[]).expect(0, &["copied: 1, skipped (already exist): 3", "\"a:text\": already exists"]);
    assert_eq!(client.ask("MGET a:1 a:2 a:text a:list"), array(&["new", "old", "new", "new"]));
    copy(&["--replace"]).expect(1, &["copied: 3", "failed: 1", "\"a:list\"", "value-bytes-max"]);
    assert_eq!(client.ask("MGET a:1 a:text a:list"), array(&["old", &long, "new"]));
    assert_eq!([client.ask("DBSIZE"), client.ask("TTL a:text")], [4, -1].map(Reply::Integer));
}

#[test]
fn a_copy_survives_the_loss_of_its_server() {
    let (source, mut target) = (with_long_list(), Cluster::start(3, &[]));
    let mut copy = command(&target, &["copy", &url(&source), "--match", "*"]);
    let copy = thread::spawn(move || Ended::of(&mut copy));
    await_temporary_key(&target);
    target.kill(1);
    copy.join().unwrap().expect(0, &["copied: 1"]);
    pontoon(&target, &["compare", &url(&source)]).expect(0, &["differences: 0"]);
}

#[test]
fn clients_never_see_a_partially_copied_key() {
    let (source, target) = (with_long_list(), start_cluster());
    let mut client = target.connect(1);
    for (request, value) in [("FLUSHALL", Reply::Nil), ("SET list new", bulk("new"))] {
        let mut copy = command(&target, &["copy", &url(&source), "--match", "*"]);
        let copy = thread::spawn(move || Ended::of(&mut copy));
        let temporary = await_temporary_key(&target);
        assert!(temporary == "list" || client.call(&["TTL", &temporary]) != Reply::Integer(-1));
        run(&mut client, request);
        let ended = copy.join().unwrap();
        assert_eq!(client.ask("GET list"), value, "{ended:?}");
        assert_eq!(client.ask("KEYS pontoon-copy:*"), array(&[]));
    }
}

#[test]
fn a_field_that_expires_during_a_copy_is_removed() {
    let (source, target) = (start_cluster(), start_cluster());
    // One field expires every millisecond, so some expire between reading their page and their
    // TTLs.
    let fill = "redis.call('HSET', 'h', 'lasting', 1) \
                for i = 1, 5000 do redis.call('HSETEX', 'h', 'PX', i, 'FIELDS', 1, i, i) end";
    assert_eq!(source.connect(1).call(&["EVAL", fill, "0"]), Reply::Nil);
    pontoon(&target, &["copy", &url(&source), "--match", "h"]).expect(0, &["copied: 1"]);
    let mut client = target.connect(1);
    target.wait_until("the other fields expire", || client.ask("HKEYS h") == array(&["lasting"]));
}
