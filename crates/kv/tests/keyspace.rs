//! The key counts that `INFO` shows.

use pontoon_kv::{Command, Database, Keyspace, Outcome, Reply, keyspaces, read};

use crate::common::*;

fn counted(group: &Group) -> Vec<Keyspace> {
    keyspaces(group.machine.store(), &group.machine.read_context()).unwrap()
}

#[test]
fn keys_are_counted_in_each_database() {
    let mut group = Group::new();
    assert_eq!(counted(&group), []);
    for line in ["SET a 1", "SET b 1 PX 1000", "SET c 1 PX 3000", "SET gone 1 PX 10"] {
        group.run(line);
    }
    group.idle(100);
    let first = Keyspace {
        database: Database::FIRST,
        keys: 3,
        expires: 2,
        average_ttl_ms: 1900,
        expiring_hashes: 0,
        bytes: 198,
        persistent_bytes: 66,
    };
    assert_eq!(counted(&group), [first]);
    assert_eq!(group.machine.expired_keys(), 1);
    group.run("FLUSHDB");
    assert_eq!(counted(&group), []);
}

#[test]
fn many_keys_with_one_tag_are_counted_exactly() {
    let mut group = Group::new();
    let pairs = (0..12_000).map(|key| (bytes(format!("{{tag}}{key}")), bytes("")));
    group.execute(Command::mset(pairs));
    assert_eq!(counted(&group)[0].keys, 12_000);
    let machine = open(Spy::on(group.machine.store().clone()));
    machine.store().visits.set(0);
    assert_eq!(machine.read(&command("DBSIZE")).unwrap(), Reply::Integer(12_000));
    assert_eq!(machine.store().visits.get(), 0);
}

#[test]
fn a_random_key_is_random_among_keys_with_one_tag() {
    let mut group = Group::new();
    group.execute(Command::mset((0..1_000).map(|key| (bytes(format!("{{tag}}{key}")), bytes("")))));
    let drawn = (0..50).map(|_| format!("{:?}", group.run("RANDOMKEY")));
    let drawn: std::collections::BTreeSet<_> = drawn.collect();
    assert!(drawn.len() > 40, "{drawn:?}");
}

#[test]
fn creating_and_deleting_a_key_changes_its_revision() {
    let ways = [
        ["SET k v", "DEL k"],
        ["RPUSH k v", "LPOP k"],
        ["SET k v", "RENAME k other"],
        ["SET k v", "MOVE k 1"],
        ["SET k v", "SWAPDB 0 2"],
        ["SET k v", "FLUSHDB"],
        ["SET k v PX 1", "GET other"],
    ];
    let mut group = Group::new();
    let revision = |group: &Group| group.read("REVISION k");
    for way in ways {
        let (before, session) = (revision(&group), group.open());
        group.once(session, 1, 1, command(way[0]));
        group.clock += 1;
        // This transaction sees the key before the reaper does.
        let last = Command::batch([way[1], "REVISION k"].map(command).to_vec());
        let Outcome::Reply(Reply::Array(replies)) = group.once(session, 2, 2, last) else {
            panic!("no replies")
        };
        assert_ne!(replies[1], before, "{way:?}");
        for line in ["SET unrelated v", "DEL unrelated", "DEL k"] {
            group.run(line);
        }
        assert_eq!(revision(&group), replies[1], "{way:?}");
    }
}

#[test]
fn hashes_count_as_expiring_while_a_field_has_an_expiry() {
    let mut group = Group::new();
    for (line, hashes) in [
        ("HSET h a 1 b 2", 0),
        ("HPEXPIRE h 100 FIELDS 1 a", 1),
        ("HSETEX other EX 100 FIELDS 1 a 1", 2),
        ("COPY other copy", 3),
        ("HPERSIST other FIELDS 1 a", 2),
        ("SET copy text", 1),
    ] {
        group.run(line);
        assert_eq!(counted(&group)[0].expiring_hashes, hashes, "after {line}");
    }
    group.idle(100);
    assert_eq!((counted(&group)[0].keys, counted(&group)[0].expiring_hashes), (3, 0));
}

#[test]
fn an_expired_key_is_never_listed() {
    let mut group = Group::new();
    group.run("SET k v PX 100");
    let context = group.machine.read_context();
    for line in ["SCAN 0", "KEYS *", "RANDOMKEY"] {
        let at = |ms| {
            read(group.machine.store(), &command(line), &context.at_us((context.now.0 + ms) * 1000))
                .map(Result::ok)
        };
        assert!(at(99).unwrap().is_some());
        assert_eq!(at(100).unwrap(), None, "only the log can decide {line}");
    }
    group.pass(100);
    assert_eq!(group.run("KEYS *"), Reply::Array(Vec::new()));
}

#[test]
fn even_a_long_scan_waits_for_the_log_to_decide_an_expiry() {
    let mut group = Group::new();
    group.run(r#"EVAL "for i = 1, 12000 do redis.call('SET', i, '') end redis.call('PEXPIRE', 7, 100)" 0"#);
    let context = group.machine.read_context().at_us((group.clock + 100) * 1000);
    assert!(read(group.machine.store(), &command("KEYS 7"), &context).unwrap().is_err());
}
