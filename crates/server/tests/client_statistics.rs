//! Request counters in `INFO`, and the slow log.

use crate::client_support::{Client, Server, frame};

async fn connect() -> (Server, Client) {
    let server = Server::executing().await;
    let client = server.connect().await;
    (server, client)
}

/// Sends requests one at a time. Each must have a one-line reply.
async fn send_all(client: &mut Client, requests: &[&str]) {
    for request in requests {
        client.send(format!("{request}\r\n")).await;
        client.line().await;
    }
}

/// The fields of a section of `INFO`.
async fn info(client: &mut Client, section: &str) -> Vec<String> {
    client.send(frame(&["INFO", section])).await;
    client.text().await.lines().skip(1).map(str::to_string).collect()
}

/// Parses the total, rejected and failed call counts from a line of `INFO commandstats`.
fn calls(line: &str) -> (&str, [u64; 3]) {
    let (name, fields) = line.split_once(':').expect("a field");
    let figure = |name: &str| {
        let field = fields.split(',').find_map(|field| field.strip_prefix(name)?.strip_prefix('='));
        field.expect("the figure").parse().expect("a number")
    };
    (name, ["calls", "rejected_calls", "failed_calls"].map(figure))
}

#[tokio::test]
async fn requests_are_counted_by_command() {
    let (_server, mut client) = connect().await;
    send_all(&mut client, &["SET k v", "INCR k", "GET", "SET k", "nosuch", "PING", "CLIENT ID"]).await;
    send_all(&mut client, &["SELECT x", "MULTI", "SET k w", "PING"]).await;
    client.ask(&["EXEC"], "*2\r\n+OK\r\n+PONG\r\n").await;
    client.ask(&["GET", "none"], "$-1\r\n").await;
    client.ask(&["GET", "k"], "$1\r\nw\r\n").await;
    let lines = info(&mut client, "commandstats").await;
    let found: Vec<_> = lines.iter().map(|line| calls(line)).collect();
    assert_eq!(
        found,
        [
            ("cmdstat_client|id", [1, 0, 0]),
            ("cmdstat_exec", [1, 0, 0]),
            ("cmdstat_get", [2, 1, 0]),
            ("cmdstat_incr", [1, 0, 1]),
            ("cmdstat_multi", [1, 0, 0]),
            ("cmdstat_ping", [2, 0, 0]),
            ("cmdstat_select", [1, 0, 1]),
            ("cmdstat_set", [2, 1, 0]),
        ]
    );
    assert_eq!(info(&mut client, "errorstats").await, ["errorstat_ERR:count=5"]);
    let stats = info(&mut client, "stats").await;
    for figure in ["total_commands_processed:16", "expired_keys:0"] {
        assert!(stats.iter().any(|line| line == figure), "{figure} is missing in {stats:?}");
    }
}

#[tokio::test]
async fn errors_of_blocking_and_queued_commands_are_counted() {
    let (_server, mut client) = connect().await;
    send_all(&mut client, &["SET k v", "BLPOP k 0", "MULTI", "SET k", "DISCARD"]).await;
    let errors = ["errorstat_ERR:count=1", "errorstat_WRONGTYPE:count=1"];
    assert_eq!(info(&mut client, "errorstats").await, errors);
    let lines = info(&mut client, "commandstats").await;
    let set = lines.iter().find(|line| line.starts_with("cmdstat_set:")).expect("the command");
    assert_eq!(calls(set), ("cmdstat_set", [1, 1, 0]));
}

#[tokio::test]
async fn a_reset_zeroes_the_counters() {
    let (_server, mut client) = connect().await;
    send_all(&mut client, &["SET k v", "nosuch", "CONFIG RESETSTAT", "PING"]).await;
    let lines = info(&mut client, "commandstats").await;
    let found: Vec<_> = lines.iter().map(|line| calls(line)).collect();
    assert_eq!(found, [("cmdstat_config|resetstat", [1, 0, 0]), ("cmdstat_ping", [1, 0, 0])]);
    assert!(info(&mut client, "errorstats").await.is_empty());
}

#[tokio::test]
async fn info_shows_latencies_by_command() {
    let (_server, mut client) = connect().await;
    send_all(&mut client, &["SET k v", "CONFIG RESETSTAT", "DEBUG SLEEP 0.01"]).await;
    let lines = info(&mut client, "latencystats").await;
    let sleep = lines.iter().find_map(|line| line.strip_prefix("latency_percentiles_usec_debug|sleep:p50="));
    let p50 = sleep.and_then(|rest| rest.split(',').next()).expect("the percentile");
    assert!(p50.parse::<f64>().expect("a number") >= 10_000.0, "{p50}");
}

#[tokio::test]
async fn slow_requests_are_in_the_slow_log() {
    let (_server, mut client) = connect().await;
    send_all(&mut client, &["CLIENT SETNAME me", "PING", "DEBUG SLEEP 0.02"]).await;
    client.ask(&["SLOWLOG", "LEN"], ":1\r\n").await;
    client.send("SLOWLOG GET\r\n").await;
    client.expect("*1\r\n*6\r\n:0\r\n:").await;
    client.line().await;
    client.line().await;
    client.expect("*3\r\n$5\r\nDEBUG\r\n$5\r\nSLEEP\r\n$4\r\n0.02\r\n").await;
    assert!(client.text().await.starts_with("127.0.0.1:"));
    client.expect("$2\r\nme\r\n").await;
    client.ask(&["SLOWLOG", "RESET"], "+OK\r\n").await;
    client.ask(&["SLOWLOG", "GET", "-1"], "*0\r\n").await;
}

#[tokio::test]
async fn the_slow_log_can_record_all_requests_or_none() {
    let (_server, mut client) = connect().await;
    send_all(&mut client, &["CONFIG SET slowlog-log-slower-than 0", "SET k v", "AUTH secret"]).await;
    client.send("PONTOON STATUS\r\n").await;
    client.text().await;
    client.send("SLOWLOG GET 1\r\n").await;
    client.expect("*1\r\n*6\r\n:2\r\n:").await;
    client.line().await;
    client.line().await;
    client.expect("*2\r\n$4\r\nAUTH\r\n$10\r\n(redacted)\r\n").await;
    client.text().await;
    client.expect("$0\r\n\r\n").await;
    send_all(&mut client, &["CONFIG SET slowlog-log-slower-than -1", "SLOWLOG RESET"]).await;
    send_all(&mut client, &["DEBUG SLEEP 0.02"]).await;
    client.ask(&["SLOWLOG", "LEN"], ":0\r\n").await;
}

#[tokio::test]
async fn info_shows_the_configured_percentiles() {
    let (_server, mut client) = connect().await;
    client.ask(&["CONFIG", "SET", "latency-tracking-info-percentiles", "0.0 99.95"], "+OK\r\n").await;
    let lines = info(&mut client, "latencystats").await;
    assert!(lines[0].contains("config|set:p0=") && lines[0].contains(",p99.95="), "{lines:?}");
    client.send("CONFIG SET latency-tracking-info-percentiles 101\r\n").await;
    client.expect("-ERR CONFIG SET failed").await;
    client.line().await;
    send_all(&mut client, &["MULTI", "CONFIG SET latency-tracking no"]).await;
    client.ask(&["EXEC"], "*1\r\n+OK\r\n").await;
    assert!(info(&mut client, "latencystats").await.is_empty());
}

#[tokio::test]
async fn info_counts_watched_keys() {
    let (_server, mut client) = connect().await;
    for (request, [clients, keys]) in [("WATCH a b a", [1, 2]), ("UNWATCH", [0, 0])] {
        send_all(&mut client, &[request]).await;
        let lines = info(&mut client, "clients").await;
        assert!(lines.contains(&format!("watching_clients:{clients}")), "{lines:?}");
        assert!(lines.contains(&format!("total_watched_keys:{keys}")), "{lines:?}");
    }
}
