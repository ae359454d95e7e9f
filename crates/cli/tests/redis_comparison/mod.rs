//! Random sequences of commands get the same replies from Pontoon and `redis-server`, to the byte.
//!
//! Each sequence draws its own commands and sizes: see the crate `swarm`. `PONTOON_SEEDS=100000`
//! makes the test longer, and `PONTOON_SEED=17` repeats one sequence. When replies differ, the
//! sequence is shrunk and printed as a transcript. Every third sequence goes through the proxy.

mod key_specs;
mod redis;
mod rights;
mod scripts;
mod sequence;
mod users;

use std::time::Instant;

use pontoon_swarm::{Generator, Shape, Target, Words, seeds};
use redis::{Protocol, RedisServer, Session};
use sequence::{claims, is_comparable, is_one_of, shrink, transcript};

use crate::support::{Cluster, proxy::Proxy};

/// Commands that aren't compared in transactions, besides those with replies in any order: they
/// reply times that differ by some milliseconds.
const NOT_IN_TRANSACTIONS: [&str; 6] = ["TTL", "PTTL", "HTTL", "HPTTL", "XPENDING", "XINFO"];

const REQUESTS_MAX: u64 = 200;
/// A sequence ends early once its requests have this many bytes.
const BYTES_MAX: usize = 200_000;
/// A long run goes on after a difference, until it has found this many.
const DIFFERENCES_MAX: u32 = 20;

#[test]
#[expect(clippy::print_stdout, reason = "a long run shows its differences and its number of commands")]
fn replies_are_those_of_redis() {
    let Some(redis) = RedisServer::start() else { return };
    let pontoon = Cluster::start(1, &[]);
    let proxy = Proxy::start(&pontoon, &[]);
    let (began, mut compared, mut differences) = (Instant::now(), 0, 0);
    for seed in seeds(400) {
        pontoon.watchdog.reset();
        let mut generator = Generator::new(Shape::draw(seed, Target::Redis));
        let protocol = *generator.rng.pick(&[Protocol::Resp2, Protocol::Resp3]);
        let requests = draw_sequence(&mut generator);
        let port = if seed % 3 == 0 { proxy.port() } else { pontoon.port(1) };
        let replies = |requests: &[Words]| {
            let redis = Session::open(redis.port(), protocol).replies(requests);
            let pontoon = Session::open(port, protocol).replies(requests);
            (redis, pontoon)
        };
        let differs = |requests: &[Words]| {
            let (redis, pontoon) = replies(requests);
            !sequence::are_alike(requests, &redis, &pontoon, generator.shape.is_tiny())
        };
        compared += requests.len();
        if differs(&requests) {
            let requests = shrink(requests, differs);
            let (redis, pontoon) = replies(&requests);
            println!("PONTOON_SEED={seed}, {protocol:?}:\n{}", transcript(&requests, &redis, &pontoon));
            differences += 1;
            assert!(differences < DIFFERENCES_MAX, "too many sequences differ");
        }
    }
    println!("{compared} commands in {:.0?}", began.elapsed());
    assert_eq!(differences, 0, "sequences differ");
}

fn draw_sequence(generator: &mut Generator) -> Vec<Words> {
    let (mut requests, mut bytes) = (Vec::new(), 0);
    for _ in 0..generator.rng.within((1, REQUESTS_MAX)) {
        let request = if generator.rng.chance(0.08) { scripts::eval(generator) } else { generator.command() };
        bytes += request.iter().map(|word| word.len()).sum::<usize>();
        if bytes <= BYTES_MAX && is_comparable(&request) {
            requests.push(request);
        }
    }
    if requests.iter().any(|request| is_one_of(request, &["MULTI"])) {
        requests.retain(|request| {
            !is_one_of(request, &NOT_IN_TRANSACTIONS) && !claims(request) && !sequence::is_unordered(request)
        });
    }
    requests
}
