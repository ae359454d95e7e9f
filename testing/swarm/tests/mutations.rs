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
    let documents =
        [&b"\x03\x05\x09{\"a\":[1]}"[..], b"\x04\x05\x0d\xa1\x61a\x83\xf5\x20\xd8\x54\x44\x66\x3c\x00\xc0"]
            .map(|rest| [b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c", rest, b"\0"].concat());
    let examples: Vec<_> = payloads.chain([sparse.to_vec(), dense]).chain(documents).collect();
    Target { name: "redis_value", check: fuzz::redis_value, held_bytes_max: 16 << 20 }.run(&examples);
}

#[test]
fn documents_and_paths() {
    let examples = [
        [r#"{"a":[1,2.5,{"a":"x\"]"}],"b":true,"a\u00e9":null}"#, "$..a", r#"{"a":null,"c":[1e2]}"#],
        [r#"[{"n":1,"s":"ab"},{"n":2},[3],4]"#, r#"$[?(@.n>=$[0].n&&(@.s=~"^a+"||@.n!=1))].*"#, "2"],
        [r#"[[1,2],"s",false,{},-7]"#, "[-4:4:2]", r#""\n""#],
        [r#"{"a":{"b":[0,1]},"b":1,"b":[2]}"#, "$['a'].b[0,-1,0]", "-0"],
        ["[1,[2],3,4]", "$", "[2]"],
    ];
    let examples = examples.map(|lines| lines.join("\n").into_bytes());
    Target { name: "json", check: fuzz::json, held_bytes_max: 80 << 20 }.run(&examples);
}

/// Splits a line into words, as `redis-cli` does.
fn split(line: &str) -> Vec<Bytes> {
    let mut input = BytesMut::from(&*format!("{line}\n"));
    match RequestParser::new(RequestLimits::default()).parse(&mut input) {
        Ok(Some(Parsed::Request(words))) => words,
        other => panic!("{line} is {other:?}"),
    }
}
