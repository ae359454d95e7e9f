//! A connection that must close doesn't lose the data that its blocking command is popping.

use std::{sync::Arc, time::Duration};

use bytes::BytesMut;
use pontoon_connection::protocol::Notice;
use pontoon_kv::{Observer, Reply};
use pontoon_replica::{Input, Outage, Request, Ticket};
use pontoon_server::{Settings, core::Event};
use tokio::io::AsyncWriteExt;

use crate::client_support::{Client, Server, TIMEOUT, frame, pass, patient_settings};

/// An event that ends a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Timeout,
    Unblock,
    Kill,
    NewRight,
    DeletedUser,
    Stop,
    Eviction,
    MissedMessages,
    OutOfService,
}

const ENDS: [End; 9] = [
    End::Timeout,
    End::Unblock,
    End::Kill,
    End::NewRight,
    End::DeletedUser,
    End::Stop,
    End::Eviction,
    End::MissedMessages,
    End::OutOfService,
];

const CLIENT_MEMORY_BYTES: usize = 1 << 20;
/// The rules of the user `worker`.
const RULES: &str = "on >sesame allchannels allcommands ~k* ~l";

/// A server without a core, and a worker that waits for the lists `k` and `l`.
struct Scene {
    server: Server,
    worker: Client,
    worker_id: String,
    other: Client,
    end: End,
}

impl Scene {
    /// Returns once the worker's attempt to pop from `k` is in flight.
    async fn start(end: End) -> (Scene, Ticket) {
        let settings = Settings { client_memory_bytes_max: CLIENT_MEMORY_BYTES, ..patient_settings() };
        let server = Server::with(settings, 1024).await;
        server.publish_user("worker", RULES);
        let (mut worker, other) = (server.connect().await, server.connect().await);
        worker.ask(&["AUTH", "worker", "sesame"], "+OK\r\n").await;
        worker.send("CLIENT ID\r\n").await;
        let worker_id = worker.line().await.trim_start_matches(':').to_string();
        if end == End::MissedMessages {
            worker.send("HELLO 3\r\nSUBSCRIBE c\r\n").await;
            server.accept_subscription().await;
            while worker.line().await != "c" {}
            worker.expect(":1\r\n").await;
        }
        // With a thousand keys, the worker is the client that uses the most memory.
        let keys = (0..1000).map(|number| format!("k{number}"));
        let words = ["BLPOP", "k", "l"].map(String::from).into_iter().chain(keys).chain(["3600".into()]);
        worker.send(frame(&words.collect::<Vec<_>>())).await;
        let counts = [1, 1].into_iter().chain([0; 1000]).map(Reply::Integer);
        server.answer_next(Reply::Array(counts.collect())).await;
        let (ticket, attempt) = server.next().await.remove(0);
        assert!(matches!(attempt, Request::Take(_)), "an attempt has no deadline: {attempt:?}");
        (Scene { server, worker, worker_id, other, end }, ticket)
    }

    async fn end_wait(&mut self) {
        let Scene { server, worker_id, other, .. } = self;
        match self.end {
            End::Timeout => pass(Duration::from_secs(3600)).await,
            End::Unblock => other.ask(&["CLIENT", "UNBLOCK", worker_id], ":1\r\n").await,
            End::Kill => other.ask(&["CLIENT", "KILL", "ID", worker_id], ":1\r\n").await,
            End::NewRight => server.publish_user("worker", &format!("{RULES} ~m")),
            End::DeletedUser => server.core.publish_users(&Arc::default()),
            End::Stop => {
                server.stop.send_replace(true);
                return other.expect_closed().await;
            }
            End::Eviction => {
                // The largest client doesn't count, but it's evicted first.
                let mut writers = Vec::new();
                for _ in 0..3 {
                    let mut writer = server.connect().await;
                    writer.send(frame(&["SET", "m", &"x".repeat(CLIENT_MEMORY_BYTES * 7 / 20)])).await;
                    writers.push((writer, server.next().await[0].0));
                }
                for (mut writer, ticket) in writers {
                    server.answer(ticket, Reply::Ok);
                    writer.expect("+OK\r\n").await;
                }
            }
            End::OutOfService => server.core.update_notice(|notice| notice.outage = Some(Outage::CutOff)),
            End::MissedMessages => server.core.notifier().on_snapshot(),
        }
        // All tasks share one thread, so the worker's connection has seen the event after this.
        other.ask(&["PING"], "+PONG\r\n").await;
    }
}

#[tokio::test]
async fn an_attempt_in_flight_gets_its_reply_whatever_ends_the_wait() {
    for end in ENDS {
        let (mut scene, attempt) = Scene::start(end).await;
        scene.end_wait().await;
        scene.server.answer(attempt, Reply::Array(vec![Reply::Bytes("k".into()), Reply::Bytes("x".into())]));
        scene.worker.expect("*2\r\n$1\r\nk\r\n$1\r\nx\r\n").await;
        match end {
            End::Timeout | End::Unblock | End::OutOfService => scene.worker.ask(&["PING"], "+PONG\r\n").await,
            _ => scene.worker.expect_closed().await,
        }
    }
}

#[tokio::test]
async fn a_closing_connection_starts_no_further_attempts() {
    for end in ENDS.into_iter().filter(|end| ![End::Timeout, End::Unblock].contains(end)) {
        let (mut scene, attempt) = Scene::start(end).await;
        scene.end_wait().await;
        scene.server.answer(attempt, Reply::NullArray);
        scene.worker.expect_closed().await;
        if end == End::MissedMessages {
            assert!(
                matches!(scene.server.next().await[..], [(_, Request::Plain(_))]),
                "the subscription has ended"
            );
        }
        scene.server.assert_nothing_submitted();
    }
}

#[tokio::test]
async fn the_core_learns_that_the_client_of_an_attempt_has_left() {
    let (Scene { server, worker, .. }, attempt) = Scene::start(End::Timeout).await;
    drop(worker);
    expect_client_left(&server, attempt).await;
}

#[tokio::test]
async fn a_half_closed_client_still_gets_its_element() {
    let (Scene { server, mut worker, .. }, attempt) = Scene::start(End::Timeout).await;
    worker.stream.shutdown().await.expect("half of it can be closed");
    expect_client_left(&server, attempt).await;
    server.answer(attempt, Reply::Array(vec![Reply::Bytes("k".into()), Reply::Bytes("x".into())]));
    worker.expect("*2\r\n$1\r\nk\r\n$1\r\nx\r\n").await;
    worker.expect_closed().await;
}

/// Otherwise the proxy would send the same bytes again on a new link.
#[tokio::test]
async fn a_proxy_is_dismissed_after_quit_or_a_protocol_error() {
    let server = Server::start().await;
    let mut killed = BytesMut::new();
    Notice::Killed.encode(&mut killed);
    for (request, reply) in [("QUIT\r\n", "+OK"), ("*1\r\n$x\r\n", "-ERR Protocol error")] {
        let mut proxy = server.connect_proxy().await;
        proxy.send(request).await;
        proxy.expect_line(reply).await;
        proxy.expect(&killed).await;
        proxy.expect_closed().await;
    }
}

async fn expect_client_left(server: &Server, attempt: Ticket) {
    let inbox = server.inbox.clone();
    let event = tokio::task::spawn_blocking(move || inbox.recv_timeout(TIMEOUT)).await.expect("no panic");
    let Ok(Event::Input(input)) = event else { panic!("an input, not {event:?}") };
    assert!(matches!(*input, Input::ClientLeft(ticket) if ticket == attempt), "{input:?}");
}
