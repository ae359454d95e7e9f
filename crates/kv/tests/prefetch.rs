//! Prefetches read the records that their commands will need.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::common::*;

/// Returns the store keys that a command's prefetches read, and those that the command reads.
/// Leaves out system records such as the counts of keys, which all commands keep in the cache.
fn prefetched_and_needed(group: &mut Group, line: &str) -> [BTreeSet<Bytes>; 2] {
    let session = group.open_server();
    let entries = [group.entry(&[plain(session, 1, command(line))])];
    let mut machine = open(Spy::on(group.machine.store().clone()));
    machine.store().asked_keys.take();
    for prefetch in machine.prefetches(&entries) {
        prefetch.run(machine.store(), &machine.read_context());
    }
    let prefetched = machine.store().asked_keys.take();
    machine.apply(&entries).unwrap();
    [prefetched, machine.store().asked_keys.take()]
        .map(|keys| keys.into_iter().filter(|key| key[0] != 6).collect())
}

fn with_leaderboard() -> Group {
    let mut group = Group::new();
    let members: String = (0..10_000).map(|number| format!(" {number} player{number}")).collect();
    group.run(&format!("ZADD board{members}"));
    group
}

#[test]
fn a_short_command_needs_only_prefetched_records() {
    let mut group = with_leaderboard();
    let batch = "BATCH 2 2 INCR a 3 ZREM board player9";
    for line in [
        "SET a 1",
        "INCR a",
        "ZADD board 9000.5 player7",
        "ZRANK board player5000",
        "DEL a b c",
        "MSET a 1 b 2",
        batch,
    ] {
        let [prefetched, needed] = prefetched_and_needed(&mut group, line);
        assert!(!needed.is_empty(), "{line}");
        assert_eq!(prefetched, needed, "{line}");
    }
}

#[test]
fn the_declared_keys_of_a_script_are_prefetched() {
    let script = "EVAL \"return redis.call('MGET', KEYS[1], KEYS[2])\" 2 a b argument";
    let [prefetched, needed] = prefetched_and_needed(&mut Group::new(), script);
    assert!(prefetched.len() == 2 && prefetched.is_subset(&needed), "{prefetched:?}");
}

#[test]
fn a_long_command_is_prefetched_in_part() {
    let mut group = with_leaderboard();
    let keys: String = (0..300).map(|number| format!(" key{number}")).collect();
    for (line, records_max) in [("ZREMRANGEBYRANK board 1 9000", 48), (&format!("DEL{keys}"), 256)] {
        let [prefetched, needed] = prefetched_and_needed(&mut group, line).map(|keys| keys.len());
        assert!(
            (records_max / 2..=records_max).contains(&prefetched) && needed > records_max,
            "{prefetched} of {needed}"
        );
    }
}
