//! A shard without a majority, as transcripts. Server a has `bar`, and the silent x has `foo`.

use pontoon_connection::protocol::{Notice, Role};

use crate::{
    script::{NOTHING, Script, Server},
    shards::{after_split, state},
};

pub(crate) fn with_dead_shard() -> Script {
    let mut script = after_split();
    script.set(&["x"], Server::Silent);
    script.pass(5_000);
    script
}

#[test]
fn requests_to_a_dead_shard_share_one_timeout() {
    let mut script = after_split();
    script.set(&["x"], Server::Silent);
    script.pass(4_000);
    assert_eq!(script.send(1, "GET foo;GET bar"), ["x < GET foo", "a < GET bar"]);
    assert_eq!(script.reply_from(1, "a", ":1"), NOTHING);
    assert_eq!(script.pass(600), ["1 < -NOTREADY", "1 < :1"]);
    assert_eq!(script.send(1, "INCR foo;GET bar"), ["1 < -NOTREADY", "a < GET bar"]);
    script.set(&["x"], Server::Serves(Role::Leader));
    script.reply_from(1, "a", ":1");
    script.pass(500);
    assert_eq!(script.send(1, "GET foo"), ["1 -> x"]);
}

/// go-redis resends a whole pipeline if its first reply is `NOREPLICAS`.
#[test]
fn no_refusal_prompts_a_resend_while_other_shards_serve() {
    let mut script = with_dead_shard();
    assert_eq!(script.send(1, "INCR foo"), ["1 < -NOTREADY"], "another request may be on its way");
    assert_eq!(script.send(2, "INCR foo;INCR foo"), ["2 < -NOTREADY"; 2]);
    assert_eq!(script.send(3, "INCR foo;INCR bar")[0], "3 < -NOTREADY");
    assert_eq!(script.send(4, "INCR foo;*2"), ["4 < -NOTREADY"], "the next request is still arriving");
}

#[test]
fn without_a_timeout_requests_wait_for_a_majority() {
    let mut script = Script::with(&["a:1"], None);
    script.has_split = true;
    script.set(&["x"], Server::Silent);
    script.pass(10_000);
    assert_eq!(script.send(1, "GET foo"), NOTHING);
    assert_eq!(script.pass(10_000), NOTHING);
    script.send(2, "SCRIPT LOAD text");
    script.reply(2, "+OK");
    assert_eq!(script.reply(2, "*2;+sha;:8191"), ["2 < +sha"]);
}

#[test]
fn a_refused_transaction_leaves_the_connection_open() {
    let lines = with_dead_shard().send(1, "WATCH foo;MULTI;INCR foo;EXEC;GET bar");
    assert_eq!(lines, ["1 < -NOTREADY", "1 < +OK", "1 < -NOTREADY", "1 < -NOTREADY", "a < GET bar"]);
}

#[test]
fn a_shard_gets_the_script_that_it_has_missed() {
    const SHA: &str = "372ea08cab33e71c02c651dbc83a474d32c676ea";
    let mut script = with_dead_shard();
    script.send(1, "SCRIPT LOAD text");
    assert_eq!(script.reply(1, "*2;+sha;:8191"), ["1 < +sha"]);
    script.set(&["x"], Server::Serves(Role::Leader));
    script.pass(500);
    script.send(2, &format!("EVALSHA {SHA} 1 foo"));
    assert_eq!(script.reply(2, "+OK"), ["x < WRITE 2 1 1 EVAL text 1 foo"]);
}

#[test]
fn key_counts_never_hide_a_missing_shard() {
    let mut script = with_dead_shard();
    script.send(1, "DBSIZE");
    assert_eq!(script.reply(1, "*2;:1;:8191"), ["1 < -NOTREADY"]);
    for (request, expected) in [("INFO keyspace", "-NOTREADY"), ("INFO", "keyspace_missing_shards:8192")] {
        script.send(1, request);
        script.reply(1, "$12;# Keyspace;");
        assert!(script.notify(1, Notice::State(state("a")))[0].contains(expected));
    }
}

#[test]
fn a_write_waits_out_a_long_write_in_its_shard() {
    let mut script = after_split();
    script.send(1, "INCR foo");
    script.pass(100);
    script.set(&["x"], Server::LongWrite);
    assert_eq!(script.pass(20_000), NOTHING);
    assert_eq!(script.reply_from(1, "x", ":1"), ["1 < :1"]);
}
