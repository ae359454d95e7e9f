//! Clients that haven't logged in get little memory, no session, and no way to delay others.

use pontoon_connection::protocol::{Notice, ReportedState};
use pontoon_proxy::Admission;

use crate::script::{NOTHING, Script};

pub(crate) fn logged_in() -> ReportedState {
    let login = Some(vec!["AUTH".into(), "shop".into(), "sesame".into()]);
    ReportedState { login, ..ReportedState::default() }
}

/// Sends requests from a new client. Returns the lines until the server accepts its link.
fn arrive(script: &mut Script, client: u64, requests: &str) -> Vec<String> {
    assert_eq!(script.send(client, requests), [format!("{client} -> a")]);
    script.reply(client, "+ANONYMOUS")
}

fn accept_login(script: &mut Script, client: u64) -> Vec<String> {
    [script.reply(client, "+OK"), script.notify(client, Notice::State(logged_in())), script.pass(10)].concat()
}

/// The start of a request that is too large for an unauthenticated client.
fn large_request() -> String {
    format!("*2;$4;ECHO;$999999;{}", "x".repeat(64 << 10))
}

#[test]
fn an_unauthenticated_client_gets_no_session_or_warnings() {
    let mut script = Script::with_password();
    assert_eq!(arrive(&mut script, 1, "INCR n"), ["a < INCR n"]);
    assert_eq!(script.sessions, 0);
    assert_eq!(script.send(2, "PROXY WARNINGS;PROXY WRITE 1 1 1"), ["2 < -NOAUTH"; 2]);
}

#[test]
fn a_large_request_before_login_disconnects_the_client() {
    let mut script = Script::with_password();
    assert_eq!(arrive(&mut script, 1, &large_request()), ["a < PING", "a < STATE"]);
    assert!(!script.parts(1).0.takes_requests());
    script.reply(1, "-NOAUTH text");
    assert_eq!(script.notify(1, Notice::State(ReportedState::default())), ["1 < -NOAUTH", "1 is closed"]);
}

#[test]
fn a_login_or_an_open_default_user_lifts_the_limits() {
    let mut script = Script::with_password();
    arrive(&mut script, 1, &format!("AUTH shop sesame;{}", large_request()));
    assert_eq!(accept_login(&mut script, 1), ["1 < +OK"]);
    assert!(script.parts(1).0.takes_requests());

    script.send(2, &large_request());
    script.reply(2, "+OK");
    script.reply(2, "+PONG");
    assert_eq!(script.notify(2, Notice::State(ReportedState::default())), NOTHING);
    assert!(script.parts(2).0.takes_requests());
}

#[test]
fn a_wrong_password_delays_nobody() {
    let mut script = Script::with_password();
    arrive(&mut script, 1, "AUTH shop wrong;INCR n");
    script.pass(100);
    script.close(1);
    assert_eq!(arrive(&mut script, 2, "AUTH shop sesame;DEL n"), ["a < AUTH shop sesame", "a < STATE"]);
    let lines = accept_login(&mut script, 2);
    assert!(lines.ends_with(&["1 is closed".into(), "a < WRITE 1 1 1 DEL n".into()]), "{lines:?}");
}

#[test]
fn a_write_behind_a_new_password_delays_nobody_and_is_executed() {
    let mut script = Script::with_password();
    arrive(&mut script, 1, "AUTH shop sesame;INCR n");
    script.close(1);
    arrive(&mut script, 2, "AUTH shop sesame;DEL m");
    assert_eq!(accept_login(&mut script, 2), ["2 < +OK", "a < WRITE 1 1 1 DEL m"]);
    assert_eq!(accept_login(&mut script, 1), ["1 < +OK", "a < WRITE 2 1 1 INCR n"]);
}

#[test]
fn a_write_behind_a_known_password_keeps_its_place() {
    let mut script = Script::with_password();
    arrive(&mut script, 1, "AUTH shop sesame");
    accept_login(&mut script, 1);
    arrive(&mut script, 2, "AUTH shop sesame;INCR n");
    script.close(2);
    arrive(&mut script, 3, "AUTH shop sesame;DEL n");
    assert_eq!(accept_login(&mut script, 3), ["3 < +OK"]);
    assert_eq!(accept_login(&mut script, 2), ["2 < +OK", "a < WRITE 1 1 1 INCR n"]);
    assert_eq!(script.reply(2, ":1"), ["2 < :1", "2 is closed", "a < WRITE 1 2 2 DEL n"]);
}

#[test]
fn a_client_that_needs_no_password_keeps_its_place() {
    let mut script = Script::with_password();
    script.send(1, "INCR n");
    script.close(1);
    script.send(2, "DEL n");
    assert_eq!([script.reply(2, "+OK"), script.pass(10)].concat(), NOTHING);
    assert_eq!([script.reply(1, "+OK"), script.pass(10)].concat(), ["a < WRITE 1 1 1 INCR n"]);
}

#[test]
fn a_reset_before_login_keeps_the_link() {
    let mut script = Script::with_password();
    arrive(&mut script, 1, "RESET");
    script.reply(1, "+RESET");
    script.notify(1, Notice::State(ReportedState::default()));
    assert_eq!(script.send(1, "GET k"), ["a < GET k"]);
}

#[test]
fn a_remote_client_is_denied_before_any_request_reaches_an_open_server() {
    let mut script = Script::with(&["a:1"], None);
    script.pass(100);
    script.accept_remote(1, Admission::IfLoginRequired);
    assert_eq!(script.send(1, "INCR n;GET n"), ["1 -> a"]);
    assert_eq!(script.reply(1, "+OK"), ["1 < -DENIED", "1 is closed"]);
    script.accept_remote(2, Admission::Never);
    assert_eq!(script.send(2, "AUTH shop sesame"), ["2 < -DENIED", "2 is closed"]);
    assert_eq!(script.sessions, 0);
}

#[test]
fn a_denial_during_a_failover_does_not_hide_a_write_that_may_have_run() {
    let mut script = Script::with_password();
    script.accept_remote(1, Admission::IfLoginRequired);
    arrive(&mut script, 1, "AUTH shop sesame");
    accept_login(&mut script, 1);
    let lines = [script.send(1, "INCR n"), script.pass(10)].concat();
    assert_eq!(lines, ["a < WRITE 1 1 1 INCR n"]);
    script.lose_link(1);
    script.pass(100);
    assert_eq!(script.reply(1, "+OK"), ["1 < -UNKNOWN", "1 < -DENIED", "1 is closed"]);
}
