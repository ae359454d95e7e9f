//! `MONITOR`.

use crate::client_support::{Client, Server, frame};

async fn start() -> (Server, Client, Client) {
    let server = Server::executing().await;
    let (mut monitor, client) = (server.connect().await, server.connect().await);
    monitor.ask(&["MONITOR"], "+OK\r\n").await;
    (server, monitor, client)
}

/// The lines match Redis 8.8.0, because tools parse them (microsoft/garnet #538).
#[tokio::test]
async fn a_monitor_sees_requests_without_their_secrets() {
    let (_server, mut monitor, mut client) = start().await;
    client.send(frame(&["SET", "k", "a b'\t\0é\"\\\x07\x08"])).await;
    let requests = "HELLO 2 AUTH default secret;CONFIG GET port;PONTOON STATUS;GET;NOTHING;SELECT 1;MULTI;GET a;DISCARD;MULTI;GET b;EXEC;";
    client.send(requests.replace(';', "\r\n")).await;
    let address = client.stream.local_addr().expect("it's connected");
    for (database, words) in [
        (0, r#""SET" "k" "a b'\t\x00\xc3\xa9\"\\\a\b""#),
        (0, r#""HELLO" "2" "AUTH" "(redacted)" "(redacted)""#),
        (1, r#""SELECT" "1""#),
        (1, r#""MULTI""#),
        (1, r#""DISCARD""#),
        (1, r#""MULTI""#),
        (1, r#""GET" "b""#),
        (1, r#""EXEC""#),
    ] {
        let line = monitor.line().await;
        let (time, rest) = line.split_once(' ').expect("a line has a time");
        assert!(time.starts_with('+') && time.parse::<f64>().is_ok(), "{line}");
        assert_eq!(rest, format!("[{database} {address}] {words}"));
    }
    monitor.ask(&["RESET"], "+RESET\r\n").await;
    monitor.send("PING\r\nPING\r\n").await;
    monitor.expect("+PONG\r\n+PONG\r\n").await;
}

#[tokio::test]
async fn a_monitor_that_reads_nothing_is_disconnected() {
    let (_server, _monitor, mut client) = start().await;
    let key = "\0".repeat(60_000);
    for _ in 0..1000 {
        client.ask(&["EXISTS", &key], ":0\r\n").await;
        client.send("CLIENT LIST\r\n").await;
        if !client.text().await.contains("flags=O") {
            return;
        }
    }
    panic!("the server keeps 240 MB for the monitor");
}
