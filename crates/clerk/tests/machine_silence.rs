//! Slow, silent and lost servers, and impatient callers: transcripts as in `machine.rs`.

use pontoon_clerk::{ClerkOptions, machine::Input};
use pontoon_resp::Reply;

use crate::script::{Listener, NOTHING, Script, options, session_id};

#[test]
fn requests_to_a_silent_server_are_also_sent_to_another() {
    let mut script = Script::with_session();
    script.write(1, "SET k 1");
    script.read(2, "GET k");
    assert_eq!(script.pass(2_999), NOTHING);
    assert_eq!(script.pass(1), ["b < ONCE 7 2 2 SET k 1", "b < GET k"]);
    assert_eq!(script.reply("a", Reply::Ok), ["1: OK"], "the first answer counts");
    assert_eq!(script.reply("b", Reply::Ok), NOTHING);
    assert_eq!(script.reply("b", Reply::Nil), ["2: Nil"]);
    assert_eq!(script.reply("a", Reply::Nil), NOTHING);
}

#[test]
fn a_lone_slow_server_gets_each_request_once() {
    let mut script = Script::new(ClerkOptions { servers: vec!["a".to_string()], ..options() }, 0);
    assert_eq!(script.write(1, "SET k 1"), ["a < SESSION OPEN"]);
    assert_eq!(script.pass(4_000), NOTHING, "no second session");
    assert_eq!(script.reply("a", session_id(7)), ["a < ONCE 7 1 1 SET k 1"]);
    assert_eq!(script.pass(4_000), NOTHING, "no second attempt");
    assert_eq!(script.write(2, "SET k 2"), NOTHING, "a silent server gets no new requests");
    assert_eq!(script.reply("a", Reply::Ok), ["1: OK", "a < ONCE 7 2 2 SET k 2"]);
}

#[test]
fn a_server_is_not_silent_while_data_is_flowing() {
    let mut script = Script::with_session();
    script.read(1, "GET film");
    for _ in 0..4 {
        assert_eq!(script.pass(2_400), NOTHING);
        assert_eq!(script.progress("a"), NOTHING);
    }
    assert_eq!(script.reply("a", Reply::Nil), ["1: Nil"]);
}

#[test]
fn a_silent_server_never_receives_a_request_twice() {
    let mut script = Script::with_session();
    script.write(1, "SET k 1");
    script.kill(&["b", "c"]);
    assert_eq!(script.pass(3_000), NOTHING);
    assert_eq!(script.progress("a"), NOTHING, "a has the request already");
    assert_eq!(script.reply("a", Reply::Ok), ["1: OK"]);
}

#[test]
fn a_connection_that_stays_silent_is_dropped() {
    let mut script = Script::with_session();
    script.read(1, "GET k");
    assert_eq!(script.pass(3_000), ["b < GET k"]);
    assert_eq!(script.reply("b", Reply::Nil), ["1: Nil"]);
    assert_eq!(script.pass(8_999), NOTHING);
    assert_eq!(script.pass(1), ["disconnect a"]);
}

#[test]
fn a_second_session_is_closed() {
    let mut script = Script::new(options(), 0);
    script.write(1, "SET k 1");
    assert_eq!(script.pass(3_000), ["b < SESSION OPEN"]);
    assert_eq!(script.reply("b", session_id(8)), ["b < ONCE 8 1 1 SET k 1"]);
    assert_eq!(script.reply("a", session_id(7)), ["a < SESSION CLOSE 7"]);
    assert_eq!(script.reply("b", Reply::Ok), ["1: OK"]);
    assert_eq!(script.reply("a", Reply::Ok), NOTHING, "the session in use stays");
    assert_eq!(script.write(2, "SET k 2"), ["b < ONCE 8 2 2 SET k 2"]);
}

#[test]
fn a_refusal_is_final_if_there_is_no_time_to_retry() {
    let mut script = Script::with_session();
    script.write(1, "SET k 1");
    script.kill(&["b", "c"]);
    // The servers' request timeout is half of the deadline.
    assert_eq!(script.pass(5_000), NOTHING);
    assert_eq!(script.error("a", "NOREPLICAS no majority"), ["1: not executed"]);
}

#[test]
fn closing_does_not_wait_for_silent_servers() {
    let mut script = Script::with_session();
    script.step(Input::Close);
    assert_eq!(script.pass(3_000), ["closed"]);
}

#[test]
fn a_slow_server_that_still_replies_is_not_dropped() {
    let mut script = Script::with_session();
    for call in 1..=4 {
        script.write(call, "SET k v");
    }
    for call in 1..=4 {
        assert_eq!(script.pass(2_400), NOTHING);
        assert_eq!(script.reply("a", Reply::Ok), [format!("{call}: OK")]);
    }
}

#[test]
fn an_abandoned_write_releases_its_sequence_number() {
    let mut script = Script::with_session();
    script.write(1, "SET k old");
    assert_eq!(script.abandon(1), ["1: unknown"]);
    assert_eq!(script.write(2, "SET k new"), ["a < ONCE 7 3 3 SET k new"], "servers refuse 2 from now on");
    assert_eq!(script.abandon(1), NOTHING);
}

#[test]
fn an_abandoned_write_that_was_not_sent_is_dropped() {
    let mut script = Script::new(options(), 0);
    script.set(&["a", "b", "c"], Listener::Refusing);
    script.write(1, "SET k old");
    assert_eq!(script.abandon(1), ["1: not executed"]);
    script.set(&["a"], Listener::Of("ours"));
    assert_eq!(script.pass(1_000), NOTHING);
}

#[test]
fn a_write_waits_until_servers_refuse_an_abandoned_one() {
    let mut script = Script::with_session();
    script.write(1, "SET j 1");
    script.write(2, "SET k old");
    assert_eq!(script.abandon(2), ["2: unknown"]);
    assert_eq!(script.write(3, "SET k new"), NOTHING, "seq 3 could still be executed after it");
    assert_eq!(script.reply("a", Reply::Ok), ["1: OK", "a < ONCE 7 4 4 SET k new"]);
}
