//! The machine's decisions as transcripts: events on the left, the machine's outputs on the right.
//!
//! The servers are a, b and c. `a < SET k v` sends a request to a, and `1: OK` ends call 1.

use std::time::Duration;

use pontoon_clerk::machine::Input;
use pontoon_resp::Reply;

use crate::script::{Listener, NOTHING, Script, options, session_id};

fn outcomes_of_call_1(outputs: Vec<String>) -> Vec<String> {
    outputs.into_iter().filter(|line| line.starts_with("1:")).collect()
}

#[test]
fn a_read_connects_lazily_and_needs_no_session() {
    let mut script = Script::new(options(), 0);
    assert_eq!((script.pass(100_000).len(), script.attempts.len()), (0, 0));
    assert_eq!(script.read(1, "GET k"), ["a < GET k"]);
    assert_eq!(script.reply("a", Reply::Nil), ["1: Nil"]);
    assert_eq!(script.machine.wake_at().map(|_| script.pass(100_000)).unwrap_or_default(), NOTHING);
}

#[test]
fn the_first_write_opens_the_session_and_later_ones_share_it() {
    let mut script = Script::new(options(), 0);
    assert_eq!(script.write(1, "SET k 1"), ["a < SESSION OPEN"]);
    assert_eq!(script.write(2, "SET k 2"), NOTHING);
    assert_eq!(script.write(3, "SET k 3"), NOTHING);
    let sent = ["a < ONCE 7 1 1 SET k 1", "a < ONCE 7 2 1 SET k 2", "a < ONCE 7 3 1 SET k 3"];
    assert_eq!(script.reply("a", session_id(7)), sent);
}

#[test]
fn the_random_seed_selects_the_first_server() {
    let mut script = Script::new(options(), 4);
    assert_eq!(script.read(1, "GET k"), ["b < GET k"]);
}

#[test]
fn after_a_lost_reply_another_server_gets_the_same_seq() {
    let mut script = Script::with_session();
    assert_eq!(script.write(1, "APPEND k x"), ["a < ONCE 7 2 2 APPEND k x"]);
    assert_eq!(script.lost("a"), NOTHING);
    assert_eq!(script.pass(10), ["b < ONCE 7 2 2 APPEND k x"]);
    assert_eq!(script.reply("b", Reply::Integer(2)), ["1: Integer(2)"]);
}

#[test]
fn a_refused_request_is_sent_elsewhere() {
    for text in [
        "NOREPLICAS no majority",
        "TRYAGAIN too many requests",
        "READONLY",
        "NOTREADY",
        "ERR max number of clients reached",
    ] {
        let mut script = Script::with_session();
        assert_eq!(script.write(1, "SET k 1"), ["a < ONCE 7 2 2 SET k 1"]);
        assert_eq!(script.error("a", text), NOTHING);
        assert_eq!(script.pass(10), ["b < ONCE 7 2 2 SET k 1"]);
        // No attempt was executed, so the call survives the session.
        assert_eq!(script.error("b", "SESSIONEXPIRED"), NOTHING);
        assert_eq!(script.pass(30), ["b < SESSION OPEN"]);
        assert_eq!(script.reply("b", session_id(8)), ["b < ONCE 8 1 1 SET k 1"]);
        assert_eq!(script.reply("b", Reply::Ok), ["1: OK"]);
    }
}

#[test]
fn ack_is_the_lowest_seq_without_a_reply() {
    let mut script = Script::with_session();
    script.write(1, "SET k 1");
    script.write(2, "SET k 2");
    // Call 1 moves to b, so call 2 gets its reply first.
    assert_eq!(script.error("a", "TRYAGAIN"), NOTHING);
    assert_eq!(script.reply("a", Reply::Ok), ["2: OK"]);
    assert_eq!(script.pass(10), ["b < ONCE 7 2 2 SET k 1"]);
    assert_eq!(script.write(3, "SET k 3"), ["b < ONCE 7 4 2 SET k 3"]);
    assert_eq!(script.reply("b", Reply::Ok), ["1: OK"]);
    assert_eq!(script.write(4, "SET k 4"), ["b < ONCE 7 5 4 SET k 4"]);
}

#[test]
fn calls_beyond_the_window_wait_in_order() {
    let mut script = Script::with_session();
    for call in 1..=4 {
        assert_eq!(script.write(call, "SET k v"), [format!("a < ONCE 7 {} 2 SET k v", call + 1)]);
    }
    assert_eq!(script.write(5, "SET k 5"), NOTHING);
    assert_eq!(script.read(6, "GET k"), NOTHING, "reads count, too");
    // The lowest seq (2) moves to another server. The others get their replies before it does.
    assert_eq!(script.error("a", "TRYAGAIN"), NOTHING);
    for call in 2..=4 {
        let told = script.reply("a", Reply::Ok);
        assert_eq!(told[0], format!("{call}: OK"));
        assert!(
            !told.iter().any(|line| line.contains("ONCE")),
            "seq 6 is outside of the window from 2: {told:?}"
        );
    }
    assert_eq!(script.pass(10), ["b < ONCE 7 2 2 SET k v"]);
    assert_eq!(script.reply("b", Reply::Nil), ["6: Nil"]);
    assert_eq!(script.reply("b", Reply::Ok), ["1: OK", "b < ONCE 7 6 6 SET k 5"]);
}

#[test]
fn a_stream_of_reads_does_not_hold_up_a_write() {
    let mut script = Script::with_session();
    for call in 1..=9 {
        script.read(call, "GET k");
    }
    assert_eq!(script.write(10, "SET k 1"), NOTHING, "there's no room");
    let sent = (11..30).find(|call| {
        script.read(*call, "GET k");
        script.reply("a", Reply::Nil).iter().any(|line| line.contains("SET k 1"))
    });
    assert!(sent.is_some());
}

#[test]
fn an_unsent_or_refused_write_ends_as_not_executed() {
    let mut script = Script::new(options(), 0);
    script.set(&["a", "b", "c"], Listener::Dropping);
    script.write(1, "SET k 1");
    assert_eq!(outcomes_of_call_1(script.pass(10_000)), ["1: not executed"]);

    let mut script = Script::with_session();
    script.write(1, "SET k 1");
    script.error("a", "NOREPLICAS");
    script.kill(&["a", "b", "c"]);
    assert_eq!(outcomes_of_call_1(script.pass(10_000)), ["1: not executed"]);
}

#[test]
fn a_write_that_may_have_run_ends_as_unknown() {
    // Either the connection is lost, the server reports an unknown outcome, or no reply arrives.
    for end in [
        Script::lost as fn(&mut Script, &str) -> Vec<String>,
        |script, a| script.error(a, "UNKNOWN"),
        |_, _| Vec::new(),
    ] {
        let mut script = Script::with_session();
        script.write(1, "SET k 1");
        end(&mut script, "a");
        assert_eq!(outcomes_of_call_1(script.pass(10_000)), ["1: unknown"]);
    }
}

#[test]
fn a_refusal_leaves_an_earlier_attempt_unknown() {
    for refusal in ["NOREPLICAS", "TRYAGAIN", "STALE", "SESSIONEXPIRED", "NOAUTH"] {
        let mut script = Script::with_session();
        script.write(1, "SET k 1");
        script.lost("a");
        assert_eq!(script.pass(10), ["b < ONCE 7 2 2 SET k 1"]);
        let mut told = script.error("b", refusal);
        told.extend(script.pass(10_000));
        assert_eq!(outcomes_of_call_1(told), ["1: unknown"], "{refusal}");
    }
}

#[test]
fn a_lowered_limit_leaves_an_earlier_attempt_unknown() {
    let mut script = Script::with_session();
    let error = "OVERLIMIT not executed by this attempt: a value is too long";
    script.write(1, "SET k 1");
    assert_eq!(script.error("a", error), [format!("1: rejected {error}")]);
    script.write(2, "SET k 2");
    script.lost("a");
    assert_eq!(script.pass(10), ["b < ONCE 7 3 3 SET k 2"]);
    assert_eq!(script.error("b", error), ["2: unknown"]);
}

#[test]
fn a_permanent_error_ends_the_call() {
    // Each error, and whether it also settles an earlier attempt with an unknown outcome.
    let recorded =
        ["NOGROUP", "CORRUPT", "DISKFULLSCRIPT", "THROTTLED", "ERR not executed"].map(|error| (error, true));
    for (error, settles) in recorded.into_iter().chain([("NEWCODE", false)]) {
        let mut script = Script::with_session();
        script.write(1, "XACK k g 1");
        assert_eq!(script.error("a", error), [format!("1: rejected {error}")]);
        script.write(2, "XACK k g 2");
        script.lost("a");
        script.pass(10);
        let outcome = if settles { format!("2: rejected {error}") } else { "2: unknown".to_string() };
        assert_eq!(script.error("b", error), [outcome]);
    }
    let mut script = Script::with_session();
    script.write(1, "INCR k");
    assert_eq!(script.error("a", "REPLYLOST the request was executed"), ["1: unknown"]);
}

#[test]
fn a_result_settles_an_unknown_attempt() {
    let mut script = Script::with_session();
    script.write(1, "INCR k");
    script.error("a", "UNKNOWN");
    script.pass(10);
    assert_eq!(script.error("b", "ERR value is not an integer"), ["1: rejected ERR value is not an integer"]);
}

#[test]
fn the_ack_advances_past_an_abandoned_call() {
    let mut script = Script::with_session();
    script.write(1, "SET k 1");
    script.kill(&["a", "b", "c"]);
    assert_eq!(script.pass(10_000), ["1: unknown"]);
    script.set(&["b"], Listener::Of("ours"));
    let mut sent = script.write(2, "SET k 2");
    sent.extend(script.pass(500));
    assert_eq!(sent, ["b < ONCE 7 3 3 SET k 2"]);
}

#[test]
fn a_late_reply_to_a_finished_call_is_dropped() {
    let mut options = options();
    options.hedge_after = Duration::from_secs(60);
    options.silence_max = Duration::from_secs(60);
    let mut script = Script::new(options, 0);
    script.write(1, "SET k 1");
    script.reply("a", session_id(7));
    assert_eq!(script.pass(10_000), ["1: unknown"]);
    assert_eq!(script.write(2, "GET k"), ["a < ONCE 7 2 2 GET k"]);
    assert_eq!(script.reply("a", Reply::Ok), NOTHING, "it belongs to call 1");
    assert_eq!(script.reply("a", Reply::Nil), ["2: Nil"]);
}

#[test]
fn unexecuted_calls_move_from_an_expired_session_to_a_new_one() {
    let mut script = Script::with_session();
    script.write(1, "SET k 1");
    script.write(2, "SET k 2");
    script.lost("a");
    script.pass(10);
    // Calls 1 and 2 may have been executed. The others are new.
    script.write(3, "SET k 3");
    script.write(4, "SET k 4");
    script.write(5, "SET k 5");
    let mut told = Vec::new();
    for _ in 1..=4 {
        told.extend(script.error("b", "SESSIONEXPIRED idle for too long"));
    }
    told.sort();
    assert_eq!(told, ["1: unknown", "2: unknown", "b < SESSION OPEN"]);
    let mut sent = script.reply("b", session_id(8));
    sent.extend(script.pass(10));
    sent.sort();
    assert_eq!(sent[0], "b < ONCE 8 1 1 SET k 5");
    assert_eq!(sent.len(), 3, "3 and 4 follow in the new session: {sent:?}");
    assert!(sent.iter().all(|line| line.starts_with("b < ONCE 8 ")), "{sent:?}");
}

#[test]
fn a_write_sent_in_an_expired_session_is_never_retried() {
    let mut script = Script::with_session();
    script.write(1, "SET k 1");
    script.write(2, "SET k 2");
    assert_eq!(script.error("a", "SESSIONEXPIRED"), NOTHING);
    assert_eq!(script.lost("a"), ["2: unknown"]);
    assert_eq!(script.pass(10), ["b < SESSION OPEN"]);
    assert_eq!(script.reply("b", session_id(8)), ["b < ONCE 8 1 1 SET k 1"]);
}

#[test]
fn an_idle_session_is_kept_alive_at_a_third_of_its_ttl() {
    let mut script = Script::with_session();
    assert_eq!(script.pass(19_999), NOTHING);
    assert_eq!(script.pass(1), ["a < SESSION KEEPALIVE 7"]);
    assert_eq!(script.reply("a", Reply::Ok), NOTHING);
    script.pass(10_000);
    script.write(1, "SET k 1");
    script.reply("a", Reply::Ok);
    assert_eq!(script.pass(19_999), NOTHING, "a write keeps it alive, too");
    assert_eq!(script.pass(1), ["a < SESSION KEEPALIVE 7"]);
    assert_eq!(script.error("a", "SESSIONEXPIRED"), NOTHING);
    assert_eq!(script.pass(100_000), NOTHING, "the next write opens a new one");
    assert_eq!(script.write(2, "SET k 2"), ["a < SESSION OPEN"]);
}

#[test]
fn a_failed_keepalive_is_retried_on_another_server() {
    let mut script = Script::with_session();
    script.pass(20_000);
    assert_eq!(script.lost("a"), NOTHING);
    assert_eq!(script.pass(500), ["b < SESSION KEEPALIVE 7"]);
}

#[test]
fn a_refused_keepalive_is_retried_on_another_server() {
    let mut script = Script::with_session();
    script.pass(20_000);
    assert_eq!(script.error("a", "NOREPLICAS"), NOTHING);
    assert_eq!(script.pass(500), ["b < SESSION KEEPALIVE 7"]);
}

#[test]
fn opening_a_session_is_retried_until_it_works() {
    let mut script = Script::new(options(), 0);
    script.write(1, "SET k 1");
    assert_eq!(script.error("a", "TOOMANYSESSIONS"), NOTHING);
    assert_eq!(script.pass(10), ["a < SESSION OPEN"]);
    assert_eq!(script.error("a", "NOREPLICAS"), NOTHING);
    assert_eq!(script.pass(20), ["b < SESSION OPEN"]);
    assert_eq!(script.lost("b"), NOTHING);
    assert_eq!(script.pass(40), ["c < SESSION OPEN"]);
    assert_eq!(script.reply("c", session_id(9)), ["c < ONCE 9 1 1 SET k 1"]);
}

#[test]
fn a_server_without_sessions_is_reported_at_once() {
    let mut script = Script::new(options(), 0);
    script.write(1, "SET k 1");
    assert_eq!(
        script.error("a", "ERR unknown command 'SESSION'"),
        ["1: rejected ERR unknown command 'SESSION'"]
    );
}

#[test]
fn reads_are_retried_freely_and_never_unknown() {
    let mut script = Script::new(options(), 0);
    script.read(1, "GET k");
    assert_eq!(script.lost("a"), NOTHING);
    assert_eq!(script.pass(10), ["b < GET k"]);
    assert_eq!(script.error("b", "UNKNOWN"), NOTHING);
    assert_eq!(outcomes_of_call_1(script.pass(10_000)), ["1: not executed"]);
}

#[test]
fn the_reconnect_delay_doubles_after_each_attempt() {
    let mut script = Script::new(options(), 0);
    script.set(&["a", "b", "c"], Listener::Refusing);
    script.read(1, "GET k");
    assert_eq!(script.attempts, ["a", "b", "c"]);
    script.pass(9_900);
    let attempts = script.attempts.len();
    assert!((3 * 20..3 * 60).contains(&attempts), "{attempts} attempts in ten seconds on three servers");
}

#[test]
fn a_password_is_wrong_once_all_servers_refuse_it() {
    let mut script = Script::new(options(), 0);
    script.set(&["a", "b"], Listener::AuthFails("WRONGPASS"));
    script.set(&["c"], Listener::Refusing);
    assert_eq!(script.write(1, "SET k 1"), NOTHING);
    script.set(&["c"], Listener::AuthFails("WRONGPASS"));
    assert_eq!(script.pass(10), ["1: rejected WRONGPASS"]);
}

#[test]
fn a_missing_password_sends_a_call_to_another_server() {
    let mut script = Script::with_session();
    script.write(1, "SET k 1");
    assert_eq!(script.error("a", "NOAUTH"), NOTHING);
    assert_eq!(script.pass(10), ["b < ONCE 7 2 2 SET k 1"]);
    assert_eq!(script.reply("b", Reply::Ok), ["1: OK"]);
}

#[test]
fn a_full_server_is_not_mistaken_for_a_wrong_password() {
    let mut script = Script::new(options(), 0);
    script.set(&["a", "b", "c"], Listener::AuthFails("ERR max number of clients reached"));
    assert_eq!(script.read(1, "GET k"), NOTHING);
    script.set(&["b"], Listener::Of("ours"));
    assert_eq!(script.pass(10), ["b < GET k"]);
}

#[test]
fn an_unsolicited_reply_closes_the_connection() {
    let mut script = Script::with_session();
    assert_eq!(script.reply("a", Reply::Ok), ["disconnect a"]);
    assert_eq!(script.read(1, "GET k"), ["b < GET k"]);
}

#[test]
fn events_from_a_lost_connection_are_ignored() {
    let mut script = Script::with_session();
    let old = script.connections["a"];
    script.write(1, "SET k 1");
    script.lost("a");
    assert_eq!(script.step(Input::Reply(old, Reply::Ok)), NOTHING);
    assert_eq!(script.step(Input::Lost(old, "again".to_string())), NOTHING);
    assert_eq!(script.step(Input::Connected(old, String::new())), NOTHING);
    assert_eq!(script.pass(10), ["b < ONCE 7 2 2 SET k 1"]);
}

#[test]
fn closing_waits_for_calls_and_ends_the_session() {
    let mut script = Script::with_session();
    script.write(1, "SET k 1");
    assert_eq!(script.step(Input::Close), NOTHING);
    assert_eq!(script.write(2, "SET k 2"), ["2: not executed"]);
    assert_eq!(script.reply("a", Reply::Ok), ["1: OK", "a < SESSION CLOSE 7"]);
    assert_eq!(script.reply("a", Reply::Ok), ["closed"]);
    assert_eq!(script.write(3, "SET k 3"), ["3: not executed"]);
    assert_eq!(script.machine.wake_at(), None);
}

#[test]
fn closing_does_not_wait_without_session_or_server() {
    assert_eq!(Script::new(options(), 0).step(Input::Close), ["closed"]);
    let mut script = Script::with_session();
    script.step(Input::Close);
    assert_eq!(script.lost("a"), ["closed"], "an open session expires");
}
