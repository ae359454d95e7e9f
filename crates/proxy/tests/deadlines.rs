//! When a relay times out its requests.

use std::time::Duration;

use pontoon_connection::protocol::Role;

use crate::script::{NOTHING, Script, Server};

const ALL: [&str; 3] = ["a", "b", "c"];

fn with_requests(requests: &str) -> Script {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, requests);
    script
}

#[test]
fn a_whole_pipeline_is_answered_within_five_seconds() {
    let mut script = with_requests(&["GET k"; 3_000].join(";"));
    script.set(&ALL, Server::Silent);
    assert_eq!(script.pass(4_400), NOTHING);
    assert_eq!(script.pass(200), [&["1 < -NOTREADY"; 2_999][..], &["1 < -NOREPLICAS"]].concat());
}

/// The rest may arrive after the cluster has recovered, and a resend would repeat its writes.
#[test]
fn a_pipeline_that_is_still_arriving_is_never_prompted_to_resend() {
    let mut script = with_requests("GET k;*2");
    script.set(&ALL, Server::Silent);
    assert_eq!(script.pass(4_600), ["1 < -NOTREADY"]);
}

#[test]
fn each_error_says_whether_its_request_may_have_run() {
    let mut script = with_requests("INCR n;XREAD STREAMS s 0;INCR m");
    script.set(&ALL, Server::Silent);
    assert_eq!(script.pass(4_600), ["1 < -UNKNOWN", "1 < -NOREPLICAS", "1 < -NOREPLICAS"]);
    let counts = script.router.counts();
    assert_eq!((counts.unknown_requests, counts.refused_requests), (1, 2));
}

#[test]
fn a_slow_request_continues_while_its_server_is_responsive() {
    let mut script = with_requests("GET k");
    script.set(&["b", "c"], Server::Silent);
    assert_eq!(script.pass(10_000), NOTHING);
    assert_eq!(script.pass(5_000), ["1 < -NOREPLICAS"], "its link is silent");
}

#[test]
fn a_proxy_stall_does_not_time_out_requests() {
    let mut script = with_requests("GET k");
    script.now += Duration::from_secs(6);
    let now = script.now;
    let (relay, router) = script.parts(1);
    relay.advance(now, router);
    assert_eq!(script.pass(900), ["1 -> b"], "the first link stays meanwhile");
    assert_eq!(script.reply(1, "$-1"), ["1 < $-1"]);
}

#[test]
fn time_spent_waiting_for_a_slow_reader_does_not_count() {
    let mut script = with_requests("GET k;GET k");
    let now = script.now;
    let reply = format!("${}\r\n{}\r\n", 16 << 20, "v".repeat(16 << 20));
    script.link(1, None, |link| link.from_server.extend_from_slice(reply.as_bytes()));
    let (relay, router) = script.parts(1);
    for seconds in 0..20 {
        relay.advance(now + Duration::from_secs(seconds), router);
    }
    assert!(relay.buffers().to_client.ends_with(b"v\r\n"));
}

#[test]
fn a_pop_waits_for_a_session_without_a_majority() {
    let mut script = Script::new();
    script.connect(1);
    script.set(&ALL, Server::Waits(Role::Leaderless));
    assert_eq!(script.send(1, "BLPOP jobs 0"), NOTHING);
    assert_eq!(script.pass(20_000), NOTHING);
    script.set(&["a"], Server::Serves(Role::Leader));
    assert_eq!(script.pass(5), ["a < AGAIN 20005 WRITE 1 1 1 BLPOP jobs 0"]);
}

#[test]
fn a_pop_ends_if_the_cluster_refuses_sessions() {
    let mut script = Script::new();
    script.connect(1);
    script.session_error = Some("TOOMANYSESSIONS");
    script.send(1, "BLPOP jobs 0");
    assert_eq!(script.pass(4_600), ["1 < -NOREPLICAS"]);
    assert!(script.send(1, "PROXY WARNINGS")[0].contains("open a session: TOOMANYSESSIONS"));
}

#[test]
fn sessions_are_renewed_while_many_clients_lack_one() {
    let mut script = Script::with(&["a:1"], None);
    script.pass(100);
    for worker in 0..600 {
        script.connect(worker);
        script.send(worker, "BLPOP jobs 0");
        script.session_error = Some("TOOMANYSESSIONS");
    }
    script.pass(21_000);
    assert_eq!((script.sessions, script.renewals), (1, 1));
}

#[test]
fn without_a_timeout_requests_wait_for_a_majority() {
    let mut script = Script::with(&["a:1"], None);
    script.pass(100);
    script.connect(1);
    script.send(1, "INCR n");
    script.set(&ALL, Server::Silent);
    assert_eq!(script.pass(100_000), NOTHING);
    script.set(&["b"], Server::Serves(Role::Leader));
    // The relay would replace a link that stayed unanswered for a second.
    let (ms, lines) =
        (1..=20).map(|step| (100 * step, script.pass(100))).find(|(_, lines)| !lines.is_empty()).unwrap();
    assert_eq!(lines, ["1 -> b"]);
    assert_eq!(script.reply(1, "+OK"), [format!("b < AGAIN {} WRITE 1 1 1 INCR n", 100_000 + ms)]);
}

#[test]
fn a_pause_for_memory_is_not_blamed_on_the_server() {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, "INCR n");
    script.parts(1).0.set_paused(true);
    assert!(script.pass(20_000).is_empty());
    script.parts(1).0.set_paused(false);
    assert!(script.pass(1_000).is_empty());
    assert_eq!(script.reply(1, ":1"), ["1 < :1"]);
}
