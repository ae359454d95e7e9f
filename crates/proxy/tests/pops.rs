//! Pops whose connections end, and the sessions that blocked clients hold.

use pontoon_clerk::Reply;
use pontoon_connection::protocol::Role;

use crate::script::{NOTHING, Script, Server};

pub(crate) const JOB: &str = "*2;+foo;+job";

pub(crate) fn with_pop(pop: &str) -> Script {
    let mut script = Script::new();
    script.connect(1);
    assert_eq!(script.send(1, pop), [format!("a < WRITE 1 1 1 {pop}")]);
    script
}

/// The counts of requeued elements, failed requeues and pending requeues.
fn requeue_counts(script: &Script) -> (u64, u64, usize) {
    let counts = script.router.counts();
    (counts.requeued_elements, counts.failed_requeues, script.router.requeues())
}

#[test]
fn the_pop_of_a_disconnected_client_is_requeued() {
    for pop in ["BLPOP foo 0", "BRPOP foo 0", "BLMPOP 0 1 foo LEFT", "BZPOPMIN foo 0", "BZMPOP 0 1 foo MAX"] {
        let mut script = with_pop(pop);
        assert_eq!(script.close(1), ["1 is closed"]);
        assert_eq!(script.requeues, ["a < REQUEUE 1 2"]);
        assert_eq!(requeue_counts(&script), (1, 0, 0));
    }
}

#[test]
fn a_non_blocking_pop_is_requeued_after_a_timeout() {
    for pop in ["LPOP foo", "RPOP foo 2", "LMPOP 1 foo LEFT", "ZPOPMIN foo", "ZMPOP 1 foo MAX", "SPOP foo"] {
        let mut script = with_pop(pop);
        script.pass(100);
        assert_eq!(script.close(1), ["1 is closed"]);
        assert_eq!(script.requeues, ["a < REQUEUE 1 2"]);
    }
}

#[test]
fn the_writes_before_a_timed_out_pop_are_executed() {
    let mut script = with_pop("INCR n");
    script.send(1, "LPOP foo");
    script.pass(100);
    assert_eq!(script.close(1), NOTHING);
    assert_eq!(script.reply(1, ":1;+job"), ["1 < :1", "1 is closed"]);
    assert_eq!(script.requeues, ["a < REQUEUE 1 3"]);
}

#[test]
fn a_pop_is_requeued_if_the_write_before_it_is_never_answered() {
    for (pop, has_later_writer) in [("LPOP foo", true), ("LPOP foo", false), ("SPOP foo", true)] {
        let mut script = with_pop("INCR n");
        script.send(1, pop);
        script.pass(100);
        script.close(1);
        if has_later_writer {
            script.send(2, "INCR m");
            script.reply(2, "+OK");
        }
        script.pass(30_000);
        assert!(
            matches!(&script.requeues[..], [only] if only.ends_with("REQUEUE 1 3")),
            "{pop}, {has_later_writer}: {:?}",
            script.requeues
        );
    }
}

#[test]
fn a_pop_stands_unless_its_client_timed_out_waiting_for_it() {
    for (requests, waited_ms, replies) in [
        ("LPOP foo", 20, "+job"),
        ("CLIENT REPLY OFF;LPOP foo", 100, "+job"),
        ("LPOP foo;INCR n", 100, "+job;:1"),
    ] {
        let mut script = Script::new();
        script.connect(1);
        script.send(1, requests);
        script.pass(waited_ms);
        assert_eq!(script.close(1), NOTHING, "{requests}");
        assert_eq!(script.reply(1, replies).last().unwrap(), "1 is closed");
        assert_eq!(script.requeues, NOTHING);
    }
}

#[test]
fn a_timed_out_pop_is_answered_if_the_servers_cannot_requeue_it() {
    let mut script = Script::new();
    script.requeues_non_blocking_pops = false;
    script.pass(1_100);
    script.connect(1);
    script.send(1, "LPOP foo");
    script.pass(100);
    assert_eq!([script.close(1), script.reply(1, "+job")].concat(), ["1 < +job", "1 is closed"]);
    assert_eq!(script.requeues, NOTHING);
}

#[test]
fn a_half_closed_client_gets_the_reply_or_the_requeue() {
    let mut script = with_pop("BRPOP foo 0");
    assert_eq!([script.reply(1, JOB), script.close(1)].concat(), ["1 < *2 +foo +job", "1 is closed"]);
    assert_eq!(script.requeues, NOTHING);

    let mut script = with_pop("BRPOP foo 0");
    script.link(1, None, |link| link.from_server.extend(b"*2\r\n+foo\r\n+job\r\n"));
    assert_eq!(script.close(1), ["1 is closed"]);
    assert_eq!(script.requeues.len(), 1);
}

#[test]
fn a_pop_behind_unread_replies_is_requeued() {
    let mut script = with_pop("BRPOP foo 0");
    script.stop_reading(1, 100);
    script.reply(1, JOB);
    script.close(1);
    assert_eq!(script.parts(1).0.buffers().to_client.len(), 100);
    assert_eq!(script.requeues.len(), 1);
}

#[test]
fn a_requeue_survives_an_outage_and_a_refusal() {
    let mut script = with_pop("BRPOP foo 0");
    script.set(&["a", "b", "c"], Server::Silent);
    script.close(1);
    script.pass(9_000);
    assert_eq!(requeue_counts(&script), (0, 0, 1));
    script.requeue_replies.push_back(Reply::Error("UNKNOWN timeout".into()));
    script.set(&["b"], Server::Serves(Role::Leader));
    script.pass(3_000);
    assert_eq!(script.requeues, ["b < REQUEUE 1 2"; 2]);
    assert_eq!(requeue_counts(&script), (1, 0, 0));
}

#[test]
fn a_delayed_duplicate_of_a_requeue_is_not_counted() {
    let mut script = with_pop("BRPOP foo 0");
    script.set(&["a"], Server::Silent);
    script.close(1);
    for _ in 0..1_000 {
        if script.requeues.is_empty() {
            script.pass(10);
        }
    }
    script.set(&["a"], Server::Serves(Role::Follower));
    script.pass(100);
    assert_eq!(script.requeues.len(), 2, "two servers have answered");
    assert_eq!(requeue_counts(&script), (1, 0, 0));
}

#[test]
fn a_requeue_follows_its_key_into_a_new_shard() {
    let mut script = with_pop("BRPOP foo 0");
    script.requeue_replies.push_back(Reply::Error("MOVED 12182 x:1".into()));
    script.close(1);
    script.pass(300);
    assert_eq!(requeue_counts(&script), (0, 0, 1));
    script.has_split = true;
    script.pass(500);
    assert_eq!(script.requeues, ["a < REQUEUE 1 2", "x < REQUEUE 1 2"]);
    assert_eq!(requeue_counts(&script), (1, 0, 0));
}

#[test]
fn a_failed_requeue_is_counted_and_blocks_nobody() {
    let wrong_type = Reply::Array(vec![Reply::Error("WRONGTYPE text".into())]);
    for reply in [wrong_type, Reply::Error("SESSIONEXPIRED text".into())] {
        let mut script = with_pop("BRPOP foo 0");
        script.requeue_replies.push_back(reply);
        script.close(1);
        assert_eq!(requeue_counts(&script), (0, 1, 0));
        script.connect(2);
        assert_eq!(script.send(2, "INCR n"), ["a < WRITE 2 1 1 INCR n"]);
    }
}

#[test]
fn moves_and_stream_reads_are_cancelled_not_requeued() {
    for pop in [
        "BLMOVE foo bar LEFT LEFT 0",
        "BLMOVEM foo bar LEFT LEFT 0 EXACTLY 2 OBO",
        "XREADGROUP GROUP g c BLOCK 0 STREAMS foo >",
    ] {
        let mut script = with_pop(pop);
        assert_eq!([script.close(1), script.pass(5)].concat(), ["1 -> a"]);
        assert_eq!(script.reply(1, "+OK"), ["a < AGAIN 5 WRITE 1 1 1"]);
        assert_eq!(script.reply(1, "+job"), ["1 < +job", "1 is closed"]);
        assert_eq!(script.requeues, NOTHING);
    }
}

#[test]
fn one_users_pops_leave_sessions_for_others() {
    let mut script = Script::new();
    for worker in 1..=40 {
        script.session_error = (worker > 31).then_some("TOOMANYSESSIONS not executed");
        script.connect(worker);
        assert_eq!(script.send(worker, "BRPOP foo 0").is_empty(), worker > 31);
    }
    script.connect_with(41, "AUTH shop sesame", crate::login::logged_in());
    assert!(script.send(41, "BRPOP bar 0").concat().ends_with("BRPOP bar 0"));
    script.connect(42);
    assert!(script.send(42, "INCR n").concat().ends_with("INCR n"));
}

#[test]
fn a_pipeline_behind_a_pop_does_not_hide_a_disconnect() {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, &format!("BRPOP jobs 0{}", ";INCR n".repeat(20_000)));
    assert!(script.parts(1).0.takes_requests());
}
