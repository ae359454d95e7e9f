//! Streams of many pages. Each step checks the whole state, too. The crate `swarm` compares random
//! commands with a model.

mod common;

use std::collections::BTreeSet;

use bytes::Bytes;
use common::*;
use pontoon_kv::{Command, Database, Limits, Reply};

fn run(group: &mut Group, line: &str) -> Reply {
    let command = command(line);
    if command.is_read() { group.machine.read(&command).unwrap() } else { group.execute(command) }
}

fn number(reply: Reply) -> u64 {
    let Reply::Integer(number) = reply else { panic!("{reply:?} is no number") };
    number as u64
}

/// First elements of an array's arrays.
fn first_elements(reply: Reply) -> Vec<String> {
    let Reply::Array(items) = reply else { panic!("{reply:?} is no array") };
    let first = items.into_iter().map(|item| match item {
        Reply::Array(mut fields) => fields.swap_remove(0),
        item => item,
    });
    first.map(|id| if let Reply::Bytes(id) = id { text(&id) } else { panic!("{id:?} is no id") }).collect()
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Names of any length and many groups have numbers of their own.
#[test]
fn groups_and_consumers_keep_their_numbers_apart() {
    let (mut random, mut group) = (Rng::new(1), Group::new());
    run(&mut group, "XADD s 1 f v");
    let mut names = BTreeSet::new();
    for step in 0..300 {
        let number = random.below(60);
        let name = "n".repeat(if number.is_multiple_of(7) { 400 } else { 1 }) + &number.to_string();
        if names.remove(&name) {
            assert_eq!(run(&mut group, &format!("XPENDING s {name} - + 9 {name}")), Reply::Array(vec![]));
            assert_eq!(run(&mut group, &format!("XGROUP DESTROY s {name}")), Reply::Integer(1));
        } else {
            assert_eq!(run(&mut group, &format!("XGROUP CREATE s {name} {step}")), Reply::Ok);
            run(&mut group, &format!("XGROUP CREATECONSUMER s {name} {name}"));
            names.insert(name);
        }
    }
    let Reply::Array(groups) = run(&mut group, "XINFO GROUPS s") else { panic!("no array") };
    let found = groups.into_iter().map(|group| match group {
        Reply::Map(mut fields) => fields.swap_remove(0).1,
        group => panic!("{group:?} is no map"),
    });
    let found =
        found.map(|name| if let Reply::Bytes(name) = name { text(&name) } else { panic!("{name:?}") });
    assert_eq!(found.collect::<BTreeSet<_>>(), names);
}

/// A server that waits for entries repeats `XREAD`, and `$` must not move on meanwhile.
#[test]
fn a_repeated_read_continues_after_the_first_last_id() {
    let mut group = Group::new();
    run(&mut group, "XADD s 5 f v");
    let read = command("XREAD BLOCK 0 STREAMS s other t $ 0 $");
    assert!(command("XREAD STREAMS s $").blocking_call().unwrap().is_none());
    let mut call = read.blocking_call().unwrap().expect("it has BLOCK");
    let ids = group.machine.read(&call.last_ids.take().expect("it has $")).unwrap();
    call.set_last_ids(&ids);
    let fixed = call.sources.remove(0).attempt;
    let words = ["BLOCK", "0", "STREAMS", "s", "other", "t", "5-0", "0", "0-0"].map(Bytes::from);
    assert_eq!(fixed, Command::new(read.spec(), Database::default(), &words).unwrap());
    assert_eq!(group.machine.read(&fixed).unwrap(), Reply::NullArray);
    run(&mut group, "XADD t 1 f v");
    let Reply::Streams(streams) = group.machine.read(&fixed).unwrap() else { panic!("no entries") };
    assert_eq!(streams[0].0, value("t"));
}

#[test]
fn a_long_stream_is_trimmed_by_one_command() {
    let mut group = Group::new();
    let add: Vec<_> = (1..=1_000).map(|id| command(&format!("XADD s {id} field value"))).collect();
    group.execute(Command::batch(add));
    assert_eq!(run(&mut group, "XTRIM s MAXLEN ~ 250"), Reply::Integer(700));
    assert_eq!(run(&mut group, "XTRIM s MAXLEN ~ 0 LIMIT 150"), Reply::Integer(100));
    assert_eq!(run(&mut group, "XTRIM s MINID 999"), Reply::Integer(198));
    assert_eq!(first_elements(run(&mut group, "XRANGE s - +")), ["999-0", "1000-0"]);
}

/// As in Redis, nodes are counted from the first entry on.
#[test]
fn an_approximate_trim_removes_whole_nodes() {
    let mut group = Group::new();
    for _ in 0..500 {
        group.execute(command("XADD s * f v"));
    }
    for (trim, len) in [("= 255", 255), ("~ 144", 200), ("~ 101", 200), ("~ 100", 100)] {
        group.execute(command(&format!("XTRIM s MAXLEN {trim}")));
        assert_eq!(number(run(&mut group, "XLEN s")), len, "after {trim}");
    }
}

/// Otherwise a consumer with many new entries would get an error forever.
#[test]
fn a_group_reads_as_many_entries_as_a_reply_can_have() {
    let limits = Limits { value_bytes_max: 100_000, reply_bytes_max: 500_000, ..Limits::default() };
    let mut group = Group::with(limits);
    for id in 1..=10 {
        run(&mut group, &format!("XADD s {id} f {}", "x".repeat(90_000)));
    }
    run(&mut group, "XGROUP CREATE s g 0");
    for expected in [6, 4] {
        let reply = run(&mut group, "XREADGROUP GROUP g c STREAMS s >");
        let Reply::Streams(mut streams) = reply else { panic!("no entries") };
        assert_eq!(first_elements(streams.remove(0).1).len(), expected);
    }
}
