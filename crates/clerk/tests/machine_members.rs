//! The cluster's id and its members: transcripts as in `machine.rs`.

use std::collections::BTreeSet;

use pontoon_clerk::ClerkOptions;
use pontoon_resp::Reply;

use crate::script::{Listener, NOTHING, Script, options};

/// The reply to `PONTOON MEMBERS`, with each member's id and client address.
fn members(members: &[(i64, &str)]) -> Reply {
    let bulk = |text: &str| Reply::Bytes(text.to_string().into());
    let row = |&(id, address): &(i64, &str)| {
        Reply::Array(vec![Reply::Integer(id), bulk("voter"), bulk(address), bulk("host:8001")])
    };
    Reply::Array(members.iter().map(row).collect())
}

/// A machine that was seeded with server a:1 and has received this member list from it.
fn script_with(reply: Reply) -> Script {
    let given = vec!["a:1".to_string()];
    let mut script = Script::new(ClerkOptions { servers: given, members_max: 32, ..options() }, 0);
    list(&mut script, 0, reply);
    script
}

/// Makes a call on a:1, which the machine precedes with a member list request.
fn list(script: &mut Script, call: u64, reply: Reply) {
    assert_eq!(script.read(call, "GET k"), ["a:1 < PONTOON MEMBERS", "a:1 < GET k"]);
    assert_eq!(script.reply("a:1", reply), NOTHING);
    assert_eq!(script.reply("a:1", Reply::Nil), [format!("{call}: Nil")]);
}

/// Returns the learned servers to which the machine connects for a call.
fn learned(script: &mut Script) -> Vec<String> {
    script.attempts.clear();
    script.read(1_000, "GET k");
    script.attempts.iter().cloned().collect::<BTreeSet<_>>().into_iter().collect()
}

#[test]
fn members_are_discovered_through_any_alias() {
    let mut script = script_with(members(&[(1, "a.internal:1"), (2, "b:1")]));
    script.set(&["a.internal:1"], Listener::Refusing);
    script.kill(&["a:1"]);
    assert_eq!(script.read(1, "GET k"), ["b:1 < PONTOON MEMBERS", "b:1 < GET k"]);
}

#[test]
fn no_call_waits_for_a_dead_address() {
    let mut script = Script::with_session();
    script.kill(&["a", "b", "c"]);
    script.set(&["a", "b"], Listener::Dropping);
    script.set(&["c"], Listener::Of("ours"));
    script.pass(10);
    assert_eq!(script.read(1, "GET k"), ["c < GET k"]);
}

#[test]
fn dead_addresses_delay_the_first_call_only_once() {
    let mut script = Script::new(options(), 0);
    script.set(&["a", "b"], Listener::Dropping);
    assert_eq!(script.read(1, "GET k"), NOTHING, "they may belong to another cluster");
    assert_eq!(script.pass(1_000), ["disconnect a", "disconnect b", "c < GET k"]);
}

#[test]
fn a_server_of_another_cluster_gets_no_request() {
    let mut script = Script::with_session();
    script.kill(&["a", "b", "c"]);
    script.set(&["a"], Listener::Of("staging"));
    script.write(1, "SET k 1");
    let told = script.pass(5_000);
    assert!(!told.is_empty() && told.iter().all(|line| line == "disconnect a"), "{told:?}");
    script.set(&["c"], Listener::Of("ours"));
    assert!(script.pass(500).contains(&"c < ONCE 7 2 2 SET k 1".to_string()));
}

#[test]
fn seed_servers_that_disagree_are_never_used() {
    let mut script = Script::new(options(), 0);
    script.set(&["c"], Listener::Of("staging"));
    let error = "the configured servers belong to different clusters (a to ours, b to ours, c to staging)";
    assert!(script.read(1, "GET k").last().unwrap().starts_with(&format!("1: rejected {error}")));
    script.set(&["a", "b"], Listener::Refusing);
    script.pass(1_000);
    assert!(script.read(2, "GET k")[0].starts_with(&format!("2: rejected {error}")));
}

#[test]
fn a_configured_id_selects_the_cluster() {
    let mut script = Script::new(ClerkOptions { cluster_id: Some("staging".to_string()), ..options() }, 0);
    script.set(&["c"], Listener::Of("staging"));
    assert_eq!(script.read(1, "GET k"), ["disconnect a", "disconnect b", "c < GET k"]);
}

#[test]
fn servers_without_an_id_are_reported_at_once() {
    let mut script = Script::new(options(), 0);
    script.set(&["a", "b", "c"], Listener::Fails("ERR unknown command 'PONTOON'"));
    assert!(script.read(1, "GET k").last().unwrap().ends_with("is this a compatible Pontoon server?"));
}

#[test]
fn a_refused_id_request_reports_the_servers_error() {
    let (mut script, error) = (Script::new(options(), 0), "NOAUTH this server needs TLS");
    script.set(&["a", "b", "c"], Listener::Fails(error));
    assert!(script.read(1, "GET k").last().unwrap().ends_with(error));
}

#[test]
fn a_reply_without_members_changes_nothing() {
    let rows = [Reply::Integer(1), Reply::Array(vec![Reply::Integer(2)]), Reply::Nil];
    for reply in [
        Reply::Error("NOPERM".into()),
        Reply::Ok,
        Reply::Array(rows.to_vec()),
        members(&[(1, "a:1"), (2, ""), (3, "host"), (4, ":1"), (5, &format!("{}:1", "h".repeat(254)))]),
    ] {
        assert_eq!(learned(&mut script_with(reply)), NOTHING);
    }
}

#[test]
fn a_refused_member_list_request_is_retried() {
    let mut script = script_with(Reply::Error("NOPERM".into()));
    script.pass(5_000);
    list(&mut script, 1, members(&[(1, "a:1"), (2, "b:1")]));
    assert_eq!(learned(&mut script), ["b:1"]);
}

#[test]
fn only_a_current_list_removes_servers() {
    let current = members(&[(1, "a:1"), (2, "b:1"), (4, "d:1")]);
    for (reply, known) in [(current, ["b:1", "d:1"]), (members(&[(1, "a:1"), (2, "b:1")]), ["b:1", "c:1"])] {
        let mut script = script_with(members(&[(1, "a:1"), (2, "b:1"), (3, "c:1")]));
        script.set(&["b:1", "c:1", "d:1"], Listener::Refusing);
        script.pass(5_000);
        list(&mut script, 1, reply);
        script.pass(1_000);
        assert_eq!(learned(&mut script), known);
    }
}

#[test]
fn the_number_of_learned_servers_is_bounded() {
    let addresses: Vec<String> = (0..100).map(|number| format!("server-{number}:1")).collect();
    let list: Vec<(i64, &str)> = (1..).zip(addresses.iter().map(String::as_str)).collect();
    assert_eq!(learned(&mut script_with(members(&list))).len(), 32);
}
