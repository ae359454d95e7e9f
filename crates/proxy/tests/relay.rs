//! A relay's decisions as transcripts. `WRITE 1 2 1` is write 2 of session 1, with the ack 1.

use pontoon_connection::protocol::{Cause, Notice, ReportedState, Role};

use crate::script::{NOTHING, Script, Server};

fn refused(cause: Cause) -> Notice {
    Notice::Refused(cause, "CODE text".into())
}

/// Client 1 has sent `INCR n` on a second link, after the first one broke.
fn with_retried_write() -> Script {
    let mut script = Script::new();
    script.connect(1);
    assert_eq!(script.send(1, "INCR n"), ["a < WRITE 1 1 1 INCR n"]);
    assert_eq!(script.lose_link(1), NOTHING);
    assert_eq!(script.pass(5), ["1 -> a"]);
    assert_eq!(script.reply(1, "+OK"), ["a < AGAIN 5 WRITE 1 1 1 INCR n"]);
    script
}

#[test]
fn a_write_keeps_its_sequence_number_on_the_next_link() {
    let mut script = with_retried_write();
    assert_eq!(script.reply(1, ":1"), ["1 < :1"]);
    assert_eq!(script.send(1, "INCR n"), ["a < WRITE 1 2 2 INCR n"]);
    assert_eq!(script.router.counts().retried_writes, 1);
}

#[test]
fn a_write_waits_for_the_reads_before_it() {
    let mut script = Script::new();
    script.connect(1);
    assert_eq!(script.send(1, "HGETALL h;INCR n;GET n;INCR n"), ["a < HGETALL h"]);
    let sent = ["1 < *0", "a < WRITE 1 1 1 INCR n", "a < WRITE 1 2 1 GET n", "a < WRITE 1 3 1 INCR n"];
    assert_eq!(script.reply(1, "*0"), sent, "a quick read between writes gets a number");
}

#[test]
fn writes_behind_a_deferred_read_wait_and_get_new_numbers() {
    let mut script = Script::new();
    script.connect(1);
    let sent = ["a < WRITE 1 1 1 INCR n", "a < WRITE 1 2 1 HGETALL h", "a < WRITE 1 3 1 DEL h"];
    assert_eq!(script.send(1, "INCR n;HGETALL h;DEL h"), sent);
    script.reply(1, ":1");
    assert_eq!(script.notify(1, refused(Cause::Deferred)), ["a < HGETALL h"]);
    assert_eq!(script.notify(1, refused(Cause::OutsideWindow)), NOTHING, "the first attempt of DEL");
    assert_eq!(script.reply(1, "*0"), ["1 < *0", "a < WRITE 1 4 4 DEL h"]);
    assert_eq!(script.send(1, "HGETALL h;DEL h"), ["a < HGETALL h"], "trials pause");
}

#[test]
fn a_large_get_slows_down_only_its_own_pipeline() {
    let mut script = Script::new();
    script.connect(1);
    assert_eq!(script.send(1, "INCR n;GET large;INCR n;GET large;INCR n").len(), 5);
    script.reply(1, ":1");
    assert_eq!(script.notify(1, refused(Cause::Deferred)), ["a < GET large"]);
    for _ in 0..3 {
        assert_eq!(script.notify(1, refused(Cause::OutsideWindow)), NOTHING);
    }
    assert_eq!(script.reply(1, "+v"), ["1 < +v", "a < WRITE 1 6 6 INCR n", "a < GET large"]);
    assert_eq!(script.reply(1, ":2;+v"), ["1 < :2", "1 < +v", "a < WRITE 1 7 7 INCR n"]);
    script.reply(1, ":3");
    assert_eq!(script.send(1, "INCR n;GET small;INCR n").len(), 3);
}

#[test]
fn a_retried_transaction_is_never_reported_as_aborted() {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, "MULTI;DEL a b;EXEC");
    script.lose_link(1);
    script.pass(5);
    script.reply(1, "+OK");
    script.reply(1, "+OK");
    script.notify(1, Notice::State(ReportedState { transaction: Some(true), ..ReportedState::default() }));
    assert_eq!(script.notify(1, refused(Cause::Rejected)), ["1 < -UNKNOWN", "1 < -UNKNOWN", "1 is closed"]);
}

#[test]
fn after_two_timeouts_only_one_request_is_retried() {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, "INCR n;INCR n;INCR n");
    for retried in [3, 1, 1] {
        script.notify(1, Notice::Unknown("UNKNOWN".into()));
        assert_eq!(script.pass(50), ["1 -> a"]);
        assert_eq!(script.reply(1, "+OK").len(), retried);
    }
    assert_eq!(script.reply(1, ":1").len(), 1 + 2);
}

#[test]
fn an_admin_command_waits_for_trial_reads() {
    let mut script = Script::new();
    script.connect(1);
    assert_eq!(script.send(1, "INCR n;HGETALL h;DEL h;ACL DELUSER u").len(), 3);
    assert!(script.reply(1, ":1;*0").contains(&"a < ACL DELUSER u".to_string()));
}

#[test]
fn an_error_is_final_regardless_of_its_text() {
    for text in ["NOREPLICAS not executed: quota", "UNKNOWN it may have been executed", "ERR Protocol error"]
    {
        let mut script = with_retried_write();
        let code = text.split(' ').next().unwrap();
        assert_eq!(script.reply(1, &format!("-{text}")), [format!("1 < -{code}")]);
        assert_eq!(script.send(1, "GET n"), ["a < GET n"], "the link stays");
    }
}

#[test]
fn a_refused_write_is_retried_as_a_new_one() {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, "INCR n;INCR m");
    assert_eq!(script.notify(1, refused(Cause::Unavailable)), NOTHING);
    assert_eq!(script.pass(5), ["1 -> a"]);
    assert_eq!(script.reply(1, "+OK"), ["a < WRITE 1 1 1 INCR n", "a < AGAIN 5 WRITE 1 2 1 INCR m"]);
}

#[test]
fn a_rejection_leaves_an_earlier_attempt_unknown() {
    let mut script = with_retried_write();
    assert_eq!(script.notify(1, refused(Cause::Rejected)), ["1 < -UNKNOWN"]);
    script.send(1, "INCR n");
    assert_eq!(script.notify(1, refused(Cause::Rejected)), ["1 < -CODE"]);
}

#[test]
fn a_write_in_an_expired_session_is_never_retried() {
    let mut script = with_retried_write();
    assert_eq!(script.send(1, "INCR m"), ["a < WRITE 1 2 1 INCR m"]);
    assert_eq!(script.notify(1, refused(Cause::SessionExpired)), ["1 < -UNKNOWN"]);
    assert_eq!(script.pass(10), ["1 -> a"]);
    assert_eq!(script.reply(1, "+OK"), ["a < WRITE 2 1 1 INCR m"], "no attempt of this one has run");
}

#[test]
fn no_read_sees_a_later_write_of_an_expired_session() {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, "INCR n;GET n;INCR n;GET n");
    script.lose_link(1);
    script.pass(5);
    script.reply(1, "+OK");
    let lines = script.notify(1, refused(Cause::SessionExpired));
    assert_eq!(lines, ["1 < -UNKNOWN", "1 < -NOTREADY", "1 < -UNKNOWN"]);
}

#[test]
fn a_transaction_ends_with_the_session_of_its_writes() {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, "INCR n;MULTI;SET a 1;XREAD STREAMS s 0;SET b 1;EXEC");
    script.lose_link(1);
    script.pass(5);
    script.reply(1, "+OK");
    let lines = script.notify(1, refused(Cause::SessionExpired));
    assert_eq!((lines.len(), &*lines[5], &*lines[6]), (7, "1 < -NOREPLICAS", "1 is closed"), "{lines:?}");
}

#[test]
fn an_admin_command_is_not_retried() {
    let mut script = Script::new();
    script.connect(1);
    assert_eq!(script.send(1, "CONFIG SET x 1"), ["a < CONFIG SET x 1", "a < STATE"]);
    assert_eq!(script.notify(1, Notice::Unknown("UNKNOWN text".into())), NOTHING);
    assert_eq!(script.notify(1, Notice::State(ReportedState::default())), ["1 < -UNKNOWN"]);
}

#[test]
fn a_refused_state_query_does_not_mean_its_request_failed() {
    let mut script = Script::new();
    script.connect(1);
    assert_eq!(script.send(1, "EXEC"), ["a < WRITE 1 1 1 EXEC", "a < STATE"]);
    script.reply(1, "*0");
    script.notify(1, refused(Cause::Unavailable));
    script.set(&["a", "b", "c"], Server::Silent);
    assert!(script.pass(5_000).contains(&"1 < -UNKNOWN".to_string()));
}

#[test]
fn requests_wait_until_the_context_is_restored() {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, "SELECT 3");
    script.reply(1, "+OK");
    let requests = vec![vec!["SELECT".into(), "3".into()]];
    assert_eq!(
        script.notify(1, Notice::State(ReportedState { requests, ..ReportedState::default() })),
        ["1 < +OK"]
    );
    script.lose_link(1);
    script.pass(5);
    assert_eq!(script.send(1, "GET k"), ["1 -> a", "a < SELECT 3"]);
    assert_eq!(script.reply(1, "+OK"), NOTHING);
    assert_eq!(script.reply(1, "-NOPERM"), ["1 is closed"]);
}

#[test]
fn a_pop_is_cancelled_before_it_waits_elsewhere() {
    let mut script = Script::new();
    script.connect(1);
    assert_eq!(script.send(1, "BLPOP jobs 0;GET k"), ["a < WRITE 1 1 1 BLPOP jobs 0"]);
    script.lose_link(1);
    script.pass(5);
    assert_eq!(script.reply(1, "+OK"), ["a < AGAIN 5 WRITE 1 1 1"]);
    assert_eq!(script.reply(1, ":0"), ["a < AGAIN 5 WRITE 1 2 2 BLPOP jobs 0"]);
}

#[test]
fn an_unknown_notice_is_not_forwarded_to_the_client() {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, "GET k");
    assert_eq!(script.reply(1, ">2;+proxy;*1;+later"), NOTHING);
    assert!(script.router.problem(script.now).unwrap().ends_with("upgrade the proxy"));
}

#[test]
fn a_link_that_fails_to_open_is_replaced() {
    let mut script = Script::new();
    assert_eq!(script.send(1, "BLPOP jobs 0"), ["1 -> a"]);
    assert_eq!(script.pass(2_995), NOTHING);
    assert_eq!(script.pass(10), ["1 -> a"]);
}

#[test]
fn the_proxy_preserves_the_reply_mode() {
    let mut script = Script::new();
    script.connect(1);
    assert_eq!(script.send(1, "CLIENT REPLY SKIP;GET a;GET b"), ["a < GET a", "a < GET b"]);
    assert_eq!(script.reply(1, ":1;:2"), ["1 < :2"]);
    assert_eq!(script.send(1, "CLIENT REPLY OFF;CLIENT REPLY SKIP;GET a;GET b;CLIENT REPLY ON").len(), 2);
    assert_eq!(script.reply(1, ":1;:2"), ["1 < +OK"]);
}

#[test]
fn a_client_cache_is_flushed_when_no_server_answers() {
    let mut script = Script::new();
    script.connect_with_cache(1);
    script.connect(2);
    script.notify(2, Notice::Redirect);
    script.connect(3);
    script.set(&["a", "b", "c"], Server::Silent);
    assert_eq!(script.pass(3_500), NOTHING);
    assert_eq!(script.pass(1_000), ["1 < invalidate", "2 is closed"]);
    script.set(&["a"], Server::Serves(Role::Leader));
    assert_eq!(script.pass(1_000), ["1 -> a"]);
}

#[test]
fn each_new_session_wakes_one_worker() {
    const WORKERS: u64 = 2_000;
    let mut script = Script::new();
    (0..WORKERS).for_each(|worker| script.connect(worker));
    script.set(&["a", "b", "c"], Server::Waits(Role::Follower));
    (0..WORKERS).for_each(|worker| assert_eq!(script.send(worker, "BLPOP jobs 0"), NOTHING));
    script.set(&["a"], Server::Serves(Role::Leader));
    script.advances = 0;
    assert_eq!(script.pass(5).len() as u64, WORKERS, "all sessions are opened at once");
    assert_eq!((script.advances, script.sessions), (WORKERS, WORKERS + WORKERS / 15), "with the spares");
}

#[test]
fn an_evicted_write_is_retried_a_few_times() {
    let mut script = Script::with(&["a"], None);
    script.set(&["b", "c"], Server::Silent);
    script.connect(1);
    script.send(1, "INCR n");
    for _ in 0..5 {
        assert_eq!(script.notify(1, Notice::Evicted), NOTHING);
        assert_eq!(script.pass(100), ["1 -> a"]);
        assert!(script.reply(1, "+OK")[0].ends_with("WRITE 1 1 1 INCR n"));
    }
    assert!(script.notify(1, Notice::Evicted)[0].starts_with("1 < -UNKNOWN"));
}
