//! `CLIENT TRACKING`. Valkey's suite covers the modes and errors, so these tests cover the limits
//! and the cases specific to a replicated log.

use pontoon_kv::{Observer, Reply, Touch};
use pontoon_replica::{Answer, Outage, Request, Unknown};
use pontoon_server::Settings;

use crate::client_support::{Client, Server, command, frame, patient_settings};

const ALL: &str = ">2\r\n$10\r\ninvalidate\r\n_\r\n";

fn invalidation(key: &str) -> String {
    format!(">2\r\n$10\r\ninvalidate\r\n*1\r\n${}\r\n{key}\r\n", key.len())
}

async fn track(server: &Server, options: &str) -> Client {
    let mut client = server.send(format!("HELLO 3\r\nCLIENT TRACKING ON {options}\r\n")).await;
    while client.line().await != "+OK" {}
    client
}

/// Starts a server that executes requests. Returns it, a client that tracks, and one that doesn't.
async fn start(options: &str) -> (Server, Client, Client) {
    let server = Server::with(patient_settings(), 1024).await;
    server.run_machine();
    let (client, other) = (track(&server, options).await, server.connect().await);
    (server, client, other)
}

/// Sends a request, and waits until it's executed.
async fn run(client: &mut Client, request: &str) {
    client.send(format!("{request}\r\nECHO done\r\n")).await;
    while client.line().await != "done" {}
}

async fn expect_nothing(client: &mut Client) {
    client.ask(&["PING"], "+PONG\r\n").await;
}

#[tokio::test]
async fn every_kind_of_change_sends_an_invalidation() {
    let (_server, mut client, mut other) = start("").await;
    let key = invalidation("k");
    for (before, change, expected) in [
        ("SET k 1", "APPEND k 2", &key[..]),
        ("SET k 1", "EXPIRE k 100", &key),
        ("SET k 1", "RENAME k l", &key),
        ("SET l 1", "COPY l k", &key),
        ("SET k 1", "MOVE k 1", &key),
        ("SET k 1", "SWAPDB 0 1", &key),
        ("SADD k a", "SPOP k", &key),
        ("SET l 1", "SELECT 2\r\nSET k 1\r\nSELECT 0", &key),
        ("SET k 1", "SET k 2 NX", ""),
        ("XADD k * a 1", "XGROUP CREATE k g 0", ""),
        // The clock of this machine advances by a millisecond with each write.
        ("SET k 1 PX 2", "DEL l\r\nDEL l", &key),
        ("HSET k a 1\r\nHSETEX k PX 2 FIELDS 1 b 2", "DEL l\r\nDEL l", &key),
        ("SET k 1", "FLUSHDB", ALL),
    ] {
        run(&mut other, &format!("FLUSHALL\r\n{before}")).await;
        run(&mut client, "EXISTS k").await;
        run(&mut other, change).await;
        client.ask(&["PING"], &format!("{expected}+PONG\r\n")).await;
    }
}

#[tokio::test]
async fn a_script_tracks_the_keys_that_it_reads() {
    let (_server, mut client, mut other) = start("").await;
    let script = "\"return redis.call('GET', 'read')\" 1 named";
    for request in [format!("EVAL {script}"), format!("MULTI\r\nSELECT 0\r\nEVAL {script}\r\nEXEC")] {
        run(&mut client, &request).await;
        run(&mut other, "MSET named 1 read 1").await;
        client.expect(invalidation("read")).await;
        expect_nothing(&mut client).await;
    }
}

#[tokio::test]
async fn a_read_only_script_goes_through_the_log() {
    let server = Server::start().await;
    let mut client = track(&server, "").await;
    client.send("EVAL_RO \"return 1\" 0\r\n").await;
    assert!(matches!(server.next().await[..], [(_, Request::LoggedRead(_))]));
}

#[tokio::test]
async fn caching_lasts_for_one_command_or_transaction() {
    let (_server, mut client, mut other) = start("OPTIN").await;
    run(&mut client, "CLIENT CACHING YES\r\nCLIENT ID\r\nMULTI\r\nGET a\r\nGET b\r\nEXEC\r\nGET c").await;
    run(&mut client, "CLIENT CACHING YES\r\nPING\r\nGET d").await;
    run(&mut other, "MSET a 1 b 1 c 1 d 1").await;
    client.expect(invalidation("a") + &invalidation("b")).await;
    expect_nothing(&mut client).await;
}

#[tokio::test]
async fn enabling_tracking_in_a_transaction_flushes_the_cache() {
    let (_server, mut client, _) = start("").await;
    client.send("CLIENT TRACKING OFF\r\nMULTI\r\nCLIENT TRACKING ON\r\nGET k\r\nEXEC\r\n").await;
    client.expect(format!("+OK\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n_\r\n{ALL}")).await;
}

#[tokio::test]
async fn an_invalidation_waits_for_earlier_replies() {
    let server = Server::start().await;
    let mut target = track(&server, "").await;
    target.send("CLIENT ID\r\n").await;
    let redirect = format!("REDIRECT {}", &target.line().await[1..]);
    let (mut plain, mut redirecting) = (track(&server, "").await, track(&server, &redirect).await);
    plain.send("GET k\r\n").await;
    redirecting.send("GET k\r\n").await;
    let reads = server.next_requests(2).await;
    server.core.notifier().on_touches(vec![Touch::Write("k".into())]);
    expect_nothing(&mut target).await;
    reads.into_iter().for_each(|(ticket, _)| server.answer(ticket, Reply::Nil));
    plain.expect(format!("_\r\n{}", invalidation("k"))).await;
    target.expect(invalidation("k")).await;
    drop(redirecting);
    target.expect(ALL).await;
}

#[tokio::test]
async fn noloop_does_not_hide_another_clients_identical_write() {
    let server = Server::start().await;
    let mut client = track(&server, "BCAST NOLOOP").await;
    let pop = Touch::Request(command("LPOP k").fingerprint());
    let others = [pop.clone(), Touch::Write("k".into())];
    client.send("LPOP k\r\n").await;
    let ticket = server.next().await[0].0;
    server.core.notifier().on_touches([&others[..], &[pop]].concat());
    server.answer(ticket, Reply::Nil);
    client.expect(format!("_\r\n{}", invalidation("k"))).await;

    client.send("LPOP k\r\n").await;
    let ticket = server.next().await[0].0;
    server.core.notifier().on_touches(others.into());
    server.core.answer(vec![(ticket, Answer::Unknown(Unknown::TimedOut))]);
    client.expect_line("-UNKNOWN").await;
    client.expect(ALL).await;
}

#[tokio::test]
async fn each_matching_prefix_of_any_client_is_found() {
    let (server, mut client, mut other) = start("BCAST PREFIX a PREFIX b").await;
    let mut longer = track(&server, "BCAST PREFIX aa PREFIX ab").await;
    let mut unrelated = track(&server, "BCAST PREFIX abb PREFIX abcd").await;
    let mut all = track(&server, "BCAST").await;
    run(&mut other, "SET abc 1").await;
    for told in [&mut client, &mut longer, &mut all] {
        told.expect(invalidation("abc")).await;
    }
    expect_nothing(&mut unrelated).await;
}

#[tokio::test]
async fn a_snapshot_or_a_lost_leader_flushes_the_cache() {
    let server = Server::with(patient_settings(), 16).await;
    let mut client = track(&server, "").await;
    server.core.notifier().on_snapshot();
    client.expect(ALL).await;
    server.core.update_notice(|notice| notice.outage = Some(Outage::CutOff));
    client.expect(ALL).await;
    client.expect_closed().await;
}

#[tokio::test]
async fn a_full_table_invalidates_its_oldest_keys() {
    let server = Server::with(Settings { client_memory_bytes_max: 4 << 20, ..patient_settings() }, 16).await;
    server.run_machine();
    let mut client = track(&server, "").await;
    // The table gets a quarter of the client memory budget.
    let keys: Vec<String> = (0..18).map(|number| format!("{number:0>60000}")).collect();
    for key in &keys {
        client.ask(&["GET", key], "_\r\n").await;
    }
    client.expect(invalidation(&keys[0])).await;
    client.ask(&["CONFIG", "SET", "tracking-table-max-keys", "16"], "+OK\r\n").await;
    client.expect(invalidation(&keys[1])).await;
    expect_nothing(&mut client).await;
}

#[tokio::test]
async fn too_many_keys_at_once_flush_the_cache() {
    let (server, mut client, _) = start("").await;
    client.send(frame(&[vec!["EXISTS"], vec!["k"; 65_537]].concat())).await;
    client.expect(format!(":0\r\n{ALL}")).await;
    let mut listener = track(&server, "BCAST").await;
    server.core.notifier().on_touches((0..20_000).map(|key| Touch::Write(key.to_string().into())).collect());
    listener.expect(ALL).await;
}

#[tokio::test]
async fn a_client_has_a_limited_number_of_prefixes() {
    let options: String = (0..1024).map(|number| format!(" PREFIX {number:04}")).collect();
    let (_server, mut client, _) = start(&format!("BCAST{options}")).await;
    let refusal = "-ERR not executed: a client is limited to 1024 prefixes of up to 1024 bytes\r\n";
    client.ask(&["CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "x"], refusal).await;
}

#[tokio::test]
async fn an_invalidation_precedes_a_later_job() {
    for (wait, push, first_line) in [
        ("BLPOP jobs 0", "RPUSH jobs x", "*2"),
        ("XREAD BLOCK 0 STREAMS s $", "XADD s * f v", "%1"),
        ("XREADGROUP GROUP g c BLOCK 0 STREAMS s >", "XADD s * f v", "%1"),
    ] {
        let (_server, mut worker, mut producer) = start("").await;
        run(&mut worker, "XGROUP CREATE s g 0 MKSTREAM\r\nGET k").await;
        worker.send(format!("{wait}\r\n")).await;
        producer.until_blocked(1).await;
        run(&mut producer, &format!("MULTI\r\nSET k 1\r\n{push}\r\nEXEC")).await;
        worker.expect(invalidation("k")).await;
        let mut line = worker.line().await;
        // `XREAD` tracks its stream. That key's invalidation precedes the job if the connection
        // sees it before it looks at the stream again, and follows the job otherwise.
        if wait.starts_with("XREAD ") && line == ">2" {
            worker.expect(invalidation("s").trim_start_matches(">2\r\n")).await;
            line = worker.line().await;
        }
        assert_eq!(line, first_line, "{wait}");
    }
}

/// Otherwise an invalidation that precedes the reply would leave that reply in the cache forever.
#[tokio::test]
async fn a_blocked_reader_tracks_an_invalidated_stream_again() {
    let (server, mut reader, mut writer) = start("").await;
    reader.send("XREAD BLOCK 0 STREAMS s $\r\n").await;
    writer.until_blocked(1).await;
    server.core.notifier().on_touches(vec![Touch::Write("s".into())]);
    reader.expect(invalidation("s")).await;
    run(&mut writer, "XADD s 1 f v").await;
    reader.expect("%1\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n1-0\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n").await;
    expect_nothing(&mut reader).await;
    run(&mut writer, "XADD s 2 f v").await;
    reader.expect(invalidation("s")).await;
}

#[tokio::test]
async fn only_invalidations_of_other_keys_overtake_a_job() {
    let server = Server::start().await;
    let mut client = track(&server, "BCAST").await;
    let (own, other) = (invalidation("jobs"), invalidation("k"));
    for (requests, keys, expected) in [
        ("LPOP jobs\r\n", &["jobs", "k"][..], format!("{other}_\r\n{own}")),
        ("XREAD STREAMS jobs 0\r\n", &["jobs", "k"], format!("{other}_\r\n{own}")),
        ("XREAD STREAMS jobs 0\r\nGET k\r\n", &["k"], format!("_\r\n_\r\n{other}")),
        ("GET k\r\nXREAD STREAMS jobs 0\r\n", &["k"], format!("_\r\n_\r\n{other}")),
    ] {
        client.send(requests).await;
        let submitted = server.next_requests(requests.lines().count()).await;
        server.core.notifier().on_touches(keys.iter().map(|key| Touch::Write((*key).into())).collect());
        submitted.into_iter().for_each(|(ticket, _)| server.answer(ticket, Reply::Nil));
        client.expect(expected).await;
    }
}
