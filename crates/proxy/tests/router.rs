//! The router's choice of servers.

use pontoon_connection::protocol::Role;
use pontoon_proxy::Settings;

use crate::script::{NOTHING, Script, Server};

fn started(given: &[&str]) -> Script {
    let mut script = Script::with(given, Some(Settings::REQUEST_TIMEOUT));
    script.pass(2_000);
    script
}

/// Client 1 waits for a reply from server a.
fn with_request() -> Script {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, "GET k");
    script
}

#[test]
fn the_leader_is_preferred_at_startup_and_in_a_failover() {
    let mut script = started(&["b:1", "c:1", "a:1"]);
    assert_eq!(script.route(), "a");
    script.set(&["a"], Server::Serves(Role::Follower));
    script.set(&["c"], Server::Serves(Role::Leader));
    script.pass(2_000);
    assert_eq!(script.route(), "a");
    script.set(&["a"], Server::Silent);
    script.pass(400);
    assert_eq!(script.route(), "c");
}

#[test]
fn dead_addresses_do_not_delay_a_failover() {
    let mut script = started(&["a:1", "w:1", "x:1", "y:1", "z:1"]);
    script.connect(1);
    script.send(1, "GET k");
    script.set(&["a"], Server::Silent);
    // The others can't serve before an election.
    script.set(&["b", "c"], Server::Waits(Role::Follower));
    assert_eq!(script.pass(250), NOTHING);
    assert_eq!(script.pass(150), ["1 -> b"]);
}

#[test]
fn the_proxy_leaves_a_busy_server_only_after_a_long_time() {
    for (server, ms) in [(Server::Busy, 8_000), (Server::Waits(Role::Leader), 2_000)] {
        let mut script = Script::new();
        script.set(&["a"], server);
        script.pass(ms);
        assert_eq!(script.route(), "a");
        script.pass(400);
        assert_eq!(script.route(), "b");
    }
}

#[test]
fn a_server_under_load_may_be_silent_for_longer() {
    let mut script = Script::new();
    script.profile("a").queue_ms = 120;
    script.pass(3_000);
    script.set(&["a"], Server::Silent);
    script.pass(600);
    assert_eq!(script.route(), "a");
    script.pass(600);
    assert_eq!(script.route(), "b");
}

#[test]
fn many_replies_excuse_a_silent_server_for_a_second() {
    let mut script = with_request();
    script.set(&["a"], Server::Silent);
    for _ in 0..10 {
        script.send(1, &["GET k"; 20].join(";"));
        script.reply(1, &[":1"; 20].join(";"));
        assert_eq!(script.pass(100), NOTHING);
    }
    assert_eq!(script.pass(200), ["1 -> b"]);
}

#[test]
fn a_busy_server_is_reported_ahead_of_dead_addresses() {
    let mut script = started(&["0:1", "a:1"]);
    script.set(&["a", "b", "c"], Server::Waits(Role::Follower));
    script.pass(2_000);
    assert!(script.router.problem(script.now).unwrap().starts_with("a:1: the server is busy"));
}

#[test]
fn the_proxy_quickly_leaves_a_partitioned_or_stopping_server() {
    for server in [Server::Waits(Role::Leaderless), Server::Serves(Role::Leaving)] {
        let mut script = with_request();
        script.set(&["a"], server);
        assert_eq!(script.pass(350), ["1 -> b"]);
    }
}

#[test]
fn a_leader_that_hangs_is_left_as_soon_as_its_successor_serves() {
    let mut script = with_request();
    script.set(&["a"], Server::Waits(Role::Leader));
    script.set(&["b", "c"], Server::Waits(Role::Follower));
    assert_eq!(script.pass(400), NOTHING);
    script.set(&["b"], Server::Serves(Role::Leader));
    assert_eq!(script.pass(30), ["1 -> b"]);
}

#[test]
fn neither_a_transfer_nor_a_stale_leader_causes_a_failover() {
    let mut script = with_request();
    script.set(&["a", "b", "c"], Server::Waits(Role::Follower));
    script.pass(100);
    script.set(&["a", "c"], Server::Serves(Role::Follower));
    script.set(&["b"], Server::Serves(Role::Leader));
    script.pass(500);
    assert_eq!(script.failovers(), NOTHING);

    let mut script = with_request();
    script.set(&["a", "b"], Server::Waits(Role::Leader));
    script.pass(1_000);
    assert_eq!(script.failovers(), NOTHING);
}

#[test]
fn an_idle_proxy_keeps_a_session_for_its_next_write() {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, "INCR n");
    script.reply(1, ":1");
    script.pass(70_000);
    assert_eq!(script.send(1, "INCR n"), ["a < WRITE 1 2 2 INCR n"]);
}

#[test]
fn a_removed_server_is_not_asked_for_the_members() {
    let mut script = Script::new();
    script.set(&["a"], Server::Serves(Role::Leaving));
    let before = script.profile("a").member_lists;
    script.pass(11_000);
    assert_eq!(script.profile("a").member_lists, before);
    assert!(before > 0 && script.profile("b").member_lists > 0);
}

#[test]
fn a_stall_of_all_servers_causes_no_failover() {
    for server in [Server::Waits(Role::Leaderless), Server::Waits(Role::Follower), Server::Silent] {
        let mut script = with_request();
        script.set(&["a", "b", "c"], server);
        script.pass(1_500);
        script.set(&["b"], Server::Serves(Role::Leader));
        script.pass(50);
        script.set(&["a", "c"], Server::Serves(Role::Follower));
        assert_eq!(script.pass(200), NOTHING);
        assert_eq!(script.reply(1, ":1"), ["1 < :1"]);
        script.pass(1_000);
        assert_eq!(script.failovers(), NOTHING);
    }
}

#[test]
fn a_server_of_another_cluster_is_never_used() {
    let mut script = with_request();
    script.set(&["a", "b", "c"], Server::Silent);
    script.pass(3_500);
    script.set(&["b"], Server::OfOtherCluster);
    assert_eq!(script.pass(5_000), ["1 < -NOREPLICAS"]);
    assert!(
        script.router.problem(script.now).unwrap().contains("b:1: the server belongs to cluster staging")
    );
    script.set(&["c"], Server::Serves(Role::Leader));
    script.pass(2_000);
    assert_eq!(script.route(), "c");
}

#[test]
fn seed_servers_that_disagree_get_no_clients() {
    let mut script = Script::with(&["a:1", "b:1"], Some(Settings::REQUEST_TIMEOUT));
    script.set(&["b"], Server::OfOtherCluster);
    script.send(1, "SET k 1");
    assert_eq!(script.pass(5_000), ["1 < -NOREPLICAS"]);
    assert!(script.router.problem(script.now).unwrap().contains("--cluster-id"));
}

#[test]
fn new_links_avoid_a_full_server_and_open_ones_stay() {
    let mut script = with_request();
    script.set(&["a", "b"], Server::Full);
    assert_eq!(script.pass(400), NOTHING);
    assert_eq!(script.send(2, "GET k"), ["2 -> c"]);
    script.set(&["a"], Server::Silent);
    assert_eq!(script.pass(400), ["1 -> c"], "the router still watches a");
}

#[test]
fn a_refused_link_goes_to_another_server() {
    let mut script = Script::new();
    script.send(1, "GET k");
    script.reply(1, "-ERR max number of clients reached");
    assert_eq!(script.router.problem(script.now).unwrap(), "a:1: ERR max number of clients reached");
    assert_eq!(script.pass(300), ["1 -> a"]);
    assert_eq!(script.reply(1, "-ERR max number of clients reached"), ["1 -> b"]);
}

#[test]
fn a_proxy_reports_when_it_would_be_unable_to_fail_over() {
    let mut script = Script::with(&["a:1"], None);
    script.set(&["b", "c"], Server::Silent);
    script.pass(2_000);
    let warning = script.router.failover_warning(script.now).unwrap();
    assert!(warning.contains("b:1: connection attempt timed out"), "{warning}");
    assert!(script.send(1, "PROXY WARNINGS")[0].contains(&warning));
    script.set(&["c"], Server::Serves(Role::Follower));
    script.pass(2_000);
    assert_eq!(script.send(1, "PROXY WARNINGS"), ["1 < *0"]);
}

#[test]
fn an_idle_router_sleeps_until_its_next_heartbeat() {
    let longest_sleep_ms = |script: &mut Script, steps: u64| {
        let sleep_ms = |_| {
            script.pass(1);
            script.router.wake_at().saturating_sub(script.now).as_millis()
        };
        (0..steps).map(sleep_ms).max().expect("time has passed")
    };
    let mut script = started(&["a:1", "b:1", "c:1"]);
    assert!((75..=100).contains(&longest_sleep_ms(&mut script, 200)));
    script.connect(1);
    assert!(longest_sleep_ms(&mut script, 2) <= 25, "a relay may have left work");
    script.set(&["a"], Server::Silent);
    script.pass(100);
    assert!(longest_sleep_ms(&mut script, 20) <= 25, "a heartbeat is in flight");
}
