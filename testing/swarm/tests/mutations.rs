//! The fuzz targets of this crate, on valid bytes changed at random.

use bytes::{Bytes, BytesMut};
use pontoon_fuzz_support::Target;
use pontoon_kv::{Command, Database, Reply};
use pontoon_resp::{Parsed, RequestLimits, RequestParser};
use pontoon_swarm::{Rng, Run, Shape, fuzz};

#[test]
fn all_commands() {
    let examples = [1, 2, 3, 4].map(|seed| Rng::new(seed).bytes(1_000));
    // `LCS` fills a table of up to 64 MiB.
    Target { name: "command", check: fuzz::command, held_bytes_max: 80 << 20 }.run(&examples);
}

/// A member without its end, or with a length that is too large, is an error.
#[test]
fn redis_values() {
    let transcripts = [
        include_str!("../../../crates/kv/tests/transcripts/dump.txt"),
        include_str!("../../../crates/kv/tests/transcripts/fields.txt"),
        include_str!("../../../crates/kv/tests/transcripts/stream_queues.txt"),
    ];
    let payloads = transcripts.into_iter().flat_map(str::lines).filter_map(|line| {
        let payload = split(line.strip_prefix("> RESTORE ")?).swap_remove(2);
        let end = payload.len().checked_sub(10)?;
        Some(payload[..end].to_vec())
    });
    let mut run = Run::new(Shape::draw(0, pontoon_swarm::Target::Fuzzer));
    let mut execute = |line| run.execute(&Command::parse(Database::FIRST, &split(line)).unwrap(), false);
    execute("PFADD h a b c d e f g h i j k l m n o p");
    let Reply::Bytes(sparse) = execute("GET h") else { panic!("no string") };
    let dense = [b"HYLL".to_vec(), vec![0; 11], vec![0x80], vec![0x55; 12 << 10]].concat();
    let examples: Vec<_> = payloads.chain([sparse.to_vec(), dense]).collect();
    Target { name: "redis_value", check: fuzz::redis_value, held_bytes_max: 16 << 20 }.run(&examples);
}

/// Splits a line into words, as `redis-cli` does.
fn split(line: &str) -> Vec<Bytes> {
    let mut input = BytesMut::from(&*format!("{line}\n"));
    match RequestParser::new(RequestLimits::default()).parse(&mut input) {
        Ok(Some(Parsed::Request(words))) => words,
        other => panic!("{line} is {other:?}"),
    }
}
