//! The reads before a pipeline's first write get sequence numbers, so that the write needn't wait.

use pontoon_connection::protocol::{Cause, Notice};

use crate::script::{NOTHING, Script};

/// Connects client 1. The pool has an idle session.
fn connected() -> Script {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, "INCR n");
    script.reply(1, ":1");
    script
}

fn leads(script: &mut Script, requests: &str) -> bool {
    script.send(1, requests)[0].starts_with("a < WRITE")
}

#[test]
fn a_pipeline_that_starts_with_reads_is_sent_at_once() {
    let sent = ["a < WRITE 1 2 2 GET a", "a < WRITE 1 3 2 HGETALL h", "a < WRITE 1 4 2 EXPIRE h 60"];
    assert_eq!(connected().send(1, "GET a;HGETALL h;EXPIRE h 60"), sent);
}

#[test]
fn a_read_leads_only_a_write_that_then_waits_for_nothing() {
    for (requests, expected) in [
        ("GET a;LPOP q", true),
        ("GET a;MULTI;GET b;INCR n;EXEC", true),
        (&format!("{}INCR n", "GET a;".repeat(32)), true),
        (&format!("{}INCR n", "GET a;".repeat(33)), false),
        ("GET a;HGETALL h", false),
        ("GET a;MULTI;GET b;EXEC", false),
        ("GET a;SCAN 0;INCR n", false),
        ("GET a;WATCH k;INCR n", false),
        ("GET a;BLPOP q 0", false),
        ("GET a;NOSUCH command", false),
    ] {
        assert_eq!(leads(&mut connected(), requests), expected, "{requests}");
    }
}

#[test]
fn a_retried_leading_read_gets_the_reply_from_before_its_write() {
    let mut script = connected();
    script.send(1, "GET n;INCR n");
    script.lose_link(1);
    script.pass(5);
    assert_eq!(script.reply(1, "+OK"), ["a < AGAIN 5 WRITE 1 2 2 GET n", "a < AGAIN 5 WRITE 1 3 2 INCR n"]);
}

#[test]
fn after_a_deferral_not_even_a_quick_read_leads_for_a_while() {
    let mut script = connected();
    script.send(1, "GET large;DEL large");
    assert_eq!(script.notify(1, Notice::Refused(Cause::Deferred, "".into())), ["a < GET large"]);
    assert_eq!(script.notify(1, Notice::Refused(Cause::OutsideWindow, "".into())), NOTHING);
    assert_eq!(script.reply(1, "+v"), ["1 < +v", "a < WRITE 1 4 4 DEL large"]);
    script.reply(1, ":1");
    assert!(!leads(&mut script, "GET a;INCR n"));
    script.reply(1, ":0");
    script.reply(1, ":2");
    script.pass(10_000);
    assert!(leads(&mut script, "GET a;INCR n"));
}

#[test]
fn reads_stay_out_of_a_log_that_has_failed_to_answer_one() {
    let mut script = connected();
    script.send(1, "GET a;INCR n");
    script.notify(1, Notice::Unknown("UNKNOWN".into()));
    script.pass(50);
    script.reply(1, "+OK");
    assert_eq!(script.reply(1, ":0;:2"), ["1 < :0", "1 < :2"]);
    assert!(!leads(&mut script, "GET a;INCR n"));
}

#[test]
fn a_read_never_waits_for_a_session() {
    let mut script = Script::new();
    script.connect(1);
    assert_eq!(script.send(1, "GET a;INCR n"), ["a < GET a"]);
}

#[test]
fn local_and_cached_reads_stay_out_of_the_log() {
    let mut script = connected();
    script.local_databases = Some(1);
    script.pass(200);
    assert!(!leads(&mut script, "GET a;INCR n"));

    let mut script = connected();
    script.connect_with_cache(2);
    assert_eq!(script.send(2, "GET a;INCR n"), ["a < GET a"]);
}
