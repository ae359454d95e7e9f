//! Limits on client connections: requests in flight, memory, time and connection count.

use std::time::Duration;

use bytes::Bytes;
use pontoon_kv::{Limits, ReadContext, Reply};
use pontoon_replica::{Answer, NotExecuted, Unknown};
use pontoon_server::{
    Settings,
    client::{BindError, Listener},
};
use tokio::io::AsyncWriteExt;

use crate::client_support::{
    Client, Server, TIMEOUT, frame, pass, patient_settings, server_and_client, settings,
};

#[tokio::test]
async fn at_most_1024_requests_per_connection_are_in_flight() {
    let server = Server::with(patient_settings(), 1024).await;
    let mut client = server.send(frame(&["SUNIONSTORE", "k", "l"]).repeat(3000)).await;
    for count in [128, 256, 512, 1024, 1024, 56] {
        let requests = server.next_requests(count).await;
        server.assert_nothing_submitted();
        for (ticket, _) in requests.iter().rev() {
            server.answer(*ticket, Reply::Integer(0));
        }
        client.expect(":0\r\n".repeat(count)).await;
    }
}

#[tokio::test]
async fn only_a_few_connections_get_a_burst_of_cheap_requests() {
    let server = Server::with(patient_settings(), 1024).await;
    let mut clients = Vec::new();
    for count in [1024; 16].into_iter().chain([128]) {
        clients.push(server.send("SET k v\r\n".repeat(1100)).await);
        server.next_requests(count).await;
        server.assert_nothing_submitted();
    }
}

#[tokio::test]
async fn a_costly_request_ends_a_burst() {
    let server = Server::with(patient_settings(), 1024).await;
    let _client = server.send("INCR n\r\n".repeat(200) + &"SUNIONSTORE k l\r\n".repeat(9)).await;
    server.next_requests(201).await;
    server.assert_nothing_submitted();
}

/// Otherwise the requests of a burst would time out, or get `-TRYAGAIN`.
#[tokio::test]
async fn a_late_answer_slows_its_connection_down() {
    let server = Server::with(patient_settings(), 1024).await;
    let mut client = server.send(frame(&["SUNIONSTORE", "k", "l"]).repeat(400)).await;
    for count in [128, 64, 32, 16, 16] {
        let requests = server.next_requests(count).await;
        pass(patient_settings().request_timeout / 4).await;
        for (ticket, _) in requests {
            server.assert_nothing_submitted();
            server.answer(ticket, Reply::Integer(0));
            client.expect(":0\r\n").await;
        }
    }
}

#[tokio::test]
async fn requests_in_flight_are_bounded_in_bytes() {
    let server = Server::with(patient_settings(), 1024).await;
    let client = server.connect().await;
    let key = vec![b'x'; 60 << 10];
    let (_reader, mut writer) = client.stream.into_split();
    let sending = tokio::spawn(async move {
        let request = frame(&[&[&b"EXISTS"[..]][..], &[&key[..]; 10]].concat());
        for _ in 0..60 {
            writer.write_all(&request).await.expect("the server reads in the end");
        }
        writer
    });
    // The last of these exceeds 32 MiB.
    let requests = server.next_requests(55).await;
    server.assert_nothing_submitted();
    for (ticket, _) in requests {
        server.answer(ticket, Reply::Integer(0));
    }
    server.next_requests(5).await;
    drop(sending.await.expect("no panic"));
}

/// Without this bound, sixteen connections with 32 MiB each kept the disks busy for longer than the
/// request timeout, and all their writes ended as unknown.
#[tokio::test]
async fn large_writes_of_all_connections_are_bounded_in_bytes() {
    let server = Server::start().await;
    let mut clients = Vec::new();
    for _ in 0..5 {
        clients.push(server.send(large_write()).await);
    }
    read_by_now(&server, 5).await;
    // Two of them fit in 32 MiB.
    let mut waiting = server.next_requests(2).await;
    let mut other = server.connect().await;
    for small in [frame(&["SET", "k", "small"]), frame(&["GET", "k"])] {
        other.send(small).await;
        server.answer_single(Reply::Ok).await;
        other.expect("+OK\r\n").await;
    }
    server.assert_nothing_submitted();
    for _ in 0..3 {
        server.answer(waiting.remove(0).0, Reply::Ok);
        waiting.extend(server.next_requests(1).await);
        server.assert_nothing_submitted();
    }
    for (ticket, _) in waiting {
        server.answer(ticket, Reply::Ok);
    }
    for mut client in clients {
        client.expect("+OK\r\n").await;
    }
}

#[tokio::test]
async fn a_large_write_without_a_permit_is_refused_in_time() {
    let settings = Settings { request_timeout: Duration::from_millis(100), ..settings() };
    let server = Server::with(settings, 16).await;
    let _full = take_all_permits(&server).await;
    let mut late = server.send([large_write(), frame(&["PING"])].concat()).await;
    late.expect_line("-NOTREADY not executed: large writes").await;
    late.expect("+PONG\r\n").await;
    server.assert_nothing_submitted();
}

/// Otherwise a client that reconnects and repeats its writes could have any number in flight.
#[tokio::test]
async fn large_writes_keep_their_permits_after_a_disconnect() {
    let settings = Settings { request_timeout: Duration::from_millis(100), ..settings() };
    let server = Server::with(settings, 16).await;
    let [(_first, ticket), _second] = take_all_permits(&server).await;
    let mut late = server.connect().await;
    // If the clients closed their sockets instead, their connections would wait for the answers.
    late.ask(&["CLIENT", "KILL", "TYPE", "normal"], ":2\r\n").await;
    while late.figure("clients", "connected_clients").await != 1 {}
    late.send(large_write()).await;
    late.expect_line("-TRYAGAIN").await;
    server.answer(ticket, Reply::Ok);
    late.send(large_write()).await;
    server.answer_single(Reply::Ok).await;
    late.expect("+OK\r\n").await;
}

#[tokio::test]
async fn a_client_that_reads_no_replies_holds_no_permit() {
    let server = Server::start().await;
    let [(_first, ticket), _second] = take_all_permits(&server).await;
    let mut client = server.connect().await;
    // The write would wait for plain reads, and not for its permit.
    client.send([frame(&["ONCE", "7", "1", "1", "GET", "other"]).repeat(20), large_write()].concat()).await;
    let reads = server.next_requests(20).await;
    // Do this before replying, because a connection with 32 MiB of pending replies stops reading
    // requests.
    read_by_now(&server, 23).await;
    let value = Bytes::from(vec![b'x'; 4 << 20]);
    for (read, _) in reads {
        server.answer(read, Reply::Bytes(value.clone()));
    }
    server.assert_nothing_submitted();
    server.answer(ticket, Reply::Ok);
    server.next_requests(1).await;
}

#[tokio::test]
async fn a_stopping_server_refuses_queued_large_writes() {
    let server = Server::start().await;
    let full = take_all_permits(&server).await;
    let mut late = server.send(large_write()).await;
    read_by_now(&server, 3).await;
    server.stop.send(true).expect("the server runs");
    late.expect_line("-READONLY not executed").await;
    for (mut client, ticket) in full {
        server.answer(ticket, Reply::Ok);
        client.expect("+OK\r\n").await;
    }
}

/// Waits until the server has read this many requests, not counting this function's own.
async fn read_by_now(server: &Server, requests: usize) {
    let mut observer = server.connect().await;
    for observed in 0.. {
        if observer.figure("stats", "total_commands_processed").await >= requests + observed {
            return;
        }
    }
}

/// More than a third of the bytes that the core gets at a time.
fn large_write() -> Vec<u8> {
    frame(&[&b"SET"[..], b"k", &vec![b'x'; 12 << 20]])
}

/// Two clients with large writes leave no permit for a third one.
async fn take_all_permits(server: &Server) -> [(Client, pontoon_replica::Ticket); 2] {
    let mut clients = Vec::new();
    for _ in 0..2 {
        let client = server.send(large_write()).await;
        clients.push((client, server.next_requests(1).await[0].0));
    }
    clients.try_into().ok().expect("there are two")
}

/// Otherwise a pipeline of requests to one key would wait for one request timeout after another.
#[tokio::test]
async fn requests_behind_a_timeout_are_refused_with_it() {
    let (server, mut client) = server_and_client().await;
    let (get, set) = (frame(&["KEYS", "pattern*"]), frame(&["SET", "k", "v"]));
    for (timeout, error) in [
        (Answer::NotExecuted(NotExecuted::NoMajority), "-NOTREADY not executed"),
        (Answer::Unknown(Unknown::TimedOut), "-UNKNOWN"),
    ] {
        // More bytes than the server's first read takes.
        const PAIRS: usize = 150;
        let pairs = [&get[..], &set].concat().repeat(PAIRS);
        client.send([&set[..], &pairs, &frame(&["PING"])].concat()).await;
        let first = server.next_requests(1).await;
        server.core.answer(vec![(first[0].0, timeout)]);
        client.expect_line(error).await;
        for _ in 0..2 * PAIRS {
            client.expect_line("-NOREPLICAS not executed").await;
        }
        client.expect("+PONG\r\n").await;
        server.assert_nothing_submitted();
    }
    client.send(get).await;
    server.answer_single(Reply::Nil).await;
    client.expect("$-1\r\n").await;
}

#[tokio::test]
async fn large_writes_that_arrive_together_wait_only_once() {
    let settings = Settings { request_timeout: Duration::from_secs(60 * 60), ..settings() };
    let server = Server::with(settings, 16).await;
    let _full = take_all_permits(&server).await;
    // Less than 8 KiB are left.
    let _last = server.send(frame(&[&b"SET"[..], b"k", &vec![b'x'; (8 << 20) - (8 << 10)]])).await;
    server.next_requests(1).await;
    let mut late = server.connect().await;
    let writes = frame(&[&b"SET"[..], b"k", &[b'x'; 10 << 10]]).repeat(3);
    late.send([writes, frame(&["GET", "k"])].concat()).await;
    read_by_now(&server, 4).await;
    pass(Duration::from_secs(60 * 60)).await;
    for code in ["-NOTREADY", "-TRYAGAIN", "-TRYAGAIN", "-TRYAGAIN"] {
        late.expect_line(&format!("{code} not executed")).await;
    }
    late.send(frame(&["GET", "k"])).await;
    server.answer_single(Reply::Nil).await;
    late.expect("$-1\r\n").await;
}

/// go-redis repeats a whole pipeline if its first request fails with a word such as `NOREPLICAS`.
#[tokio::test]
async fn a_refusal_never_prompts_a_client_to_repeat_later_writes() {
    let (server, mut client) = server_and_client().await;
    let refused = || Answer::NotExecuted(NotExecuted::NoMajority);
    for (write, first) in [
        (Answer::Reply(Reply::Integer(1)), "-NOTREADY not executed: "),
        (Answer::Unknown(Unknown::TimedOut), "-NOTREADY not executed: "),
        (refused(), "-NOREPLICAS not executed: "),
    ] {
        client.send([frame(&["INCR", "a"]), frame(&["INCR", "b"])].concat()).await;
        let [earlier, later] = server.next_requests(2).await.try_into().expect("there are two");
        server.core.answer(vec![(earlier.0, refused()), (later.0, write)]);
        client.expect_line(first).await;
        client.line().await;
    }
}

/// The rest of the pipeline arrives after the refusal has ended, so it runs.
#[tokio::test]
async fn a_refusal_prompts_no_resend_of_a_pipeline_that_is_still_arriving() {
    let (server, mut client) = server_and_client().await;
    let later = frame(&["INCR", "b"]);
    let (start, end) = later.split_at(5);
    client.send([&frame(&["INCR", "a"])[..], start].concat()).await;
    let first = server.next_requests(1).await[0].0;
    server.core.answer(vec![(first, Answer::NotExecuted(NotExecuted::TimedOut))]);
    client.expect_line("-NOTREADY not executed: ").await;
    client.send(end.to_vec()).await;
    server.answer_single(Reply::Integer(1)).await;
    client.expect(":1\r\n").await;
}

#[tokio::test]
async fn a_refusal_of_only_one_request_prompts_no_resend() {
    let (server, mut client) = server_and_client().await;
    for reason in
        [NotExecuted::Rejoining, NotExecuted::NoOwner, NotExecuted::Refused(pontoon_kv::Refusal::NotOwner)]
    {
        client.send([frame(&["DBSIZE"]), frame(&["INCR", "b"])].concat()).await;
        let read = server.next_requests(1).await[0].0;
        server.core.answer(vec![(read, Answer::NotExecuted(reason))]);
        server.answer_single(Reply::Integer(1)).await;
        client.expect_line("-NOTREADY not executed: ").await;
        client.expect(":1\r\n").await;
    }
}

#[tokio::test]
async fn requests_that_the_core_does_not_accept_are_refused() {
    let server = Server::with(settings(), 1).await;
    let (mut first, mut second) = (server.connect().await, server.connect().await);
    first.send(frame(&["SET", "k", "1"])).await;
    while server.inbox.is_empty() {
        tokio::task::yield_now().await;
    }
    second.send([frame(&["SET", "k", "2"]), frame(&["PING"])].concat()).await;
    second.expect_line("-TRYAGAIN not executed: requests are arriving").await;
    second.expect("+PONG\r\n").await;
    server.answer_next(Reply::Ok).await;
    first.expect("+OK\r\n").await;
    second.send(frame(&["GET", "k"])).await;
    let batch = server.next().await;
    server.core.answer(vec![(batch[0].0, Answer::NotExecuted(NotExecuted::NoMajority))]);
    second.expect_line("-NOREPLICAS not executed").await;
}

#[tokio::test]
async fn garbage_gets_the_redis_error_and_closes_the_connection() {
    let server = Server::start().await;
    for (garbage, error) in [
        ("*x\r\n", "-ERR Protocol error: invalid multibulk length\r\n"),
        ("*1\r\n+PING\r\n", "-ERR Protocol error: expected '$', got '+'\r\n"),
        ("*1\r\n$99999999999\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
        ("SET \"a b\r\n", "-ERR Protocol error: unbalanced quotes in request\r\n"),
    ] {
        let mut client = server.send(["SET k 1\r\n", garbage].concat()).await;
        server.answer_next(Reply::Ok).await;
        client.expect(["+OK\r\n", error].concat()).await;
        client.expect_closed().await;
    }
    server.connect().await.ask(&["PING"], "+PONG\r\n").await;
}

#[tokio::test]
async fn the_error_for_an_oversized_request_names_the_limit() {
    let limits = Limits { key_bytes_max: 10, value_bytes_max: 1000, ..Limits::default() };
    let mut settings = settings();
    settings.cluster.limits = limits;
    let server = Server::with(settings, 16).await;
    let mut client = server.connect().await;
    client.ask(&["PING"], "+PONG\r\n").await;
    // The change also applies to open connections.
    publish_limits(&server, limits);
    for (request, named) in [
        (frame(&["SET", "k", &"x".repeat(1001)]), "value-bytes-max (1000)"),
        (frame(&["SET", "k", &"x".repeat(2 << 20)]), "value-bytes-max (1000)"),
        (frame(&["INCR", "elevenbytes"]), "key-bytes-max (10)"),
        (frame(&["ONCE", "1", "1", "1", "INCR", "elevenbytes"]), "key-bytes-max (10)"),
        (frame(&["BATCH", "1", "2", "INCR", "elevenbytes"]), "key-bytes-max (10)"),
    ] {
        client.send([request, frame(&["PING"])].concat()).await;
        let error = client.line().await;
        assert!(
            error.starts_with("-OVERLIMIT not executed by this attempt: ") && error.contains(named),
            "{error}"
        );
        client.expect("+PONG\r\n").await;
    }
    server.assert_nothing_submitted();
}

#[tokio::test]
async fn a_transaction_with_an_oversized_command_is_not_executed() {
    let limits = Limits { value_bytes_max: 1000, ..Limits::default() };
    let mut settings = settings();
    settings.cluster.limits = limits;
    let server = Server::with(settings, 16).await;
    publish_limits(&server, limits);
    let mut client = server.send("MULTI\r\nSET k v\r\n").await;
    client.send(frame(&["SET", "k", &"x".repeat(2 << 20)])).await;
    client.send("EXEC\r\n").await;
    client.expect("+OK\r\n+QUEUED\r\n").await;
    client.expect_line("-OVERLIMIT not executed by this attempt: ").await;
    client.expect("-EXECABORT Transaction discarded because of previous errors.\r\n").await;
    server.assert_nothing_submitted();
}

/// After a restart, a legitimate write used to be refused until the server had applied the log.
#[tokio::test]
async fn a_higher_local_limit_defers_the_check_to_the_state_machine() {
    let server = Server::start().await;
    publish_limits(&server, Limits { key_bytes_max: 10, value_bytes_max: 1000, ..Limits::default() });
    let mut client = server.send(frame(&["SET", "elevenbytes", &"x".repeat(2 << 20)])).await;
    server.answer_next(Reply::Ok).await;
    client.expect("+OK\r\n").await;
}

#[tokio::test]
async fn a_half_closed_client_gets_all_replies() {
    let server = Server::start().await;
    let mut client = server.send("SET k 1\r\nKEYS k\r\nPING\r\n*1\r\n$4\r\nPI").await;
    client.stream.shutdown().await.expect("half of it can be closed");
    server.answer_next(Reply::Ok).await;
    server.answer_next(Reply::Bytes("1".into())).await;
    client.expect("+OK\r\n$1\r\n1\r\n+PONG\r\n").await;
    client.expect_closed().await;
}

#[tokio::test]
async fn a_connection_over_the_limit_gets_an_error() {
    let server = Server::with(Settings { connections_max: 2, ..settings() }, 16).await;
    let (mut first, mut second) = (server.connect().await, server.connect().await);
    first.ask(&["PING"], "+PONG\r\n").await;
    second.ask(&["PING"], "+PONG\r\n").await;
    let mut third = server.connect().await;
    third.expect("-ERR max number of clients reached\r\n").await;
    third.expect_closed().await;
    first.ask(&["QUIT"], "+OK\r\n").await;
    first.expect_closed().await;
    // There is room again once its task has ended, which a client can only find out by trying.
    loop {
        let mut next = server.connect().await;
        if next.stream.write_all(&frame(&["PING"])).await.is_ok() && next.line().await == "+PONG" {
            break;
        }
    }
}

#[tokio::test]
async fn a_stopping_server_answers_only_requests_in_flight() {
    let server = Server::start().await;
    let (mut idle, mut client) = (server.connect().await, server.connect().await);
    idle.ask(&["PING"], "+PONG\r\n").await;
    client.send("SET k 1\r\nKEYS k\r\nPING\r\n").await;
    let batch = server.next().await;
    server.stop.send(true).expect("the server runs");
    idle.expect_closed().await;
    server.answer(batch[0].0, Reply::Ok);
    client.expect("+OK\r\n").await;
    client.expect_line("-READONLY not executed").await;
    client.expect("+PONG\r\n").await;
    client.expect_closed().await;
    tokio::time::timeout(TIMEOUT, server.serving).await.expect("in time").expect("no panic");
    assert!(tokio::net::TcpStream::connect(server.address).await.is_err(), "the port is closed");
}

#[tokio::test]
async fn the_error_for_an_unusable_port_names_the_setting() {
    let server = Server::start().await;
    let mut settings = settings();
    settings.listen = server.address.to_string();
    let error = Listener::bind(&settings).await.expect_err("the port is taken");
    assert!(matches!(error, BindError::Taken { .. }));
    assert_eq!(
        error.to_string(),
        format!(
            "{} is in use by another program: stop it, or choose another --listen address",
            server.address
        )
    );
    for listen in ["nonsense", "127.0.0.1", "127.0.0.1:70000", "192.0.2.1:7001"] {
        settings.listen = listen.to_string();
        let error = Listener::bind(&settings).await.expect_err("no address of this machine");
        assert!(error.to_string().contains(&format!("--listen {listen} is not an address")), "{error}");
    }
}

/// Changes the limits in force, as an applied log entry would.
fn publish_limits(server: &Server, limits: Limits) {
    let limits = Limits { level: server.core.limits().level, ..limits };
    server.core.publish_read_context(ReadContext::default().with_limits(limits));
}
