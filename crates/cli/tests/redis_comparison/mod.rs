//! Random sequences of commands get the same replies from Pontoon and `redis-server`, byte for
//! byte. The exceptions are listed in [`accepted`].
//!
//! Each sequence draws its own commands and sizes: see the crate `swarm`. `PONTOON_SEEDS=100000`
//! makes the test longer, and `PONTOON_SEED=17` repeats one sequence. When replies differ, the
//! sequence is shrunk and printed as a transcript. Every third sequence goes through the proxy.

mod accepted;
mod info;
mod key_specs;
mod permissions;
mod redis;
mod scripts;
mod sequence;
mod slots;
mod users;

use std::time::Instant;

use accepted::Difference;
use pontoon_swarm::{Generator, Shape, Target, Words, seeds};
use redis::{Protocol, RedisServer, Session};
use sequence::{claims, first_difference, is_comparable, is_one_of, shrink, transcript};

use crate::support::{Cluster, proxy::Proxy};

/// Commands that aren't compared in transactions because they return times that differ by a few
/// milliseconds. Commands with unordered replies are excluded too.
const NOT_IN_TRANSACTIONS: [&str; 6] = ["TTL", "PTTL", "HTTL", "HPTTL", "XPENDING", "XINFO"];

const REQUESTS_MAX: u64 = 200;
/// A sequence ends early once its requests total this many bytes.
const BYTES_MAX: usize = 200_000;
/// A long run continues after a new difference, until it has found this many.
const DIFFERENCES_MAX: u32 = 20;

/// Redis and Pontoon, in this order.
struct Servers {
    ports: [u16; 2],
    protocol: Protocol,
}

#[derive(PartialEq, Eq)]
enum Agreement {
    Alike,
    AcceptedDifference,
    /// Carries the transcript of the first request whose replies differ.
    NewDifference(String),
}

impl Servers {
    /// Runs a sequence on both servers, starting with no data.
    fn replies(&self, requests: &[Words]) -> [Vec<Vec<u8>>; 2] {
        self.ports.map(|port| Session::open(port, self.protocol).replies(requests))
    }

    fn compare(&self, requests: &[Words], is_tiny: bool) -> Agreement {
        let began = Instant::now();
        let [redis, pontoon] = self.replies(requests);
        let Some(at) = first_difference(requests, &redis, &pontoon, is_tiny, began.elapsed()) else {
            return Agreement::Alike;
        };
        let difference = Difference {
            servers: self,
            requests: &requests[..=at],
            redis: &redis[at],
            pontoon: &pontoon[at],
        };
        if difference.is_accepted() {
            return Agreement::AcceptedDifference;
        }
        Agreement::NewDifference(transcript(&requests[at..=at], &redis[at..], &pontoon[at..]))
    }
}

#[test]
#[expect(clippy::print_stdout, reason = "a long run shows its differences and its number of commands")]
fn replies_are_those_of_redis() {
    let Some(redis) = RedisServer::start() else { return };
    let pontoon = Cluster::start(1, &[]);
    let proxy = Proxy::start(&pontoon, &[]);
    let (began, mut compared, mut accepted, mut differences) = (Instant::now(), 0, 0, 0);
    for seed in seeds(400) {
        pontoon.watchdog.reset();
        let mut generator = Generator::new(Shape::draw(seed, Target::Redis));
        let protocol = *generator.rng.pick(&[Protocol::Resp2, Protocol::Resp3]);
        let requests = draw_sequence(&mut generator);
        let port = if seed % 3 == 0 { proxy.port() } else { pontoon.port(1) };
        let (servers, is_tiny) =
            (Servers { ports: [redis.port(), port], protocol }, generator.shape.is_tiny());
        let agreement = servers.compare(&requests, is_tiny);
        compared += requests.len();
        accepted += u32::from(agreement == Agreement::AcceptedDifference);
        if let Agreement::NewDifference(first) = agreement {
            // A timing-dependent difference may not reproduce.
            println!("PONTOON_SEED={seed}, {protocol:?}:\n{first}");
            let requests = shrink(requests, |requests| {
                pontoon.watchdog.reset();
                matches!(servers.compare(requests, is_tiny), Agreement::NewDifference(_))
            });
            let [redis, pontoon] = servers.replies(&requests);
            println!("After shrinking:\n{}", transcript(&requests, &redis, &pontoon));
            differences += 1;
            assert!(differences < DIFFERENCES_MAX, "too many sequences differ");
        }
    }
    println!("{compared} commands in {:.0?}, with {accepted} accepted differences", began.elapsed());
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
