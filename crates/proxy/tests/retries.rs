//! Retries on another server, and their effect on the route.

use pontoon_connection::protocol::{Cause, Condition, Notice, ReportedState, Role};

use crate::script::{NOTHING, Script, Server};

fn with_request(request: &str) -> Script {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, request);
    script
}

/// A new client's read stalls on a, and b answers it after this time.
fn stall(script: &mut Script, client: u64, retry_ms: u64) {
    script.connect(client);
    script.send(client, "GET k");
    assert_eq!(script.pass(1_805), [format!("{client} -> b")]);
    assert_eq!(script.reply_from(client, "b", "+OK"), ["b < AGAIN 1805 GET k"]);
    assert_eq!(script.pass(retry_ms), NOTHING);
    assert_eq!(script.reply(client, ":1"), [format!("{client} < :1")]);
    script.pass(500);
}

#[test]
fn a_stalled_write_is_retried_elsewhere_with_its_number() {
    let mut script = with_request("INCR n;INCR m");
    assert_eq!(script.pass(1_795), NOTHING);
    assert_eq!(script.pass(5), ["1 -> b"]);
    let sent = ["b < AGAIN 1800 WRITE 1 1 1 INCR n", "b < AGAIN 1800 WRITE 1 2 1 INCR m"];
    assert_eq!(script.reply_from(1, "b", "+OK"), sent);
    assert_eq!(script.reply(1, ":1;:1"), ["1 < :1"; 2]);
    script.pass(3_000);
    assert_eq!(script.send(1, "GET k"), ["1 -> a"], "one stall doesn't end the route");
}

#[test]
fn a_reply_cancels_a_retry_that_has_not_begun() {
    let mut script = with_request("INCR n");
    assert_eq!(script.pass(1_800), ["1 -> b"]);
    assert_eq!(script.reply_from(1, "a", ":1"), ["1 < :1"]);
    assert_eq!(script.send(1, "GET k"), ["a < GET k"]);
    assert_eq!(script.parts(1).0.ends().1.each().count(), 1);
}

#[test]
fn a_failing_server_is_avoided_with_increasing_backoff() {
    let mut script = Script::new();
    for (client, ejection_ms) in [(1, 300_000), (3, 600_000)] {
        stall(&mut script, client, 0);
        stall(&mut script, client + 1, 0);
        assert_eq!(script.route(), "b");
        script.pass(ejection_ms);
        assert_eq!(script.route(), "b");
        script.pass(6_000);
    }
    assert_eq!(script.failovers(), ["failing", "failing", "follower", "follower"]);
}

#[test]
fn requests_that_stall_together_count_once() {
    let mut script = with_request("GET k");
    script.connect(2);
    script.send(2, "GET k");
    assert_eq!(script.pass(1_800), ["1 -> b", "2 -> b"]);
    for client in [1, 2] {
        script.reply_from(client, "b", "+OK");
        script.reply(client, ":1");
    }
    script.pass(1_000);
    assert_eq!(script.failovers(), NOTHING);
}

#[test]
fn a_slow_command_is_retried_once_and_blames_no_server() {
    let mut script = Script::new();
    for client in 1..=4 {
        stall(&mut script, client, 6_000);
    }
    assert_eq!(script.failovers(), NOTHING);
}

#[test]
fn a_slow_query_runs_once_and_delays_no_other_retry() {
    let mut script = with_request("FT.SEARCH i *");
    assert_eq!(script.pass(2_500), NOTHING);
    script.connect(2);
    script.send(2, "GET k");
    assert_eq!(script.pass(1_600), NOTHING);
    assert_eq!(script.reply(1, ":1"), ["1 < :1"]);
    assert_eq!(script.pass(205), ["2 -> b"]);
    assert_eq!(script.failovers(), NOTHING);
}

#[test]
fn a_slow_query_in_a_read_only_transaction_runs_once() {
    for (read, is_retried) in [("FT.SEARCH i *", false), ("KEYS *", true)] {
        let mut script = with_request(&format!("MULTI;{read};EXEC"));
        script.reply(1, "+OK");
        script
            .notify(1, Notice::State(ReportedState { transaction: Some(true), ..ReportedState::default() }));
        script.reply(1, "+QUEUED");
        assert_eq!(script.pass(2_000).iter().any(|line| line == "1 -> b"), is_retried, "{read}");
    }
}

#[test]
fn a_query_is_retried_if_its_server_is_not_working_on_it() {
    let mut busy = with_request("FT.SEARCH i *");
    busy.set(&["a"], Server::Busy);
    assert_eq!(busy.pass(1_805), ["1 -> b"]);

    let mut refused = with_request("FT.SEARCH i *");
    refused.notify(1, Notice::Refused(Cause::Unavailable, "TRYAGAIN".into()));
    assert_eq!(refused.pass(300), ["1 -> a"]);
    refused.reply(1, "+OK");
    assert_eq!(refused.pass(1_505), ["1 -> b"]);

    assert_eq!(with_request("FT.SEARCH i *").pass(4_800), ["1 -> b"], "the server's own timeout has passed");
}

#[test]
fn a_query_between_writes_gets_no_sequence_number() {
    let mut script = with_request("INCR n");
    assert_eq!(script.send(1, "FT.SEARCH i *;INCR m"), ["a < FT.SEARCH i *"]);
}

#[test]
fn a_request_whose_links_break_is_retried_elsewhere() {
    let mut script = with_request("INCR n");
    script.lose_link(1);
    assert_eq!(script.pass(5), ["1 -> a"]);
    script.reply(1, "+OK");
    assert_eq!(script.lose_link(1), ["1 -> b"]);
    assert_eq!(script.reply(1, "+OK"), ["b < AGAIN 5 WRITE 1 1 1 INCR n"]);
}

#[test]
fn refusals_do_not_count_as_progress() {
    let mut script = with_request("INCR n");
    for _ in 0..5 {
        script.notify(1, Notice::Refused(Cause::Unavailable, "TRYAGAIN".into()));
        assert_eq!(script.pass(300), ["1 -> a"]);
        script.reply(1, "+OK");
    }
    assert_eq!(script.pass(300), ["1 -> b"]);
}

#[test]
fn a_slowly_arriving_reply_counts_as_progress() {
    let mut script = with_request("LRANGE l 0 -1");
    for part in ["*5", ":1", ":2", ":3"] {
        script.reply(1, part);
        assert_eq!(script.pass(1_500), NOTHING);
    }
    assert_eq!(script.pass(300), ["1 -> b"]);
}

#[test]
fn a_write_and_its_session_avoid_a_busy_server() {
    let mut script = Script::new();
    script.connect(1);
    script.set(&["a"], Server::Busy);
    assert_eq!(script.send(1, "INCR n"), NOTHING);
    assert_eq!(script.pass(1_800), ["a < WRITE 1 1 1 INCR n", "1 -> b"]);
    script.reply_from(1, "b", "+OK");
    assert_eq!(script.reply(1, ":1"), ["1 < :1"]);
    script.pass(4_000);
    assert_eq!(script.send(1, "GET k"), ["b < GET k"], "a is still busy");
    assert_eq!(script.failovers(), NOTHING);
}

#[test]
fn a_slow_write_on_all_servers_causes_no_retry() {
    let mut script = with_request("INCR n");
    script.set(&["a", "b", "c"], Server::Busy);
    assert_eq!(script.pass(3_000), NOTHING);
    script.set(&["b"], Server::Serves(Role::Follower));
    assert_eq!(script.pass(400), NOTHING);
}

#[test]
fn only_a_sent_write_waits_for_the_end_of_a_long_write() {
    let mut script = with_request("INCR n");
    script.connect(2);
    script.set(&["a", "b", "c"], Server::LongWrite);
    script.send(2, "GET k");
    let lines = script.pass(4_600);
    assert!(matches!(&lines[..], [line] if line.starts_with("2 < -NOREPLICAS")), "{lines:?}");
    assert_eq!(script.pass(30_000), NOTHING);
    assert_eq!(script.reply(1, ":1"), ["1 < :1"]);
    assert_eq!(script.failovers(), NOTHING);
}

#[test]
fn a_write_ends_as_unknown_if_a_long_write_gets_stuck() {
    let mut script = with_request("INCR n");
    script.set(&["a", "b", "c"], Server::LongWrite);
    assert_eq!(script.pass(10_000), NOTHING);
    script.set(&["a", "b", "c"], Server::Busy);
    let lines = script.pass(3_500);
    assert!(lines.iter().any(|line| line.starts_with("1 < -UNKNOWN")), "{lines:?}");
}

#[test]
fn a_pipeline_during_a_long_write_ends_as_not_executed() {
    let mut script = with_request("INCR n");
    script.reply(1, ":1");
    script.set(&["a", "b", "c"], Server::LongWrite);
    script.pass(1_000);
    assert_eq!(script.send(1, "INCR n;INCR m"), ["a < WRITE 1 2 2 INCR n"]);
    script.notify(1, Notice::Refused(Cause::Unavailable, "TRYAGAIN".into()));
    let lines = script.pass(4_600);
    assert_eq!(lines.iter().filter(|line| line.starts_with("1 < -NOREPLICAS")).count(), 2, "{lines:?}");
}

#[test]
fn a_server_may_be_silent_briefly_after_a_long_write() {
    let mut script = Script::new();
    script.set(&["a", "b", "c"], Server::LongWrite);
    script.pass(2_000);
    script.set(&["a"], Server::Silent);
    script.pass(1_500);
    assert_eq!(script.failovers(), NOTHING);
    script.pass(1_000);
    assert_eq!(script.failovers(), ["unreachable"]);
}

#[test]
fn a_retry_that_becomes_a_long_write_is_not_repeated() {
    let mut script = with_request("INCR n");
    assert_eq!(script.pass(1_800), ["1 -> b"]);
    script.reply_from(1, "b", "+OK");
    script.set(&["b"], Server::LongWrite);
    assert_eq!(script.pass(6_000), NOTHING);
}

#[test]
fn a_long_queue_that_is_advancing_causes_no_retry() {
    let mut script = Script::new();
    for client in 0..20 {
        script.connect(client);
        script.send(client, "INCR n");
    }
    for client in 0..20 {
        assert_eq!(script.pass(300), NOTHING);
        assert_eq!(script.reply(client, ":1"), [format!("{client} < :1")]);
    }
}

#[test]
fn blocking_and_admin_commands_never_count_as_stalled() {
    for request in ["BLPOP jobs 0", "XREAD BLOCK 0 STREAMS s 0", "CONFIG SET x 1", "GET k;SHUTDOWN"] {
        assert_eq!(with_request(request).pass(10_000), NOTHING, "{request}");
    }
}

#[test]
fn a_retry_flushes_a_client_cache_but_skips_redirecting_clients() {
    let mut script = Script::new();
    script.connect_with_cache(1);
    script.connect_with(2, "CLIENT TRACKING ON REDIRECT 7", ReportedState::default());
    script.notify(2, Notice::Redirect);
    script.send(1, "GET k");
    script.send(2, "GET k");
    assert_eq!(script.pass(1_800), ["1 -> b"]);
    assert_eq!(script.reply_from(1, "b", "+OK"), ["1 < invalidate", "b < AGAIN 1800 GET k"]);
}

#[test]
fn a_blocked_client_leaves_a_server_that_reports_a_fault() {
    let mut script = with_request("BLPOP jobs 0");
    for server in ["a", "b", "c"] {
        script.profile(server).condition = Condition::Faulty;
    }
    assert_eq!(script.pass(10_000), NOTHING);
    script.profile("c").condition = Condition::Healthy;
    assert_eq!(script.pass(2_300), ["1 -> c"]);
    assert_eq!(script.failovers(), ["faulty"]);
}

#[test]
fn a_server_that_drops_large_packets_causes_one_failover() {
    let mut script = with_request("BLPOP jobs 0");
    script.profile("a").loses_large_packets = true;
    assert_eq!(script.pass(2_000), ["1 -> b"]);
    script.reply(1, "+OK");
    script.pass(120_000);
    assert_eq!(script.failovers(), ["unreachable"]);
}

#[test]
fn a_redirect_follows_its_target_to_a_new_link() {
    let state = |request: &str| ReportedState {
        requests: vec![request.split(' ').map(|word| word.to_string().into()).collect()],
        ..ReportedState::default()
    };
    let (mut script, tracking) = (Script::new(), format!("CLIENT TRACKING ON REDIRECT {}", (1u64 << 52) + 1));
    script.connect_with(1, "HELLO 3", state("HELLO 3"));
    script.connect_with(2, &tracking, state(&tracking));

    // The source's link is healthy, but its invalidations would go nowhere.
    assert_eq!(script.lose_link(1), ["1 < invalidate"]);
    assert_eq!(script.send(2, "GET k"), ["1 < invalidate"]);
    assert_eq!(script.pass(100), ["1 -> a", "a < HELLO 3"]);
    assert_eq!(script.reply(1, "+OK;+OK"), ["1 < invalidate", "2 -> a", &format!("a < {tracking}")]);
    assert_eq!(script.reply(2, "+OK;+OK"), ["a < GET k", "1 < invalidate"]);

    script.close(1);
    assert_eq!(script.lose_link(2), ["2 is closed"]);
}
