//! A subscriber gets the same replies, in the same order, as in Redis 8.8.0.

use pontoon_kv::{ConfState, NodeId, Reply};
use pontoon_replica::{Answer, Request, Unknown};
use pontoon_server::core::Event;

use crate::client_support::{Client, Server, read_index};

async fn subscriber(server: &Server, protocol: u8) -> Client {
    server.run_machine();
    let mut client = server.send(format!("HELLO {protocol}\r\nSUBSCRIBE c\r\n")).await;
    while client.line().await != "c" {}
    client.expect(":1\r\n").await;
    client
}

#[tokio::test]
async fn a_publisher_gets_its_own_message_right_after_the_reply() {
    const MESSAGE: &str = ">3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$1\r\nx\r\n";
    let server = Server::start().await;
    let mut client = subscriber(&server, 3).await;
    client.ask(&["PUBLISH", "c", "x"], &format!(":1\r\n{MESSAGE}")).await;
    client.send("MULTI\r\nPING\r\nPUBLISH c x\r\nEXEC\r\n").await;
    client.expect(format!("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+PONG\r\n:1\r\n{MESSAGE}")).await;
    client.send("PUBLISH c x\r\nUNSUBSCRIBE c\r\nPUBLISH c x\r\n").await;
    client.expect(format!(":1\r\n{MESSAGE}>3\r\n$11\r\nunsubscribe\r\n$1\r\nc\r\n:0\r\n:0\r\n")).await;
}

#[tokio::test]
async fn syntax_errors_take_precedence_over_subscriber_mode_errors() {
    let server = Server::start().await;
    let mut client = subscriber(&server, 2).await;
    for (request, error) in [
        ("GET", "-ERR wrong number of arguments for 'get' command"),
        ("foo a", "-ERR unknown command 'foo'"),
        ("CLIENT foo", "-ERR unknown subcommand 'foo'. Try CLIENT HELP."),
        ("CLIENT LIST", "-ERR Can't execute 'client|list': only"),
        ("PUBSUB NUMSUB", "-ERR Can't execute 'pubsub|numsub': only"),
    ] {
        client.send(format!("{request}\r\n")).await;
        assert!(client.line().await.starts_with(error), "{request}");
    }
}

#[tokio::test]
async fn counts_that_the_state_may_lack_are_reported_again() {
    let server = Server::start().await;
    let mut client = server.send("SUBSCRIBE c\r\n").await;
    let mut requests = server.next_requests(2).await;
    let (read, _) = requests.extract_if(.., |(_, it)| *it == Request::ReadIndex).next().expect("a read");
    server.core.answer(vec![(read, read_index(0))]);
    let number = |number| Answer::Reply(Reply::Integer(number));
    let (first, renewal) = (&["1", "0", "c", "1"][..], &["0"][..]);
    let unknown = Answer::Unknown(Unknown::TimedOut);
    for (args, answer) in [(first, unknown), (first, number(1)), (renewal, number(0)), (first, number(1))] {
        if requests.is_empty() {
            requests = server.next().await;
        }
        let (ticket, Request::Plain(report)) = requests.remove(0) else { panic!("no report") };
        assert_eq!(report.args()[2..], *args);
        server.core.answer(vec![(ticket, answer)]);
    }
    client.expect("*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n").await;
}

#[tokio::test]
async fn thousands_of_channels_are_counted_as_soon_as_confirmed() {
    let server = Server::start().await;
    let mut client = subscriber(&server, 3).await;
    let names: Vec<String> = (0..2000).map(|number| format!("n{number}")).collect();
    client.send(format!("SUBSCRIBE {}\r\nPUBSUB NUMSUB n999\r\n", names.join(" "))).await;
    while client.line().await != ":2001" {}
    client.expect("*2\r\n$4\r\nn999\r\n:1\r\n").await;
}

/// Stops a server, answers none of its requests from then on, and returns whether it has withdrawn
/// its subscribers.
async fn withdraws(voters: u64, has_subscriber: bool) -> bool {
    let server = Server::start().await;
    let membership = ConfState { voters: (1..=voters).map(NodeId).collect(), ..ConfState::default() };
    server.core.update_status(|status| status.replica.membership = membership.into());
    let mut client = server.connect().await;
    if has_subscriber {
        client.send("SUBSCRIBE c\r\n").await;
        server.answer_subscription(1).await;
        client.expect("*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n").await;
    }
    server.stop.send(true).expect("the server runs");
    server.serving.await.expect("no panic");
    let Some(Event::Requests(_, last)) = server.inbox.try_iter().last() else { return false };
    last[0].1.command().expect("a report").args()[2..] == ["1"]
}

#[tokio::test]
async fn a_stopping_server_withdraws_its_subscribers() {
    assert!(withdraws(1, true).await);
}

#[tokio::test]
async fn a_stop_without_subscribers_or_a_quorum_awaits_no_report() {
    assert!(!withdraws(1, false).await);
    assert!(!withdraws(3, true).await);
}
