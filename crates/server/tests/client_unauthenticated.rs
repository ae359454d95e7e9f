//! Unwanted clients: web pages, and clients without the password or permissions.

use std::sync::Arc;

use pontoon_replica::{Answer, NotExecuted};
use pontoon_server::Settings;

use crate::client_support::{Server, settings};

/// The request that Firefox sends when a page calls `fetch` with the method `POST` and the mode
/// `no-cors`.
const FROM_A_WEB_PAGE: &str = "POST / HTTP/1.1\r\nHost: 127.0.0.1:7001\r\nConnection: keep-alive\r\nContent-Length: 15\r\n\
    Content-Type: text/plain;charset=UTF-8\r\nOrigin: https://evil.example\r\n\r\nSET owned yes\r\n";

#[tokio::test]
async fn a_web_page_cannot_send_commands() {
    let server = Server::start().await;
    let other_methods = FROM_A_WEB_PAGE.replace("POST", "PUT");
    let mut client = server.send(FROM_A_WEB_PAGE).await;
    client.expect_closed().await;
    let mut client = server.send(other_methods).await;
    client.expect_line("-ERR unknown command 'PUT'").await;
    client.expect_closed().await;
    server.assert_nothing_submitted();
}

#[tokio::test]
async fn a_client_with_the_password_evicts_an_unauthenticated_one() {
    let settings = Settings { password: Some("sesame".to_string().into()), connections_max: 3, ..settings() };
    let server = Server::with(settings, 16).await;
    let mut strangers = Vec::new();
    for _ in 0..3 {
        let mut stranger = server.connect().await;
        stranger.ask(&["GET", "k"], "-NOAUTH Authentication required.\r\n").await;
        strangers.push(stranger);
    }
    let mut clients = Vec::new();
    for mut stranger in strangers {
        clients.push(server.connect().await);
        clients.last_mut().expect("there is one").ask(&["AUTH", "sesame"], "+OK\r\n").await;
        stranger.expect_closed().await;
    }
    let mut late = server.connect().await;
    late.expect("-ERR max number of clients reached\r\n").await;
    for client in &mut clients {
        client.ask(&["PING"], "+PONG\r\n").await;
    }
}

#[tokio::test]
async fn a_login_waits_for_the_server_to_learn_of_the_user() {
    let server = Server::start().await;
    for (login, reply) in [("AUTH anna sesame", "+OK\r\n"), ("HELLO 3 AUTH anna sesame", "%7\r\n")] {
        server.core.publish_users(&Arc::default());
        let mut client = server.send(format!("PING\r\n{login}\r\n")).await;
        client.expect("+PONG\r\n").await;
        server.publish_user("anna", "on >sesame");
        client.expect(reply).await;
    }
}

#[tokio::test]
async fn a_login_that_was_not_executed_is_never_repeated() {
    let server = Server::start().await;
    let mut client = server.send("SET k v\r\nAUTH anna sesame\r\n").await;
    let (set, _) = server.next().await.remove(0);
    server.core.answer(vec![(set, Answer::NotExecuted(NotExecuted::NoMajority))]);
    for _ in 0..2 {
        let reply = client.line().await;
        assert!(reply.contains("not executed"), "{reply}");
    }
    server.publish_user("anna", "on >sesame");
    client.send("INFO keyspace\r\n").await;
    assert_eq!(client.text().await, "# Keyspace");
}

#[tokio::test]
async fn the_acl_log_remembers_the_latest_128_refusals() {
    let server = Server::start().await;
    server.publish_user("default", "resetkeys");
    let mut client = server.connect().await;
    let denied = "-NOPERM No permissions to access a key\r\n";
    for key in 0..130 {
        client.ask(&["GET", &key.to_string()], denied).await;
    }
    client.send("ACL LOG 1000\r\n").await;
    client.expect("*128\r\n*20\r\n$5\r\ncount\r\n:1\r\n").await;
    client.expect("$6\r\nreason\r\n$3\r\nkey\r\n$7\r\ncontext\r\n$8\r\ntoplevel\r\n").await;
    client.expect("$6\r\nobject\r\n$3\r\n129\r\n").await;
    server.assert_nothing_submitted();
}

#[tokio::test]
async fn reading_the_ids_needs_neither_a_login_nor_the_core() {
    let mut settings = settings();
    settings.password = Some("sesame".to_string().into());
    let reply = format!("*4\r\n$-1\r\n:{}\r\n:0\r\n:16383\r\n", settings.node);
    let server = Server::with(settings, 16).await;
    server.connect().await.ask(&["PONTOON", "ID"], &reply).await;
    server.assert_nothing_submitted();
}
