//! A relay's decisions with two shards, as transcripts. Server a has `bar`, and x has `foo`.

use pontoon_connection::protocol::{Cause, Changes, Notice, ReportedState, Role};

use crate::script::{NOTHING, Script, Server, slots_of};

pub(crate) fn moved(slot: u16) -> Notice {
    Notice::Refused(Cause::Moved, format!("MOVED {slot} x:1").into())
}

pub(crate) const FOO: u16 = 12_182;
const BAR: u16 = 5061;

pub(crate) fn state(server: &str) -> ReportedState {
    ReportedState { slots: slots_of(server, true), ..ReportedState::default() }
}

pub(crate) fn in_transaction(server: &str) -> Notice {
    Notice::State(ReportedState { transaction: Some(true), ..state(server) })
}

/// Client 1 has a link to a, and the proxy knows of no split.
pub(crate) fn before_split() -> Script {
    let mut script = Script::new();
    script.connect(1);
    script
}

/// Client 1 has links to both shards, and the link to a is active.
pub(crate) fn after_split() -> Script {
    let mut script = before_split();
    script.has_split = true;
    script.pass(200);
    assert_eq!(script.send(1, "GET foo"), ["1 -> x"]);
    assert_eq!(script.reply(1, "+OK"), ["x < GET foo"]);
    assert_eq!(script.reply(1, ":1"), ["1 < :1"]);
    assert_eq!(script.send(1, "GET bar"), ["a < GET bar"]);
    script.reply(1, ":2");
    script
}

#[test]
fn a_refused_pipeline_resumes_in_order_with_new_numbers() {
    let mut script = before_split();
    assert_eq!(script.send(1, "INCR foo;INCR bar").len(), 2);
    assert_eq!(script.notify(1, moved(FOO)), NOTHING);
    assert_eq!(script.pass(300), NOTHING, "the map doesn't name the new shard yet");
    script.has_split = true;
    assert_eq!(script.pass(200), ["1 -> a", "1 -> x"]);
    assert_eq!(script.reply_from(1, "x", "+OK"), ["x < WRITE 2 1 1 INCR foo"]);
    assert_eq!(script.reply_from(1, "a", "+OK"), ["a < WRITE 1 3 3 INCR bar"]);
}

#[test]
fn the_old_shard_settles_each_uncertain_write() {
    let mut script = before_split();
    script.send(1, "INCR foo;INCR foo;INCR foo");
    script.has_split = true;
    script.pass(200);
    script.lose_link(1);
    assert_eq!(script.pass(5), ["1 -> a"], "although the map names x");
    assert_eq!(script.reply(1, "+OK").len(), 3);
    assert_eq!(script.reply(1, ":1"), ["1 < :1"], "this one was executed before the split");
    assert_eq!(script.notify(1, moved(FOO)), ["1 -> x"]);
    assert_eq!(script.reply(1, "+OK"), ["x < WRITE 2 1 1 INCR foo"]);
    script.pass(5);
    assert_eq!(script.reply(1, ":2"), ["1 < :2", "1 -> a"]);
    assert_eq!(script.reply(1, "+OK"), ["a < AGAIN 210 WRITE 1 3 3 INCR foo"]);
    assert_eq!(script.notify(1, moved(FOO)), ["x < WRITE 2 2 2 INCR foo"]);
}

#[test]
fn a_refusal_acknowledges_no_later_uncertain_write() {
    let mut script = before_split();
    script.send(1, "INCR foo;INCR bar");
    script.lose_link(1);
    script.pass(5);
    script.reply(1, "+OK");
    assert_eq!(script.notify(1, moved(FOO)), NOTHING);
    // No map names the new shard.
    let lines = (0..100).map(|_| script.pass(100)).find(|lines| !lines.is_empty());
    assert_eq!(lines.unwrap(), ["1 < -NOTREADY", "1 -> a"]);
    let lines = script.reply(1, "+OK");
    assert!(lines[0].ends_with("WRITE 1 2 2 INCR bar"), "{lines:?}");
}

#[test]
fn no_uncertain_write_in_the_backlog_gets_a_new_session() {
    let mut script = before_split();
    script.send(1, "INCR foo;INCR bar;MULTI;INCR foo;EXEC");
    script.has_split = true;
    script.pass(200);
    script.lose_link(1);
    script.pass(5);
    script.reply(1, "+OK");
    assert_eq!(script.notify(1, moved(FOO)), ["1 -> x"]);
    script.reply(1, "+OK");
    script.pass(5);
    assert_eq!(script.reply(1, ":1"), ["1 < :1", "1 -> a"]);
    assert_eq!(script.reply(1, "+OK"), ["a < AGAIN 210 WRITE 1 2 2 INCR bar"]);
    let expired = Notice::Refused(Cause::SessionExpired, "SESSIONEXPIRED".into());
    assert_eq!(script.notify(1, expired), ["1 < -UNKNOWN", "x < AGAIN 210 MULTI", "x < STATE"]);
    script.reply(1, "+OK");
    let lines = script.notify(1, in_transaction("x"));
    assert_eq!(lines, ["1 < +OK", "1 < -UNKNOWN", "1 < -UNKNOWN", "x < DISCARD"]);
}

#[test]
fn a_pop_keeps_waiting_in_the_new_shard() {
    let mut script = before_split();
    script.send(1, "BLPOP foo 9");
    script.has_split = true;
    script.pass(1_000);
    assert_eq!(script.notify(1, moved(FOO)), ["1 -> x"]);
    assert_eq!(script.reply(1, "+OK"), ["x < AGAIN 1000 WRITE 2 1 1 BLPOP foo 9"]);
}

#[test]
fn a_script_refused_by_two_shards_counts_as_cross_slot() {
    let mut script = after_split();
    assert_eq!(script.send(1, "EVAL text 0"), ["a < WRITE 1 1 1 EVAL text 0"]);
    assert_eq!(script.notify(1, moved(FOO)), ["x < WRITE 2 1 1 EVAL text 0"]);
    assert_eq!(script.notify(1, moved(BAR)), ["1 < -CROSSSLOT"]);
}

#[test]
fn each_shard_receives_the_script_source_once() {
    const SHA: &str = "372ea08cab33e71c02c651dbc83a474d32c676ea";
    let mut script = after_split();
    let sent = script.send(1, &format!("EVAL text 1 bar;EVALSHA {SHA} 1 foo"));
    assert_eq!(sent, ["a < WRITE 1 1 1 EVAL text 1 bar", "x < WRITE 2 1 1 EVAL text 1 foo"]);
    script.reply_from(1, "a", ":1");
    script.reply_from(1, "x", ":1");
    let request = format!("EVALSHA {SHA} 1 foo");
    assert_eq!(script.send(1, &request), [format!("x < WRITE 2 2 2 {request}")]);
}

#[test]
fn a_transaction_moves_to_the_shard_of_its_first_key() {
    let mut script = after_split();
    assert_eq!(script.send(1, "MULTI"), ["a < MULTI", "a < STATE"]);
    script.reply(1, "+OK");
    assert_eq!(script.notify(1, in_transaction("a")), ["1 < +OK"]);
    assert_eq!(script.send(1, "GET foo"), ["x < MULTI", "a < DISCARD"]);
    assert_eq!(script.reply(1, "+OK"), ["x < GET foo"]);
    script.reply(1, "+QUEUED");
    assert_eq!(script.send(1, "GET bar"), ["x < GET bar"], "that shard refuses the transaction");
}

/// The link may lead to another cluster, which must get no request.
#[test]
fn a_transaction_leaves_an_unaccepted_link_silently() {
    let mut script = before_split();
    script.send(1, "MULTI");
    script.reply(1, "+OK");
    script.notify(1, Notice::State(ReportedState { transaction: Some(true), ..ReportedState::default() }));
    script.lose_link(1);
    script.pass(5);
    assert_eq!(script.send(1, "PING"), ["1 -> a", "a < MULTI"]);
    script.has_split = true;
    script.pass(200);
    script.set(&["a", "b", "c"], Server::Silent);
    assert_eq!(script.pass(2_100), ["1 -> x", "x < MULTI"]);
}

#[test]
fn a_pipelined_transaction_begins_in_its_shard() {
    let mut script = after_split();
    assert_eq!(script.send(1, "MULTI;GET foo"), ["x < MULTI", "x < STATE", "x < GET foo"]);
}

#[test]
fn watched_keys_follow_a_transaction_through_a_split() {
    let mut script = before_split();
    script.send(1, "WATCH foo;MULTI;EXEC");
    let watched =
        Changes { is_reset: true, elements: vec![(vec!["0".into(), "7".into(), "foo".into()], true)] };
    script.reply(1, "+OK");
    script.notify(1, Notice::State(ReportedState { watched, ..ReportedState::default() }));
    script.reply(1, "+OK");
    script.notify(1, Notice::State(ReportedState { transaction: Some(true), ..ReportedState::default() }));
    script.has_split = true;
    let mut lines = script.notify(1, moved(FOO));
    lines.extend(script.pass(200));
    assert_eq!(lines, ["1 -> x", "x < WATCH 0 7 foo", "x < MULTI"]);
    assert_eq!(script.reply(1, "+OK;+OK;+OK"), ["x < WRITE 2 1 1 EXEC", "x < STATE"]);
}

#[test]
fn the_selected_database_applies_to_all_links() {
    let mut script = after_split();
    script.send(1, "SELECT 3;GET foo");
    script.reply(1, "+OK");
    let requests = vec![vec!["SELECT".into(), "3".into()]];
    let lines = script.notify(1, Notice::State(ReportedState { requests, ..state("a") }));
    assert_eq!(lines, ["1 < +OK", "x < SELECT 3"]);
    assert_eq!(script.reply(1, "+OK"), ["x < GET foo"]);
}

#[test]
fn a_flush_discovers_a_shard_unknown_to_the_proxy() {
    let mut script = before_split();
    assert_eq!(script.send(1, "FLUSHALL;GET bar"), ["a < RANGE WRITE 1 1 1 FLUSHALL"]);
    assert_eq!(script.reply(1, "*2;+OK;:8191"), NOTHING);
    script.has_split = true;
    assert_eq!(script.pass(200), ["1 -> x"]);
    assert_eq!(script.reply(1, "+OK"), ["x < RANGE WRITE 2 1 1 FLUSHALL"]);
    assert_eq!(script.reply(1, "*2;+OK;:16383"), ["1 < +OK", "a < GET bar"]);
}

#[test]
fn a_flush_skips_a_shard_that_has_inherited_it() {
    let mut script = before_split();
    script.send(1, "FLUSHALL");
    script.has_split = true;
    script.pass(200);
    assert_eq!(script.reply(1, "*2;+OK;:16383"), ["1 < +OK"]);
}

#[test]
fn replies_from_all_shards_are_merged() {
    for (request, lower, upper, merged) in [
        ("DBSIZE", ":2", ":3", ":5"),
        ("KEYS *", "*1;+bar", "*2;+foo;+a", "*3 +bar +foo +a"),
        ("RANDOMKEY", "$-1", "+foo", "+foo"),
        ("SCRIPT EXISTS s t", "*2;:1;:1", "*2;:0;:1", "*2 :0 :1"),
        ("DBSIZE", ":2", "-CORRUPT", "-CORRUPT"),
        ("FLUSHALL", "-ERR no", "-ERR no", "-ERR"),
        ("FLUSHALL", "-ERR no", "+OK", "-UNKNOWN"),
        ("PUBSUB CHANNELS", "*2;+a;+b", "*2;+b;+c", "*3 +a +b +c"),
        ("PUBSUB NUMSUB a b", "*4;+a;:10;+b;:0", "*4;+a;:9;+b;:1", "*4 +a :10 +b :1"),
    ] {
        let mut script = after_split();
        script.send(1, request);
        let lines = script.reply(1, &format!("*2;{lower};:8191"));
        assert!(matches!(&lines[..], [line] if line.starts_with("x < RANGE")), "{lines:?}");
        assert_eq!(script.reply(1, &format!("*2;{upper};:16383")), [format!("1 < {merged}")]);
    }
}

#[test]
fn a_scan_continues_in_the_next_shard() {
    let mut script = before_split();
    let cursor = (9000_u64 << 32).to_string();
    assert_eq!(script.send(1, "SCAN 0"), ["a < RANGE SCAN 0"]);
    assert_eq!(
        script.reply(1, "*2;*2;$1;0;*1;+bar;:8191"),
        [format!("1 < *2 $14 {} *1 +bar", 8192_u64 << 32)]
    );

    let mut script = before_split();
    script.send(1, &format!("SCAN {cursor}"));
    script.has_split = true;
    let mut lines = script.reply(1, "*2;*2;$1;0;*0;:8191");
    lines.extend(script.pass(200));
    assert_eq!(lines, ["1 -> x"], "the cursor's slot has moved");
    assert_eq!(script.reply(1, "+OK"), [format!("x < RANGE SCAN {cursor}")]);
    assert_eq!(script.reply(1, "*2;*2;$1;0;*1;+foo;:16383"), ["1 < *2 $1 0 *1 +foo"]);
}

#[test]
fn a_partly_applied_change_is_never_reported_as_not_executed() {
    let mut script = after_split();
    script.send(1, "CONFIG RESETSTAT");
    script.reply(1, "+OK");
    script.set(&["x"], Server::Silent);
    assert_eq!(script.notify(1, Notice::State(state("a"))), ["x < CONFIG RESETSTAT", "x < STATE"]);
    script.pass(2_500);
    assert_eq!(script.send(2, "FLUSHALL"), NOTHING, "no shard begins while one is down");
    assert_eq!(script.pass(2_500), ["1 < -UNKNOWN", "2 < -NOTREADY"]);
}

#[test]
fn only_the_owner_gets_users_functions_and_settings() {
    for request in ["ACL DELUSER shop", "CONFIG SET session-window 9", "FUNCTION FLUSH"] {
        let mut script = after_split();
        script.send(1, "GET foo");
        script.reply(1, ":1");
        let sent = script.send(1, request);
        assert!(sent[0].starts_with("a < ") && sent[0].ends_with(request), "{sent:?}");
        let mut lines = script.reply(1, "+OK");
        if sent.len() > 1 {
            lines = script.notify(1, Notice::State(state("a")));
        }
        assert_eq!(lines, ["1 < +OK"]);
    }
}

#[test]
fn each_part_of_a_split_command_runs_once() {
    let mut script = after_split();
    script.router.split_commands();
    let sent = script.send(1, "DEL foo bar {bar}2");
    assert_eq!(sent, ["a < WRITE 1 1 1 DEL bar {bar}2", "x < WRITE 2 1 1 DEL foo"]);
    assert_eq!(script.reply_from(1, "x", ":1"), NOTHING);
    script.lose_link(1);
    assert_eq!(script.pass(5), ["1 -> a"]);
    assert_eq!(script.reply(1, "+OK"), ["a < AGAIN 5 WRITE 1 1 1 DEL bar {bar}2"]);
    assert_eq!(script.reply(1, ":2"), ["1 < :3"]);

    script.send(1, "MSET foo 1 bar 2");
    script.set(&["x"], Server::Silent);
    script.reply(1, "+OK");
    assert_eq!(script.pass(5_000), ["1 < -UNKNOWN"]);
}

#[test]
fn a_split_read_keeps_the_order_of_its_keys() {
    let mut script = after_split();
    script.router.split_commands();
    assert_eq!(script.send(1, "MGET foo bar foo"), ["a < MGET bar", "x < MGET foo foo"]);
    assert_eq!(script.reply(1, "*1;+b"), NOTHING);
    let invalidation = Notice::Invalidation(">1\r\n+bar\r\n".into());
    assert_eq!(script.notify_from(1, "a", invalidation), ["1 < invalidate"]);
    assert_eq!(
        script.reply_from(1, "x", "*2;+f;+g"),
        ["1 < *3 +f +b +g", "1 < invalidate"],
        "the value is stale"
    );
}

#[test]
fn a_split_flushes_every_client_cache() {
    let mut script = Script::new();
    script.connect_with_cache(1);
    script.connect(2);
    script.notify(2, Notice::Redirect);
    script.has_split = true;
    assert_eq!(script.pass(200), ["2 is closed", "1 < invalidate", "1 -> x"]);
    assert_eq!(script.reply_from(1, "x", "+OK"), ["1 < invalidate"]);
}

#[test]
fn a_shard_without_a_majority_stops_only_its_own_slots() {
    let mut script = after_split();
    script.set(&["a", "b", "c"], Server::Silent);
    assert_eq!(script.send(1, "PING"), ["a < PING", "a < STATE"]);
    assert_eq!(script.pass(2_100), ["x < AGAIN 1905 PING", "x < STATE"]);
    script.reply(1, "+PONG");
    assert_eq!(script.notify(1, Notice::State(state("x"))), ["1 < +PONG"]);
    assert_eq!(script.send(1, "PUBLISH news 1"), ["x < WRITE 1 1 1 PUBLISH news 1"]);
    assert!(script.router.problem(script.now).unwrap().starts_with("shard 0: "));
    let metrics = script.router.metrics(script.now, 0, 0);
    assert!(
        metrics.contains("serving{shard=\"0\"} 0\n")
            && metrics.contains("pontoon_proxy_serving{shard=\"8192\"} 1\n"),
        "{metrics}"
    );
}

#[test]
fn an_unreadable_shard_map_is_reported() {
    let mut script = before_split();
    script.has_split = true;
    script.map_error = Some("NOPERM");
    script.pass(200);
    assert_eq!(script.send(1, "GET foo"), NOTHING);
    assert_eq!(script.pass(4_600), ["1 < -NOTREADY"]);
    assert!(script.send(1, "PROXY WARNINGS")[0].contains("can't read the shard map: NOPERM"));
}

#[test]
fn a_later_generation_that_a_serving_shard_does_not_know_is_a_drill() {
    let mut script = Script::with(&["a:1", "y:1"], None);
    script.has_split = true;
    script.pass(5000);
    script.profile("y").generation = 7;
    script.set(&["y"], Server::Serves(Role::Leader));
    script.pass(20_000);
    assert_eq!(script.send(1, "GET foo"), ["1 -> x"]);
    script.set(&["x"], Server::Silent);
    assert!(!script.pass(20_000).contains(&"1 -> y".to_string()), "an outage doesn't make it a successor");
    // Nothing tells this from a recovery of all shards.
    script.set(&["a", "b", "c"], Server::Silent);
    assert!(script.pass(20_000).contains(&"1 -> y".to_string()));
}
