//! Random sequences of commands get the same replies from Pontoon and `redis-server`, to the byte.
//!
//! The test is skipped where no `redis-server` is installed. `PONTOON_COMPARISONS=100000` makes it
//! longer. `PONTOON_COMPARE_SEED=17` repeats one sequence. With both, that is the first of them.
//! When replies differ, the sequence is shrunk and printed as a transcript.

mod grammar;
mod redis;
mod scripts;
mod sequence;
#[path = "../support/mod.rs"]
mod support;
mod users;

use grammar::{Random, Syntax};
use redis::{Protocol, RedisServer, Session};
use sequence::{Request, shrink, transcript};
use support::Cluster;

/// The commands to compare, one per line.
const COMMANDS: &str = include_str!("commands.txt");

/// Commands that aren't compared in transactions, besides those with replies in any order: they
/// reply times that differ by some milliseconds. Redis refuses a wrong subcommand earlier there.
const NOT_IN_TRANSACTIONS: [&str; 6] = ["TTL", "PTTL", "XPENDING", "XINFO", "XGROUP", "SCRIPT"];

/// Sequences of the short form.
const COMPARISONS: u64 = 400;
const REQUESTS_MAX: usize = 40;

#[test]
fn replies_are_those_of_redis() {
    let Some(redis) = RedisServer::start() else { return };
    let pontoon = Cluster::start(1, &[]);
    let syntax: Vec<Syntax> = COMMANDS.lines().filter(|line| !line.is_empty()).map(Syntax::parse).collect();
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let (first, count) = (number("PONTOON_COMPARE_SEED"), number("PONTOON_COMPARISONS"));
    let count = count.unwrap_or(if first.is_some() { 1 } else { COMPARISONS });
    for seed in (first.unwrap_or(0)..).take(count as usize) {
        pontoon.watchdog.reset();
        let mut random = Random::new(seed);
        let protocol = [Protocol::Resp2, Protocol::Resp3][random.below(2)];
        let count = 1 + random.below(REQUESTS_MAX);
        let mut requests: Vec<Request> = (0..count)
            .map(|_| match random.below(12) {
                0 => scripts::eval(&mut random, &syntax),
                _ => random.pick(&syntax).request(&mut random),
            })
            .filter(|request| !sequence::takes_id_from_clock(request) && !sequence::makes_up_cursor(request))
            .collect();
        // With a single key, Redis keeps the estimate in the value.
        requests.retain(|request| !request[0].eq_ignore_ascii_case(b"pfcount") || request.len() != 2);
        if requests.iter().any(|request| request[0].eq_ignore_ascii_case(b"multi")) {
            requests.retain(|request| {
                let mut left_out = NOT_IN_TRANSACTIONS.iter().chain(&sequence::UNORDERED);
                !left_out.any(|name| request[0].eq_ignore_ascii_case(name.as_bytes()))
            });
        }
        let replies = |requests: &[Request]| {
            let redis = Session::open(redis.port(), protocol).replies(requests);
            let pontoon = Session::open(pontoon.port(1), protocol).replies(requests);
            (redis, pontoon)
        };
        let differs = |requests: &[Request]| {
            let (redis, pontoon) = replies(requests);
            !sequence::are_alike(requests, &redis, &pontoon)
        };
        if differs(&requests) {
            let requests = shrink(requests, differs);
            let (redis, pontoon) = replies(&requests);
            panic!("seed {seed}, {protocol:?}:\n{}", transcript(&requests, &redis, &pontoon));
        }
    }
}
