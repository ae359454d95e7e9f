//! Voluntary failovers to a nearer or faster server.

use std::time::Duration;

use pontoon_connection::protocol::{Announcement, Changes, Condition, Notice, Position, ReportedState, Role};

use crate::script::{NOTHING, Script, Server};

fn set_round_trips(script: &mut Script, times_ms: [u64; 3]) {
    for (server, ms) in ["a", "b", "c"].into_iter().zip(times_ms) {
        script.profile(server).round_trip_ms = ms;
    }
}

/// Makes c the nearest server, and waits until it's the route. No client notices that.
fn choose_c(script: &mut Script) {
    set_round_trips(script, [40, 40, 0]);
    assert_eq!(script.pass(11_000), NOTHING);
    assert_eq!(script.route(), "c");
}

#[test]
fn a_proxy_starts_in_its_own_zone_and_returns_there() {
    let mut script = Script::with(&["a:1", "b:1", "c:1"], None);
    set_round_trips(&mut script, [40, 40, 0]);
    script.pass(500);
    assert_eq!(script.route(), "c");
    script.set(&["c"], Server::Silent);
    script.pass(5_000);
    assert_eq!(script.route(), "a");
    script.set(&["c"], Server::Serves(Role::Follower));
    script.pass(60_000);
    assert_eq!((script.route(), script.failovers()), ("c", vec!["far", "unreachable"]));
}

/// A proxy beside the follower c, with `distance_us` as the round trip between any two servers.
fn in_zones(distance_us: u64) -> Script {
    let mut script = Script::with(&["a:1", "b:1", "c:1"], None);
    for (server, own_us) in [("a", distance_us), ("b", distance_us), ("c", 0)] {
        script.profile(server).extra = [100 + own_us, 100 + distance_us].map(Duration::from_micros);
        script.profile(server).noise_us = 306;
    }
    script
}

#[test]
fn a_proxy_settles_in_its_own_zone_at_realistic_distances() {
    for distance_us in [300, 400, 700, 1_000, 2_000] {
        let mut script = in_zones(distance_us);
        script.pass(15_000);
        assert_eq!(script.route(), "c", "{distance_us}");
        // The proxy's own load makes c respond later than the idle servers, on average.
        script.profile("c").noise_us = 3_000;
        script.pass(120_000);
        assert_eq!(script.route(), "c", "{distance_us}");
        assert!(script.failovers().iter().all(|reason| *reason == "far"), "{distance_us}");
    }
}

#[test]
fn a_proxy_leaves_its_zone_only_while_that_server_is_degraded() {
    let mut script = in_zones(400);
    script.pass(30_000);
    script.profile("c").round_trip_ms = 5;
    for _ in 0..8 {
        script.pass(12_000);
        assert_eq!(script.route(), "a");
    }
    script.profile("c").round_trip_ms = 0;
    script.pass(15_000);
    assert_eq!(script.route(), "c");
}

#[test]
fn neither_noise_nor_a_busy_leader_looks_like_distance() {
    for (wait_us, noise_us) in [(0, 306), (500, 10_006)] {
        let mut script = in_zones(0);
        script.profile("a").extra[0] += Duration::from_micros(wait_us);
        script.profile("a").noise_us = noise_us;
        script.pass(120_000);
        assert_eq!(script.route(), "a");
        assert!(!script.failovers().contains(&"far"));
    }
}

#[test]
fn the_proxy_leaves_a_server_whose_heartbeats_are_all_late() {
    for round_trip_ms in [100, 200] {
        let mut script = Script::new();
        script.profile("a").round_trip_ms = round_trip_ms;
        script.profile("a").read_ms = 100;
        script.pass(11_000);
        assert_eq!(script.failovers(), ["far"]);
    }
}

#[test]
fn with_equal_latencies_the_proxy_follows_the_leader() {
    let mut script = Script::new();
    set_round_trips(&mut script, [40; 3]);
    script.pass(60_000);
    assert_eq!(script.failovers(), NOTHING);
    script.set(&["a"], Server::Serves(Role::Follower));
    script.set(&["c"], Server::Serves(Role::Leader));
    script.pass(60_000);
    assert_eq!((script.route(), script.failovers()), ("c", vec!["follower"]));
}

#[test]
fn the_proxy_leaves_a_nearby_follower_far_from_the_leader() {
    let mut script = Script::with(&["a:1", "b:1", "c:1"], None);
    choose_c(&mut script);
    script.profile("c").read_ms = 140;
    script.pass(60_000);
    assert_eq!((script.route(), script.failovers()), ("a", vec!["far"]));
}

#[test]
fn ten_minutes_of_load_cause_no_failover() {
    for (round_trips_ms, route) in [([0; 3], "a"), ([20, 20, 0], "c")] {
        let mut script = Script::with(&["a:1", "b:1", "c:1"], None);
        set_round_trips(&mut script, round_trips_ms);
        script.pass(1_000);
        // Each heartbeat waits for 30 to 90 ms.
        script.profile(route).round_trip_ms = 30;
        script.profile(route).queue_ms = 60;
        script.pass(600_000);
        assert_eq!((script.route(), script.failovers()), (route, vec![]));
    }
}

#[test]
fn a_server_that_is_slow_only_while_in_use_is_avoided() {
    let mut script = Script::new();
    script.profile("a").condition = Condition::Slow;
    script.pass(5_500);
    script.profile("a").condition = Condition::Healthy;
    script.pass(60_000);
    assert_eq!((script.route(), script.failovers()), ("b", vec!["slow"]));
}

#[test]
fn a_client_moves_to_the_new_route_between_requests() {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, "BLPOP jobs 0");
    choose_c(&mut script);
    assert_eq!(script.send(1, "INCR n"), NOTHING);
    assert_eq!(script.reply(1, "*0"), ["1 < *0", "1 -> c"]);
    assert_eq!(script.reply_from(1, "c", "+OK"), ["c < WRITE 1 2 2 INCR n"]);
}

#[test]
fn an_endless_pipeline_also_moves_to_the_new_route() {
    let mut script = Script::new();
    script.connect(1);
    script.profile("a").condition = Condition::Slow;
    script.pass(4_800);
    assert_eq!(script.send(1, "GET k"), ["a < GET k"]);
    script.pass(500);
    assert_eq!(script.send(1, "GET l"), NOTHING);
    assert_eq!(script.reply(1, ":1"), ["1 < :1", "1 -> b"]);
}

#[test]
fn a_client_is_not_moved_if_it_could_notice() {
    let one = || Changes { is_reset: false, elements: vec![(vec!["0".into(), "k".into()], true)] };
    for (request, state) in [
        ("WATCH k", ReportedState { watched: one(), ..ReportedState::default() }),
        ("MULTI", ReportedState { transaction: Some(true), ..ReportedState::default() }),
        ("SUBSCRIBE k", ReportedState { subscriptions: one(), ..ReportedState::default() }),
        ("CLIENT TRACKING ON", ReportedState { has_cache: true, ..ReportedState::default() }),
        ("CLIENT ID", ReportedState::default()),
    ] {
        let mut script = Script::new();
        script.connect_with(1, request, state);
        choose_c(&mut script);
        assert_eq!(script.send(1, "GET k"), ["a < GET k"], "{request}");
    }
}

fn message(position: u128) -> Notice {
    Notice::Messages(Position(position), format!("+m{position}\r\n").into())
}

/// A subscriber that is moving from a to c. Message 8 has since arrived from a.
fn moving_subscriber() -> Script {
    let mut script = Script::new();
    let subscriptions = Changes { is_reset: false, elements: vec![(vec!["0".into(), "k".into()], true)] };
    script.connect_with(1, "SUBSCRIBE k", ReportedState { subscriptions, ..ReportedState::default() });
    script.notify(1, message(6));
    choose_c(&mut script);
    script.local_databases = Some(2);
    script.pass(200);
    assert_eq!(script.notify(1, message(7)), ["1 < +m7", "1 -> c", "c < RENEW 7 0 k"]);
    assert_eq!(script.notify_from(1, "a", message(8)), NOTHING);
    script
}

#[test]
fn a_subscriber_moves_if_it_would_prevent_local_reads() {
    let mut script = moving_subscriber();
    assert_eq!(script.send(1, "GET k"), NOTHING);
    assert_eq!(script.reply_from(1, "c", "+OK;+OK"), ["c < GET k"]);
    assert_eq!(script.notify_from(1, "c", message(8)), ["1 < +m8"]);
}

#[test]
fn a_new_subscription_interrupts_a_subscribers_move() {
    let mut script = moving_subscriber();
    assert_eq!(script.send(1, "SUBSCRIBE l"), NOTHING);
    assert_eq!(script.reply_from(1, "c", "+OK;+OK"), ["1 < +m8", "a < SUBSCRIBE l", "a < STATE"]);
}

#[test]
fn a_subscriber_that_cannot_move_misses_no_message() {
    assert_eq!(moving_subscriber().reply_from(1, "c", "+OK;-ERR missed"), ["1 < +m8"]);
    assert_eq!(moving_subscriber().lose_link(1), ["1 -> c", "c < RENEW 7 0 k"]);
    let mut script = moving_subscriber();
    assert_eq!(script.pass(1_000), ["1 < +m8"]);
    script.pass(60_000);
    assert_eq!(script.notify(1, message(9)), ["1 < +m9", "1 -> c", "c < RENEW 9 0 k"]);
}

#[test]
fn a_client_stays_if_its_password_has_changed() {
    let mut script = Script::new();
    let login = Some(vec!["AUTH".into(), "old".into()]);
    script.connect_with(1, "AUTH old", ReportedState { login, ..ReportedState::default() });
    choose_c(&mut script);
    assert_eq!(script.send(1, "GET k"), ["1 -> c", "c < AUTH old"]);
    script.reply_from(1, "c", "+OK");
    assert_eq!(script.reply_from(1, "c", "-WRONGPASS"), ["a < GET k"]);
}

#[test]
fn a_client_stays_if_its_new_link_does_not_open() {
    let mut script = Script::new();
    script.connect(1);
    choose_c(&mut script);
    assert_eq!(script.send(1, "GET k"), ["1 -> c"]);
    assert_eq!(script.pass(1_000), ["a < GET k"]);
}

#[test]
fn a_redirect_goes_to_the_server_of_its_target() {
    let (direct, of_proxy) = ((u64::from(b'a') << 40) + 1, (1 << 52) + 1);
    for target in [direct, of_proxy] {
        let mut script = Script::new();
        script.connect(1);
        script.notify(1, Notice::Redirect);
        choose_c(&mut script);
        let request = format!("CLIENT TRACKING ON REDIRECT {target}");
        assert_eq!(script.send(2, &request), ["2 -> c"]);
        assert_eq!(script.reply(2, "+OK"), ["2 -> a"]);
        assert_eq!(script.reply_from(2, "a", "+OK")[0], format!("a < {request}"));
    }
}

#[test]
fn each_server_learns_whether_it_is_the_route() {
    let mut script = Script::new();
    script.router.set_name("web1".into());
    choose_c(&mut script);
    for (server, is_route) in [("a", false), ("b", false), ("c", true)] {
        assert_eq!(script.profile(server).announcement, Some(Announcement { name: "web1".into(), is_route }));
    }
}
