//! Limits, costs and dumps of JSON documents. `transcripts/json.txt` has their replies.

mod layout;
mod random;

use pontoon_kv::{
    Command, CommandError, DiskSpace, Entry, Limits, Outcome, Proposal, Proposals, Proposer, Reader, Reply,
    SessionId, SessionKind, fuzz::dry_run, rdb, read_record, sole_key,
};
use pontoon_random::Rng;

use crate::common::*;

fn group_with(text: &str) -> Group {
    let mut group = Group::with(Limits { write_steps_max: 1 << 17, ..Limits::DEFAULT });
    assert_eq!(group.execute(words(&["JSON.SET", "k", "$", text])), Reply::Ok);
    group
}

/// Executes a write in a single entry, whose proposer has seen this much disk space.
fn execute_with(group: &mut Group, disk_space: DiskSpace, command: Command) -> Reply {
    let entry = group.entry(&[]);
    let (kind, session) = (SessionKind::Server, SessionId(entry.index.0 << 16));
    let proposals =
        [opening(kind), plain(session, 1, command), Proposal::Close { call: CALL, kind, session }];
    let data = Proposals::encode_with_proposer(
        Some(Proposer { slow_steps: group.machine.slow_steps(), disk_space }),
        &proposals,
    );
    let (_, outcome) = group.machine.apply(&[Entry { data, ..entry }]).unwrap().remove(1);
    pontoon_kv::verify(group.machine.store()).unwrap();
    let Outcome::Reply(reply) = outcome else { panic!("{outcome:?}") };
    reply
}

fn nested(levels: usize) -> String {
    "[".repeat(levels) + &"]".repeat(levels)
}

fn array(element: &str, len: usize) -> String {
    format!("[{}]", vec![element; len].join(","))
}

#[track_caller]
fn assert_refused(group: &mut Group, line: &str, reason: &str) {
    let before = group.read("JSON.GET k");
    let reply = format!("{:?}", group.serve(line));
    assert!(reply.starts_with("Error") && reply.contains(reason), "{line:.80}: {reply:.200}");
    assert!(group.read("JSON.GET k") == before, "{line:.80} has changed the document");
}

#[test]
fn random_doubles_round_trip_exactly() {
    let mut rng = Rng::new(1);
    let doubles: Vec<_> =
        (0..10_000).map(|_| f64::from_bits(rng.next())).filter(|it| it.is_finite()).collect();
    let text = string(group_with(&format!("{doubles:?}")).read("JSON.GET k"));
    let numbers = str::from_utf8(&text).unwrap().trim_matches(['[', ']']).split(',');
    assert!(numbers.map(|number| number.parse::<f64>().unwrap()).eq(doubles));
}

#[test]
fn a_document_nests_at_most_127_levels_deep() {
    let cases = [("SET k $", 127), ("SET k $[0]", 126), ("MERGE k $[0]", 126), ("SET k $[1].a", 125)];
    for (request, levels) in cases.into_iter().chain([("ARRAPPEND k $", 126), ("ARRINSERT k $[0] 0", 125)]) {
        let group = &mut group_with("[[],{}]");
        assert_refused(group, &format!("JSON.{request} {}", nested(levels + 1)), "127 levels");
        assert!(!matches!(group.run(&format!("JSON.{request} {}", nested(levels))), Reply::Error(_)));
        assert_eq!(group.execute(restore("copy", &group.dump("k"))), Reply::Ok);
    }
}

#[test]
fn a_session_can_record_the_deepest_reply() {
    let group = &mut group_with(&nested(121));
    assert_refused(group, "JSON.RESP k", "120 nesting levels");
    let (session, request) = (group.open(), command("BATCH 2 2 INCR n 3 JSON.RESP k $[0]"));
    let first = group.once(session, 1, 1, request.clone());
    group.restart();
    assert!(!format!("{first:?}").contains("Error"));
    assert_eq!(group.once(session, 1, 1, request), first);
}

#[test]
fn the_value_limit_applies_to_each_child_of_the_root() {
    let (group, text) = (&mut group_with("[]"), format!("'\"{}\"'", "x".repeat(98)));
    group.set_limits(Limits { value_bytes_max: 100, ..Limits::DEFAULT });
    assert_eq!(group.run(&format!("JSON.ARRAPPEND k . {text} {text}")), Reply::Integer(2));
    assert_refused(group, r#"JSON.STRAPPEND k $[1] '"x"'"#, "value-bytes-max");
    assert_refused(group, &format!("JSON.SET k $ [{}]", array("1e15", 6)), "value-bytes-max");
}

#[test]
fn paths_are_bounded_in_length_and_nesting() {
    let group = &mut group_with(&nested(127));
    let filters = |count| "[?@".repeat(count) + &"]".repeat(count);
    for path in ["a".repeat(65_537), ".a".repeat(257), format!("$[?{}", "(".repeat(300)), filters(6)] {
        assert_refused(group, &format!("JSON.DEL k {path}"), "too long or too deeply nested");
    }
    assert_eq!(group.read(&format!("JSON.GET k {}", "[0]".repeat(126))), value("[]"));
    assert_eq!(group.read(&format!("JSON.ARRLEN k {}", filters(5))), Reply::Integer(1));
}

#[test]
fn matches_copies_and_patterns_count_as_steps() {
    let long = format!("\"{}\"", "a".repeat(100_000));
    for (document, request) in [
        (nested(121).replace("[]", &array(&long, 5)), "GET k $..none".to_string()),
        (array(&array("0", 1_000), 400), "SET k $.*.* 1".into()),
        (array("0", 1_000), format!("SET k $.* '{long}'")),
        (array("0", 2_000), "DEL k $[?($.*<$.*)]".into()),
        (array(&long, 1), r#"GET k '$[?(@=~"a{500}b")]'"#.into()),
    ] {
        assert_refused(&mut group_with(&document), &format!("JSON.{request}"), "write-steps-max");
    }
}

#[test]
fn the_memory_of_a_read_is_bounded_by_the_reply_limit() {
    let group = group_with(&nested(100));
    let context = group.machine.read_context().with_reply_memory(0);
    for line in [format!("JSON.GET k INDENT {}", "x".repeat(2_000)), "JSON.TYPE k ..*..*..*..*".into()] {
        let reply = pontoon_kv::read(group.machine.store(), &command(&line), &context).unwrap();
        assert!(reply == Ok(CommandError::REPLY_TOO_LARGE.into()), "{line:.80}");
    }
}

#[test]
fn only_a_quick_read_is_answered_from_the_head_record() {
    let group = group_with(&array(&nested(20), 50));
    for (line, is_quick) in [("JSON.GET k $", true), ("JSON.GET k $..*..none", false)] {
        let record = group.machine.store().get(&sole_key(&command(line)).unwrap()).unwrap();
        assert_eq!(read_record(&command(line), record, &group.machine.read_context()).is_some(), is_quick);
    }
}

#[test]
fn a_large_root_array_is_read_and_changed_in_parts() {
    let group = group_with(&array(&format!(r#"{{"n":1,"s":"{}"}}"#, "x".repeat(86)), 50_000));
    let requests = "ARRAPPEND k $ 1,ARRINSERT k $ 9 1,ARRPOP k $ 0,ARRLEN k,TYPE k,GET k $[700:705],\
        NUMINCRBY k $[-9].n 1,DEL k $[3:6],CLEAR k,SET k $ 1,DEL k";
    for request in requests.split(',') {
        let (reply, steps) = dry_run(&group.machine, &command(&format!("JSON.{request}")), 1 << 17);
        assert!(!matches!(reply, Reply::Error(_)) && steps < 60, "{request}: {steps} steps");
    }
}

/// Restores a string in a version of RedisJSON's format, and returns the document or the error.
fn restored(version: u8, string: &[u8]) -> Reply {
    let [high, low] = (0x4000 | string.len() as u16).to_be_bytes();
    let mut payload =
        [b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c", &[version, 5, high, low][..], string, &[0]].concat();
    rdb::seal(&mut payload, rdb::Version(14));
    let mut group = Group::new();
    match group.execute(restore("k", &payload)) {
        Reply::Ok => group.read("JSON.GET k"),
        error => error,
    }
}

/// These bytes were built from RFC 8949 and RFC 8746, not captured from Redis.
#[test]
fn cbor_is_restored_with_arrays_of_each_type() {
    assert_eq!(restored(3, b"[1e2, {}]"), value("[100.0,{}]"));
    for (cbor, text) in [
        (
            &b"\xa2\x61b\x83\xf4\xf5\xf6\x61\"\x83\x18\x64\x20\xf9\x40\x00"[..],
            r#"{"b":[false,true,null],"\"":[100,-1,2.0]}"#,
        ),
        (b"\xd8\x40\x42\x01\xff", "[1,255]"),
        (b"\xd8\x45\x42\xfe\xff", "[65534]"),
        (b"\xd8\x46\x44\xfe\xff\xff\xff", "[4294967294]"),
        (b"\xd8\x47\x48\xfe\xff\xff\xff\xff\xff\xff\xff", "[18446744073709551614]"),
        (b"\xd8\x48\x42\x01\xff", "[1,-1]"),
        (b"\xd8\x4d\x42\xfe\xff", "[-2]"),
        (b"\xd8\x4e\x44\xfe\xff\xff\xff", "[-2]"),
        (b"\xd8\x4f\x48\xfe\xff\xff\xff\xff\xff\xff\xff", "[-2]"),
        (b"\xd8\x54\x44\x66\x3c\x00\xc0", "[1.1,-2.0]"),
        (b"\xda\x00\x01\x00\x00\x42\x8d\x3f", "[1.1]"),
        (b"\xd8\x55\x44\xcd\xcc\x8c\x3f", "[1.1]"),
        (b"\xd8\x56\x48\x9a\x99\x99\x99\x99\x99\xf1\x3f", "[1.1]"),
    ] {
        assert_eq!(restored(4, cbor), value(text));
    }
}

#[test]
fn unknown_document_formats_are_refused() {
    let deep = [vec![0x81; 127], b"\xd8\x40\x40".to_vec()].concat();
    for (version, string, reason) in [
        (2, &b"1"[..], "an old version"),
        (5, b"1", "a later version"),
        (3, b"[1", "bad text"),
        (4, b"\xd8\x41\x42\x00\x01", "big-endian"),
        (4, b"\xd8\x55\x41\x00", "a part of an element"),
        (4, b"\xd8\x54\x42\x00\x7c", "infinite"),
        (4, b"\xa1\x01\x01", "a number as a name"),
        (4, b"\x9f\xff", "no length"),
        (4, b"\x82\x01", "cut off"),
        (4, b"\x01\x01", "two values"),
        (4, &deep, "128 levels"),
    ] {
        assert_eq!(restored(version, string), CommandError::new("ERR Bad data format").into(), "{reason}");
    }
}
