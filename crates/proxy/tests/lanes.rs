//! One client's use of two shards at once, as transcripts. Server a has `bar`, and x has `foo`.

use pontoon_connection::protocol::{Notice, ReportedState};

use crate::{
    script::{NOTHING, Script, slots_of},
    shards::{FOO, after_split, before_split, in_transaction, moved, state},
};

fn select_pinned(script: &mut Script, has_split: bool) {
    script.send(1, "SELECT 2");
    script.reply(1, "+OK");
    let requests = vec![vec!["SELECT".into(), "2".into()]];
    script
        .notify(1, Notice::State(ReportedState { requests, slots: slots_of("a", has_split), ..state("a") }));
}

#[test]
fn shards_work_in_parallel_and_replies_keep_their_order() {
    let mut script = after_split();
    let sent = script.send(1, "INCR bar;INCR foo;INCR bar");
    assert_eq!(sent, ["a < WRITE 1 1 1 INCR bar", "a < WRITE 1 2 1 INCR bar", "x < WRITE 2 1 1 INCR foo"]);
    assert_eq!(script.reply_from(1, "a", ":1;:2"), ["1 < :1"]);
    assert_eq!(script.reply_from(1, "x", ":7"), ["1 < :7", "1 < :2"]);
}

#[test]
fn a_new_shard_waits_for_writes_that_its_parent_may_refuse() {
    let mut script = before_split();
    script.send(1, "SET foo 1");
    script.has_split = true;
    script.pass(200);
    assert_eq!(script.send(1, "SET foo 2"), NOTHING);
    assert_eq!(script.notify(1, moved(FOO)), ["1 -> x"]);
    assert_eq!(script.reply(1, "+OK"), ["x < WRITE 2 1 1 SET foo 1", "x < WRITE 2 2 1 SET foo 2"]);
}

#[test]
fn whole_transactions_do_not_wait_for_other_shards() {
    let mut script = after_split();
    let sent = script.send(1, "GET bar;MULTI;INCR foo;EXEC;GET bar");
    assert_eq!(sent[..3], ["a < GET bar", "a < GET bar", "x < MULTI"]);
    script.reply_from(1, "x", "+OK");
    script.notify_from(1, "x", in_transaction("x"));
    script.lose_link(1);
    assert_eq!(script.pass(5), ["1 -> a"], "only the other link has the transaction");
}

#[test]
fn a_connection_state_change_waits_for_all_shards() {
    let mut script = after_split();
    assert_eq!(script.send(1, "GET bar;GET foo;SELECT 3;GET foo"), ["a < GET bar", "x < GET foo"]);
    assert_eq!(script.reply_from(1, "x", ":1"), ["a < SELECT 3", "a < STATE"]);
}

/// The first report of a connection's state differs from the empty one, whatever the reply was.
#[test]
fn only_an_accepted_state_change_is_repeated_on_other_shards() {
    for (reply, is_repeated) in [("+OK", true), ("-ERR invalid name", false)] {
        let mut script = after_split();
        script.send(1, "GET bar;GET foo");
        script.reply_from(1, "a", ":1");
        script.reply_from(1, "x", ":2");
        script.send(1, "CLIENT SETNAME app");
        script.reply_from(1, "a", reply);
        let requests = vec![vec!["HELLO".into(), "2".into()]];
        let sent = script.notify_from(1, "a", Notice::State(ReportedState { requests, ..state("a") }));
        assert_eq!(sent.iter().any(|line| line == "x < CLIENT SETNAME app"), is_repeated, "{sent:?}");
    }
}

#[test]
fn an_invalidation_follows_the_reply_that_it_overtook() {
    let mut script = after_split();
    script.send(1, "GET bar;GET foo");
    script.reply_from(1, "x", ":2");
    assert_eq!(script.notify_from(1, "x", Notice::Invalidation(">1\r\n+foo\r\n".into())), ["1 < invalidate"]);
    assert_eq!(script.reply_from(1, "a", ":1"), ["1 < :1", "1 < :2", "1 < invalidate"]);
}

#[test]
fn a_killed_client_learns_of_each_executed_write() {
    let mut script = after_split();
    script.send(1, "GET bar;INCR foo;GET bar");
    script.reply_from(1, "x", ":1");
    assert_eq!(script.notify_from(1, "x", Notice::Killed), ["1 < -NOTREADY", "1 < :1", "1 is closed"]);
}

#[test]
fn early_replies_are_bounded() {
    let mut script = after_split();
    script.send(1, "GET bar;GET foo;GET foo");
    script.reply_from(1, "x", &format!("${};{}", 16 << 20, "v".repeat(16 << 20)));
    assert_eq!(["a", "x"].map(|server| script.link(1, Some(server), |link| link.is_paused)), [false, true]);
    script.reply_from(1, "a", ":1");
    assert!(!script.link(1, Some("x"), |link| link.is_paused));
}

#[test]
fn a_pinned_database_has_one_shard() {
    let mut script = after_split();
    script.router.split_commands();
    select_pinned(&mut script, true);
    script.reply_from(1, "x", "+OK");
    let sent = script.send(1, "PUBLISH news 1;MGET foo bar;SCAN 0;DBSIZE");
    assert_eq!(sent, ["x < WRITE 1 1 1 PUBLISH news 1", "x < MGET foo bar", "x < SCAN 0", "x < DBSIZE"]);
}

#[test]
fn a_flush_follows_its_pinned_database() {
    let mut script = before_split();
    select_pinned(&mut script, false);
    assert_eq!(script.send(1, "FLUSHDB"), ["a < RANGE WRITE 1 1 1 FLUSHDB"]);
    script.has_split = true;
    script.pass(200);
    assert_eq!(script.notify(1, moved(9000)), ["1 -> x", "x < SELECT 2"]);
    assert_eq!(script.reply(1, "+OK;+OK"), ["x < WRITE 2 1 1 FLUSHDB"]);
    assert_eq!(script.reply(1, "+OK"), ["1 < +OK"]);
}
