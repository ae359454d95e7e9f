//! The connections and the port of a server that is out of service.

use std::time::Duration;

use pontoon_kv::Reply;
use pontoon_replica::{Answer, NotExecuted, Outage, Unknown};
use tokio::{net::TcpStream, time::sleep};

use crate::client_support::{Client, Server, pass, patient_settings};

/// Starts a server, and a client that it has accepted.
async fn start() -> (Server, Client) {
    let server = Server::with(patient_settings(), 16).await;
    let mut client = server.connect().await;
    client.ask(&["PING"], "+PONG\r\n").await;
    (server, client)
}

fn set_out_of_service(server: &Server, is_out_of_service: bool) {
    server.core.update_notice(|notice| notice.outage = is_out_of_service.then_some(Outage::CutOff));
}

/// Waits until the port accepts a connection, or until it refuses one.
async fn until_port(server: &Server, is_open: bool) {
    while TcpStream::connect(server.address).await.is_ok() != is_open {
        sleep(Duration::from_millis(2)).await;
    }
}

#[tokio::test]
async fn requests_in_flight_are_answered_before_the_client_leaves() {
    let (server, mut client) = start().await;
    client.send("INCR a\r\nINCR b\r\n").await;
    let requests = server.next_requests(2).await;
    set_out_of_service(&server, true);
    server.core.answer(vec![(requests[0].0, Answer::Unknown(Unknown::TimedOut))]);
    client.expect_line("-UNKNOWN").await;
    server.answer(requests[1].0, Reply::Integer(1));
    client.expect(":1\r\n").await;
    client.expect_closed().await;
}

#[tokio::test]
async fn an_idle_client_stays_connected_only_through_a_short_outage() {
    let (server, mut client) = start().await;
    let timeout = patient_settings().request_timeout;
    for is_out_of_service in [true, false, true] {
        set_out_of_service(&server, is_out_of_service);
        client.ask(&["PING"], "+PONG\r\n").await;
        pass(timeout * 2 / 3).await;
    }
    client.ask(&["PING"], "+PONG\r\n").await;
    pass(timeout / 2).await;
    client.expect_closed().await;
}

#[tokio::test]
async fn subscribers_are_disconnected_without_an_error() {
    let (server, mut late) = start().await;
    let mut subscriber = server.send("SUBSCRIBE c\r\n").await;
    server.accept_subscription().await;
    subscriber.expect("*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n").await;
    set_out_of_service(&server, true);
    subscriber.expect_closed().await;
    late.send("SUBSCRIBE c\r\n").await;
    late.expect_closed().await;
}

#[tokio::test]
async fn the_port_opens_only_briefly_during_an_outage() {
    let (server, _client) = start().await;
    set_out_of_service(&server, true);
    for is_open in [false, true, false] {
        until_port(&server, is_open).await;
    }
    set_out_of_service(&server, false);
    until_port(&server, true).await;
    for _ in 0..10 {
        pass(Duration::from_millis(200)).await;
        server.connect().await.ask(&["PING"], "+PONG\r\n").await;
    }
}

/// An empty reply would tell the client that the list is empty.
#[tokio::test]
async fn a_blocked_client_gets_no_empty_reply_if_every_check_failed() {
    let (server, mut client) = start().await;
    client.send("BLPOP k 1\r\n").await;
    let look = server.next().await[0].0;
    pass(Duration::from_secs(2)).await;
    server.core.answer(vec![(look, Answer::NotExecuted(NotExecuted::NoMajority))]);
    client.expect_closed().await;
}

#[tokio::test]
async fn a_refusal_names_the_specific_cause_of_the_outage() {
    let causes =
        [(Outage::CutOff, "no quorum"), (Outage::Removed, "was removed"), (Outage::DiskFull, "is full")];
    for (outage, cause) in causes {
        let (server, mut client) = start().await;
        // The write waits for the read, so the connection itself refuses it.
        client.send("DBSIZE\r\nINCR a\r\n").await;
        let read = server.next().await[0].0;
        server.core.update_notice(|notice| notice.outage = Some(outage));
        server.core.answer(vec![(read, Answer::NotExecuted(NotExecuted::TimedOut))]);
        client.line().await;
        let refusal = client.line().await;
        let named: Vec<_> =
            causes.iter().map(|(_, text)| *text).filter(|text| refusal.contains(text)).collect();
        assert!(named == [cause] && !refusal.contains("stopping"), "{refusal}");
    }
}
