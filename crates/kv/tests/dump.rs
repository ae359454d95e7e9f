//! `DUMP` and `RESTORE` of large values. The transcript `dump.txt` covers Redis's encodings.

use bytes::Bytes;
use crc::{CRC_64_REDIS, Crc};
use pontoon_kv::{CommandError, FeatureLevel, Limits, Reply, rdb, verify};

use crate::common::*;

#[test]
fn a_collection_survives_dump_and_restore() {
    let mut group = Group::new();
    let mut pushes = ["RPUSH list", "SADD set", "HSET hash", "ZADD sorted"].map(String::from);
    for number in 0..1_500 {
        let long = "x".repeat(if number % 100 == 0 { 5_000 } else { number % 70 });
        pushes[0] += &format!(" {number}{long}");
        pushes[1] += &format!(" {number}{long}");
        pushes[2] += &format!(" {number}{long} {long}{number}");
        pushes[3] += &format!(" {}.5 {number}{long}", number % 17);
    }
    for push in pushes {
        group.run(&push);
    }
    for (key, read, change) in [
        ("list", "LRANGE KEY 0 -1", "LREM KEY 700 1"),
        ("set", "SMEMBERS KEY", "SADD KEY 1 a b c"),
        ("hash", "HGETALL KEY", "HSET KEY 1 a b c"),
        ("sorted", "ZRANGE KEY 0 -1 WITHSCORES", "ZREMRANGEBYRANK KEY 100 800"),
    ] {
        let payload = group.dump(key);
        assert_eq!(group.execute(restore("copy", &payload)), Reply::Ok);
        for _ in 0..2 {
            let [old, new] = [key, "copy"].map(|key| group.read(&read.replace("KEY", key)));
            assert_eq!(new, old, "{key}");
            for key in [key, "copy"] {
                group.run(&change.replace("KEY", key));
            }
        }
        group.execute(del(&["copy"]));
    }
}

#[test]
fn the_longest_value_can_be_restored() {
    let limits = Limits { value_bytes_max: 20_000, ..Limits::default() };
    let mut group = Group::with(limits);
    group.execute(set("k", vec![b'x'; 20_000]));
    let payload = group.dump("k");
    let command = restore("copy", &payload);
    assert_eq!(command.check(&limits), Ok(()));
    assert_eq!(group.execute(command), Reply::Ok);
    assert_eq!(group.get("copy"), group.get("k"));
}

/// Dumps a key, validates the payload as a server would, and restores it as `copy`. Returns the
/// payload.
#[track_caller]
fn copy(group: &mut Group, key: &str) -> Bytes {
    let payload = group.dump(key);
    let request = restore("copy", &payload);
    assert_eq!(request.check(&group.limits), Ok(()), "{key}");
    assert_eq!(group.execute(request), Reply::Ok, "{key}");
    assert!(group.dump("copy") == payload, "{key}");
    verify(group.machine.store()).unwrap();
    group.execute(del(&["copy"]));
    payload
}

#[test]
fn the_value_limit_applies_to_the_elements_of_a_payload() {
    let limits = Limits { value_bytes_max: 300, ..Limits::default() };
    let mut group = Group::with(limits);
    for (key, add) in
        [("l", "RPUSH l"), ("s", "SADD s"), ("h", "HSET h N"), ("z", "ZADD z 1"), ("x", "XADD x N f")]
    {
        group.set_limits(limits);
        for number in 1..10 {
            group.run(&format!("{} {number:0290}", add.replace('N', &number.to_string())));
        }
        let payload = copy(&mut group, key);
        group.set_limits(Limits { value_bytes_max: 289, ..limits });
        assert_eq!(group.execute(restore("copy", &payload)), Reply::from(CommandError::VALUE_TOO_LARGE));
    }
    group.run("SETBIT bitmap 100000 1");
    copy(&mut group, "bitmap");
    // Only a payload may be that long.
    let long = "x".repeat((1 << 20) + 1);
    assert!(command(&format!("LREM l 0 {long}")).check(&limits).is_err());
}

fn sealed(parts: &[&[u8]]) -> Bytes {
    let mut payload = parts.concat();
    rdb::seal(&mut payload, rdb::Version(12));
    payload.into()
}

fn length(len: usize) -> Vec<u8> {
    [&[0x80][..], &(len as u32).to_be_bytes()].concat()
}

/// Returns a count followed by that many records.
fn counted(count: usize, record: impl Fn(usize) -> Vec<u8>) -> Vec<u8> {
    length(count).into_iter().chain((0..count).flat_map(record)).collect()
}

/// The limits keep the default ratio of 34 request bytes per four steps.
#[test]
fn a_request_full_of_tiny_elements_is_restored() {
    const STEPS: usize = 1 << 19;
    const BYTES: usize = 34 * STEPS / 4;
    let name = |number: usize| [&[3], &number.to_be_bytes()[5..]].concat();
    let id = |number: usize| (number as u128 + 1).to_be_bytes();
    let named = |rest: &'static [u8]| move |number| [&name(number)[..], rest].concat();
    // Each listpack has 100 entries with an empty field.
    let entries = counted(BYTES / 1040, |number| {
        let entries = (0..100).flat_map(|at| [2, 1, 0, 1, at, 1, 0x80, 1, 4, 1]);
        let head = [0, 0, 0, 0, 0, 0, 100, 1, 0, 1, 1, 1, 0x80, 1, 0, 1];
        let listpack: Vec<u8> = head.into_iter().chain(entries).chain([0xff]).collect();
        [&[16], &id(100 * number)[..], &length(listpack.len()), &listpack].concat()
    });
    let history = |len| [length(len), vec![1, 0, 0, 0, 0, 0], length(len)].concat();
    let group_head = [&[19, 0][..], &history(0), b"\x01\x01g\x01\x00\x00"].concat();
    let pending = counted(BYTES / 41, |number| [&id(number)[..], &[0; 8], &[1]].concat());
    let owned = counted(BYTES / 41, |number| id(number).to_vec());
    let expiring = |number| [&length(number * 7919 % 1_000_003 + 1)[..], &name(number), b"\x03abc"].concat();
    for (key, mut payload) in [
        ("list", sealed(&[&[1], &length(BYTES), &vec![0; BYTES]])),
        ("set", sealed(&[&[2], &counted(BYTES / 4, name)])),
        ("hash", sealed(&[&[4], &counted(BYTES / 5, named(&[0]))])),
        ("expiring", sealed(&[&[24], &(1_u64 << 45).to_le_bytes(), &counted(BYTES / 13, expiring)])),
        ("sorted", sealed(&[&[5], &counted(BYTES / 12, named(&[0; 8]))])),
        ("entries", sealed(&[&[19], &entries, &history(BYTES / 1040 * 100), &[0]])),
        ("pending", sealed(&[&group_head, &pending, b"\x01\x01c", &[0; 8], &owned])),
        ("consumers", sealed(&[&group_head, &[0], &counted(BYTES / 21, named(&[0; 9]))])),
        ("groups", sealed(&[&[19, 0], &history(0), &counted(BYTES / 9, named(&[0; 5]))])),
    ] {
        let mut group = Group::new();
        // Members in the order of a `DUMP` need no sorting.
        if matches!(key, "set" | "hash") {
            assert_eq!(group.execute(restore("unsorted", &payload)), Reply::Ok, "{key}");
            payload = group.dump("unsorted");
        }
        group.set_limits(Limits {
            write_steps_max: STEPS as u32,
            write_memory_max: 64 << 20,
            ..Limits::default()
        });
        assert_eq!(group.execute(restore(key, &payload)), Reply::Ok, "{key}");
    }
}

#[test]
fn only_the_budgets_limit_a_compressed_payload() {
    // A listpack of empty strings: the header and one element. Each reference adds 132 more.
    let list = |references: usize| {
        let repeats = [0xe0, 255, 1].repeat(references);
        let compressed = [&[7, 0, 0, 0, 0, 0, 0, 0x80, 1][..], &repeats, &[0, 0xff]].concat();
        sealed(&[&[18, 1, 2, 0xc3], &length(compressed.len()), &length(9 + 264 * references), &compressed])
    };
    let mut group =
        Group::with(Limits { value_bytes_max: 100, write_steps_max: 1 << 17, ..Limits::default() });
    assert_eq!(group.execute(restore("small", &list(100))), Reply::Ok);
    assert_eq!(group.run("LLEN small"), Reply::Integer(13_201));
    let Reply::Error(error) = group.execute(restore("large", &list(300_000))) else { panic!("restored") };
    assert!(error == CommandError::TOO_MANY_STEPS.text() && error.contains("pontoon import"), "{error}");
}

/// Elements used to be added one at a time, each writing a page, which limited a command to about
/// 100,000.
#[test]
fn two_hundred_thousand_elements_are_stored_at_once() {
    let mut group = Group::new();
    let members = 200_000;
    for start in (0..members).step_by(50_000) {
        let numbers: Vec<String> = (start..start + 50_000).map(|number| number.to_string()).collect();
        group.run(&format!("RPUSH list {}", numbers.join(" ")));
    }
    let payload = group.dump("list");
    assert_eq!(group.execute(restore("copy", &payload)), Reply::Ok);
    for key in ["list", "copy"] {
        assert_eq!(group.read(&format!("LLEN {key}")), Reply::Integer(members));
    }
    assert_eq!(group.run("SORT copy DESC STORE sorted"), Reply::Integer(members));
    assert_eq!(group.read("LINDEX sorted 0"), value("199999"));
}

#[test]
fn a_stream_survives_dump_and_restore() {
    let mut group = Group::new();
    for number in 1..=300 {
        let long = "x".repeat(if number % 100 == 0 { 5_000 } else { number % 70 });
        let id = format!("{}-{}", number / 3, number % 3 + 1);
        group.run(&format!("XADD stream {id} f{} {number}{long}", number % 2));
    }
    let changes = "XDEL stream 7-1 9-3
        XGROUP CREATE stream one 0
        XGROUP CREATE stream two $ ENTRIESREAD 3
        XREADGROUP GROUP one anna COUNT 100 STREAMS stream >
        XREADGROUP GROUP one bob COUNT 20 STREAMS stream >
        XREADGROUP GROUP one bob COUNT 20 STREAMS stream 0
        XACK stream one 3-1 20-1
        XNACK stream one SILENT IDS 3 30-1 4-1 9-1
        XADD stream IDMP p i * f v
        XADD stream IDMPAUTO q * f v
        XGROUP CREATECONSUMER stream two carl";
    changes.lines().for_each(|line| assert!(!matches!(group.run(line.trim()), Reply::Error(_))));
    let payload = copy(&mut group, "stream");
    assert_eq!(group.execute(restore("copy", &payload)), Reply::Ok);
    for read in ["XRANGE KEY - +", "XINFO STREAM KEY FULL COUNT 0", "XPENDING KEY one - + 1000"] {
        let [old, new] = ["stream", "copy"].map(|key| group.read(&read.replace("KEY", key)));
        assert_eq!(new, old, "{read}");
    }
    for write in ["XREADGROUP GROUP one dora CLAIM 9 COUNT 3 STREAMS KEY >", "XADD KEY IDMP p i * f v"] {
        let [old, new] = ["stream", "copy"].map(|key| format!("{:?}", group.run(&write.replace("KEY", key))));
        assert_eq!(new, old.replace("stream", "copy"), "{write}");
    }
}

/// Valkey and older versions of Redis refuse the later types.
#[test]
fn a_stream_is_dumped_in_the_oldest_type_that_suffices() {
    let mut group = Group::new();
    for (line, type_of_value) in [
        ("XADD s 1 f v", 19),
        ("XGROUP CREATE s g 0", 19),
        ("XREADGROUP GROUP g c STREAMS s >", 21),
        ("XADD s IDMP p i * f v", 26),
        ("XNACK s g FAIL IDS 1 1", 27),
    ] {
        group.run(line);
        let payload = string(group.run("DUMP s"));
        assert_eq!(payload[0], type_of_value, "after {line}");
        assert_eq!(group.execute(restore(line, &payload)), Reply::Ok);
    }
}

/// The payload is from Redis 8.8.0, after `XADD s IDMPAUTO p * a 1 b 2`, `XADD s IDMP q i * f v`,
/// `XREADGROUP GROUP g c STREAMS s >`, and an `XNACK` of the second entry.
#[test]
fn a_redis_stream_keeps_released_entries_and_ids() {
    let payload = Bytes::from_static(
        b"\x1b\x01\x10\0\0\x01\xa2\xb1\x57\xec\x57\0\0\0\0\0\0\0\0\x31\x31\0\0\0\x13\0\x02\x01\0\x01\x02\
          \x01\x81\x61\x02\x81\x62\x02\0\x01\x02\x01\0\x01\0\x01\x01\x01\x02\x01\x05\x01\0\x01\0\x01\x01\
          \x01\x01\x01\x81\x66\x02\x81\x76\x02\x06\x01\xff\x02\x81\0\0\x01\xa2\xb1\x57\xec\x57\x01\x81\0\
          \0\x01\xa2\xb1\x57\xec\x57\0\0\0\x02\x01\x01\x67\x81\0\0\x01\xa2\xb1\x57\xec\x57\x01\x02\x02\0\
          \0\x01\xa2\xb1\x57\xec\x57\0\0\0\0\0\0\0\0\x57\xec\x57\xb1\xa2\x01\0\0\x01\0\0\x01\xa2\xb1\x57\
          \xec\x57\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\x01\x01\x01\x63\x57\xec\x57\xb1\xa2\x01\0\0\x57\xec\
          \x57\xb1\xa2\x01\0\0\x01\0\0\x01\xa2\xb1\x57\xec\x57\0\0\0\0\0\0\0\0\x01\0\0\x01\xa2\xb1\x57\
          \xec\x57\0\0\0\0\0\0\0\x01\x40\x64\x40\x64\x02\x01\x70\x01\x10\xc5\xb2\x82\x93\x5f\x77\xa5\x31\
          \x23\xe1\xff\x7a\x30\x2a\x11\xf2\x81\0\0\x01\xa2\xb1\x57\xec\x57\0\x01\x71\x01\x01\x69\x81\0\0\
          \x01\xa2\xb1\x57\xec\x57\x01\x02\0\x0e\0\xda\x6c\x57\x44\x77\x75\xd1\xdb",
    );
    let mut group = Group::new();
    group.clock = 1_798_271_660_095;
    assert_eq!(group.execute(restore("s", &payload)), Reply::Ok);
    assert_eq!(group.run("XADD s IDMPAUTO p * b 2 a 1"), value("1798271659095-0"));
    assert_eq!(group.run("XADD s IDMP q i * f v"), value("1798271659095-1"));
    let claimed = Reply::Array(vec![value("1798271659095-1")]);
    let reply = group.run("XCLAIM s g d 100000 1798271659095-0 1798271659095-1 JUSTID");
    assert_eq!(reply, claimed);
    group.pass(100_000);
    assert_ne!(group.run("XADD s IDMP q i * f v"), value("1798271659095-1"));
}

/// Later commands increase these counts.
#[test]
fn a_stream_with_counts_that_could_overflow_is_refused() {
    let restore_with = |[added, read, deliveries]: [u64; 3]| {
        let number = |number: u64| [&[0x81][..], &number.to_be_bytes()].concat();
        let pending_id = [0; 16];
        let mut payload = [
            &b"\x13\0\0\x05\x05\0\0\0\0"[..], // no entries, last id 5-5
            &number(added),
            b"\x01\x01g\x05\x05", // a group with the last id 5-5
            &number(read),
            b"\x01",
            &pending_id,
            &[0; 8],
            &number(deliveries),
            b"\x01\x01c",
            &[0; 8],
            b"\x01",
            &pending_id,
            &10_u16.to_le_bytes(),
        ]
        .concat();
        payload.extend(Crc::<u64>::new(&CRC_64_REDIS).checksum(&payload).to_le_bytes());
        Group::new().execute(restore("stream", &payload))
    };
    assert_eq!(restore_with([7, 7, 7]), Reply::Ok);
    for forged in [[u64::MAX, 7, 7], [7, u64::MAX - 1, 7], [7, 7, u64::MAX]] {
        assert_eq!(restore_with(forged), Reply::from(CommandError::new("ERR Bad data format")), "{forged:?}");
    }
}

#[test]
fn a_stream_with_the_largest_counts_can_be_restored() {
    let mut group = Group::new();
    for line in [
        "XADD x 1-1 a b",
        "XSETID x 1-1 ENTRIESADDED MAX",
        "XGROUP CREATE x g 0 ENTRIESREAD MAX",
        "XADD x 2-1 a b",
        "XREADGROUP GROUP g c STREAMS x >",
        "XCLAIM x g c 0 1-1 2-1 RETRYCOUNT MAX",
        "XCLAIM x g c 0 2-1",
        "XREADGROUP GROUP g c COUNT 1 STREAMS x 0",
    ] {
        let reply = group.run(&line.replace("MAX", &i64::MAX.to_string()));
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    }
    let payload = string(group.run("DUMP x"));
    assert_eq!(group.execute(restore("copy", &payload)), Reply::Ok);
}

/// `XSETID` of Redis 7.0 can lower the last id below a deleted one.
#[test]
fn a_stream_whose_last_id_was_lowered_can_be_restored() {
    // No entries, the last id 1-0, the deleted id 5-0, one added entry, and no groups.
    let mut payload = b"\x13\0\0\x01\0\0\0\x05\0\x01\0\x0a\0".to_vec();
    payload.extend(Crc::<u64>::new(&CRC_64_REDIS).checksum(&payload).to_le_bytes());
    assert_eq!(Group::new().execute(restore("copy", &payload)), Reply::Ok);
}

#[test]
fn the_version_gives_a_type_its_meaning_from_level_2_on() {
    const COMPACT: &[u8] = b"\x1f\x01\x01\x01f\x01v";
    const EXPIRING: &[u8] = b"\x18\0\0\0\0\0\0\0\0\x01\x00\x01f\x01v";
    let bad = || Reply::Error("ERR Bad data format".into());
    let newer = "ERR Bad data format: Pontoon doesn't know Valkey's RDB version 81, so copy the data with \
        `pontoon import --scan`";
    for (value, version, replies) in [
        (COMPACT, 15, [bad(), Reply::Ok]),
        (COMPACT, 14, [bad(), bad()]),
        (COMPACT, 81, [bad(), Reply::Error(newer.into())]),
        (EXPIRING, 80, [Reply::Ok, bad()]),
    ] {
        let mut payload = value.to_vec();
        rdb::seal(&mut payload, rdb::Version(version));
        let at_level = |level| Group::at_level(FeatureLevel(level)).execute(restore("k", &payload));
        assert_eq!([1, 2].map(at_level), replies, "version {version}");
    }
    let reply = Group::new().execute(restore("k", &[COMPACT, &[15, 0], &[0; 8]].concat()));
    assert_eq!(reply, Reply::Error("ERR DUMP payload version or checksum are wrong".into()));
}
