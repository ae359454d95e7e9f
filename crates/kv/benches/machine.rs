//! The cost of applying an entry, apart from the store: 64 requests to a state in memory of 1000
//! keys.

mod common;

use std::slice;

use bytes::Bytes;
use common::{KEYS, REQUESTS, block, entry, key, machine, set};
use divan::{AllocProfiler, Bencher, black_box, counter::ItemsCount};
use mimalloc::MiMalloc;
use pontoon_kv::{Command, Database, SessionKind};

/// Number of values to which requests append. Each has several chunks.
const APPENDED: u64 = 64;

/// Number of elements of a collection.
const ELEMENTS: u64 = 100_000;

/// That of the server, counted.
#[global_allocator]
static ALLOCATOR: AllocProfiler<MiMalloc> = AllocProfiler::new(MiMalloc);

fn main() {
    divan::main();
}

/// `SET`s of plain Redis clients.
#[divan::bench]
fn apply_plain_set(bencher: Bencher) {
    apply(bencher, SessionKind::Server, KEYS, set, set);
}

#[divan::bench]
fn apply_session_set(bencher: Bencher) {
    apply(bencher, SessionKind::Client, KEYS, set, set);
}

#[divan::bench]
fn apply_plain_append(bencher: Bencher) {
    let append = |number, value| Command::append(key(number % APPENDED), value);
    let long = |number| append(number, Bytes::from_static(&[b'v'; 64 << 10]));
    let short = |number| append(number, Bytes::from_static(&[b'a'; 64]));
    apply(bencher, SessionKind::Server, APPENDED, long, short);
}

/// Pushes at one end of a list, and pops at the other.
#[divan::bench]
fn apply_list(bencher: Bencher) {
    let push = |number| parse(&format!("LPUSH list {number:064}"));
    let either = |number| if number % 2 == 0 { push(number) } else { parse("RPOP list") };
    apply(bencher, SessionKind::Server, ELEMENTS, push, either);
}

#[divan::bench]
fn apply_hash(bencher: Bencher) {
    let hset = |number| parse(&format!("HSET hash field:{} {number:032}", scatter(number)));
    apply(bencher, SessionKind::Server, ELEMENTS, hset, hset);
}

/// Gives random members new scores.
#[divan::bench]
fn apply_sorted_set(bencher: Bencher) {
    let zadd = |number| parse(&format!("ZADD board {} player:{}", number * 31 % 99_991, scatter(number)));
    apply(bencher, SessionKind::Server, ELEMENTS, zadd, zadd);
}

/// Adds, delivers and acknowledges messages: three requests for each.
#[divan::bench]
fn apply_stream(bencher: Bencher) {
    let message = |number: u64| match (number % 3, number / 3) {
        _ if number < 3 => parse(&format!("XGROUP CREATE stream group{number} 0 MKSTREAM")),
        (0, id) => parse(&format!("XADD stream MAXLEN 30000 {id} field {id:064}")),
        (1, _) => parse("XREADGROUP GROUP group1 worker COUNT 1 STREAMS stream >"),
        (_, id) => parse(&format!("XACK stream group1 {}", id.saturating_sub(400))),
    };
    apply(bencher, SessionKind::Server, ELEMENTS, message, message);
}

/// Consecutive numbers give elements far apart, and all elements before one comes again.
fn scatter(number: u64) -> u64 {
    number * 61_813 % ELEMENTS
}

fn parse(line: &str) -> Command {
    let words: Vec<Bytes> = line.split(' ').map(|word| word.to_owned().into()).collect();
    Command::parse(Database::FIRST, &words).unwrap()
}

/// Fills the state with `fill` commands of `before`, then measures entries of `command`.
fn apply(
    bencher: Bencher,
    kind: SessionKind,
    fill: u64,
    before: impl Fn(u64) -> Command,
    command: impl Fn(u64) -> Command,
) {
    let (mut machine, session) = machine(kind);
    let requests = REQUESTS as u64;
    let filled = fill.div_ceil(requests);
    let entry_of = |at: u64, command: &dyn Fn(u64) -> Command| {
        entry(at + 2, &block(session, 1 + at * requests, command))
    };
    for at in 0..filled {
        machine.apply(&[entry_of(at, &before)]).unwrap();
    }
    let mut at = filled;
    bencher
        .counter(ItemsCount::new(REQUESTS))
        .with_inputs(|| {
            at += 1;
            entry_of(at - 1, &command)
        })
        .bench_local_refs(|entry| drop(black_box(machine.apply(slice::from_ref(entry)).unwrap())));
}
