//! Sizes at the limits of `docs/limits.md`, directly and through the proxy. No other limit may
//! refuse a size that one permits, and the next size gets an error and changes nothing.

use std::{thread, time::Duration};

use bytes::Bytes;
use pontoon_kv::{Limits, limits::COMMAND_PARTS_MAX};
use pontoon_resp::Reply;
use pontoon_swarm::{Words, short_or_long};

use super::{MIB, call, check_peak, end_throttling, pipeline, start, take_turn, words};
use crate::support::{Connection, proxy::Proxy};

/// A limit: the largest permitted size, part of its error message, and a way to build a request of
/// any size.
type Case = (usize, &'static str, fn(usize) -> Words);

const REQUESTS: [Case; 12] = [
    (64 << 10, "key-bytes-max", |len| with("SET", [text(len), text(1)])),
    (16 * MIB, "value-bytes-max", |len| with("SET k", [text(len)])),
    (16 * MIB, "value-bytes-max", |len| with("HSET hash", [text(len), text(len)])),
    (16 * MIB, "value-bytes-max", |len| with("ZADD zset 1", [text(len)])),
    (16 * MIB, "value-bytes-max", |len| words(&format!("SETRANGE k {} x", len - 1))),
    (16 * MIB, "value-bytes-max", |len| with("EVAL return\tredis.call('SET','k',ARGV[1]) 0", [text(len)])),
    (34 * MIB, "split it", |len| with("RPUSH l", [text(16 * MIB), text(16 * MIB), text(len - 32 * MIB - 1)])),
    (COMMAND_PARTS_MAX, "split it", |count| with("EXISTS", vec![text(68); count])),
    (COMMAND_PARTS_MAX, "split it", |count| with("DEL", vec![text(68); count])),
    (MIB, "limited to 1 MiB", |len| with("SCRIPT LOAD", [format!("--{}", "x".repeat(len - 2)).into()])),
    (4096, "4096 bytes", |len| with("PUBLISH", [text(len), text(16 * MIB)])),
    (64 * MIB / (1024 + 2 * 4), "--memory-bytes", |count| {
        with("BLPOP", [vec!["none".into(); count], vec!["0.01".into()]].concat())
    }),
];

fn text(len: usize) -> Bytes {
    vec![b'x'; len].into()
}

fn with(line: &str, arguments: impl IntoIterator<Item = Bytes>) -> Words {
    words(line).into_iter().chain(arguments).collect()
}

fn error(reply: &Reply) -> Option<&str> {
    if let Reply::Error(text) = reply { Some(text) } else { None }
}

fn len(reply: &Reply) -> usize {
    let Reply::Array(elements) = reply else { panic!("no array, but the error {:?}", error(reply)) };
    elements.len()
}

/// Runs a check through a proxy, with minimal memory for both server and proxy. The long form also
/// runs it directly.
fn check_both_ways(check: impl Fn(&mut Connection)) {
    let _turn = take_turn();
    let cluster = start(&Limits::DEFAULT);
    let proxy = Proxy::start(&cluster, &["--memory-bytes", "256MiB"]);
    for mut client in [cluster.connect(1), proxy.connect()].into_iter().skip(short_or_long(1, 0)) {
        assert_eq!(client.call(&["FLUSHALL"]), Reply::Ok);
        end_throttling(&mut client);
        check(&mut client);
        cluster.watchdog.reset();
    }
    check_peak(&cluster, &Limits::DEFAULT);
}

#[test]
fn the_largest_permitted_requests_are_executed() {
    check_both_ways(|client| {
        for (number, (size, refusal, request)) in REQUESTS.into_iter().enumerate() {
            assert_eq!(error(&call(client, request(size))), None, "case {number}");
            let reply = call(client, request(size + 1));
            assert!(error(&reply).is_some_and(|text| text.contains(refusal)), "case {number}: {reply:?}");
        }
    });
}

/// The reply limit is 80 MiB, but clients get only 64 MiB of memory.
#[test]
fn the_largest_permitted_replies_are_delivered() {
    check_both_ways(|client| {
        for command in ["'RPUSH','list'", "'XADD','stream','*','f'"] {
            call(
                client,
                with(&format!("EVAL for\ti=1,90\tdo\tredis.call({command},ARGV[1])end 0"), [text(MIB)]),
            );
        }
        call(client, words("XGROUP CREATE stream group 0"));
        for request in ["LRANGE list 0 79", "LPOP list 80"] {
            assert!(error(&call(client, words(request))).is_some_and(|text| text.contains("reply exceeds")));
            assert_eq!(client.call(&["LLEN", "list"]), Reply::Integer(90));
        }
        let requests = ["LRANGE list 0 78", "LRANGE list 0 78", "LPOP list 79", "LPOP list 79"].map(words);
        assert_eq!(pipeline(client, &requests).iter().map(len).collect::<Vec<_>>(), [79, 79, 79, 11]);
        // These commands cut their replies off just below the limit.
        for request in ["XREAD STREAMS stream 0", "XREADGROUP GROUP group c STREAMS stream >"] {
            let Reply::Array(streams) = call(client, words(request)) else { panic!("{request} has failed") };
            let Reply::Array(stream) = &streams[0] else { panic!("{request} has no stream") };
            assert_eq!(len(&stream[1]), 79, "{request}");
        }
    });
}

/// Together, the replies exceed the 144 MiB that a server reserves for clients.
#[test]
fn a_slow_reader_receives_everything_its_pipeline_popped() {
    check_both_ways(|client| {
        for _ in 0..5 {
            call(client, with("EVAL for\ti=1,50\tdo\tredis.call('RPUSH','list',ARGV[1])end 0", [text(MIB)]));
        }
        // These replies lead the connection to expect small values.
        pipeline(client, &vec![words("LPOP empty"); 100]);
        client.send("LPOP list 50\r\n".repeat(5).as_bytes()).unwrap();
        thread::sleep(Duration::from_secs(5));
        for _ in 0..5 {
            assert_eq!(len(&client.receive().expect("the connection stays open")), 50);
        }
    });
}

#[test]
fn a_proxy_forwards_the_largest_request_any_cluster_allows() {
    let _turn = take_turn();
    let cluster = start(&Limits::DEFAULT);
    let len = Limits::LARGEST.value_bytes_max as usize;
    assert_eq!(cluster.connect(1).call(&["CONFIG", "SET", "value-bytes-max", &len.to_string()]), Reply::Ok);
    let proxy = Proxy::start(&cluster, &["--memory-bytes", "256MiB", "--request-timeout", "100s"]);
    let (mut client, value) = (proxy.connect(), text(len));
    assert_eq!(call(&mut client, with("MSET", [text(1), value.clone(), text(2), value])), Reply::Ok);
    assert_eq!(client.call(&["STRLEN", "xx"]), Reply::Integer(len as i64));
}

/// The proxy keeps 256 MiB, and 288 MiB of one request.
#[test]
fn a_proxy_closes_a_client_whose_request_never_ends() {
    let _turn = take_turn();
    let cluster = start(&Limits::DEFAULT);
    let proxy = Proxy::start(&cluster, &["--memory-bytes", "256MiB"]);
    let (mut client, part) = (proxy.connect(), format!("${MIB}\r\n{}\r\n", "x".repeat(MIB)));
    client.send(b"*2000\r\n$4\r\nAUTH\r\n").unwrap();
    let sent_mib = (0..1000).take_while(|_| client.send(part.as_bytes()).is_ok()).count();
    assert!((256..600).contains(&sent_mib), "the proxy has taken {sent_mib} MiB");
}
