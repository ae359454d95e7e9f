//! Blocking commands, such as `BLPOP`, and subscriptions.

use std::{sync::Arc, time::Duration};

use pontoon_kv::{Audience, Command, CommandError, Message, Observer, Refusal, Reply, WriteBatch};
use pontoon_replica::{Answer, NotExecuted, Request, Ticket, Unknown};

use crate::client_support::{Client, Server, command, frame, pass};

const ELEMENT: &str = "*2\r\n$1\r\nk\r\n$1\r\nx\r\n";

/// Connects as a new user with all permissions, blocks on `k`, and returns the client.
async fn block_anna(server: &Server, other: &mut Client) -> Client {
    server.publish_user("anna", "on >sesame allkeys allchannels allcommands");
    let mut client = server.connect().await;
    client.ask(&["AUTH", "anna", "sesame"], "+OK\r\n").await;
    client.send("BLPOP k 0\r\n").await;
    other.until_blocked(1).await;
    client
}

/// Connects a subscriber to the channel `c`.
async fn subscribe(server: &Server) -> Client {
    let mut client = server.connect().await;
    client.ask(&["SUBSCRIBE", "c"], "*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n").await;
    client
}

/// Takes the next request of a server without a state machine.
async fn next(server: &Server) -> (Ticket, Command) {
    match server.next_requests(1).await.remove(0) {
        (ticket, Request::BlockedRead(command) | Request::LocalRead(command)) if command.is_read() => {
            (ticket, command)
        }
        (ticket, Request::Take(command)) => (ticket, command),
        other => panic!("a read or a write without a deadline, not {other:?}"),
    }
}

#[tokio::test]
async fn blocked_clients_are_served_in_arrival_order() {
    let server = Server::executing().await;
    let mut pusher = server.connect().await;
    let mut waiting = Vec::new();
    for blocked in 1..=3 {
        let client = server.send("BLPOP other k 0\r\n").await;
        pusher.until_blocked(blocked).await;
        waiting.push(client);
    }
    for (client, element) in waiting.iter_mut().zip(["a", "b", "c"]) {
        pusher.ask(&["RPUSH", "k", element], ":1\r\n").await;
        client.expect(format!("*2\r\n$1\r\nk\r\n$1\r\n{element}\r\n")).await;
    }
}

#[tokio::test]
async fn each_of_many_elements_reaches_a_waiting_client() {
    const CLIENTS: usize = 20;
    let server = Server::executing().await;
    let mut pusher = server.connect().await;
    let mut waiting = Vec::new();
    for _ in 0..CLIENTS {
        waiting.push(server.send("BLPOP k 0\r\n").await);
    }
    pusher.until_blocked(CLIENTS).await;
    let push = [&["RPUSH", "k"][..], &["x"; CLIENTS]].concat();
    pusher.ask(&push, &format!(":{CLIENTS}\r\n")).await;
    for client in &mut waiting {
        client.expect(ELEMENT).await;
    }
    pusher.ask(&["EXISTS", "k"], ":0\r\n").await;
}

#[tokio::test]
async fn a_disconnected_client_pops_nothing() {
    let server = Server::executing().await;
    let mut pusher = server.connect().await;
    let client = server.send("BLPOP k 0\r\n").await;
    pusher.until_blocked(1).await;
    drop(client);
    pusher.until_blocked(0).await;
    pusher.ask(&["RPUSH", "k", "x"], ":1\r\n").await;
    pusher.ask(&["LLEN", "k"], ":1\r\n").await;
}

#[tokio::test]
async fn a_blocking_call_times_out_without_a_log_entry() {
    let server = Server::start().await;
    let mut client = server.send_pop("BLPOP k 0.001\r\n").await;
    let (ticket, look) = next(&server).await;
    assert_eq!(format!("{look:?}"), r#"batch[llen "k"]"#);
    server.answer(ticket, Reply::Array(vec![Reply::Integer(0)]));
    client.expect("*-1\r\n").await;
    server.assert_nothing_submitted();
}

#[tokio::test]
async fn a_password_change_does_not_unblock_a_client() {
    let server = Server::executing().await;
    let mut pusher = server.connect().await;
    let mut client = block_anna(&server, &mut pusher).await;
    server.publish_user("anna", "on >sesame >new allkeys allchannels allcommands");
    pusher.ask(&["RPUSH", "k", "x"], ":1\r\n").await;
    client.expect(ELEMENT).await;
}

#[tokio::test]
async fn a_worker_outlives_the_password_that_it_used() {
    let server = Server::executing().await;
    let mut pusher = server.connect().await;
    let mut client = block_anna(&server, &mut pusher).await;
    pusher.ask(&["RPUSH", "k", "x"], ":1\r\n").await;
    client.expect(ELEMENT).await;
    server.publish_user("anna", "on >new allkeys allchannels allcommands");
    client.ask(&["PING"], "+PONG\r\n").await;
}

#[tokio::test]
async fn a_deleted_user_pops_nothing() {
    let server = Server::executing().await;
    let mut pusher = server.connect().await;
    let mut client = block_anna(&server, &mut pusher).await;
    server.core.publish_users(&Arc::default());
    client.expect_closed().await;
    pusher.ask(&["RPUSH", "k", "x"], ":1\r\n").await;
    pusher.ask(&["LLEN", "k"], ":1\r\n").await;
}

/// A client of another server may take the element first, and the cluster may have no leader.
#[tokio::test]
async fn a_failed_attempt_does_not_unblock_the_client() {
    let server = Server::start().await;
    let mut client = server.send_pop("BLPOP k 0\r\n").await;
    let one = || Reply::Array(vec![Reply::Integer(1)]);
    server.answer(next(&server).await.0, one());
    let (ticket, attempt) = next(&server).await;
    assert_eq!(attempt.parts().last(), Some(&command("BLPOP k 0")));
    server.answer(ticket, Reply::NullArray);

    server.announce_write();
    let (ticket, _) = next(&server).await;
    server.core.answer(vec![(ticket, Answer::NotExecuted(NotExecuted::NoMajority))]);
    pass(Duration::from_secs(1)).await;
    server.answer(next(&server).await.0, one());
    let element = Reply::Array(vec![Reply::Bytes("k".into()), Reply::Bytes("x".into())]);
    server.answer(next(&server).await.0, element);
    client.expect(ELEMENT).await;
}

/// An empty reply would look like a timeout, and some job runners exit after an error.
#[tokio::test]
async fn an_unknown_outcome_closes_the_connection() {
    let server = Server::start().await;
    let mut client = server.send("BLPOP k 0\r\n").await;
    server.answer(next(&server).await.0, Reply::Array(vec![Reply::Integer(1)]));
    let unknown = Answer::Unknown(Unknown::Missed);
    server.core.answer(vec![(next(&server).await.0, unknown)]);
    client.expect_closed().await;
}

/// Only a proxy's attempts have an id. Its session would refuse each further attempt, too.
#[tokio::test]
async fn a_refusal_by_the_proxy_session_unblocks_the_client() {
    let server = Server::start().await;
    let mut client = server.send("BLPOP k 0\r\n").await;
    server.answer(next(&server).await.0, Reply::Array(vec![Reply::Integer(1)]));
    let refused = Answer::NotExecuted(NotExecuted::Refused(Refusal::SessionUnknown));
    server.core.answer(vec![(next(&server).await.0, refused)]);
    client.expect_line("-SESSIONEXPIRED").await;
}

#[tokio::test]
async fn a_stopping_server_closes_blocked_connections() {
    let server = Server::executing().await;
    let mut client = server.send("BLPOP k 0\r\n").await;
    server.connect().await.until_blocked(1).await;
    server.stop.send(true).expect("the server runs");
    client.expect_closed().await;
}

#[tokio::test]
async fn one_client_can_unblock_another() {
    let server = Server::executing().await;
    let mut other = server.connect().await;
    let ends = [("TIMEOUT", "*-1\r\n"), ("ERROR", "-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n")];
    for (how, reply) in ends {
        let mut client = server.send("CLIENT ID\r\n").await;
        let id = client.line().await.trim_start_matches(':').to_string();
        client.send("BLPOP k 0\r\n").await;
        other.until_blocked(1).await;
        other.ask(&["CLIENT", "UNBLOCK", &id, how], ":1\r\n").await;
        client.expect(reply).await;
        other.ask(&["CLIENT", "UNBLOCK", &id, how], ":0\r\n").await;
    }
}

#[tokio::test]
async fn subscribers_get_messages_by_channel_and_by_pattern() {
    let server = Server::executing().await;
    let mut subscriber = server.connect().await;
    subscriber.ask(&["SUBSCRIBE", "news"], "*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n").await;
    subscriber.ask(&["PSUBSCRIBE", "n*"], "*3\r\n$10\r\npsubscribe\r\n$2\r\nn*\r\n:2\r\n").await;
    let mut publisher = server.connect().await;
    publisher.ask(&["PUBLISH", "news", "x"], ":2\r\n").await;
    subscriber.expect("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$1\r\nx\r\n").await;
    subscriber.expect("*4\r\n$8\r\npmessage\r\n$2\r\nn*\r\n$4\r\nnews\r\n$1\r\nx\r\n").await;
    publisher.ask(&["PUBLISH", "other", "x"], ":0\r\n").await;
    subscriber.ask(&["UNSUBSCRIBE"], "*3\r\n$11\r\nunsubscribe\r\n$4\r\nnews\r\n:1\r\n").await;
    publisher.ask(&["PUBLISH", "news", "x"], ":1\r\n").await;
    publisher.ask(&["SPUBLISH", "news", "x"], ":0\r\n").await;
}

/// Each message is compared with all patterns.
#[tokio::test]
async fn pattern_matching_time_is_bounded() {
    let server = Server::executing().await;
    let mut client = server.send(frame(&["PSUBSCRIBE", &"x".repeat(4097)])).await;
    client.expect_line("-ERR not executed: channel names are limited to 4096 bytes").await;
}

/// A client would mistake such a message for the reply to its next request.
#[tokio::test]
async fn no_message_arrives_after_unsubscribing() {
    let server = Server::executing().await;
    let mut subscriber = subscribe(&server).await;
    subscriber.send("UNSUBSCRIBE c\r\n").await;
    let message = Message {
        index: pontoon_kv::Index(1),
        audience: Audience::Channel,
        channel: "c".into(),
        text: "late".into(),
    };
    // The connection hasn't read the request yet: no other task has run.
    server.core.notifier().on_entries(pontoon_kv::Index(1), &WriteBatch::new(), vec![message]);
    let end = "*3\r\n$11\r\nunsubscribe\r\n$1\r\nc\r\n:0\r\n";
    subscriber.send("PING\r\n").await;
    let mut got = String::new();
    while !got.ends_with("+PONG\r\n") {
        got += &format!("{}\r\n", subscriber.line().await);
    }
    assert!(got.ends_with(&format!("{end}+PONG\r\n")), "{got:?}");
}

#[tokio::test]
async fn a_subscription_begins_after_the_replies_before_it() {
    let server = Server::start().await;
    let mut client = server.send("SET k v\r\nSUBSCRIBE c\r\n").await;
    let (ticket, _) = server.next_requests(1).await.remove(0);
    server.assert_nothing_submitted();
    server.answer(ticket, Reply::Ok);
    server.accept_subscription().await;
    client.expect("+OK\r\n*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n").await;
}

#[tokio::test]
async fn a_client_can_block_after_a_request_without_a_reply() {
    let server = Server::executing().await;
    let mut client = server.send("CLIENT REPLY SKIP\r\nPING\r\nBLPOP k 0.001\r\n").await;
    client.expect("*-1\r\n").await;
}

#[tokio::test]
async fn a_rolled_back_script_publishes_no_messages() {
    let server = Server::executing().await;
    let mut subscriber = subscribe(&server).await;
    let mut publisher = server.connect().await;
    let endless = "redis.call('publish', 'c', 'undone') while true do end";
    publisher.send(frame(&["EVAL", endless, "0"])).await;
    assert!(publisher.line().await.contains("the script takes too long"));
    publisher.ask(&["PUBLISH", "c", "x"], ":1\r\n").await;
    subscriber.expect("*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$1\r\nx\r\n").await;
}

#[tokio::test]
async fn subscribers_that_missed_messages_are_disconnected() {
    let server = Server::executing().await;
    let mut subscriber = subscribe(&server).await;
    server.core.notifier().on_snapshot();
    subscriber.expect_closed().await;
}

#[tokio::test]
async fn a_subscriber_that_reads_no_messages_is_disconnected() {
    let server = Server::executing().await;
    let _subscriber = subscribe(&server).await;
    let mut publisher = server.connect().await;
    let text = "x".repeat(4 << 20);
    loop {
        publisher.send(frame(&["PUBLISH", "c", &text])).await;
        if publisher.line().await == ":0" {
            return;
        }
    }
}

#[tokio::test]
async fn readers_of_a_stream_and_one_consumer_get_a_new_entry() {
    let server = Server::executing().await;
    let mut writer = server.connect().await;
    writer.ask(&["XGROUP", "CREATE", "s", "g", "$", "MKSTREAM"], "+OK\r\n").await;
    let mut clients = Vec::new();
    for (blocked, request) in (1..).zip([
        "XREAD BLOCK 0 STREAMS s $\r\n",
        "XREAD BLOCK 0 STREAMS other s 0 $\r\n",
        "XREADGROUP GROUP g one BLOCK 0 STREAMS s >\r\n",
        "XREADGROUP GROUP g two BLOCK 0 STREAMS s >\r\n",
    ]) {
        let client = server.send(request).await;
        writer.until_blocked(blocked).await;
        clients.push(client);
    }
    let entry = |id| format!("*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n{id}\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n");
    writer.ask(&["XADD", "s", "1-1", "f", "v"], "$3\r\n1-1\r\n").await;
    for client in &mut clients[..3] {
        client.expect(entry("1-1")).await;
    }
    writer.until_blocked(1).await;
    writer.ask(&["XADD", "s", "1-2", "f", "v"], "$3\r\n1-2\r\n").await;
    clients[3].expect(entry("1-2")).await;
}

#[tokio::test]
async fn a_consumer_with_claim_wakes_when_an_entry_is_due() {
    let server = Server::executing().await;
    let mut client = server.connect().await;
    client.ask(&["XGROUP", "CREATE", "s", "g", "$", "MKSTREAM"], "+OK\r\n").await;
    client.ask(&["XADD", "s", "1", "f", "v"], "$3\r\n1-0\r\n").await;
    client.send("XCLAIM s g one 0 1 FORCE JUSTID\r\nXGROUP SETID s g $\r\n").await;
    client.send("XREADGROUP GROUP g two CLAIM 10 BLOCK 0 STREAMS s >\r\n").await;
    client.expect("*1\r\n$3\r\n1-0\r\n+OK\r\n*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*4\r\n$3\r\n1-0\r\n").await;
}

#[tokio::test]
async fn an_invalid_stream_read_does_not_block() {
    let server = Server::executing().await;
    let mut client = server.send("XREAD BLOCK 0 STREAMS s $ x\r\n").await;
    client.expect_line("-ERR Unbalanced 'xread' list of streams").await;
}

/// The key changed after the server had looked up its last id.
#[tokio::test]
async fn a_stream_reader_stays_blocked_once_it_has_the_last_id() {
    let server = Server::start().await;
    let mut client = server.send("XREAD BLOCK 0 STREAMS k $\r\n").await;
    server.answer(next(&server).await.0, Reply::Array(vec![Reply::Bytes("0-0".into())]));
    server.answer(next(&server).await.0, Reply::from(CommandError::WRONG_TYPE));
    server.announce_write();
    server.answer(next(&server).await.0, Reply::Array(Vec::new()));
    client.expect("*0\r\n").await;
}

#[tokio::test]
async fn a_consumer_learns_that_its_stream_or_group_is_gone() {
    let server = Server::executing().await;
    let mut writer = server.connect().await;
    for (change, error) in [
        (&["DEL", "s"][..], "-NOGROUP No such key 's' or consumer group 'g'"),
        (&["SET", "s", "x"], "-WRONGTYPE"),
        (&["XGROUP", "DESTROY", "s", "g"], "-NOGROUP No such key 's' or consumer group 'g'"),
    ] {
        writer.send("DEL s\r\nXGROUP CREATE s g $ MKSTREAM\r\n").await;
        assert!(writer.line().await.starts_with(':'));
        assert_eq!(writer.line().await, "+OK");
        let mut client = server.send("XREADGROUP GROUP g one BLOCK 0 STREAMS s >\r\n").await;
        writer.until_blocked(1).await;
        writer.send(frame(change)).await;
        writer.line().await;
        assert!(client.line().await.starts_with(error), "after {change:?}");
    }
}

#[tokio::test]
async fn subscribers_learn_of_changed_keys() {
    let server = Server::start().await;
    let keyspace_events = pontoon_kv::EventFlags::parse("EA").expect("the flags exist").0;
    server.run_machine_with(Some(pontoon_kv::Limits { keyspace_events, ..Default::default() }));
    let mut subscriber = server.connect().await;
    subscriber.ask(&["PSUBSCRIBE", "*"], "*3\r\n$10\r\npsubscribe\r\n$1\r\n*\r\n:1\r\n").await;
    let mut writer = server.connect().await;
    writer.ask(&["RPUSH", "k", "x"], ":1\r\n").await;
    writer.ask(&["LMOVE", "k", "m", "RIGHT", "LEFT"], "$1\r\nx\r\n").await;
    writer.ask(&["LMPOP", "1", "m", "LEFT"], "*2\r\n$1\r\nm\r\n*1\r\n$1\r\nx\r\n").await;
    writer.ask(&["SET", "k", "x", "PX", "1"], "+OK\r\n").await;
    writer.ask(&["SET", "l", "x"], "+OK\r\n").await;
    let events = [
        ("rpush", "k"),
        ("lpush", "m"),
        ("rpop", "k"),
        ("del", "k"),
        ("lpop", "m"),
        ("del", "m"),
        ("set", "k"),
        ("expire", "k"),
        ("set", "l"),
        ("expired", "k"),
    ];
    for (event, key) in events {
        let channel = format!("__keyevent@0__:{event}");
        let message = format!("*4\r\n$8\r\npmessage\r\n$1\r\n*\r\n${}\r\n{channel}\r\n", channel.len());
        subscriber.expect(format!("{message}$1\r\n{key}\r\n")).await;
    }
    writer.ask(&["PUBLISH", "news", "x"], ":1\r\n").await;
    subscriber.expect("*4\r\n$8\r\npmessage\r\n$1\r\n*\r\n$4\r\nnews\r\n$1\r\nx\r\n").await;
}

#[tokio::test]
async fn subscription_patterns_are_bounded() {
    let server = Server::executing().await;
    let mut client = server.connect().await;
    let patterns: Vec<String> = (0..1000).map(|number| format!("{number}{}", "?".repeat(2200))).collect();
    let words: Vec<&str> = ["PSUBSCRIBE"].into_iter().chain(patterns.iter().map(String::as_str)).collect();
    client.send(frame(&words)).await;
    let refusal = "-ERR not executed: this server's clients are subscribed to too many patterns";
    assert_eq!(client.line().await, refusal);
}

/// The key held a stream, and was replaced in the same transaction.
#[tokio::test]
async fn a_client_stays_blocked_if_its_key_changes_type() {
    let server = Server::start().await;
    let mut client = server.send("XREAD BLOCK 0 STREAMS k 0\r\n").await;
    for reply in [Reply::NullArray, Reply::from(CommandError::WRONG_TYPE)] {
        server.answer(next(&server).await.0, reply);
        server.announce_write();
    }
    server.answer(next(&server).await.0, Reply::Array(Vec::new()));
    client.expect("*0\r\n").await;
}

#[tokio::test]
async fn waiting_for_a_whole_batch_holds_nobody_up() {
    let server = Server::executing().await;
    let mut pusher = server.connect().await;
    let mut three = server.send("BLMOVEM k taken LEFT RIGHT 0 EXACTLY 3 BULK\r\n").await;
    pusher.until_blocked(1).await;
    let mut two = server.send("BLMOVEM k taken LEFT RIGHT 0 EXACTLY 2 BULK\r\n").await;
    pusher.until_blocked(2).await;
    let mut any = server.send("BLMOVEM k taken LEFT RIGHT 0 COUNT 9 BULK\r\n").await;
    pusher.until_blocked(3).await;
    pusher.ask(&["RPUSH", "k", "a"], ":1\r\n").await;
    any.expect(frame(&["a"])).await;
    pusher.ask(&["RPUSH", "k", "b", "c"], ":2\r\n").await;
    two.expect(frame(&["b", "c"])).await;
    pusher.ask(&["RPUSH", "k", "d", "f"], ":2\r\n").await;
    pusher.ask(&["LINSERT", "k", "AFTER", "d", "e"], ":3\r\n").await;
    three.expect(frame(&["d", "e", "f"])).await;
}
