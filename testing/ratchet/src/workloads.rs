//! The typical requests whose instructions are counted.
//!
//! Their collections have 100,000 entries, because the preparation runs under Valgrind, too. With
//! two million, a tree would have one more level of the same pages.

use std::ops::Range;

use bytes::BytesMut;
use pontoon_random::Rng;
use pontoon_resp::{FrameParser, encode_request};

use crate::{callgrind, proxy::Proxy, server::Server};

pub(crate) const CLIENTS: u64 = 50;
/// Number of requests that each client sends at once.
const IN_FLIGHT: u64 = 16;
/// Number of keys, or of entries in a collection.
const ITEMS: u64 = 100_000;

/// Number of warm-up rounds, which let buffers grow and split the pages that setup left full.
const WARM_ROUNDS: u64 = 20;
const COUNTED_ROUNDS: u64 = 5;

pub(crate) const WORKLOADS: [Workload; 12] = [
    Workload { name: "get", run: || get(strings()) },
    Workload { name: "set", run: || set(strings()) },
    Workload { name: "incr", run: incr },
    Workload { name: "hset-small", run: || hset_small(Server::new()) },
    Workload { name: "hset-large", run: hset_large },
    Workload { name: "list", run: list },
    Workload { name: "zadd", run: zadd },
    Workload { name: "zrank", run: zrank },
    Workload { name: "stream", run: stream },
    Workload { name: "job", run: job },
    Workload { name: "proxy-get", run: || get(Proxy::new(&value(0))) },
    Workload { name: "proxy-set", run: || set(Proxy::new(&value(0))) },
];

/// Variants of [`WORKLOADS`] in a database with a search index that doesn't cover their keys.
pub(crate) const UNINDEXED: [Workload; 2] = [
    Workload { name: "unindexed-set", run: || set(with_index(strings())) },
    Workload { name: "unindexed-hset-small", run: || hset_small(with_index(Server::new())) },
];

pub(crate) struct Workload {
    pub(crate) name: &'static str,
    /// Prepares and runs the workload. Returns the number of operations that count.
    pub(crate) run: fn() -> u64,
}

/// A server or a proxy with [`CLIENTS`] connections.
pub(crate) trait System {
    /// Takes each client's input, and returns each client's output once every request is answered.
    fn exchange(&mut self, requests: Vec<BytesMut>) -> Vec<BytesMut>;
}

/// The choices for one operation.
struct Operation {
    client: u64,
    /// Counts the client's operations, from 1.
    number: u64,
    /// A random number below [`ITEMS`].
    item: u64,
    /// A second, independent random number in the same range.
    other: u64,
}

fn get(system: impl System) -> u64 {
    measure(system, |Operation { item, .. }| [format!("GET key:{item:012}")])
}

fn set(system: impl System) -> u64 {
    measure(system, |Operation { item, other, .. }| [format!("SET key:{item:012} {}", value(other))])
}

fn incr() -> u64 {
    let server = filled("MSET", |item| format!("counter:{item:012} 1000"));
    measure(server, |Operation { item, .. }| [format!("INCR counter:{item:012}")])
}

/// Updates fields in hashes of ten fields each.
fn hset_small(mut server: Server) -> u64 {
    let fields: String = (0..10).map(|field| format!(" field:{field:012} {field:032}")).collect();
    for first in (0..ITEMS / 10).step_by(100) {
        send(
            &mut server,
            vec![(first..first + 100).map(|key| format!("HSET key:{key:012}{fields}")).collect()],
        );
    }
    measure(server, |Operation { item, other, .. }| {
        [format!("HSET key:{:012} field:{:012} {other:032}", item / 10, item % 10)]
    })
}

fn hset_large() -> u64 {
    let server = filled("HSET hash", |item| format!("field:{item:012} {item:012}"));
    measure(server, |Operation { item, other, .. }| [format!("HSET hash field:{item:012} {other:012}")])
}

/// Pushes at one end of a list, or pops at the other.
fn list() -> u64 {
    let server = filled("RPUSH list", |item| format!("job:{item:012}"));
    measure(server, |Operation { client, item, .. }| match client % 2 {
        0 => [format!("LPUSH list job:{item:012}")],
        _ => ["RPOP list".to_string()],
    })
}

fn zadd() -> u64 {
    measure(leaderboard(), |Operation { item, other, .. }| [format!("ZADD board {other} player:{item:012}")])
}

fn zrank() -> u64 {
    measure(leaderboard(), |Operation { item, .. }| [format!("ZRANK board player:{item:012}")])
}

/// Adds, delivers and acknowledges a message. Each client has a stream of its own.
fn stream() -> u64 {
    let mut server = Server::new();
    let create = |client| format!("XGROUP CREATE stream:{client} workers $ MKSTREAM");
    send(&mut server, vec![(0..CLIENTS).map(create).collect()]);
    measure(server, |Operation { client, number, item, .. }| {
        [
            format!("XADD stream:{client} {number}-0 job {item:032}"),
            format!("XREADGROUP GROUP workers me COUNT 1 STREAMS stream:{client} >"),
            format!("XACK stream:{client} workers {number}-0"),
        ]
    })
}

/// Adds, takes and finishes a job, with three calls of a script.
fn job() -> u64 {
    let mut server = Server::new();
    let mut load = BytesMut::new();
    encode_request(&["SCRIPT", "LOAD", include_str!("job.lua")], &mut load);
    let reply = server.exchange(vec![load]).remove(0);
    let name = String::from_utf8_lossy(&reply).lines().nth(1).expect("the script's name").to_string();
    let keys = "queue:id queue:wait queue:active queue:delayed queue:marker queue:meta queue:events";
    measure(server, |Operation { client, number, .. }| {
        ["add", "take", "finish"]
            .map(|step| format!("EVALSHA {name} 7 {keys} {step} worker:{client} {number}"))
    })
}

fn value(number: u64) -> String {
    format!("{number:0256}")
}

fn strings() -> Server {
    filled("MSET", |item| format!("key:{item:012} {}", value(item)))
}

fn with_index(mut server: Server) -> Server {
    send(&mut server, vec![vec!["FT.CREATE index PREFIX 1 doc: SKIPINITIALSCAN SCHEMA tag TAG".to_string()]]);
    server
}

fn leaderboard() -> Server {
    filled("ZADD board", |item| format!("{item} player:{item:012}"))
}

/// Returns a server that has executed `command` with the words of all items, a thousand at a time.
fn filled(command: &str, words_of: impl Fn(u64) -> String) -> Server {
    let mut server = Server::new();
    for first in (0..ITEMS).step_by(1000) {
        let words: Vec<String> = (first..first + 1000).map(&words_of).collect();
        send(&mut server, vec![vec![format!("{command} {}", words.join(" "))]]);
    }
    server
}

/// Runs rounds of operations with `N` requests each. Returns the number of operations that count.
fn measure<const N: usize>(mut system: impl System, requests_of: impl Fn(Operation) -> [String; N]) -> u64 {
    let (mut rng, operations) = (Rng::new(1), IN_FLIGHT / N as u64);
    let mut pipeline = |client, numbers: Range<u64>| {
        let operation =
            |number| Operation { client, number, item: rng.below(ITEMS), other: rng.below(ITEMS) };
        numbers.map(operation).flat_map(&requests_of).collect()
    };
    for round in 0..WARM_ROUNDS + COUNTED_ROUNDS {
        if round == WARM_ROUNDS {
            callgrind::start();
        }
        let first = 1 + round * operations;
        send(&mut system, (0..CLIENTS).map(|client| pipeline(client, first..first + operations)).collect());
    }
    COUNTED_ROUNDS * CLIENTS * operations
}

/// Sends each client's requests. Panics unless each has an effect or a result, because a request
/// that fails or finds nothing would look like a gain.
fn send(system: &mut impl System, pipelines: Vec<Vec<String>>) {
    let encode = |pipeline: &Vec<String>| {
        let mut bytes = BytesMut::new();
        for request in pipeline {
            encode_request(&request.split(' ').collect::<Vec<_>>(), &mut bytes);
        }
        bytes
    };
    let outputs = system.exchange(pipelines.iter().map(encode).collect());
    for (pipeline, mut output) in pipelines.iter().zip(outputs) {
        for request in pipeline {
            let reply = FrameParser::default().parse(&mut output).expect("RESP");
            let reply = reply.unwrap_or_else(|| panic!("{request:.80} got no reply"));
            assert!(!reply[..2].contains(&b'-'), "{request:.80} got an error or nil: {reply:?}");
        }
    }
}
