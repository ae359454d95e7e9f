//! Hash field expiry. The transcript `fields.txt` covers the commands' replies.

use pontoon_kv::{Command, Limits, Outcome, Reply, read};

use crate::common::*;

/// A group whose reaper is as slow as possible, and the hash `h`. It has the fields 0 to `count`,
/// which expire in 100 ms, and `kept`.
fn expiring(count: usize) -> Group {
    let mut group = Group::with(Limits { chunks_freed_max: 1, ..Limits::default() });
    let pairs: String = (0..count).map(|field| format!(" {field} value")).collect();
    group.run(&format!("HSETEX h PX 100 FIELDS {count}{pairs}"));
    group.run("HSET h kept 1");
    group
}

fn numbers<const N: usize>(numbers: [i64; N]) -> Reply {
    Reply::Array(numbers.map(Reply::Integer).into())
}

/// Applies empty entries while the reaper has work in the next 100 ms. Returns how many.
fn reap(group: &mut Group) -> usize {
    let mut entries = 0;
    while group.machine.next_work().is_some_and(|next| next.0 <= group.clock + 100) {
        group.idle(100);
        entries += 1;
        assert!(entries < 10_000, "the reaper never finishes");
    }
    entries
}

#[test]
fn an_expired_field_is_hidden_before_the_reaper_removes_it() {
    let mut group = expiring(600);
    group.clock += 99;
    assert_eq!(group.run("HLEN h"), Reply::Integer(601));
    group.idle(1);
    let kept = || Reply::Array(vec![value("kept")]);
    assert_eq!(group.read("HLEN h"), Reply::Integer(1));
    assert_eq!(group.read("HKEYS h"), kept());
    assert_eq!(group.read("HRANDFIELD h 5"), kept());
    assert_eq!(group.read("HRANDFIELD h -2"), Reply::Array(vec![value("kept"); 2]));
    assert_eq!(group.read("HSCAN h 0 COUNT 1000 NOVALUES"), Reply::Array(vec![value("0"), kept()]));
    // The clock is stopped, so the reaper removes nothing more.
    for (line, reply) in [
        ("HGET h 1", Reply::Nil),
        ("HTTL h FIELDS 1 1", numbers([-2])),
        ("HEXPIRE h 100 FIELDS 1 1", numbers([-2])),
        ("HPERSIST h FIELDS 1 1", numbers([-2])),
        ("HDEL h 1", Reply::Integer(0)),
        ("HSET h 1 new", Reply::Integer(1)),
        ("HSETNX h 2 new", Reply::Integer(1)),
        ("HINCRBY h 3 7", Reply::Integer(7)),
        ("HSETEX h FNX KEEPTTL FIELDS 1 4 new", Reply::Integer(1)),
        ("HTTL h FIELDS 4 1 2 3 4", numbers([-1; 4])),
        ("RENAME h moved", Reply::Ok),
        ("HLEN moved", Reply::Integer(5)),
    ] {
        assert_eq!(group.run(line), reply, "{line}");
    }
    assert!(group.pairs(CHUNK).len() > 20, "the expired fields are still stored");
    assert_eq!(group.run("HDEL moved kept 1 2 3 4"), Reply::Integer(5));
    assert_eq!(group.pairs(HEAD), []);
    reap(&mut group);
    assert_eq!((group.pairs(CHUNK), group.pairs(EXPIRY)), (vec![], vec![]));
}

#[test]
fn a_hash_is_deleted_when_its_last_field_expires() {
    let mut group = expiring(600);
    group.run("HPEXPIRE h 200 FIELDS 1 kept");
    assert_eq!(group.read("TTL h"), Reply::Integer(-1));
    let session = group.open();
    group.clock += 200;
    let reads = ["EXISTS h", "HLEN h", "SETNX h v"].map(command);
    assert_eq!(group.once(session, 1, 1, Command::batch(reads)), Outcome::Reply(numbers([0, 0, 1])));
}

#[test]
fn only_the_log_decides_that_a_field_has_expired() {
    let group = expiring(3);
    for (ms, line, is_decided) in [
        (99, "HGETALL h", true),
        (100, "HGET h kept", true),
        (100, "EXISTS h", true),
        (100, "HGET h 1", false),
        (100, "HLEN h", false),
        (100, "HGETALL h", false),
        (100, "DUMP h", false),
        (100, "REVISION h", false),
    ] {
        let context = group.machine.read_context().at_us((group.clock + ms) * 1000);
        let reply = read(group.machine.store(), &command(line), &context).unwrap().ok();
        assert_eq!(reply.is_some(), is_decided, "{line} after {ms} ms");
    }
}

#[test]
fn a_transaction_notices_each_field_expiry() {
    let mut group = expiring(600);
    for (field, ms) in [("first", 150), ("second", 200)] {
        group.run(&format!("HSETEX h PX {ms} FIELDS 1 {field} owner"));
    }
    group.run("HPEXPIRE h 250 FIELDS 1 kept");
    let (session, start, mut last) = (group.open(), group.clock, 0);
    for (seq, ms) in (1..).zip([99, 100, 150, 200, 250]) {
        let Reply::Integer(revision) = group.read("REVISION h") else { panic!("no number") };
        assert!(revision >= last, "a revision never falls");
        (group.clock, last) = (start + ms, revision);
        let unchanged = group.once(session, seq, seq, command(&format!("UNCHANGED h {revision}")));
        assert_eq!(unchanged, integer((ms == 99).into()), "after {ms} ms");
    }
    assert!(matches!(group.read("REVISION h"), Reply::Integer(revision) if revision > last));
}

#[test]
fn the_reaper_removes_a_few_fields_in_each_entry() {
    let mut group = expiring(600);
    group.set_limits(Limits { chunks_freed_max: 10, ..Limits::default() });
    group.run("SET key value PX 150");
    for _ in 0..2 {
        group.clock += 100;
        group.restart();
        group.apply(&[]);
    }
    assert_eq!(group.machine.expired_keys(), 1, "the fields don't hold up other keys");
    let entries = reap(&mut group);
    assert!((5..50).contains(&entries), "{entries} entries");
    assert_eq!((group.pairs(CHUNK), group.pairs(EXPIRY)), (vec![], vec![]));
    assert_eq!(group.read("HKEYS h"), Reply::Array(vec![value("kept")]));
}

#[test]
fn writes_to_a_hash_do_not_starve_the_reaper() {
    let mut group = expiring(200);
    let session = group.open();
    group.clock += 100;
    for seq in 1..300 {
        group.clock += 1;
        group.once(session, seq, seq, command("HINCRBY h kept 1"));
    }
    assert_eq!(group.pairs(EXPIRY), []);
}

#[test]
fn the_reaper_does_not_bring_back_a_flushed_hash() {
    let mut group = expiring(600);
    let session = group.open();
    group.clock += 100;
    group.once(session, 1, 1, command("FLUSHDB"));
    assert_eq!(group.read("EXISTS h"), Reply::Integer(0));
}

#[test]
fn a_corrupt_hash_does_not_stop_the_reaper() {
    let mut group = expiring(600);
    for (page, _) in group.pairs(CHUNK) {
        group.machine.store_mut().tamper(page, None);
    }
    group.clock += 100;
    for _ in 0..2 {
        group.machine.apply(&[group.entry(&[])]).unwrap();
    }
    assert_eq!(group.machine.take_corruption()[0].key, Some(bytes("h")));
    assert_eq!(group.machine.next_work(), None);
}

#[test]
fn expiries_survive_dump_and_restore() {
    let mut group = expiring(600);
    group.run("HPEXPIRE h 70000 FIELDS 1 7");
    let payload = group.dump("h");
    group.run("HDEL h kept");
    let without_kept = group.dump("h");
    let restore = |group: &mut Group, payload| {
        let request = words(&[bytes("RESTORE"), bytes("h"), bytes("900000"), payload, bytes("REPLACE")]);
        assert_eq!(group.execute(request), Reply::Ok);
        group.read("HPTTL h FIELDS 3 6 7 kept")
    };
    assert_eq!(restore(&mut group, payload.clone()), numbers([100, 70_000, -1]));
    group.clock += 100;
    assert_eq!(restore(&mut group, payload), numbers([-2, 69_900, -1]));
    group.clock += 69_900;
    assert_eq!(restore(&mut group, without_kept), numbers([-2; 3]));
    assert_eq!(group.pairs(HEAD), []);
}
