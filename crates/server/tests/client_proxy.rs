//! The server side of the proxy protocol.

use std::time::{Duration, Instant};

use pontoon_admin::Proxy;
use pontoon_connection::protocol::{Cause, Notice};
use pontoon_kv::{CommandError, Refusal, Reply};
use pontoon_replica::{Answer, NotExecuted, Overload, Unknown};

use crate::client_support::{Client, Server};

/// Reads a notice that has that many lines.
async fn notice(link: &mut Client, lines: usize) -> Notice {
    let mut frame = String::new();
    for _ in 0..lines {
        frame += &format!("{}\r\n", link.line().await.trim_end());
    }
    Notice::decode(frame.as_bytes()).expect("a notice").expect("a known one")
}

#[tokio::test]
async fn a_link_requires_a_matching_version_and_cluster() {
    let server = Server::start().await;
    let mut early = server.send("PROXY BEGIN 5 00000000000000ab 0 4503599627370496 secret\r\n").await;
    early.expect_line("-NOTREADY this server is starting").await;
    let mut link = server.connect_proxy().await;
    for (request, error) in [
        (
            "PROXY BEGIN 5 00000000000000cd 0 4503599627370496 secret",
            "-ERR this server belongs to cluster 00000000000000ab",
        ),
        ("PROXY BEGIN 99 any other words", "upgrade the servers"),
        ("PROXY PING 1", "upgrade the proxy"),
    ] {
        link.send(&format!("{request}\r\n")).await;
        let line = link.line().await;
        assert!(line.contains(error), "{line}");
    }
}

#[tokio::test]
async fn only_errors_about_the_attempt_itself_become_notices() {
    let server = Server::start().await;
    for (reason, cause) in [
        (NotExecuted::Busy(Overload::ApplyLag), Cause::Unavailable),
        (NotExecuted::Refused(Refusal::SessionUnknown), Cause::SessionExpired),
        (NotExecuted::Refused(Refusal::OutsideWindow), Cause::OutsideWindow),
        (NotExecuted::Refused(Refusal::Stale), Cause::Overtaken),
        (NotExecuted::Refused(Refusal::Deferred), Cause::Deferred),
    ] {
        let mut link = server.connect_proxy().await;
        link.send("PROXY WRITE 7 1 1 INCR n\r\n").await;
        server.core.answer(vec![(server.next().await[0].0, Answer::NotExecuted(reason))]);
        assert!(matches!(notice(&mut link, 7).await, Notice::Refused(seen, _) if seen == cause));
    }
    let mut link = server.connect_proxy().await;
    link.send("PROXY WRITE 7 1 1 INCR n\r\nPROXY WRITE 7 2 1 INCR n\r\n").await;
    let requests = server.next_requests(2).await;
    server.answer(requests[0].0, Reply::from(CommandError::new("NOREPLICAS not executed: quota")));
    server.core.answer(vec![(requests[1].0, Answer::Unknown(Unknown::Missed))]);
    link.expect("-NOREPLICAS not executed: quota\r\n").await;
    assert!(matches!(notice(&mut link, 6).await, Notice::Unknown(_)));
}

#[tokio::test]
async fn a_router_hears_from_a_server_that_owes_a_reply() {
    let server = Server::start().await;
    let mut router = server.send("PROXY PING 5 web1 1 .\r\n").await;
    server.next().await;
    for _ in 0..3 {
        assert!(matches!(notice(&mut router, 9).await, Notice::Status(status) if status.connections == 1));
    }
}

#[tokio::test]
async fn a_server_lists_each_proxy_once() {
    let server = Server::start().await;
    let mut routers = Vec::new();
    for words in ["web2 0", "web1 1", "web1 0"] {
        routers.push(server.send(format!("PROXY PING 5 {words} .\r\n")).await);
        server.next().await;
    }
    let proxies = [("web1", true), ("web2", false)];
    assert_eq!(
        server.service.proxies(),
        proxies.map(|(name, is_route)| Proxy { name: name.into(), is_route, ..Proxy::default() })
    );
}

#[tokio::test]
async fn a_link_cannot_take_the_invalidations_of_another_client() {
    let server = Server::start().await;
    let (_target, mut client) = (server.connect_proxy().await, server.connect().await);
    let redirect = "CLIENT TRACKING ON REDIRECT 4503599627370496\r\n";
    client.send(redirect).await;
    client.expect("+OK\r\n").await;
    let mut twin = server.connect_proxy().await;
    client.send(redirect).await;
    client.expect_line("-ERR The client ID").await;
    // This id belongs to a direct client.
    twin.send("PROXY BEGIN 5 00000000000000ab 0 1099511627777 secret\r\n").await;
    twin.expect_line("-ERR").await;
}

#[tokio::test]
async fn a_poll_that_is_resent_after_its_timeout_waits_once_more() {
    let server = Server::start().await;
    let mut link = server.connect_proxy().await;
    link.send("PROXY AGAIN 60000 XREAD BLOCK 30000 STREAMS k 0\r\n").await;
    let (look, _) = server.next().await.remove(0);
    let looked_at = Instant::now();
    server.answer(look, Reply::NullArray);
    link.expect("*-1\r\n").await;
    let waited = looked_at.elapsed();
    assert!((Duration::from_millis(100)..Duration::from_secs(30)).contains(&waited), "{waited:?}");
}
