//! How new connections wait for the writes that closed ones have abandoned.

use pontoon_connection::protocol::Role;

use crate::script::{NOTHING, Script, Server};

const ALL: [&str; 3] = ["a", "b", "c"];

/// Client 1 sends a write, and disconnects after this delay.
fn with_abandoned_write(after_ms: u64) -> Script {
    let mut script = Script::new();
    script.connect(1);
    assert_eq!(script.send(1, "INCR n"), ["a < WRITE 1 1 1 INCR n"]);
    script.pass(after_ms);
    script.close(1);
    script
}

/// Sends a request from a new client. Returns the lines after the server has accepted its link.
fn arrive(script: &mut Script, client: u64, request: &str) -> Vec<String> {
    script.send(client, request);
    script.reply(client, "+OK")
}

#[test]
fn a_greeting_waits_for_a_write_that_timed_out() {
    let mut script = with_abandoned_write(100);
    assert_eq!(arrive(&mut script, 2, "HELLO 3"), NOTHING);
    assert_eq!(script.reply(1, ":1"), ["1 < :1", "1 is closed", "a < HELLO 3", "a < STATE"]);
}

#[test]
fn only_writes_wait_for_a_client_that_closes_at_once() {
    let mut script = with_abandoned_write(0);
    script.connect(2);
    assert_eq!(script.send(2, "INCR m"), NOTHING);
    assert_eq!(script.reply(1, ":1"), ["1 < :1", "1 is closed", "a < WRITE 1 2 2 INCR m"]);
}

#[test]
fn an_older_connection_does_not_wait() {
    let mut script = Script::new();
    script.connect(1);
    script.connect(2);
    script.send(1, "INCR n");
    script.pass(100);
    script.close(1);
    assert_eq!(script.send(2, "INCR m"), ["a < WRITE 2 1 1 INCR m"]);
}

#[test]
fn clients_that_send_and_close_pass_a_barrier_together() {
    let mut script = with_abandoned_write(0);
    for client in [2, 3] {
        assert_eq!(arrive(&mut script, client, "INCR n"), NOTHING);
        assert_eq!(script.close(client), NOTHING);
    }
    assert_eq!(arrive(&mut script, 4, "DEL n"), NOTHING);
    let lines = [script.pass(5), script.reply(1, ":1"), script.pass(5)].concat();
    assert_eq!(lines[2..], ["a < WRITE 1 2 2 INCR n", "a < WRITE 2 1 1 INCR n"]);
    assert_eq!(script.reply(2, ":2"), ["2 < :2", "2 is closed"]);
    assert_eq!(script.reply(3, ":3"), ["3 < :3", "3 is closed", "a < WRITE 2 2 2 DEL n"]);
}

#[test]
fn an_unknown_write_is_fenced_before_later_ones() {
    let mut script = with_abandoned_write(100);
    script.close_error = Some("NOPERM");
    script.set(&ALL, Server::Waits(Role::Leaderless));
    assert_eq!(script.pass(5_000), ["1 < -UNKNOWN", "1 is closed"]);
    script.set(&["a"], Server::Serves(Role::Leader));
    script.pass(100);
    assert_eq!([arrive(&mut script, 2, "DEL n"), script.pass(1_000)].concat(), NOTHING);
    assert!(script.send(3, "PROXY WARNINGS")[0].contains("NOPERM"));
    script.close_error = None;
    assert_eq!(script.pass(200), ["a < WRITE 2 1 1 DEL n"]);
}

#[test]
fn a_long_pipeline_that_timed_out_is_cut_only_if_others_are_waiting() {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, &["INCR n"; 10].join(";"));
    script.pass(100);
    script.close(1);
    for _ in 0..8 {
        script.pass(500);
        assert_eq!(script.reply(1, ":1"), ["1 < :1"]);
    }
    assert_eq!(script.send(2, "DEL n"), ["2 -> a", "1 < -UNKNOWN", "1 < -UNKNOWN", "1 is closed"]);
    assert_eq!([script.reply(2, "+OK"), script.pass(5)].concat(), ["a < WRITE 2 1 1 DEL n"]);
}

/// Client 1 stops reading its replies, sends a request, and closes its sending side.
fn with_stalled_reader(request: &str) -> Script {
    let mut script = Script::new();
    script.connect(1);
    script.stop_reading(1, 16 << 20);
    assert_eq!([script.send(1, request), script.close(1)].concat(), NOTHING);
    script
}

#[test]
fn a_stalled_reader_without_writes_delays_nobody() {
    let mut script = with_stalled_reader("GET k");
    assert_eq!(arrive(&mut script, 2, "DEL n"), ["a < WRITE 1 1 1 DEL n"]);
}

#[test]
fn a_stalled_reader_with_writes_delays_others_briefly() {
    let mut script = with_stalled_reader("INCR n");
    assert_eq!([arrive(&mut script, 2, "DEL n"), script.pass(450)].concat(), NOTHING);
    let metrics = script.router.metrics(script.now, 0, 0);
    assert!(metrics.contains("_barriers 1\n") && metrics.contains("_barrier_waiters 1\n"), "{metrics}");
    assert_eq!(script.pass(150), ["a < WRITE 1 1 1 DEL n"]);
    assert_eq!(script.router.counts().cut_pipelines, 0);

    script.parts(1).0.buffers().to_client.clear();
    assert_eq!(script.close(1), ["a < WRITE 2 1 1 INCR n"]);
}

#[test]
fn the_pipeline_of_a_client_that_never_waited_finishes_beside_later_writes() {
    // The proxy may notice the close late, which matters only if the client wants replies.
    for (start, noticed_ms) in [("", 0), ("CLIENT REPLY OFF;", 100)] {
        let mut script = Script::new();
        script.connect(1);
        script.send(1, &format!("{start}{}", ["INCR n"; 10].join(";")));
        script.pass(noticed_ms);
        script.close(1);
        let mut lines = arrive(&mut script, 2, "DEL m");
        for _ in 0..6 {
            lines.extend([script.pass(125), script.reply(1, ":1")].concat());
        }
        assert!(lines.contains(&"a < WRITE 2 1 1 DEL m".to_string()), "{lines:?}");
        assert_eq!(script.reply(1, ":1;:1;:1;:1").last().unwrap(), "1 is closed");
        let counts = script.router.counts();
        assert_eq!((counts.cut_pipelines, counts.unknown_requests), (0, 0));
    }
}

#[test]
fn a_closed_pipeline_finishes_beside_later_writes_unless_its_client_has_timed_out() {
    // The times since the last reply and the last request, and whether both halves are closed.
    for (replied_ms, sent_ms, is_gone, cut_pipelines) in
        [(95, 95, true, 0), (0, 100, true, 1), (95, 1_000, false, 0), (100, 100, false, 1)]
    {
        let mut script = Script::new();
        script.connect(1);
        script.send(1, &["INCR n"; 9].join(";"));
        script.pass(200);
        script.send(1, "INCR n");
        script.pass(sent_ms - replied_ms);
        script.reply(1, ":1");
        script.pass(replied_ms);
        script.close(1);
        if is_gone {
            script.parts(1).0.on_output_failed();
        }
        let mut lines = arrive(&mut script, 2, "DEL m");
        for _ in 0..4 {
            lines.extend([script.pass(125), script.reply(1, ":1")].concat());
        }
        lines.extend(script.pass(100));
        assert!(lines.contains(&"a < WRITE 2 1 1 DEL m".to_string()), "{lines:?}");
        assert_eq!(script.router.counts().cut_pipelines, cut_pipelines);
        if cut_pipelines == 0 {
            assert_eq!(script.reply(1, ":1;:1;:1;:1;:1").last().unwrap(), "1 is closed");
            assert_eq!(script.router.counts().unknown_requests, 0);
        }
    }
}

#[test]
fn a_client_can_time_out_on_a_write_that_its_paused_relay_has_not_parsed() {
    // Only the first client has waited for a reply.
    for (waited_ms, mode, unread_bytes, cut_pipelines) in
        [(100, "ON", 0, 1), (0, "ON", 0, 0), (100, "OFF", 0, 0), (100, "ON", 16 << 20, 0)]
    {
        let mut script = Script::new();
        script.connect(1);
        script.send(1, &format!("CLIENT REPLY {mode}"));
        if unread_bytes > 0 {
            script.stop_reading(1, unread_bytes);
        }
        script.parts(1).0.set_paused(true);
        assert_eq!(script.send(1, "INCR n"), NOTHING);
        script.pass(waited_ms);
        script.close(1);
        let lines = [arrive(&mut script, 2, "DEL n"), script.pass(600)].concat();
        assert!(lines.contains(&"a < WRITE 1 1 1 DEL n".to_string()), "{lines:?}");
        assert_eq!(script.router.counts().cut_pipelines, cut_pipelines, "{waited_ms} {mode} {unread_bytes}");

        script.parts(1).0.buffers().to_client.clear();
        script.parts(1).0.set_paused(false);
        assert_eq!(script.close(1).concat().contains("INCR n"), cut_pipelines == 0);
    }
}

#[test]
fn any_number_of_closed_pipelines_finish_unless_they_have_timed_out() {
    let mut script = Script::new();
    let (loggers, impatient) = (1_000..1_300, 2);
    for client in loggers.clone().chain([impatient]) {
        script.connect(client);
        script.parts(client).0.set_paused(true);
    }
    script.send(impatient, "INCR n");
    script.pass(100);
    script.close(impatient);
    for client in loggers.clone() {
        script.send(client, "INCR n");
        script.close(client);
    }
    script.pass(5);
    arrive(&mut script, 1, "DEL n");
    assert!(script.pass(600).last().unwrap().ends_with("DEL n"));
    assert_eq!(script.router.counts().cut_pipelines, 1);
    script.reply(1, ":0");
    for client in loggers {
        script.parts(client).0.set_paused(false);
        assert!(script.close(client).concat().ends_with("INCR n"));
        assert_eq!(script.reply(client, ":1"), [format!("{client} < :1"), format!("{client} is closed")]);
    }
}

#[test]
fn a_new_connection_waits_while_no_server_is_available() {
    let mut script = Script::new();
    script.set(&ALL, Server::Waits(Role::Leader));
    script.pass(600);
    assert_eq!(arrive(&mut script, 1, "HELLO 3"), NOTHING);
    script.set(&ALL, Server::Serves(Role::Leader));
    assert_eq!(script.pass(5), ["a < HELLO 3", "a < STATE"]);
}

#[test]
fn a_shard_that_is_down_blocks_only_its_own_requests() {
    let mut script = Script::new();
    script.has_split = true;
    script.pass(500);
    assert_eq!(arrive(&mut script, 1, "INCR a;FLUSHALL"), ["x < WRITE 1 1 1 INCR a"]);
    script.set(&["x"], Server::Waits(Role::Leaderless));
    script.pass(100);
    script.close(1);
    assert_eq!(script.pass(2_100), ["1 < -UNKNOWN", "1 < -NOTREADY", "1 is closed"]);
    assert_eq!(arrive(&mut script, 2, "DEL b"), ["a < WRITE 2 1 1 DEL b"]);
    assert_eq!(arrive(&mut script, 3, "GET a"), NOTHING);
}

#[test]
fn no_abandoned_write_reaches_a_child_after_a_later_write() {
    let mut script = Script::new();
    script.connect(1);
    assert_eq!(script.send(1, "INCR a"), ["a < WRITE 1 1 1 INCR a"]);
    script.has_split = true;
    script.pass(200);
    script.close(1);
    script.set(&ALL, Server::Waits(Role::Leaderless));
    assert_eq!(script.pass(2_100), ["1 < -UNKNOWN", "1 is closed"]);
    assert_eq!(arrive(&mut script, 2, "DEL a"), ["x < WRITE 2 1 1 DEL a"]);
}

#[test]
fn a_reader_does_not_cut_an_abandoned_pipeline() {
    let mut script = with_stalled_reader("INCR n");
    script.pass(600);
    script.connect(2);
    assert_eq!(script.router.counts().cut_pipelines, 0);
}

#[test]
fn a_slow_read_only_transaction_uses_up_the_budget() {
    let mut script = Script::new();
    script.connect(1);
    script.send(1, "EXEC");
    script.close(1);
    assert_eq!(arrive(&mut script, 2, "DEL n"), NOTHING);
    assert_eq!(script.pass(600).last().unwrap(), "a < WRITE 2 1 1 DEL n");
}
