//! A pipeline gets the same replies as if its requests had run one at a time.

// The seed of a failure is printed.
#![allow(clippy::print_stderr)]

use std::{collections::BTreeMap, num::NonZero};

use bytes::BytesMut;
use pontoon_connection::TRIAL_BACKOFF;
use pontoon_kv::{Command, Database, Guard, Refusal, Seq, SessionId};
use pontoon_replica::{Answer, NotExecuted, Request};
use pontoon_resp::{Protocol, Reply};
use pontoon_server::core::{
    Inbox,
    reactor::{Network, Reactor},
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::{runtime::Handle, sync::oneshot};

use crate::client_support::{
    Client, Rng, Server, TIMEOUT, command, execute, frame, pass, server_and_client, settings,
};

fn command_of(request: &Request) -> &Command {
    match request {
        Request::Plain(command) => command,
        other => panic!("a plain request, not {other:?}"),
    }
}

#[tokio::test]
async fn replies_are_sent_in_request_order() {
    let server = Server::start().await;
    let mut client = server.send("SET a 1\r\nPING\r\nSET b 2\r\nAPPEND c xyz\r\nECHO hi\r\n").await;
    let batch = server.next().await;
    assert_eq!(batch.len(), 3, "one batch holds all that goes to the core");
    server.answer(batch[2].0, Reply::Integer(3));
    server.answer(batch[1].0, Reply::Nil);
    server.answer(batch[0].0, Reply::Ok);
    client.expect("+OK\r\n+PONG\r\n$-1\r\n:3\r\n$2\r\nhi\r\n").await;
}

/// Sends a pipeline, answers each batch that it submits with `reply`, and returns the batches. In a
/// batch, `W` is a write, `L` a logged read, `T` a trial read, `C` a chained request, and `R`
/// another read.
async fn batches(server: &Server, client: &mut Client, pipeline: &[&str], reply: &str) -> Vec<String> {
    client.send(pipeline.join("\r\n") + "\r\n").await;
    let mut batches = Vec::<String>::new();
    while batches.concat().len() < pipeline.len() {
        let mut batch = server.next().await;
        // Another connection shares the thread, so its reply comes after the rest of the batch.
        server.connect().await.ask(&["PING"], "+PONG\r\n").await;
        while !server.inbox.is_empty() {
            batch.extend(server.next().await);
        }
        let letter = |request: &Request| match request {
            Request::LoggedRead(_) => 'L',
            Request::Guarded(Guard::Trial, _) => 'T',
            Request::Guarded(..) => 'C',
            request if command_of(request).is_read() => 'R',
            _ => 'W',
        };
        batches.push(batch.iter().map(|(_, request)| letter(request)).collect());
        let answer = Answer::Reply(Reply::Bytes(reply.to_string().into()));
        server.core.answer(batch.iter().map(|(ticket, _)| (*ticket, answer.clone())).collect());
    }
    client.expect(format!("${}\r\n{reply}\r\n", reply.len()).repeat(pipeline.len())).await;
    batches
}

#[tokio::test]
async fn reads_and_writes_keep_their_order_across_keys() {
    let (server, mut client) = server_and_client().await;
    let cases: [(&[&str], &[&str]); 7] = [
        (&["SET k 1", "GET k", "SET k 2", "GET k"], &["WLWL"]),
        (&["SET lock me NX", "GET count"], &["WL"]),
        (&["GET count", "DEL lock"], &["TC"]),
        (&["GET a", "GET b", "SET c 1", "GET d", "SET e 1", "GET f"], &["TCCCCC"]),
        (&["SET a 1", "SET b 1", "KEYS *", "HGETALL c", "GET d"], &["WW", "RRR"]),
        (&["SET a 1", "GET b", "HGETALL c", "SET d 1"], &["WLTC"]),
        (&["GET a", "PUBLISH channel text"], &["TC"]),
    ];
    for (pipeline, expected) in cases {
        assert_eq!(batches(&server, &mut client, pipeline, "x").await, expected, "{pipeline:?}");
    }
}

#[tokio::test]
async fn reads_are_logged_only_if_a_write_would_join_their_chain() {
    let (server, mut client) = server_and_client().await;
    let large = format!("SET k {}", "v".repeat(4 << 10));
    let cases: [(&[&str], &[&str]); 6] = [
        (&["HGETALL h", "EXPIRE h 60"], &["TC"]),
        (&["GET a", "HGETALL h"], &["RR"]),
        (&["GET a", "SCAN 0", "DEL a"], &["RR", "W"]),
        (&["SCAN 0", "GET a", "DEL a"], &["RR", "W"]),
        (&["GET a", &large], &["R", "W"]),
        (&["GET a", "LPOP k 33"], &["R", "W"]),
    ];
    for (pipeline, expected) in cases {
        assert_eq!(batches(&server, &mut client, pipeline, "x").await, expected, "{pipeline:?}");
    }
    for (reads, expected) in
        [(32, vec![format!("T{}", "C".repeat(32))]), (33, vec!["R".repeat(33), "W".into()])]
    {
        let pipeline = [vec!["GET a"; reads], vec!["DEL a"]].concat();
        assert_eq!(batches(&server, &mut client, &pipeline, "x").await, expected);
    }
}

#[tokio::test]
async fn a_read_leads_a_transaction_only_if_that_writes() {
    let server = Server::start().await;
    let _writer = server.send("GET a\r\nMULTI\r\nINCR n\r\nEXEC\r\n").await;
    let chain = server.next_requests(2).await;
    assert!(matches!(
        chain[..],
        [(_, Request::Guarded(Guard::Trial, _)), (_, Request::Guarded(Guard::Chained, _))]
    ));
    let _reader = server.send("GET a\r\nMULTI\r\nGET n\r\nEXEC\r\n").await;
    assert!(server.next_requests(2).await.iter().all(|(_, request)| command_of(request).is_read()));
}

#[tokio::test]
async fn the_reads_of_read_only_users_and_of_caches_stay_out_of_the_log() {
    let server = Server::start().await;
    server.publish_user("anna", "on >sesame allkeys +@read");
    for setup in [&["AUTH", "anna", "sesame"], &["CLIENT", "TRACKING", "ON"]] {
        let mut client = server.connect().await;
        client.ask(setup, "+OK\r\n").await;
        client.send("GET a\r\nDEL a\r\n").await;
        assert_eq!(server.next().await[0].1, Request::Plain(Command::get("a")), "{setup:?}");
    }
}

#[tokio::test]
async fn reads_stay_out_of_the_log_for_a_while_after_a_chain_has_failed() {
    let pipeline = ["GET a", "DEL a"];
    for reason in [NotExecuted::Refused(Refusal::Deferred), NotExecuted::TimedOut] {
        let server = Server::start().await;
        let mut client = server.send("GET a\r\nDEL a\r\n").await;
        let chain = server.next_requests(2).await;
        server
            .core
            .answer(chain.iter().map(|(ticket, _)| (*ticket, Answer::NotExecuted(reason.clone()))).collect());
        if reason == NotExecuted::TimedOut {
            for _ in pipeline {
                client.expect_line("-NO").await;
            }
        } else {
            for request in pipeline {
                let [(ticket, again)] = &server.next().await[..] else { panic!("the write must wait") };
                assert_eq!(*again, Request::Plain(command(request)));
                server.answer(*ticket, Reply::Ok);
                client.expect("+OK\r\n").await;
            }
        }
        assert_eq!(batches(&server, &mut client, &pipeline, "x").await, ["R", "W"]);
        pass(TRIAL_BACKOFF).await;
        assert_eq!(batches(&server, &mut client, &pipeline, "x").await, ["TC"]);
    }
}

#[tokio::test]
async fn queries_stay_out_of_the_log_and_run_a_few_at_a_time() {
    let server = Server::start().await;
    let mut link = server.connect_proxy().await;
    let mut client = server.connect().await;
    for query in ["FT.SEARCH i *", "FT.AGGREGATE i *", "FT.TAGVALS i t"] {
        let pipeline = ["DEL a", query, "DEL a", "HGETALL b", query];
        assert_eq!(batches(&server, &mut client, &pipeline, "x").await, ["W", "R", "WT", "R"]);
        assert_eq!(batches(&server, &mut client, &[query; 17], "x").await, [&"R".repeat(16), "R"]);
    }
    // A proxy that predates search gives a query a sequence number, as it does any unknown command.
    let pipeline = ["DEL a", "PROXY WRITE 7 1 1 FT.SEARCH i *"];
    assert_eq!(batches(&server, &mut link, &pipeline, "x").await, ["W", "R"]);
}

#[tokio::test]
async fn a_chain_takes_only_small_requests() {
    let (server, mut client) = server_and_client().await;
    let large = format!("SET k {}", "v".repeat(4 << 10));
    for (last, letter) in [(&large[..], "W"), ("LPOP k 33", "W"), ("KEYS *", "R")] {
        let pipeline = ["DEL a", "HGETALL b", "DEL a", "HGETALL b", last];
        assert_eq!(batches(&server, &mut client, &pipeline, "x").await, ["WTCC", letter]);
    }
}

#[tokio::test]
async fn a_refused_read_ends_the_writes_that_it_has_deferred() {
    let server = Server::start().await;
    let mut client = server.send("DEL a\r\nHGETALL b\r\nDEL b\r\n").await;
    let batch = server.next_requests(3).await;
    server.answer(batch[0].0, Reply::Ok);
    let deferred = Answer::NotExecuted(NotExecuted::Refused(Refusal::Deferred));
    server.core.answer(vec![(batch[1].0, deferred.clone()), (batch[2].0, deferred)]);
    assert_eq!(server.next().await, [(batch[1].0, Request::Plain(command("HGETALL b")))]);
    server.core.answer(vec![(batch[1].0, Answer::NotExecuted(NotExecuted::TimedOut))]);
    for line in ["+OK", "-NOTREADY not executed", "-NOREPLICAS not executed"] {
        client.expect_line(line).await;
    }
    server.assert_nothing_submitted();
}

#[tokio::test]
async fn reads_bypass_the_log_once_the_writes_are_answered() {
    let server = Server::start().await;
    let mut client = server.send("SET a 1\r\nGET b\r\n").await;
    let batch = server.next_requests(2).await;
    server.answer(batch[0].0, Reply::Ok);
    client.expect("+OK\r\n").await;
    client.send("GET c\r\n").await;
    server.connect().await.ask(&["PING"], "+PONG\r\n").await;
    server.assert_nothing_submitted();
    server.answer(batch[1].0, Reply::Nil);
    assert_eq!(server.next().await[0].1, Request::Plain(Command::get("c")));
}

/// Another client writes `data`, and then `ready`.
#[tokio::test]
async fn a_read_that_overtakes_an_earlier_one_is_repeated() {
    let server = Server::start().await;
    let mut client = server.send("GET ready\r\nGET data\r\n").await;
    let reads = server.next_requests(2).await;
    server.answer(reads[1].0, Reply::Nil);
    server.answer(reads[0].0, Reply::Integer(1));
    assert_eq!(server.next().await, reads[1..]);
    server.answer(reads[1].0, Reply::Integer(2));
    client.expect(":1\r\n:2\r\n").await;
}

#[tokio::test]
async fn session_requests_neither_block_nor_wait_for_others() {
    let (server, mut client) = server_and_client().await;
    client.send("SET k 1\r\nONCE 7 1 1 GET k\r\nONCE 7 2 1 SET k 2\r\nSESSION OPEN\r\n").await;
    let batch = server.next().await;
    let (session, ack) = (SessionId(7), Seq(1));
    assert_eq!(
        batch[1..3].iter().map(|(_, request)| request.clone()).collect::<Vec<_>>(),
        [
            Request::once(Default::default(), session, Seq(1), ack, Command::get("k")),
            Request::once(Default::default(), session, Seq(2), ack, Command::set("k", "2")),
        ]
    );
    assert!(matches!(batch[3].1, Request::OpenSession { .. }));
    server.core.answer(vec![(batch[3].0, Answer::Opened(SessionId(i64::MAX as u64)))]);
    server.answer(batch[2].0, Reply::Ok);
    server.answer(batch[1].0, Reply::Nil);
    server.answer(batch[0].0, Reply::Ok);
    client.expect("+OK\r\n$-1\r\n+OK\r\n$19\r\n9223372036854775807\r\n").await;
}

#[tokio::test]
async fn a_digest_reflects_all_earlier_requests() {
    let server = Server::start().await;
    let mut client = server.send("SET k 1\r\nDEBUG DIGEST\r\nGET k\r\n").await;
    let batch = server.next().await;
    assert_eq!(batch.len(), 1, "{batch:?}");
    *server.digest.lock().expect("no panic") = "after";
    server.answer(batch[0].0, Reply::Ok);
    client.expect("+OK\r\n+after\r\n").await;
    server.answer_next(Reply::Nil).await;
    client.expect("$-1\r\n").await;
}

/// A random request as one line, and its command. Each write changes the key `steps`, too, so a
/// read of that key shows its place among the writes to all keys.
fn random_request(random: &mut Rng) -> (String, Command) {
    let key = format!("key{}", random.index(4));
    let other = format!("key{}", random.index(4));
    let value = format!("value{}", random.next());
    let line = match random.index(9) {
        0 | 1 => format!("SET {key} {value}"),
        2 => format!("APPEND {key} +"),
        3 => format!("DEL {key} {other}"),
        4 => format!("MGET {key} {other}"),
        5 => format!("BATCH 2 2 GET {key} 3 SET {other} {value}"),
        6 => "GET steps".to_string(),
        _ => format!("GET {key}"),
    };
    let command = command(&line);
    (line, command)
}

/// Sends requests in pieces of random length, and compares the replies with those of a model that
/// executes one request after the other.
async fn compare_with_model(client: Client, requests: usize, random: &mut Rng) {
    let mut model = BTreeMap::new();
    let (mut sent, mut expected) = (Vec::new(), BytesMut::new());
    for _ in 0..requests {
        let (line, command) = random_request(random);
        sent.extend(frame(&line.split(' ').collect::<Vec<_>>()));
        pontoon_resp::encode(&execute(&mut model, &command), Protocol::Resp2, &mut expected);
    }
    let (mut reader, mut writer) = client.stream.into_split();
    let mut pieces: Vec<Vec<u8>> = Vec::new();
    while !sent.is_empty() {
        let rest = sent.split_off(sent.len().min(1 + random.index(4000)));
        pieces.push(std::mem::replace(&mut sent, rest));
    }
    let sending = tokio::spawn(async move {
        for piece in pieces {
            writer.write_all(&piece).await.expect("the server reads");
        }
        writer
    });
    let mut got = vec![0; expected.len()];
    tokio::time::timeout(TIMEOUT, reader.read_exact(&mut got)).await.expect("in time").expect("all replies");
    let same = got.iter().zip(&expected).take_while(|(got, expected)| got == expected).count();
    assert!(
        same == expected.len(),
        "reply differs: {}",
        got[same..].iter().take(80).copied().collect::<Vec<_>>().escape_ascii()
    );
    drop(sending.await.expect("no panic"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_random_pipeline_is_answered_as_if_executed_one_by_one() {
    for seed in 0..20 {
        eprintln!("seed {seed}");
        let server = Server::start().await;
        server.run_core(Rng::new(seed));
        compare_with_model(server.connect().await, 500, &mut Rng::new(seed + 1000)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_of_ten_thousand_is_answered_in_order() {
    let server = Server::start().await;
    server.run_core(Rng::new(1));
    compare_with_model(server.connect().await, 10_000, &mut Rng::new(2)).await;
}

#[tokio::test]
async fn connections_on_several_network_threads_are_all_answered() {
    let (sender, inbox) = Inbox::new(1024);
    let network = Network::start(NonZero::new(3).expect("it is"), &sender).expect("there are threads");
    let server = Server::on(network.reactors().to_vec(), settings(), inbox).await;
    server.run_core(Rng::new(1));
    let mut clients = Vec::new();
    for _ in 0..7 {
        clients.push(server.connect().await);
    }
    for (number, client) in clients.iter_mut().enumerate() {
        client.ask(&["SET", &format!("k{number}"), "v"], "+OK\r\n").await;
    }
    drop(clients);
    server.stop.send_replace(true);
    tokio::time::timeout(TIMEOUT, server.serving).await.expect("in time").expect("no panic");
    tokio::task::spawn_blocking(|| network.stop()).await.expect("all threads end");
}

#[tokio::test]
async fn a_greeting_waits_for_writes_abandoned_on_other_threads() {
    let (sender, inbox) = Inbox::new(1024);
    let other = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let threads = [Handle::current(), other.handle().clone()];
    let reactors = threads.clone().map(|thread| Reactor::start(thread, sender.clone()));
    let (_end, ended) = oneshot::channel::<()>();
    std::thread::spawn(move || other.block_on(ended));
    let server = Server::on(reactors.into(), settings(), inbox).await;
    // Connections alternate between the threads, starting with the other one.
    let old = server.send(frame(&["INCR", "n"])).await;
    server.next_requests(1).await;
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let (pause, paused) = oneshot::channel();
    threads[1].spawn(async move { (pause.send(()), resumed.recv()) });
    paused.await.expect("the thread is running");
    drop(old);
    let mut new = server.send("PING\r\nCLIENT SETINFO lib-name shop\r\n").await;
    new.expect("+PONG\r\n").await;
    drop(resume);
    let (ticket, request) = server.next_requests(1).await.remove(0);
    assert_eq!(request, Request::Plain(Command::barrier()));
    server.answer(ticket, Reply::Ok);
    new.expect("+OK\r\n").await;
}

#[tokio::test]
async fn a_throttled_pipeline_is_refused_as_a_whole() {
    let (server, mut client) = server_and_client().await;
    server.core.throttle().set(Database::all());
    client.send(frame(&["INCR", "n"]).repeat(3)).await;
    tokio::time::pause();
    let first = server.next_requests(1).await;
    server.core.answer(vec![(first[0].0, Answer::NotExecuted(NotExecuted::NoMajority))]);
    tokio::time::resume();
    for code in ["-NOTREADY", "-NOREPLICAS", "-NOREPLICAS"] {
        client.expect_line(&format!("{code} not executed")).await;
    }
    server.assert_nothing_submitted();
}
