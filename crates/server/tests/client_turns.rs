//! Blocked clients are served in turn.

use pontoon_kv::{CommandError, Reply, blocking::Miss};
use pontoon_replica::Request;
use tokio::io::AsyncWriteExt;

use crate::client_support::{Client, Server};

/// Sends a request on a new connection, and waits until it's the `count`th blocked client.
async fn block(server: &Server, request: &str, count: usize) -> Client {
    let client = server.send(request).await;
    while !counts_as_blocked(server, count).await {}
    client
}

async fn counts_as_blocked(server: &Server, count: usize) -> bool {
    server.connect().await.figure("clients", "blocked_clients").await == count
}

fn count(elements: i64) -> Reply {
    Reply::Array(vec![Reply::Integer(elements)])
}

/// Valkey 9.1 has the test "Unblock fairness is kept while pipelining", and Redis 8.8.0 passes it.
#[tokio::test]
async fn a_later_client_leaves_the_element_to_an_earlier_one() {
    let server = Server::start().await;
    let _first = server.send_pop("BLPOP k 0\r\n").await;
    let slow_look = server.next().await[0].0;
    let mut second = server.send_pop("BLPOP k 0.001\r\n").await;
    server.answer_next(count(1)).await;
    second.expect("*-1\r\n").await;
    server.assert_nothing_submitted();
    server.answer(slow_look, count(0));
    server.answer_next(count(1)).await;
    assert!(matches!(server.next().await[0].1, Request::Take(_)));
}

/// As in Valkey's test "BLMPOP with multiple blocked clients".
#[tokio::test]
async fn a_later_client_with_a_count_leaves_enough_elements() {
    for (earlier, later) in [(1, 10), (10, 1)] {
        let server = Server::start().await;
        let _first = server.send_pop(format!("BLMPOP 0 1 k LEFT COUNT {earlier}\r\n")).await;
        server.next().await;
        let mut second = server.send_pop(format!("BLMPOP 0.001 1 k LEFT COUNT {later}\r\n")).await;
        server.answer_next(count(5)).await;
        second.expect("*-1\r\n").await;
        server.assert_nothing_submitted();
    }
}

#[tokio::test]
async fn a_new_consumer_leaves_the_entry_to_a_waiting_one() {
    let server = Server::executing().await;
    let mut second = server.connect().await;
    second.ask(&["XGROUP", "CREATE", "s", "g", "$", "MKSTREAM"], "+OK\r\n").await;
    let mut first = block(&server, "XREADGROUP GROUP g a BLOCK 0 STREAMS s >\r\n", 1).await;
    second.send("XADD s 1 f v\r\nXREADGROUP GROUP g b BLOCK 0 STREAMS s >\r\n").await;
    first.expect("*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n1-0\r\n").await;
}

#[tokio::test]
async fn a_client_waiting_for_another_type_does_not_block_others() {
    let server = Server::executing().await;
    let _of_set = block(&server, "BZPOPMIN k 0\r\n", 1).await;
    let mut of_list = block(&server, "BLPOP k 0\r\n", 2).await;
    server.connect().await.ask(&["RPUSH", "k", "x"], ":1\r\n").await;
    of_list.expect("*2\r\n$1\r\nk\r\n$1\r\nx\r\n").await;
}

/// In fppt/jedis-mock #771, one of two waiting clients never got its turn.
#[tokio::test]
async fn a_client_that_keeps_losing_claims_its_queue() {
    let server = Server::start().await;
    let mut client = server.send_pop("BLPOP k 0\r\n").await;
    for _ in 0..3 {
        let look = server.next().await[0].0;
        server.announce_write();
        server.answer(look, count(0));
    }
    let (ticket, Request::Plain(claim)) = server.next().await.remove(0) else { panic!("no claim") };
    assert_eq!(claim.name(), "claim");
    server.answer(ticket, Reply::Ok);
    // The element is left for an earlier claim, whose client is gone. No write follows.
    for reply in [Miss::LeftForOthers.into(), Reply::Integer(7)] {
        server.answer_next(count(1)).await;
        server.answer_next(reply).await;
    }
    client.expect(":7\r\n").await;
}

#[tokio::test]
async fn a_client_that_half_closes_immediately_pops_nothing() {
    let server = Server::start().await;
    let mut client = server.send_pop("BLPOP k 0\r\n").await;
    let look = server.next().await[0].0;
    client.stream.shutdown().await.expect("half of it can be closed");
    server.answer(look, count(1));
    client.expect_closed().await;
    assert!(server.inbox.try_iter().all(|event| !matches!(event, pontoon_server::core::Event::Requests(..))));
}

/// Otherwise, a `SET` that follows the `INFO` could make the command fail.
#[tokio::test]
async fn a_client_counts_as_blocked_only_after_its_first_check() {
    let server = Server::start().await;
    let _client = server.send_pop("BLPOP k 0\r\n").await;
    let look = server.next().await[0].0;
    assert!(counts_as_blocked(&server, 0).await);
    server.answer(look, count(0));
    while !counts_as_blocked(&server, 1).await {}
}

#[tokio::test]
async fn a_key_replaced_before_the_attempt_fails_only_a_first_check() {
    let replaced = || Reply::from(Miss::SourceFailed(CommandError::WRONG_TYPE));
    for (replies, expected) in [
        (vec![count(1), replaced()], "-WRONGTYPE"),
        (vec![count(0), count(1), replaced(), count(1), Reply::Integer(7)], ":7"),
    ] {
        let server = Server::start().await;
        let mut client = server.send_pop("BLPOP k 0\r\n").await;
        for reply in replies {
            let ticket = server.next().await[0].0;
            server.announce_write();
            server.answer(ticket, reply);
        }
        client.expect_line(expected).await;
    }
}

/// This server may lack a push to `a` that was acknowledged before the call.
#[tokio::test]
async fn a_stale_count_neither_skips_a_key_nor_ends_a_call() {
    for stale in [Reply::Integer(0), CommandError::WRONG_TYPE.into()] {
        let server = Server::start().await;
        let _client = server.send("BLPOP a b 0.001\r\n").await;
        server.answer_next(Reply::Array(vec![stale, Reply::Integer(1)])).await;
        assert!(matches!(&server.next().await[0].1, Request::BlockedRead(_)));
    }
}
