//! `CLIENT MAINT_NOTIFICATIONS`, and the `MOVING` push message.

use std::time::Duration;

use pontoon_server::{Settings, core::Successor};

use crate::client_support::{Client, Server, pass, settings};

const ON: [&str; 5] = ["CLIENT", "MAINT_NOTIFICATIONS", "ON", "moving-endpoint-type", "internal-ip"];

async fn connect(server: &Server) -> Client {
    let mut client = server.send("HELLO 3\r\nPING\r\n").await;
    while client.line().await != "+PONG" {}
    client
}

fn name_successor(server: &Server) {
    let successor = Successor { number: 7, address: "10.0.0.2:7001".to_string() };
    server.core.update_notice(|notice| notice.successor = Some(successor));
}

#[tokio::test]
async fn a_client_learns_of_the_successor_once() {
    let server = Server::start().await;
    let (mut early, mut late) = (connect(&server).await, connect(&server).await);
    early.ask(&ON, "+OK\r\n").await;
    early.ask(&["CLIENT", "SETINFO", "LIB-NAME", "redis-py"], "+OK\r\n").await;
    early.ask(&["SELECT", "3"], "+OK\r\n").await;
    name_successor(&server);
    early.expect(">4\r\n+MOVING\r\n:7\r\n:15\r\n$13\r\n10.0.0.2:7001\r\n").await;
    late.ask(&[&ON[..4], &["none"]].concat(), "+OK\r\n>4\r\n+MOVING\r\n:7\r\n:5\r\n_\r\n").await;
    early.ask(&["PING"], "+PONG\r\n").await;
}

#[tokio::test]
async fn without_tls_an_ip_address_replaces_the_host_name() {
    let server = Server::start().await;
    let mut client = connect(&server).await;
    client.ask(&[&ON[..4], &["internal-fqdn"]].concat(), "+OK\r\n").await;
    name_successor(&server);
    client.expect(">4\r\n+MOVING\r\n:7\r\n:15\r\n$13\r\n10.0.0.2:7001\r\n").await;
}

/// node-redis would continue without its subscriptions, or in the wrong database.
#[tokio::test]
async fn only_clients_with_no_state_beyond_the_handshake_are_moved() {
    let server = Server::start().await;
    let (mut subscriber, mut other) = (connect(&server).await, connect(&server).await);
    other.ask(&ON, "+OK\r\n").await;
    other.ask(&["CLIENT", "MAINT_NOTIFICATIONS", "OFF"], "+OK\r\n").await;
    let mut selector = connect(&server).await;
    selector.ask(&ON, "+OK\r\n").await;
    selector.ask(&["SELECT", "3"], "+OK\r\n").await;
    subscriber.ask(&ON, "+OK\r\n").await;
    subscriber.send("SUBSCRIBE c\r\n").await;
    server.accept_subscription().await;
    while subscriber.line().await != ":1" {}
    name_successor(&server);
    for client in [&mut subscriber, &mut selector, &mut other] {
        for _ in 0..2 {
            pass(Duration::from_secs(1)).await;
            client.ask(&["PING"], "+PONG\r\n").await;
        }
    }
}

#[tokio::test]
async fn notifications_need_resp3_and_the_servers_consent() {
    let server = Server::start().await;
    server.connect().await.ask(&ON, "-ERR not executed: pushes need RESP3").await;
    let server = Server::with(Settings { moves_clients: false, ..settings() }, 16).await;
    connect(&server).await.ask(&ON, "-ERR not executed: this server was started with --no-moving").await;
}
