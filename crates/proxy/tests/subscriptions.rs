//! Subscription changes, as transcripts. After a split, servers a and x are in different shards.

use pontoon_connection::protocol::{Changes, Notice, Position, ReportedState, Role};

use crate::{
    dead_shards::with_dead_shard,
    script::{NOTHING, Script, Server, slots_of},
    shards::{after_split, before_split, state},
};

fn message(position: u128, text: &str) -> Notice {
    Notice::Messages(Position(position), format!("+{text}\r\n").into())
}

/// Lets a server reply to client 1's oldest change, after which the link has these channels.
fn answer(
    script: &mut Script,
    server: &str,
    reply: &str,
    position: u128,
    channels: &[&'static str],
) -> Vec<String> {
    let elements = channels.iter().map(|name| (vec!["0".into(), (*name).into()], true)).collect();
    let subscriptions = Changes { is_reset: true, elements };
    let slots = slots_of(server, script.has_split);
    let mut lines = script.reply_from(1, server, reply);
    lines.extend(script.notify_from(1, server, Notice::Messages(Position(position), "".into())));
    lines.extend(script.notify_from(
        1,
        server,
        Notice::State(ReportedState { subscriptions, slots, ..state(server) }),
    ));
    lines
}

/// The lines without the `STATE` that follows each change.
fn changes(mut lines: Vec<String>) -> Vec<String> {
    lines.retain(|line| !line.ends_with("< STATE"));
    lines
}

#[test]
fn changes_and_pings_are_sent_without_waiting_for_replies() {
    let mut script = before_split();
    for request in ["PING", "SUBSCRIBE k", "PING", "UNSUBSCRIBE k", "PSUBSCRIBE *"] {
        assert_eq!(script.send(1, request), [format!("a < {request}"), "a < STATE".to_string()]);
    }
    assert_eq!(script.send(1, "GET k;SUBSCRIBE l"), NOTHING);
}

#[test]
fn a_subscription_delays_no_other_clients_read() {
    let mut script = before_split();
    script.connect(2);
    script.send(1, "SUBSCRIBE k");
    assert_eq!(script.send(2, "GET k"), ["a < GET k"]);
}

#[test]
fn a_failover_resends_only_the_unconfirmed_changes() {
    let mut script = before_split();
    script.send(1, "SUBSCRIBE k;SUBSCRIBE l;UNSUBSCRIBE k");
    assert_eq!(answer(&mut script, "a", "+k", 5, &["k"]), ["1 < +k"]);
    assert_eq!(script.reply(1, "+l"), NOTHING);
    script.lose_link(1);
    assert_eq!(script.pass(5), ["1 -> a", "a < RENEW 5 0 k"]);
    assert_eq!(
        changes(script.reply(1, "+OK;+OK")),
        ["a < AGAIN +5 SUBSCRIBE l", "a < AGAIN 5 UNSUBSCRIBE k"]
    );
}

#[test]
fn a_subscription_behind_an_unsubscription_of_its_name_asks_for_no_replay() {
    let mut script = before_split();
    script.send(1, "UNSUBSCRIBE k;SUBSCRIBE k;SUBSCRIBE l");
    answer(&mut script, "a", "+k", 5, &[]);
    script.lose_link(1);
    script.pass(5);
    assert_eq!(changes(script.reply(1, "+OK")), ["a < SUBSCRIBE k", "a < AGAIN +5 SUBSCRIBE l"]);
}

#[test]
fn a_second_failover_discards_a_replay_together_with_its_confirmation() {
    let mut script = before_split();
    script.send(1, "SUBSCRIBE k");
    for (ms, resent) in [(5, "a < AGAIN +5 SUBSCRIBE k"), (20, "b < AGAIN +25 SUBSCRIBE k")] {
        assert_eq!(script.reply(1, "+k;+missed"), NOTHING);
        script.lose_link(1);
        script.pass(ms);
        assert_eq!(changes(script.reply(1, "+OK")), [resent]);
    }
    assert_eq!(answer(&mut script, "b", "+k;+missed", 5, &["k"]), ["1 < +k", "1 < +missed"]);
}

#[test]
fn the_replays_of_all_shards_follow_one_confirmation() {
    let mut script = after_split();
    script.send(1, "SUBSCRIBE k l");
    assert_eq!(answer(&mut script, "x", "+k;+l;+of-x", 5, &["k", "l"]), NOTHING);
    let mut lines = answer(&mut script, "a", "+k;+l;+of-a", 5, &["k", "l"]);
    lines[2..].sort();
    assert_eq!(lines, ["1 < +k", "1 < +l", "1 < +of-a", "1 < +of-x"]);
}

#[test]
fn each_change_goes_to_all_shards_at_once() {
    let mut script = after_split();
    let sent = changes(script.send(1, "SUBSCRIBE k;PING;UNSUBSCRIBE k"));
    assert_eq!(
        sent,
        [
            "a < SUBSCRIBE k",
            "a < PING",
            "a < UNSUBSCRIBE k",
            "x < SUBSCRIBE k",
            "x < PING",
            "x < UNSUBSCRIBE k"
        ]
    );
}

#[test]
fn a_subscription_is_confirmed_once_and_before_its_messages() {
    let mut script = after_split();
    script.send(1, "SUBSCRIBE k;SUBSCRIBE l");
    assert_eq!(answer(&mut script, "a", "+k", 4, &["k"]), NOTHING);
    assert_eq!(script.notify_from(1, "a", message(5, "early")), NOTHING);
    assert_eq!(answer(&mut script, "a", "+l", 5, &["k", "l"]), NOTHING);
    assert_eq!(answer(&mut script, "x", "+k", 8, &["k"]), ["1 < +k", "1 < +early"]);
    assert_eq!(script.notify_from(1, "x", message(9, "late")), ["1 < +late"]);
    assert_eq!(answer(&mut script, "x", "+l", 9, &["k", "l"]), ["1 < +l"]);
    script.lose_link(1);
    assert_eq!(script.pass(5), ["1 -> a", "a < RENEW 5 0 k 0 l"]);
}

#[test]
fn a_shard_that_is_ahead_repeats_a_change_on_its_next_link() {
    let mut script = after_split();
    script.send(1, "SUBSCRIBE k");
    answer(&mut script, "a", "+k", 4, &["k"]);
    script.lose_link(1);
    assert_eq!(answer(&mut script, "x", "+k", 8, &["k"]), NOTHING);
    assert_eq!(script.pass(5), ["1 -> a"]);
    assert_eq!(changes(script.reply_from(1, "a", "+OK")), ["a < AGAIN +5 SUBSCRIBE k"]);
    assert_eq!(answer(&mut script, "a", "+k", 6, &["k"]), ["1 < +k"]);
}

#[test]
fn a_client_is_closed_only_if_the_shards_disagree() {
    for (reply, expected) in [("-NOPERM", &["1 < -NOPERM"][..]), ("+k", &["1 < -NOPERM", "1 is closed"])] {
        let mut script = after_split();
        script.send(1, "SUBSCRIBE k");
        answer(&mut script, "a", "-NOPERM", 4, &[]);
        assert_eq!(answer(&mut script, "x", reply, 8, &[]), expected);
    }
}

#[test]
fn each_pending_change_gets_an_error_without_a_quorum() {
    let mut script = before_split();
    script.set(&["a", "b", "c"], Server::Silent);
    script.pass(1_000);
    script.lose_link(1);
    script.send(1, "SUBSCRIBE k;SUBSCRIBE l");
    let mut lines = script.pass(5_000);
    lines.retain(|line| !line.contains("->"));
    assert_eq!(lines, ["1 < -NOREPLICAS", "1 < -NOREPLICAS", "1 is closed"]);
}

#[test]
fn a_confirmation_reveals_a_shard_that_gets_all_changes() {
    let mut script = before_split();
    script.send(1, "SUBSCRIBE k;SUBSCRIBE l");
    script.has_split = true;
    let mut lines = answer(&mut script, "a", "+k", 4, &["k"]);
    lines.extend(script.pass(200));
    assert_eq!(lines, ["1 -> x"]);
    assert_eq!(
        changes(script.reply_from(1, "x", "+OK")),
        ["x < AGAIN +200 SUBSCRIBE k", "x < AGAIN +200 SUBSCRIBE l"]
    );
    assert_eq!(answer(&mut script, "x", "+k", 8, &["k"]), ["1 < +k"]);
}

#[test]
fn a_subscriber_receives_a_new_shards_messages_from_the_start() {
    let mut script = before_split();
    script.send(1, "SUBSCRIBE k");
    answer(&mut script, "a", "+k", 5, &["k"]);
    script.has_split = true;
    assert_eq!(script.pass(200), ["1 -> x", "x < RENEW 0 0 k"]);
    assert_eq!(script.reply_from(1, "x", "+OK"), NOTHING);
    assert_eq!(script.reply_from(1, "x", "-ERR missed"), ["1 is closed"]);
}

#[test]
fn a_split_during_a_subscription_leaves_no_gap() {
    let mut script = before_split();
    script.send(1, "SUBSCRIBE k");
    script.has_split = true;
    script.pass(200);
    script.has_split = false;
    assert_eq!(answer(&mut script, "a", "+k", 5, &["k"]), ["1 < +k", "1 -> x", "x < RENEW 0 0 k"]);
}

#[test]
fn a_subscriber_is_closed_when_a_skipped_shard_returns() {
    let mut script = with_dead_shard();
    script.send(1, "SUBSCRIBE k");
    assert_eq!(answer(&mut script, "a", "+k", 5, &["k"]), ["1 < +k"]);
    assert_eq!(script.pass(1_000), NOTHING);
    script.set(&["x"], Server::Serves(Role::Leader));
    assert_eq!(script.pass(500), ["1 is closed"]);
}

#[test]
fn a_ping_next_to_a_change_survives_the_death_of_a_shard() {
    for (requests, replies) in [("SUBSCRIBE k;PING", ["+k", "+PONG"]), ("PING;SUBSCRIBE k", ["+PONG", "+k"])]
    {
        let mut script = after_split();
        script.set(&["a", "b", "c"], Server::Silent);
        let mut lines = script.send(1, requests);
        for reply in replies {
            while !lines.iter().any(|line| line.starts_with("x <")) {
                lines.extend(script.pass(100));
            }
            lines.extend(answer(&mut script, "x", reply, 5, &[]));
            lines.extend(script.pass(2_500));
        }
        lines.retain(|line| line.starts_with("1 <") || line.ends_with("closed"));
        assert_eq!(lines, replies.map(|reply| format!("1 < {reply}")));
    }
}
