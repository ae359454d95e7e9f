//! Client memory: unread replies and incomplete requests.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use pontoon_kv::Reply;
use pontoon_random::{Rng, for_seeds, scaled};
use pontoon_replica::{Answer, NotExecuted};
use pontoon_server::{
    Settings,
    core::{Event, Inbox, reactor::Network},
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::client_support::{Client, Server, TIMEOUT, frame, pass, server_and_client, settings};

const MIB: usize = 1 << 20;

/// Answers all requests with this reply, and counts them.
fn answer_all(server: &Server, reply: Reply) -> Arc<AtomicUsize> {
    let answered = Arc::new(AtomicUsize::new(0));
    let count = answered.clone();
    server.spawn_core(move |mut events, core| {
        while let Some(Event::Requests(_, requests)) = events.next() {
            count.fetch_add(requests.len(), Ordering::Relaxed);
            let answer = Answer::Reply(reply.clone());
            core.answer(requests.into_iter().map(|(ticket, _)| (ticket, answer.clone())).collect());
        }
    });
    answered
}

/// Reads this many replies of the same length.
async fn read_replies(client: &mut Client, count: usize, value: &[u8]) {
    let expected = [format!("${}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat();
    let mut reply = vec![0; expected.len()];
    for number in 0..count {
        client.stream.read_exact(&mut reply).await.unwrap_or_else(|error| panic!("reply {number}: {error}"));
        assert!(reply == expected, "reply {number}");
    }
}

/// Advances time by minutes until the server has closed all connections but this one.
async fn await_disconnect(server: &Server) {
    let mut observer = server.connect().await;
    // The one-minute timeout restarts whenever the socket buffers accept more of a reply.
    for minute in 1.. {
        if observer.figure("clients", "connected_clients").await == 1 {
            return;
        }
        assert!(minute < 100, "the client is still connected");
        pass(Duration::from_secs(61)).await;
    }
}

/// As `pipeline.execute()` does in redis-py. Neither the requests nor the replies fit into the
/// sockets' buffers.
#[tokio::test]
async fn a_client_may_send_its_whole_pipeline_before_it_reads() {
    const COUNT: usize = 8_000;
    let server = Server::start().await;
    let value = Bytes::from(vec![b'x'; 10_000]);
    answer_all(&server, Reply::Bytes(value.clone()));
    let mut client = server.send(frame(&["GET", &"k".repeat(4_000)]).repeat(COUNT)).await;
    client.stream.shutdown().await.expect("half of it can be closed");
    read_replies(&mut client, COUNT, &value).await;
    client.expect_closed().await;
}

#[tokio::test]
async fn a_client_that_lets_replies_pile_up_is_disconnected() {
    let server = Server::start().await;
    answer_all(&server, Reply::Bytes(vec![b'x'; 16 * MIB].into()));
    let mut client = server.send(frame(&["GET", "k"])).await;
    client.stream.shutdown().await.expect("half of it can be closed");
    client.stream.read_u8().await.expect("a reply");
    await_disconnect(&server).await;
    let mut rest = Vec::new();
    let read = client.stream.read_to_end(&mut rest).await;
    assert!(read.is_err() || rest.len() < 16 * MIB, "all of it came");
}

#[tokio::test]
async fn a_client_that_reads_no_replies_gets_no_further_ones() {
    let server = Server::start().await;
    let answered = answer_all(&server, Reply::Bytes(vec![b'x'; MIB].into()));
    let mut client = server.send(frame(&["GET", "k"]).repeat(500)).await;
    client.stream.read_u8().await.expect("a reply");
    await_disconnect(&server).await;
    // The server accepts requests while it has less than 32 MiB of replies. The sockets' buffers
    // hold some more.
    let answered = answered.load(Ordering::Relaxed);
    assert!(answered < 100, "{answered} MiB of replies");
}

#[tokio::test]
async fn clients_never_see_that_a_read_was_postponed() {
    let server = Server::start().await;
    let mut client = server.send(frame(&["GET", "k"]).repeat(3)).await;
    let reads = server.next_requests(3).await;
    server.answer(reads[0].0, Reply::Integer(1));
    for (ticket, _) in &reads[1..] {
        server.core.answer(vec![(*ticket, Answer::NotExecuted(NotExecuted::Postponed))]);
    }
    let again = server.next_requests(2).await;
    assert_eq!(again, reads[1..]);
    for (ticket, _) in again {
        server.answer(ticket, Reply::Integer(2));
    }
    client.expect(":1\r\n:2\r\n:2\r\n").await;
}

#[tokio::test]
async fn partial_requests_count_toward_client_memory() {
    const ARGUMENTS: usize = 200_000;
    let server = Server::with(Settings { client_memory_bytes_max: 16 * MIB, ..settings() }, 1024).await;
    let request = [format!("*{ARGUMENTS}\r\n").into_bytes(), b"$0\r\n\r\n".repeat(ARGUMENTS - 1)].concat();
    // On the wire, all of them are below the bound.
    assert!(8 * request.len() < 10 * MIB);
    let mut clients = Vec::new();
    for _ in 0..8 {
        clients.push(server.send(&request).await);
    }
    let mut observer = server.connect().await;
    while observer.figure("clients", "connected_clients").await >= 5 {}
}

/// The bound on arguments limits memory, so it's as low as commands allow.
#[tokio::test]
async fn a_request_may_have_as_many_arguments_as_a_command_needs() {
    const COMMANDS: usize = pontoon_kv::limits::COMMAND_PARTS_MAX / 5;
    let (server, mut client) = server_and_client().await;
    let (words, digits) = (2 + 6 * COMMANDS, COMMANDS.to_string().len());
    let header = format!("*{words}\r\n$5\r\nBATCH\r\n${digits}\r\n{COMMANDS}\r\n").into_bytes();
    let member = b"$1\r\n5\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n$2\r\nNX\r\n$3\r\nGET\r\n";
    client.send([header, member.repeat(COMMANDS)].concat()).await;
    server.answer_single(Reply::Ok).await;
    client.expect("+OK\r\n").await;
}

/// Each watched key took 160 bytes, of which only two used to be counted.
#[tokio::test]
async fn watched_keys_count_toward_client_memory() {
    const KEYS: usize = 20_000;
    let server = Server::with(Settings { client_memory_bytes_max: 16 * MIB, ..settings() }, 1024).await;
    answer_all(&server, Reply::Array(vec![Reply::Integer(1); KEYS]));
    let mut client = server.connect().await;
    // One connection may exceed the limit by 100 MiB, for the largest request.
    for round in 0..50 {
        let mut request = vec!["WATCH".to_string()];
        request.extend((0..KEYS).map(|number| format!("{round}-{number}")));
        // The server may have closed the connection already.
        let _ = client.stream.write_all(&frame(&request)).await;
    }
    let mut replies = Vec::new();
    let closed = tokio::time::timeout(TIMEOUT, client.stream.read_to_end(&mut replies)).await;
    assert!(closed.is_ok(), "the client is still connected");
}

/// Small writes waiting for a majority used to take gigabytes, because each retained a buffer of
/// unrelated input.
#[tokio::test]
async fn long_waiting_requests_retain_no_buffers() {
    let (server, mut client) = server_and_client().await;
    let mut next_is_copied = async || {
        client.send(frame(&["INCR", "k"])).await;
        let (_, request) = server.next_requests(1).await.remove(0);
        let command = request.command().expect("an INCR").clone();
        drop(request);
        command.args()[0].is_unique()
    };
    assert!(!next_is_copied().await);
    assert!(!next_is_copied().await);
    pass(Duration::from_millis(200)).await;
    assert!(next_is_copied().await);
}

/// Number of clients in a burst.
const BURST_CLIENTS: usize = 50;

/// A client's requests, each with the replies that it waits for before it continues.
type Dialog = Vec<(Vec<u8>, String)>;

/// Runs the dialogs at once, on a server with this much memory for all clients.
async fn send_burst(memory_bytes: usize, dialogs: Vec<Dialog>, answer: Reply) {
    let (sender, inbox) = Inbox::new(1024);
    let network = Network::start(8.try_into().unwrap(), &sender).unwrap();
    let settings = Settings { client_memory_bytes_max: memory_bytes, ..settings() };
    let server = Server::on(network.reactors().to_vec(), settings, inbox).await;
    answer_all(&server, answer);
    let mut clients = Vec::new();
    for dialog in dialogs {
        clients.push((server.connect().await, dialog));
    }
    let uploads = clients.into_iter().map(|(mut client, dialog)| async move {
        for (request, expected) in dialog {
            // The uploads overlap, as they would on a real network.
            for part in request.chunks(20_000) {
                client.stream.write_all(part).await.unwrap();
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            client.expect(expected).await;
        }
    });
    tokio::task::JoinSet::from_iter(uploads).join_all().await;
}

/// A transaction that sets values of these sizes, and waits for every reply.
fn transaction(sizes: &[usize]) -> Dialog {
    let writes = sizes.iter().map(|size| (frame(&["SET", "k", &"v".repeat(*size)]), "+QUEUED\r\n".into()));
    let results = format!("*{}\r\n{}", sizes.len(), "+OK\r\n".repeat(sizes.len()));
    [vec![(frame(&["MULTI"]), "+OK\r\n".into())], writes.collect(), vec![(frame(&["EXEC"]), results)]]
        .concat()
}

/// Joins the requests, so that all are sent before the first reply is read.
fn pipelined(dialog: Dialog) -> Dialog {
    let (requests, replies): (Vec<_>, String) = dialog.into_iter().unzip();
    vec![(requests.concat(), replies)]
}

#[tokio::test]
async fn a_burst_of_uploads_waits_instead_of_being_evicted() {
    let dialog = vec![(frame(&["SET", "k", &"v".repeat(500_000)]), "+OK\r\n".into())];
    send_burst(4 * MIB, vec![dialog; BURST_CLIENTS], Reply::Ok).await;
}

#[tokio::test]
async fn a_burst_of_transactions_waits_instead_of_being_evicted() {
    let dialog = pipelined(transaction(&[150_000, 1].repeat(3)));
    send_burst(4 * MIB, vec![dialog; BURST_CLIENTS], Reply::Array(vec![Reply::Ok; 6])).await;
}

#[test]
fn no_client_is_evicted_from_a_random_burst_of_transactions() {
    /// The size from which a request is an upload.
    const UPLOAD: u64 = pontoon_net::memory::SHARE_BYTES_MIN as u64;
    const SIZES: [(u64, u64); 4] = [(1, 100), (UPLOAD - 64, UPLOAD + 64), (UPLOAD, 5 * UPLOAD), (1, 600_000)];
    for_seeds(0..scaled(50), |seed| {
        let mut rng = Rng::new(seed);
        let (commands, pipelining) = (1 + rng.index(6), *rng.pick(&[0.0, 0.5, 1.0]));
        let ranges = [*rng.pick(&SIZES), *rng.pick(&SIZES), *rng.pick(&SIZES[2..])];
        let dialogs = (0..BURST_CLIENTS).map(|_| {
            let ranges: Vec<_> = (0..commands).map(|_| *rng.pick(&ranges)).collect();
            let sizes: Vec<_> = ranges.into_iter().map(|range| rng.within(range) as usize).collect();
            if rng.chance(pipelining) { pipelined(transaction(&sizes)) } else { transaction(&sizes) }
        });
        // Short commands never wait, so they must fit into the quarter that uploads leave free.
        let memory_bytes = 4 * BURST_CLIENTS * (commands + 1) * UPLOAD as usize;
        let burst = send_burst(memory_bytes, dialogs.collect(), Reply::Array(vec![Reply::Ok; commands]));
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(burst);
    });
}

/// A reactor holds its runtime's file descriptors, and all tests share the limit of one process.
#[tokio::test]
async fn a_dropped_server_releases_its_reactors() {
    let (sender, inbox) = Inbox::new(1024);
    let network = Network::start(1.try_into().unwrap(), &sender).unwrap();
    let reactor = Arc::downgrade(&network.reactors()[0]);
    let server = Server::on(network.reactors().to_vec(), settings(), inbox).await;
    server.run_machine();
    server.connect().await.ask(&["SET", "k", "v"], "+OK\r\n").await;
    drop((server, network));
    let released = async {
        while reactor.strong_count() > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TIMEOUT / 2, released).await.expect("nothing outlives the server");
}

#[tokio::test]
async fn announcing_an_upload_takes_no_memory_from_others() {
    let server = Server::with(Settings { client_memory_bytes_max: 4 * MIB, ..settings() }, 1024).await;
    answer_all(&server, Reply::Ok);
    let _idle = server.send(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$9000000\r\n").await;
    let request = [&b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$20000\r\n"[..], &[b'v'; 20_000], b"\r\n"].concat();
    let uploads = async {
        for _ in 0..50 {
            assert_eq!(server.send(&request).await.stream.read_u8().await.unwrap(), b'+');
        }
    };
    tokio::time::timeout(TIMEOUT, uploads).await.unwrap();
    assert_eq!(server.connect().await.figure("stats", "evicted_clients").await, 0);
}

#[tokio::test]
async fn a_stalled_upload_is_closed_once_another_waits_for_it() {
    let server = Server::with(Settings { client_memory_bytes_max: 4 * MIB, ..settings() }, 1024).await;
    answer_all(&server, Reply::Ok);
    let request = frame(&["SET", "k", &"v".repeat(3 * MIB + MIB / 2)]);
    let (mut observer, mut stalled) = (server.connect().await, server.send(&request[..3 * MIB]).await);
    while observer.figure("stats", "total_net_input_bytes").await < 3 * MIB {}
    observer.ask(&["SET", "k", &"v".repeat(50_000)], "+OK\r\n").await;
    assert_eq!(observer.figure("stats", "evicted_clients").await, 0);
    observer.ask(&["SET", "k", &"v".repeat(MIB)], "+OK\r\n").await;
    stalled.expect_closed().await;
}

#[tokio::test]
async fn an_idle_transaction_loses_its_turn_but_not_its_connection() {
    let server = Server::with(Settings { client_memory_bytes_max: 4 * MIB, ..settings() }, 1024).await;
    answer_all(&server, Reply::Ok);
    let (mut small, mut large) = (server.connect().await, server.connect().await);
    for (client, count, bytes) in [(&mut small, 1, 30_000), (&mut large, 6, MIB / 2)] {
        client.ask(&["MULTI"], "+OK\r\n").await;
        for _ in 0..count {
            client.ask(&["SET", "k", &"v".repeat(bytes)], "+QUEUED\r\n").await;
        }
    }
    server.connect().await.ask(&["SET", "k", &"v".repeat(MIB)], "+OK\r\n").await;
    small.ask(&["DISCARD"], "+OK\r\n").await;
    large.ask(&["DISCARD"], "+OK\r\n").await;
}

#[tokio::test]
async fn a_large_transaction_does_not_wait_for_its_own_memory() {
    let server = Server::with(Settings { client_memory_bytes_max: MIB, ..settings() }, 1024).await;
    let writes = frame(&["SET", "k", &"v".repeat(20_000)]).repeat(200);
    let mut client = server.send([frame(&["MULTI"]), writes].concat()).await;
    client.expect(format!("+OK\r\n{}", "+QUEUED\r\n".repeat(200))).await;
}
