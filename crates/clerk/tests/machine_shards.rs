//! Several shards: transcripts as in `machine.rs`. The key `bar` has slot 5,061, and `foo` 12,182.

use pontoon_clerk::{ClerkOptions, machine::Input};
use pontoon_resp::{
    Reply,
    cluster::{ShardId, ShardMap, Shards, Slot},
};

use crate::script::{Listener, NOTHING, Script, options, session_id};

const MOVED: &str = "MOVED 12182 x:1";

/// The reply to `PONTOON SHARDS` from a server of shard `own`, after a split at slot 8192.
fn two_shards(own: u16) -> Reply {
    let shard = |first: u16| ShardId(Slot::new(first).expect("a slot"));
    let mut map = ShardMap::default();
    map.insert(shard(0), vec!["a:1".to_string()]);
    map.insert(shard(8192), vec!["x:1".to_string()]);
    Shards { own: shard(own), map }.to_reply()
}

/// A machine that is seeded with this server and may discover others.
fn given(server: &str) -> Script {
    Script::new(ClerkOptions { servers: vec![server.to_string()], members_max: 32, ..options() }, 0)
}

fn split(script: &mut Script) {
    script.set(&["a:1"], Listener::OfShard(0, 8191));
    script.set(&["x:1"], Listener::OfShard(8192, 16_383));
}

/// A machine that opened session 7 on a:1 and sent `INCR foo` just before the shard split.
fn write_before_a_split() -> Script {
    let mut script = given("a:1");
    assert_eq!(script.write(1, "INCR foo"), ["a:1 < PONTOON MEMBERS", "a:1 < SESSION OPEN"]);
    script.error("a:1", "NOPERM");
    assert_eq!(script.reply("a:1", session_id(7)), ["a:1 < ONCE 7 1 1 INCR foo"]);
    split(&mut script);
    script
}

/// Continues from [`write_before_a_split`]: the reply is lost, and the machine learns the new map
/// during the pause before a third attempt. That attempt is in flight.
fn unknown_write_and_new_map() -> Script {
    let mut script = write_before_a_split();
    assert_eq!(script.error("a:1", "UNKNOWN"), NOTHING);
    assert_eq!(script.pass(10), ["a:1 < ONCE 7 1 1 INCR foo"]);
    assert_eq!(script.error("a:1", MOVED), ["a:1 < PONTOON SHARDS"]);
    assert_eq!(script.reply("a:1", two_shards(0)), NOTHING);
    assert_eq!(script.pass(20), ["a:1 < ONCE 7 1 1 INCR foo"], "a map says nothing about the write");
    script
}

/// Checks that the write arrives in a session of the new shard. `lines` are the outputs so far.
fn finish_in_new_shard(script: &mut Script, lines: &[String]) {
    assert_eq!(
        lines,
        ["a:1 < PONTOON SHARDS", "x:1 < PONTOON MEMBERS", "x:1 < PONTOON SHARDS", "x:1 < SESSION OPEN"]
    );
    assert_eq!(script.reply("a:1", two_shards(0)), ["disconnect a:1"], "the given server is foreign there");
    script.error("x:1", "NOPERM");
    script.reply("x:1", two_shards(8192));
    assert_eq!(script.reply("x:1", session_id(9)), ["x:1 < ONCE 9 1 1 INCR foo"]);
    assert_eq!(script.reply("x:1", Reply::Ok), ["1: OK"]);
}

#[test]
fn a_moved_write_continues_in_a_session_on_its_new_shard() {
    let mut script = write_before_a_split();
    assert_eq!(script.error("a:1", MOVED), ["a:1 < PONTOON SHARDS"]);
    let parent = script.connections["a:1"];
    let lines = script.reply("a:1", two_shards(0));
    finish_in_new_shard(&mut script, &lines);
    script.connections.insert("a:1".to_string(), parent);
    assert_eq!(script.write(2, "INCR foo"), ["x:1 < ONCE 9 2 2 INCR foo"]);
    assert_eq!(script.write(3, "INCR bar"), ["a:1 < ONCE 7 2 2 INCR bar"]);
    script.reply("x:1", Reply::Ok);
    assert_eq!(script.step(Input::Close), NOTHING);
    assert_eq!(script.reply("a:1", Reply::Ok), ["3: OK", "a:1 < SESSION CLOSE 7", "x:1 < SESSION CLOSE 9"]);
    assert_eq!(script.reply("a:1", Reply::Ok), NOTHING);
    assert_eq!(script.reply("x:1", Reply::Ok), ["closed"]);
}

#[test]
fn the_old_shard_answers_a_write_that_it_has_executed() {
    assert_eq!(unknown_write_and_new_map().reply("a:1", Reply::Ok), ["1: OK"]);
}

#[test]
fn an_unknown_write_moves_once_its_session_is_proved_alive() {
    let mut script = unknown_write_and_new_map();
    assert_eq!(script.error("a:1", MOVED), ["a:1 < SESSION KEEPALIVE 7"]);
    let lines = script.reply("a:1", Reply::Ok);
    finish_in_new_shard(&mut script, &lines);
}

#[test]
fn moved_proves_nothing_after_the_session_has_expired() {
    let mut script = unknown_write_and_new_map();
    assert_eq!(script.error("a:1", MOVED), ["a:1 < SESSION KEEPALIVE 7"]);
    assert_eq!(script.error("a:1", "SESSIONEXPIRED"), ["1: unknown"]);
}

#[test]
fn moved_proves_nothing_if_the_server_is_stopping() {
    let mut script = unknown_write_and_new_map();
    script.error("a:1", MOVED);
    assert_eq!(script.error("a:1", "READONLY"), NOTHING);
    assert_eq!(script.pass(40), ["a:1 < ONCE 7 1 1 INCR foo"]);
}

#[test]
fn a_server_in_another_shard_only_provides_the_shard_map() {
    let mut script = given("x:1");
    split(&mut script);
    assert_eq!(script.read(1, "GET bar"), ["x:1 < PONTOON SHARDS"]);
    let lines = script.reply("x:1", two_shards(8192));
    assert_eq!(lines, ["disconnect x:1", "a:1 < PONTOON MEMBERS", "a:1 < PONTOON SHARDS", "a:1 < GET bar"]);
    script.error("a:1", "NOPERM");
    script.reply("a:1", two_shards(0));
    script.reply("a:1", Reply::Nil);
    script.pass(1_000);
    assert_eq!(script.read(2, "GET bar"), ["a:1 < GET bar"]);
}

#[test]
fn a_dead_shard_does_not_delay_calls_to_other_shards() {
    let mut script = given("x:1");
    split(&mut script);
    script.set(&["a:1"], Listener::Refusing);
    script.write(1, "INCR foo");
    let lines = script.reply("x:1", two_shards(8192));
    assert_eq!(lines.last().unwrap(), "x:1 < SESSION OPEN");
}

#[test]
fn an_idle_shard_reports_another_shards_new_servers() {
    let mut script = given("a:1");
    split(&mut script);
    script.set(&["b:1"], Listener::OfShard(0, 8191));
    script.read(1, "GET bar");
    script.error("a:1", "NOPERM");
    script.reply("a:1", two_shards(0));
    script.reply("a:1", Reply::Nil);

    script.kill(&["a:1"]);
    script.read(2, "GET bar");
    assert!((0..180).any(|_| script.pass(50).contains(&"x:1 < PONTOON SHARDS".to_string())));
    script.error("x:1", "NOPERM");
    let mut moved = Shards::from_reply(&two_shards(8192)).unwrap();
    moved.map.insert(ShardId::default(), vec!["b:1".to_string()]);
    assert!(script.reply("x:1", moved.to_reply()).contains(&"b:1 < GET bar".to_string()));
}

#[test]
fn an_idle_shard_asks_its_servers_for_the_map_in_turn() {
    let mut script = given("a:1");
    split(&mut script);
    script.set(&["y:1"], Listener::OfShard(8192, 16_383));
    let mut shards = Shards::from_reply(&two_shards(8192)).unwrap();
    shards.map.insert(shards.own, vec!["x:1".to_string(), "y:1".to_string()]);
    script.read(1, "GET bar");
    script.error("a:1", "NOPERM");
    script.reply("a:1", shards.to_reply());
    script.reply("a:1", Reply::Nil);

    script.kill(&["a:1"]);
    for (call, server) in [(2, "x:1"), (3, "y:1")] {
        script.read(call, "GET bar");
        assert!((0..180).any(|_| script.pass(50).contains(&format!("{server} < PONTOON SHARDS"))));
        script.error(server, "NOPERM");
        script.reply(server, shards.to_reply());
    }
}

#[test]
fn a_server_awaiting_a_split_receives_no_calls() {
    let mut script = given("x:1");
    script.set(&["x:1"], Listener::ForSplit);
    assert_eq!(script.read(1, "GET foo"), ["x:1 < PONTOON SHARDS"]);
    let mut shards = Shards::default();
    shards.map.insert(shards.own, vec!["a:1".to_string()]);
    let lines = script.reply("x:1", shards.to_reply());
    assert_eq!(lines, ["disconnect x:1", "a:1 < PONTOON MEMBERS", "a:1 < GET foo"]);

    let bulk = |text: &'static str| Reply::Bytes(text.into());
    let row = |id, role, address| Reply::Array(vec![Reply::Integer(id), bulk(role), bulk(address)]);
    let rows = vec![row(1, "voter", "a:1"), row(2, "for-split", "y:1"), row(3, "standby", "z:1")];
    script.reply("a:1", Reply::Array(rows));
    script.pass(1_000);
    script.read(2, "GET foo");
    assert_eq!(script.attempts, ["x:1", "a:1"]);
}
