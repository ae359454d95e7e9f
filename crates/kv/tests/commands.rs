//! Properties of commands that a transcript can't show: limits, long keys, and their execution.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_kv::{
    Command, CommandError, Entry, Index, LimitExceeded, Limits, Outcome, ReadContext, Reader, Reply,
    SessionId, SessionKind, layout::USER_KEY_PREFIX_BYTES, limits::COMMAND_PARTS_MAX, read_record, sole_key,
};

use crate::{common::*, rollbacks::at_level_1};

#[test]
fn a_value_does_not_outgrow_its_limit() {
    let mut group = Group::with(Limits { value_bytes_max: 10, ..Limits::default() });
    group.execute(set("k", "123456789"));
    let too_large = Reply::from(CommandError::VALUE_TOO_LARGE);
    assert_eq!(group.execute(append("k", "ab")), too_large);
    assert_eq!(group.execute(append("k", "a")), Reply::Integer(10));
    assert_eq!(group.execute(set("k", "12345678901")), too_large);
    assert_eq!(group.run("MSET n 1 k 12345678901"), too_large);
    assert_eq!((group.get("k"), group.get("n")), (value("123456789a"), Reply::Nil));
}

/// This classification is why they are refused when the disks are full.
#[test]
fn loading_scripts_or_functions_counts_as_storing_data() {
    for line in ["SET k v", "SCRIPT LOAD text", "function load text", "FUNCTION RESTORE payload"] {
        assert!(command(line).stores_data(), "{line}");
    }
    for line in ["DEL k", "SCRIPT FLUSH", "SCRIPT EXISTS sha1", "FUNCTION DELETE name", "FUNCTION LIST"] {
        assert!(!command(line).stores_data(), "{line}");
    }
}

#[test]
fn simultaneous_random_reads_choose_different_elements() {
    let mut group = Group::new();
    let members = (0..100).map(|member| member.to_string()).collect::<Vec<_>>();
    group.run(&format!("SADD s {}", members.join(" ")));
    let read = command("SRANDMEMBER s 10");
    let record = group.machine.store().get(&sole_key(&read).unwrap()).unwrap();
    let chosen = |seed| {
        let mut context = group.machine.read_context();
        context.seed = seed;
        read_record(&read, record.clone(), &context).expect("the record has the whole set")
    };
    assert_ne!(chosen(1), chosen(2));
}

#[test]
fn a_reply_does_not_outgrow_its_limit() {
    let mut group = Group::with(Limits { value_bytes_max: 16 << 20, ..Limits::default() });
    let large = vec![b'x'; 16 << 20];
    group.execute(set("k", &large));
    let too_large = Reply::from(CommandError::REPLY_TOO_LARGE);
    // 528 MiB may be read at once: 32 values of 16 MiB and a few bytes for each.
    let read = |count| group.machine.read(&Command::mget(vec![bytes("k"); count])).unwrap();
    assert_eq!(read(34), too_large);
    assert!(matches!(read(3), Reply::Array(values) if values.len() == 3));
    // A command in the log may reply with 80 MiB. The batch's fifth value exceeds that.
    let mut commands = vec![get("k"); 4];
    assert!(elements(group.execute(Command::batch(commands.clone()))) == vec![value(&large); 4]);
    commands.push(command("SET k lost GET"));
    assert_eq!(group.execute(Command::batch(commands)), too_large);
    assert_eq!(group.read("STRLEN k"), Reply::Integer(16 << 20));
}

#[test]
fn a_limit_error_names_the_responsible_setting() {
    let limits = Limits { key_bytes_max: 4, value_bytes_max: 10, ..Limits::default() };
    let check = |command: Command| command.check(&limits);
    assert_eq!(check(set("1234", "1234567890")), Ok(()));
    let key = check(set("12345", "")).unwrap_err();
    assert_eq!(key, LimitExceeded::Key { bytes: 5, max: 4 });
    assert_eq!(key.to_string(), "a key of 5 bytes is longer than key-bytes-max (4)");
    assert_eq!(check(append("k", "12345678901")), Err(LimitExceeded::Value { bytes: 11, max: 10 }));
    assert_eq!(check(Command::batch([increment("12345", 1)])), Err(LimitExceeded::Key { bytes: 5, max: 4 }));
    // Keys that were stored under a higher limit can still be accessed.
    let keys = |count| Command::del(vec![vec![0; 1 << 20].into(); count]);
    assert_eq!(check(keys(2)), Ok(()));
    let max = (2 << 20) + 20;
    assert_eq!(check(keys(3)), Err(LimitExceeded::Command { bytes: 3 << 20, max }));
    assert_eq!(check(Command::exists(vec![Bytes::new(); COMMAND_PARTS_MAX])), Ok(()));
    let count = COMMAND_PARTS_MAX + 1;
    assert_eq!(check(Command::exists(vec![Bytes::new(); count])), Err(LimitExceeded::Parts { count }));
}

#[test]
fn keys_of_64_kib_behave_like_any_other_key() {
    let mut group = Group::new();
    let long = |last| format!("{}{last}", "k".repeat((64 << 10) - 1));
    let session = group.open();
    for (seq, last) in (1..).zip(["a", "b"]) {
        assert_eq!(group.once(session, seq, 1, append(&long(last), last)), integer(1));
    }
    assert_eq!(group.once(session, 3, 1, set(&"k".repeat(65_502), "short")), Outcome::Reply(Reply::Ok));
    assert_eq!(
        (group.get(&long("a")), group.get(&long("b")), group.get(&long("c"))),
        (value("a"), value("b"), Reply::Nil)
    );
    assert_eq!(group.once(session, 4, 1, del(&[&long("a"), &long("c")])), integer(1));
    assert_eq!((group.get(&long("a")), group.get(&long("b"))), (Reply::Nil, value("b")));
}

#[test]
fn a_read_of_one_key_needs_only_its_record() {
    let long = |end: &str| "k".repeat(USER_KEY_PREFIX_BYTES) + end;
    let mut group = Group::new();
    group.execute(set("a", "1"));
    group.execute(set(&long("1"), "of a long key"));
    let from_record = |get: &Command| {
        let key = sole_key(get).expect("its record is all that a GET needs");
        read_record(get, group.machine.store().get(&key).unwrap(), &group.machine.read_context())
    };
    assert_eq!(from_record(&get("a")), Some(value("1")));
    assert_eq!(from_record(&get("missing")), Some(Reply::Nil));
    assert_eq!(from_record(&get(&long("1"))), Some(value("of a long key")));
    let of_another = group.pairs(HEAD).into_iter().next_back().map(|(_, record)| record);
    assert_eq!(
        read_record(&get(&long("2")), of_another, &ReadContext::default()),
        None,
        "the record is of another key"
    );
    assert_eq!(
        read_record(&get("a"), Some("no record".into()), &ReadContext::default()),
        None,
        "the state names the corruption"
    );
    for several in [command("MGET a b"), Command::batch([get("a")]), set("a", "2")] {
        assert_eq!(sole_key(&several), None, "{several:?} needs the state");
    }
}

#[test]
fn a_command_that_fails_midway_changes_nothing() {
    let mut group = at_level_1(Limits { value_bytes_max: 10_000, chunks_freed_max: 1, ..Limits::default() });
    group.execute(set("old", [b'x'; 9_000]));
    let session = group.open();
    let records = |group: &Group| [HEAD, CHUNK].map(|space| group.pairs(space));
    let before = records(&group);
    // By the time it reaches the oversized value, it has replaced the old value and created chunks.
    let pairs = [("old", 5_000), ("new", 9_000), ("old", 1), ("bad", 10_001)];
    let pairs = pairs.map(|(key, len)| (bytes(key), vec![b'y'; len].into()));
    let failed = Outcome::Reply(Reply::from(CommandError::VALUE_TOO_LARGE));
    assert_eq!(group.once(session, 1, 1, Command::mset(pairs.clone())), failed);
    assert_eq!(records(&group), before);
    // In a batch at level 1, only its own changes are undone.
    let batch = Command::batch([set("a", "1"), Command::mset(pairs), append("a", "2")]);
    let replies = elements(group.execute(batch));
    assert_eq!(replies[2], Reply::Integer(2));
    assert_eq!((group.get("a"), group.get("new")), (value("12"), Reply::Nil));
    assert_eq!(group.run("STRLEN old"), Reply::Integer(9_000));
}

#[test]
fn a_command_that_needs_too_many_steps_changes_nothing() {
    let mut group = Group::with(FEW_STEPS);
    group.execute(set("k", "v"));
    // Each lookup takes two steps, and the write takes less than two more.
    let count = |keys| Command::batch([increment("n", 1), del(&vec!["missing"; keys])]);
    assert_eq!(elements(group.execute(count((1 << 17) - 2))), [1, 0].map(Reply::Integer));
    assert_eq!(group.execute(count((1 << 17) - 1)), Reply::from(CommandError::TOO_MANY_STEPS));
    assert_eq!(group.get("n"), value("1"));
}

/// One command with 60 sources of 16 MB used to block all writes for seconds.
#[test]
fn bitop_with_too_many_large_sources_says_so() {
    let mut group = Group::with(FEW_STEPS);
    group.execute(set("k", vec![1; 4 << 20]));
    let bitop = |sources| command(&format!("BITOP XOR result{}", " k".repeat(sources)));
    assert_eq!(group.execute(bitop(35)), Reply::Integer(4 << 20));
    assert_eq!(group.execute(bitop(301)), Reply::from(CommandError::TOO_MANY_STEPS));
    assert_eq!(group.read("GETRANGE result 0 1"), value([1, 1]));
}

/// Commands in one log entry used to share a revision, so `UNCHANGED` missed changes that followed
/// a `REVISION` in the same entry.
#[test]
fn each_command_gives_a_key_a_new_revision() {
    let mut group = Group::new();
    let session = group.open_server();
    let commands = ["SET k 1", "BATCH 2 2 REVISION k 3 SET other x", "INCR k"].map(command);
    let proposals: Vec<_> = (1..).zip(commands).map(|(seq, command)| plain(session, seq, command)).collect();
    let outcomes = group.apply(&proposals);
    let Outcome::Reply(Reply::Array(replies)) = &outcomes[1] else { panic!("{outcomes:?}") };
    let Reply::Integer(revision) = replies[0] else { panic!("{replies:?}") };
    assert_eq!(group.run(&format!("UNCHANGED k {revision}")), Reply::Integer(0));
    let Reply::Integer(latest) = group.run("REVISION k") else { panic!("no revision") };
    assert!(latest > revision);
    assert_eq!(group.run(&format!("UNCHANGED k {latest}")), Reply::Integer(1));
}

#[test]
fn pattern_matching_time_is_bounded() {
    let mut group = Group::new();
    group.execute(set(&"a".repeat(60_000), ""));
    let keys = |pattern: &str| command(&format!("KEYS {pattern}"));
    let slow = keys(&format!("*{}b", "a".repeat(4_000)));
    let error = Reply::from(CommandError::new("ERR not executed: the pattern takes too long"));
    assert_eq!(group.machine.read(&slow).unwrap(), error);
    assert_eq!(group.execute(slow), error);
    let Reply::Error(error) = group.execute(keys(&"a".repeat(4_097))) else { panic!("no error") };
    assert_eq!(error, "ERR not executed: patterns are limited to 4,096 bytes");
    assert_eq!(group.execute(keys("*a*a*a*b")), Reply::Array(Vec::new()));
    let list = command(&format!("FUNCTION LIST LIBRARYNAME *[{}", "a".repeat(5_000)));
    assert!(matches!(group.execute(list), Reply::Error(_)), "all replicas run it, although it's a read");
}

/// A `KEYS` in a transaction with writes used to keep all replicas busy without any limit.
#[test]
fn a_scan_in_the_log_stops_at_the_step_limit() {
    const KEYS: usize = 300_000;
    let mut machine = open(Spy::default());
    let session = SessionId(1 << 16);
    let mset = |first: usize| {
        Command::mset((first..first + 50_000).map(|number| (bytes(number.to_string()), Bytes::new())))
    };
    let keys = command("BATCH 2 2 KEYS none 3 SET k v");
    let commands = (0..KEYS).step_by(50_000).map(mset).chain([keys]);
    let writes = (1..).zip(commands).map(|(seq, command)| plain(session, seq, command));
    let mut outcomes = Vec::new();
    let settings = admin(FEW_STEPS.settings());
    for (index, proposal) in (1..).zip([opening(SessionKind::Server), settings].into_iter().chain(writes)) {
        machine.store().visits.set(0);
        outcomes = machine.apply(&[entry_at(index, proposal)]).unwrap();
    }
    let too_many = Reply::from(CommandError::TOO_MANY_STEPS);
    assert!(matches!(&outcomes[0].1, Outcome::Reply(reply) if *reply == too_many), "{outcomes:?}");
    let visits = machine.store().visits.get();
    assert!(visits < KEYS as u64 - 10_000, "{visits} records were visited");
}

/// A log in which a server opens its session, and writes each command in an entry of its own.
fn log_of(commands: impl IntoIterator<Item = Command>) -> Vec<Entry> {
    let writes = (1..).zip(commands).map(|(seq, command)| plain(SessionId(1 << 16), seq, command));
    let proposals = [opening(SessionKind::Server)].into_iter().chain(writes);
    (1..).zip(proposals).map(|(index, proposal)| entry_at(index, proposal)).collect()
}

/// After millions of keys had expired, `SCAN` and `DBSIZE` used to take so long that they failed.
#[test]
fn a_scan_skips_a_bounded_number_of_dead_keys() {
    let mut machine = open(Spy::default());
    let gone = Command::mset((0..50_000).map(|number| (bytes(number.to_string()), Bytes::new())));
    let commands = [gone, command("FLUSHDB"), set("new", "v")];
    for entry in log_of(commands) {
        machine.apply(&[entry]).unwrap();
    }
    let (mut cursor, mut found) = (value("0"), Vec::new());
    loop {
        let Reply::Bytes(from) = &cursor else { panic!("{cursor:?} is no cursor") };
        machine.store().visits.set(0);
        let page = machine.read(&command(&format!("SCAN {}", from.escape_ascii()))).unwrap();
        assert!(machine.store().visits.get() < 2_000, "one page takes {:?} records", machine.store().visits);
        let Reply::Array(page) = page else { panic!("{page:?} is no page") };
        let [next, Reply::Array(keys)] = &page[..] else { panic!("{page:?} is no page") };
        found.extend(keys.clone());
        cursor = next.clone();
        if cursor == value("0") {
            break;
        }
    }
    assert_eq!(found, [value("new")]);
    assert_eq!(machine.read(&command("DBSIZE")).unwrap(), Reply::Integer(1));
}

/// A cursor is a scan position, so it can't point between two keys that share one.
#[test]
fn scan_returns_keys_that_share_a_position_together() {
    // Keys with the same tag differ in 32 bits of their hash.
    let mut keys = BTreeMap::new();
    let shared = (0..).find_map(|number: u32| {
        let key = format!("{{tag}}{number}");
        let position = xxhash_rust::xxh3::xxh3_64(key.as_bytes()) as u32;
        Some([keys.insert(position, key.clone())?, key])
    });
    let shared = shared.expect("there are more keys than positions");
    let mut group = Group::new();
    shared.iter().for_each(|key| drop(group.execute(set(key, "v"))));
    let reply = elements(group.read("SCAN 0 COUNT 1"));
    let Reply::Array(found) = &reply[1] else { panic!("no keys but {reply:?}") };
    assert_eq!((&reply[0], found.len()), (&value("0"), 2), "{shared:?}");
}

/// Rate limiters use the time as a unique name.
#[test]
fn no_two_scripts_get_the_same_time() {
    let mut group = Group::new();
    let read = words(&["EVAL", "local t = redis.call('TIME') return t[1] * 1000000 + t[2]", "0"]);
    let times: Vec<Reply> = (0..3).map(|_| group.execute(read.clone())).collect();
    assert_eq!(times, [1_000_000, 1_000_001, 1_000_002].map(Reply::Integer));
    group.restart();
    assert_eq!(group.execute(read), Reply::Integer(1_000_003));
}

#[test]
fn most_of_a_large_sorted_set_can_be_removed_at_once() {
    let mut group = Group::new();
    for start in (0..100_000).step_by(10_000) {
        let members: String = (start..start + 10_000).map(|score| format!(" {score} m{score}")).collect();
        assert_eq!(group.run(&format!("ZADD z{members}")), Reply::Integer(10_000));
    }
    assert_eq!(group.run("ZREMRANGEBYSCORE z 10 89999"), Reply::Integer(89_990));
    assert_eq!(group.run("ZREMRANGEBYRANK z 0 4"), Reply::Integer(5));
    for (read, expected) in [("ZCARD z", 10_005), ("ZRANK z m5", 0), ("ZRANK z m99999", 10_004)] {
        assert_eq!(group.read(read), Reply::Integer(expected), "{read}");
    }
    assert_eq!(group.read("ZSCORE z m500"), Reply::Nil);
}

/// Some applications call `HSCAN` only once.
#[test]
fn a_small_collection_is_scanned_in_one_call() {
    let mut group = Group::new();
    let fields: String = (0..500).map(|number| format!(" field:{number} value")).collect();
    group.run(&format!("HSET h{fields}"));
    let parts = elements(group.read("HSCAN h 0 MATCH field:49*"));
    assert_eq!(parts[0], value("0"));
    assert!(matches!(&parts[1], Reply::Array(found) if found.len() == 2 * 11), "{parts:?}");
}

/// BullMQ pages through the results of a job's children with `COUNT`. Redis 8.8 does the same.
#[test]
fn a_hash_with_long_fields_is_scanned_in_parts() {
    let mut group = Group::new();
    let fields: String = (0..72).map(|number| format!(" {number:090} value")).collect();
    group.run(&format!("HSET h{fields}"));
    let parts = elements(group.read("HSCAN h 0 COUNT 50"));
    assert_ne!(parts[0], value("0"));
    assert!(matches!(&parts[1], Reply::Array(found) if found.len() == 2 * 50), "{parts:?}");
}

/// Redis 8.8 keeps this order, and applications rely on it (redis/jedis #1286).
#[test]
fn a_small_hash_keeps_insertion_order() {
    let (mut group, long) = (Group::new(), "v".repeat(64));
    let fields: Vec<_> = (0..128).map(|number| format!("{number:064}")).collect();
    let pairs: String = fields.iter().map(|field| format!(" {field} {long}")).collect();
    group.run(&format!("HSET h{pairs}"));
    assert_eq!(group.run("HKEYS h"), Reply::Array(fields.iter().map(value).collect()));
    for (key, change) in [("more", "new value".to_string()), ("longer", format!("{} {long}v", fields[7]))] {
        group.run(&format!("COPY h {key}"));
        group.run(&format!("HSET {key} {change}"));
        assert_eq!(group.run(&format!("OBJECT ENCODING {key}")), value("hashtable"));
    }
}

/// Redis 8.8 stores such a set as a sorted array.
#[test]
fn a_small_integer_set_is_sorted_numerically() {
    let mut group = Group::new();
    let members: String = (-256..256).rev().map(|number| format!(" {number}")).collect();
    group.run(&format!("SADD s{members}"));
    let sorted: Vec<_> = (-256..256).map(|number: i32| value(number.to_string())).collect();
    assert_eq!(group.run("SMEMBERS s"), Reply::Set(sorted.clone()));
    assert_eq!(group.run("SUNION s missing"), Reply::Set(sorted.clone()));
    assert_eq!(group.run("SSCAN s 0"), Reply::Array(vec![value("0"), Reply::Array(sorted)]));
}

/// A restart used to replay a minute of work in one batch, which was mistaken for a hung disk.
#[test]
fn the_work_per_batch_is_bounded() {
    let mut machine = open(Spy::default());
    let text = "a".repeat(4_000);
    let work = || command("BATCH 2 4 LCS a b LEN 3 SET k v");
    let commands = [command(&format!("MSET a {text} b {text}")), work(), work(), work()];
    machine.apply(&log_of(commands)).unwrap();
    assert_eq!(machine.applied().index, Index(3));
}

/// The elements are chosen before the reply turns out to be too large.
#[test]
fn random_elements_count_as_work() {
    let mut group = at_level_1(FEW_STEPS);
    group.run("SADD s a");
    let choices = " 3 SRANDMEMBER s -660000".repeat(200);
    let too_many = Reply::from(CommandError::TOO_MANY_STEPS);
    let reply = group.run(&format!("BATCH 201 3 SET k v{choices}"));
    assert!(reply == too_many, "the batch was executed");
}

#[test]
fn watch_sees_a_no_op_write_only_if_redis_does() {
    let mut group = Group::new();
    group.run("SET s 0");
    group.run("RPUSH l a");
    for (key, line, is_seen) in [
        ("s", "SETBIT s 0 0", false),
        ("s", "BITFIELD s SET u8 0 48", false),
        ("s", "BITFIELD s OVERFLOW FAIL INCRBY u8 0 250", false),
        ("s", "BITFIELD s SET u8 0 1 SET u8 0 48", true),
        ("s", "SETBIT s 8 0", true),
        ("s", "BITFIELD s SET u8 16 0", true),
        ("l", "LTRIM l 0 -1", true),
    ] {
        let revision = format!("REVISION {key}");
        let before = group.read(&revision);
        group.run(line);
        assert_eq!(group.read(&revision) != before, is_seen, "{line}");
    }
}
