//! Prefetches read the records that their commands will need.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_kv::{Proposal, Store};

use crate::common::*;

/// Returns the store keys that a command's prefetches read, and those that the command reads. Omits
/// system records such as the key counts, which all commands keep in the cache.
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
fn a_long_command_is_partially_prefetched() {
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

/// Applies an entry to a cold store. It must read many records, but wait for the disk only a few
/// times, and have the same result as with a warm store.
#[track_caller]
fn assert_reads_together(group: &mut Group, proposals: &[Proposal]) {
    let mut cold = open(Spy::on(group.machine.store().clone()));
    cold.store_mut().cached_keys = Some(Default::default());
    cold.store().asked_keys.take();
    cold.apply(&[group.entry(proposals)]).unwrap();
    group.apply(proposals);
    assert!(cold.store().view() == *group.machine.store());
    let (records, waits) = (cold.store().asked_keys.take().len() as u64, cold.store().waits.get());
    assert!(records >= 50 && waits <= records / 5, "{waits} waits for {records} records");
}

fn words(count: usize, word: impl Fn(usize) -> String) -> String {
    (0..count).map(word).collect::<Vec<_>>().join(" ")
}

#[test]
fn the_reaper_prefetches_expired_and_flushed_keys() {
    let pairs = words(500, |number| format!("key{number} value"));
    for lines in [vec![format!("MSETEX 500 {pairs} PX 50")], vec![format!("MSET {pairs}"), "FLUSHALL".into()]]
    {
        let mut group = Group::new();
        lines.iter().for_each(|line| drop(group.run(line)));
        group.pass(100);
        assert_reads_together(&mut group, &[]);
    }
}

#[test]
fn the_reaper_prefetches_orphan_records() {
    let mut group = Group::new();
    group.run(&format!("MSET {}", words(500, |number| format!("key{number} {}", "v".repeat(5000)))));
    group.run(&format!("DEL {}", words(500, |number| format!("key{number}"))));
    group.pass(100);
    assert_reads_together(&mut group, &[]);
}

#[test]
fn the_reaper_prefetches_the_pages_of_expired_fields() {
    let mut group = Group::new();
    group.run(&format!("HSET hash {}", words(5000, |number| format!("f{number} {number:0300}"))));
    group.run(&format!("HPEXPIRE hash 50 FIELDS 300 {}", words(300, |number| format!("f{number}"))));
    group.pass(100);
    assert_reads_together(&mut group, &[]);
}

#[test]
fn a_write_of_many_elements_prefetches_their_pages() {
    for start in ["ZADD key", "HSET key", "SADD key"] {
        let line = |count, step| {
            format!(
                "{start} {}",
                words(count, |at| format!("{} member{}", at * step * step % 9973, at * step))
            )
        };
        let mut group = Group::new();
        group.run(&line(10_000, 1));
        let session = group.open_server();
        assert_reads_together(&mut group, &[plain(session, 1, command(&line(200, 47)))]);
    }
}

/// When the quota grew with elapsed time, each late entry made the next one even later.
#[test]
fn a_late_entry_does_not_remove_extra_expired_keys() {
    let mut group = Group::new();
    group.run(&format!("MSETEX 500 {} PX 50", words(500, |number| format!("key{number} value"))));
    let session = group.open_server();
    group.pass(100);
    group.apply(&[plain(session, 1, command("SET a 1"))]);
    assert_eq!(group.machine.expired_keys(), 25);
    group.idle(100);
    assert_eq!(group.machine.expired_keys(), 25 + 256);
}

#[test]
fn frequent_writes_do_not_speed_up_expiry() {
    for interval_ms in [1, 2, 5] {
        let mut group = Group::new();
        group.run(&format!("MSETEX 2000 {} PX 50", words(2000, |number| format!("key{number} value"))));
        let session = group.open_server();
        group.idle(100);
        let before = group.machine.expired_keys();
        for seq in 1..=100 / interval_ms {
            group.pass(interval_ms);
            group.apply(&[plain(session, seq, command("SET a 1"))]);
        }
        assert_eq!(group.machine.expired_keys() - before, 400, "a write each {interval_ms} ms");
    }
}
