//! When the proxy allows local reads. Only a link's greeting says which server it has reached.

use pontoon_connection::protocol::{Notice, Position};

use crate::script::Script;

const LOCAL: [&str; 1] = ["a < LOCAL GET b"];
const LINEARIZABLE: [&str; 1] = ["a < GET b"];

/// Client 2 is on server 2, and client 1 is on server 1, which has caught up.
fn with_two_servers() -> Script {
    let mut script = Script::new();
    script.local_databases = Some(1);
    script.pass(200);
    for client in [2, 1] {
        script.send(client, "GET b");
        assert_eq!(script.reply(client, &format!("+OK {client}")), LINEARIZABLE);
        script.reply(client, ":0");
    }
    assert_eq!(read(&mut script, ":0"), LOCAL);
    script
}

/// Returns how client 1's read is sent, and answers it.
fn read(script: &mut Script, reply: &str) -> Vec<String> {
    let sent = script.send(1, "GET b");
    script.reply(1, reply);
    sent
}

#[test]
fn a_read_is_linearizable_after_a_failover() {
    let mut script = with_two_servers();
    assert_eq!(script.send(1, "GET b"), LOCAL);
    script.lose_link(1);
    script.pass(5);
    assert_eq!(script.reply(1, "+OK 3"), ["a < AGAIN 5 GET b"]);
    for reply in ["-NOPERM", "+QUEUED"] {
        script.reply(1, reply);
        assert_eq!(script.send(1, "GET b"), LINEARIZABLE, "{reply} needs no quorum");
    }
    script.reply(1, ":0");
    assert_eq!(read(&mut script, ":0"), LOCAL);
}

#[test]
fn a_read_confirms_only_the_replies_before_it_was_sent() {
    let mut script = with_two_servers();
    script.send(2, "INCR b;INCR b");
    script.reply(2, ":1");
    assert_eq!(script.send(1, "GET b"), LINEARIZABLE);
    script.reply(2, ":2");
    script.reply(1, ":1");
    assert_eq!(read(&mut script, ":2"), LINEARIZABLE);
    assert_eq!(read(&mut script, ":2"), LOCAL);
}

#[test]
fn a_read_is_linearizable_after_another_servers_message() {
    let mut script = with_two_servers();
    for (messages, sent) in [("", LOCAL), ("+message\r\n", LINEARIZABLE)] {
        script.notify(2, Notice::Messages(Position(1), messages.into()));
        assert_eq!(read(&mut script, ":0"), sent);
    }
}

#[test]
fn a_read_is_linearizable_after_a_split() {
    let mut script = with_two_servers();
    script.has_split = true;
    script.pass(500);
    assert_eq!(read(&mut script, ":0"), LINEARIZABLE);
    assert_eq!(read(&mut script, ":0"), LOCAL);
    script.send(1, "GET a");
    assert_eq!(script.reply_from(1, "x", "+OK 1"), ["x < GET a"]);
}

#[test]
fn other_databases_get_no_envelope() {
    let mut script = with_two_servers();
    script.local_databases = Some(2);
    script.pass(200);
    assert_eq!(read(&mut script, ":0"), LINEARIZABLE);
}
