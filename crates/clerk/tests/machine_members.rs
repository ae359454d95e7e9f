//! Servers that the machine learns from others: transcripts as in `machine.rs`.

use std::collections::BTreeSet;

use pontoon_clerk::ClerkOptions;
use pontoon_resp::Value;

use crate::script::{Script, options};

const NOTHING: [&str; 0] = [];

/// The reply to `PONTOON MEMBERS`, with each member's id and client address.
fn members(members: &[(i64, &str)]) -> Value {
    let bulk = |text: &str| Value::Bulk(text.to_string().into());
    let row = |&(id, address): &(i64, &str)| {
        Value::Array(vec![Value::Integer(id), bulk("voter"), bulk(address), bulk("host:8001")])
    };
    Value::Array(members.iter().map(row).collect())
}

/// A machine that was given server a:1, is connected to it, and has this list of members.
fn script_with(reply: Value) -> Script {
    let given = vec!["a:1".to_string()];
    let mut script = Script::new(ClerkOptions { servers: given, members_max: 32, ..options() }, 0);
    assert_eq!(script.read(0, "GET k"), ["connect a:1"]);
    assert_eq!(script.connected("a:1"), ["a:1 < GET k", "a:1 < PONTOON MEMBERS"]);
    assert_eq!(script.reply("a:1", Value::Null), ["0: Null"]);
    assert_eq!(script.reply("a:1", reply), NOTHING);
    script
}

/// Connects to a server for a call, and answers both the call and `PONTOON MEMBERS`.
fn use_server(script: &mut Script, server: &str, call: u64, reply: Value) {
    assert_eq!(
        script.connected(server),
        [format!("{server} < GET k"), format!("{server} < PONTOON MEMBERS")]
    );
    assert_eq!(script.reply(server, Value::Null), [format!("{call}: Null")]);
    assert_eq!(script.reply(server, reply), NOTHING);
}

/// Returns the servers to which the machine connects for a call while all are down.
fn known(script: &mut Script) -> BTreeSet<String> {
    let mut lines = script.read(1_000, "GET k");
    let mut servers = BTreeSet::new();
    for _ in 0..5_000 {
        while let Some(line) = lines.pop() {
            let server = line.strip_prefix("connect ").expect("it only tries to connect");
            lines.extend(script.lost(server));
            servers.insert(server.to_string());
        }
        lines = script.pass(1);
    }
    servers
}

#[test]
fn members_are_asked_once_per_connection_after_the_calls() {
    let mut script = script_with(members(&[(1, "a:1")]));
    assert_eq!(script.read(1, "GET k"), ["a:1 < GET k"]);
    assert_eq!(script.reply("a:1", Value::Null), ["1: Null"]);
    script.lost("a:1");
    script.pass(10);
    assert_eq!(script.read(2, "GET k"), ["connect a:1"]);
    assert_eq!(script.connected("a:1"), ["a:1 < GET k", "a:1 < PONTOON MEMBERS"]);
}

#[test]
fn learned_servers_are_used_when_the_given_ones_fail() {
    let mut script = script_with(members(&[(1, "a:1"), (2, "b:1"), (3, "c:1")]));
    assert_eq!(script.lost("a:1"), NOTHING);
    assert_eq!(script.read(1, "GET k"), ["connect b:1"]);
    use_server(&mut script, "b:1", 1, members(&[(2, "b:1"), (3, "c:1")]));
    assert_eq!(script.lost("b:1"), NOTHING);
    assert_eq!(script.read(2, "GET k"), ["connect c:1"]);
}

#[test]
fn no_call_waits_for_a_learned_server_that_is_unreachable() {
    let mut script = script_with(members(&[(1, "a:1"), (2, "b:1"), (3, "c:1")]));
    assert_eq!(script.lost("a:1"), NOTHING);
    assert_eq!(script.read(1, "GET k"), ["connect b:1"]);
    assert_eq!(script.pass(10), ["connect a:1"]);
    use_server(&mut script, "a:1", 1, Value::Error("ERR".into()));
    assert_eq!(script.read(2, "GET k"), ["a:1 < GET k"]);
    assert_eq!(script.reply("a:1", Value::Null), ["2: Null"]);
    assert_eq!(script.pass(1_000), ["disconnect b:1"]);
}

#[test]
fn a_learned_server_replaces_a_given_one_that_is_silent() {
    let mut script = script_with(members(&[(1, "a:1"), (2, "b:1")]));
    assert_eq!(script.lost("a:1"), NOTHING);
    assert_eq!(script.read(1, "GET k"), ["connect b:1"]);
    assert_eq!(script.pass(10), ["connect a:1"]);
    assert_eq!(script.connected("b:1"), ["b:1 < GET k", "b:1 < PONTOON MEMBERS"]);
}

#[test]
fn a_reply_without_members_changes_nothing() {
    let rows = [Value::Integer(1), Value::Array(vec![Value::Integer(2)]), Value::Null];
    for reply in [
        Value::Error("ERR unknown command 'PONTOON'".into()),
        Value::OK,
        Value::Array(rows.to_vec()),
        members(&[(1, "a:1"), (2, ""), (3, "host"), (4, ":1"), (5, &format!("{}:1", "h".repeat(254)))]),
    ] {
        let mut script = script_with(reply);
        script.lost("a:1");
        assert_eq!(known(&mut script), ["a:1".to_string()].into());
    }
}

#[test]
fn members_behind_a_proxy_are_not_learned() {
    let mut script = script_with(members(&[(1, "10.0.0.9:7001"), (2, "b:1")]));
    script.lost("a:1");
    assert_eq!(known(&mut script), ["a:1".to_string()].into());
}

#[test]
fn a_server_given_by_name_may_list_its_ip_address() {
    let mut script = script_with(members(&[(1, "10.0.0.1:7001"), (2, "b:1")]));
    script.lost("a:1");
    assert_eq!(known(&mut script), ["a:1", "b:1", "10.0.0.1:7001"].map(String::from).into());
}

#[test]
fn learned_servers_that_have_left_are_forgotten() {
    let mut script = script_with(members(&[(1, "a:1"), (2, "b:1"), (3, "c:1")]));
    script.lost("a:1");
    script.read(1, "GET k");
    use_server(&mut script, "b:1", 1, members(&[(2, "b:1"), (4, "d:1")]));
    script.lost("b:1");
    assert_eq!(known(&mut script), ["a:1", "b:1", "d:1"].map(String::from).into());
}

#[test]
fn an_older_list_removes_no_server() {
    let mut script = script_with(members(&[(1, "a:1"), (2, "b:1"), (3, "c:1")]));
    script.lost("a:1");
    script.read(1, "GET k");
    use_server(&mut script, "b:1", 1, members(&[(1, "a:1"), (2, "b:1")]));
    script.lost("b:1");
    assert_eq!(known(&mut script), ["a:1", "b:1", "c:1"].map(String::from).into());
}

#[test]
fn the_number_of_learned_servers_is_bounded() {
    let addresses: Vec<String> = (0..100).map(|number| format!("server-{number}:1")).collect();
    let addresses = ["a:1"].into_iter().chain(addresses.iter().map(String::as_str));
    let list: Vec<(i64, &str)> = (1..).zip(addresses).collect();
    let mut script = script_with(members(&list));
    script.lost("a:1");
    assert_eq!(known(&mut script).len(), 1 + 32);
}
