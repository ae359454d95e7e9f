//! Large and hostile Bloom filters. The transcript `bloom.txt` checks the bits against RedisBloom.

use bytes::Bytes;
use pontoon_kv::{CommandError, Database, FeatureLevel, Limits, Quota, Reply, bloom::Header, rdb};

use crate::{acl::set_user, common::*};

fn on_items(start: &str, count: u32) -> String {
    (0..count).fold(start.to_string(), |line, number| format!("{line} item{number}"))
}

/// Returns all cursors and chunks of `BF.SCANDUMP`.
fn chunks(group: &Group, key: &str) -> Vec<(i64, Bytes)> {
    let mut chunks = Vec::new();
    loop {
        let cursor = chunks.last().map_or(0, |(cursor, _)| *cursor);
        match &elements(group.read(&format!("BF.SCANDUMP {key} {cursor}")))[..] {
            [Reply::Integer(0), _] => return chunks,
            [Reply::Integer(next), Reply::Bytes(chunk)] => chunks.push((*next, chunk.clone())),
            reply => panic!("{reply:?}"),
        }
    }
}

fn load_chunk(group: &mut Group, key: &str, cursor: i64, chunk: &[u8]) -> Reply {
    group.execute(words(&[b"BF.LOADCHUNK", key.as_bytes(), cursor.to_string().as_bytes(), chunk]))
}

/// Changes the bytes of a payload before its footer, and seals it again.
fn forge(payload: &Bytes, change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let (body, version) = rdb::unseal(payload).unwrap();
    let mut forged = body.to_vec();
    change(&mut forged);
    rdb::seal(&mut forged, version);
    forged
}

#[track_caller]
fn assert_error(reply: &Reply, part: &str) {
    assert!(matches!(reply, Reply::Error(text) if text.contains(part)), "{reply:?} lacks {part:?}");
}

#[test]
fn a_filter_with_many_pages_survives_every_way_of_copying() {
    let mut group = Group::new();
    group.run("BF.RESERVE k 0.001 300 EXPANSION 4");
    group.run(&on_items("BF.MADD k", 3_000));
    let original = chunks(&group, "k");
    assert_eq!(original.len(), 4);

    assert_eq!(group.execute(restore("restored", &group.dump("k"))), Reply::Ok);
    assert_eq!(group.run("COPY k copied"), Reply::Integer(1));
    for (cursor, chunk) in &original {
        assert_eq!(load_chunk(&mut group, "loaded", *cursor, chunk), Reply::Ok);
    }
    group.run("DEL k");
    for key in ["restored", "copied", "loaded"] {
        assert_eq!(chunks(&group, key), original, "{key}");
        let found = group.read(&on_items(&format!("BF.MEXISTS {key}"), 3_000));
        assert_eq!(elements(found), vec![Reply::Boolean(true); 3_000], "{key}");
    }
}

#[test]
fn a_filter_larger_than_any_bitmap_stores_only_its_set_bits() {
    let mut group = Group::new();
    assert_eq!(group.run("BF.RESERVE k 0.001 30000000000"), Reply::Ok);
    assert!(group.pairs(CHUNK).is_empty());
    group.run(&on_items("BF.MADD k", 10));
    assert!(group.pairs(CHUNK).len() < 110);
    assert_eq!(
        group.read("BF.MEXISTS k item9 item10"),
        Reply::Array([true, false].map(Reply::Boolean).into())
    );
    assert_eq!(
        elements(group.read("BF.SCANDUMP k 5000000001"))[0],
        Reply::Integer(5_000_000_001 + (16 << 20))
    );
    assert_eq!(group.run("DUMP k"), CommandError::REPLY_TOO_LARGE.into());
}

#[test]
fn a_filter_that_would_exceed_its_limit_is_left_unchanged() {
    let mut group = Group::new();
    for capacity in ["50000000000", "9223372036854775807"] {
        assert_error(&group.run(&format!("BF.RESERVE k 0.001 {capacity}")), "limited to 64 GiB");
    }
    group.run("BF.RESERVE k 0.001 100 EXPANSION 4000000000");
    assert_error(&group.run(&on_items("BF.MADD k", 200)), "limited to 64 GiB");
    assert_eq!(group.read("BF.CARD k"), Reply::Integer(0));
    assert_eq!(group.read("BF.EXISTS k item0"), Reply::Boolean(false));
}

#[test]
fn the_set_bits_count_toward_the_size_of_a_database() {
    let mut limits = Limits::DEFAULT;
    limits.quotas.set(Database::FIRST, Quota { bytes_max: 1 << 20, ..Quota::NONE });
    let mut group = Group::with(limits);
    assert_eq!(group.run("BF.RESERVE k 0.001 100000000"), Reply::Ok);
    group.run(&on_items("BF.MADD k", 500));
    assert_error(&group.run("BF.ADD k another"), "OOM");
    assert_eq!(group.read("BF.EXISTS k another"), Reply::Boolean(false));
}

#[test]
fn every_probe_of_a_long_chain_counts_toward_the_step_budget() {
    let mut group = Group::with(FEW_STEPS);
    group.run("BF.RESERVE k 1e-300 1 EXPANSION 1");
    group.run(&on_items("BF.MADD k", 50));
    let repeated = format!("BF.MADD k{}", " item0".repeat(2_000));
    assert_eq!(group.run(&repeated), CommandError::TOO_MANY_STEPS.into());
}

#[test]
fn a_forged_header_is_refused() {
    let mut group = Group::new();
    group.run("BF.ADD k a");
    let header = chunks(&group, "k").remove(0).1;
    let huge = [(1_u64 << 40).to_le_bytes(), (1_u64 << 43).to_le_bytes()].concat();
    // The offset of a field, its new bytes, and the error.
    let cases: [(usize, &[u8], &str); 14] = [
        (0, &[2], "bad data"),
        (8, &[0xff; 4], "bad data"),
        (12, &[1], "unknown format"),
        (16, &[0], "bad data"),
        (20, &[0x98], "bad data"),
        (20, &[0; 16], "bad data"),
        (20, &huge, "limited to 64 GiB"),
        (28, &[0x81], "bad data"),
        (44, &f64::NAN.to_le_bytes(), "bad data"),
        (60, &[0], "bad data"),
        (60, &[0xff; 4], "1,100 hashes"),
        (64, &[0], "bad data"),
        (64, &[0xff; 8], "limited"),
        (72, &[1], "unknown format"),
    ];
    for (at, bytes, error) in cases {
        let mut forged = header.to_vec();
        forged[at..][..bytes.len()].copy_from_slice(bytes);
        assert_error(&load_chunk(&mut group, "new", 1, &forged), error);
    }
    for len in 0..header.len() {
        assert_error(&load_chunk(&mut group, "new", 1, &header[..len]), "bad data");
    }
    let mut long = [&header[..20], &header[20..].repeat(1_101)].concat();
    long[..8].copy_from_slice(&1_101_u64.to_le_bytes());
    long[8..12].copy_from_slice(&1_101_u32.to_le_bytes());
    assert_error(&load_chunk(&mut group, "new", 1, &long), "1,100 layers");
    assert_eq!(group.read("EXISTS new"), Reply::Integer(0));
}

#[test]
fn a_forged_payload_is_refused() {
    let mut group = Group::new();
    group.run("BF.ADD k a");
    let payload = group.dump("k");
    // The offset of a byte, its new value, and the error.
    for (at, byte, error) in [
        (9, 3, "unknown format"),
        (11, 2, "inconsistent sizes"),
        (13, 2, "inconsistent sizes"),
        (15, 1, "unknown format"),
        (43, 0xc0, "inconsistent sizes"),
        (45, 7, "unknown format"),
    ] {
        let forged = forge(&payload, |body| body[at] = byte);
        assert_error(&group.execute(restore("new", &forged)), error);
    }
    for len in 0..payload.len() - 10 {
        let forged = forge(&payload, |body| body.truncate(len));
        assert_error(&group.execute(restore("new", &forged)), "Bad data format");
    }
    assert_eq!(group.read("EXISTS new"), Reply::Integer(0));
}

#[test]
fn headers_are_equivalent_whatever_their_bits_per_item() {
    let mut group = Group::new();
    group.run("BF.ADD k a");
    let header = chunks(&group, "k").remove(0).1;
    let is_equivalent_after_flipping = |at: usize| {
        let mut other = header.to_vec();
        other[at] ^= 1;
        Header::parse(&header).unwrap().is_equivalent(&Header::parse(&other).unwrap())
    };
    // The bits per item, the expansion, the error rate, the hashes and the capacity.
    assert_eq!([52, 16, 44, 60, 64].map(is_equivalent_after_flipping), [true, false, false, false, false]);
}

#[test]
fn below_level_3_a_filter_is_a_foreign_type() {
    let mut newest = Group::new();
    newest.run("BF.ADD k a");
    let valid = newest.dump("k");
    let invalid = forge(&valid, |body| body[15] = 1);
    let mut group = Group::at_level(FeatureLevel::SECOND);
    for payload in [&valid[..], &invalid] {
        assert_eq!(group.execute(restore("k", payload)), CommandError::new("ERR Bad data format").into());
    }
    assert!(command("BF.ADD k a").check(group.machine.limits()).is_err());
    assert_error(&group.run("EVAL \"return redis.call('BF.ADD', 'k', 'a')\" 0"), "Unknown Redis command");

    group.upgrade();
    assert_eq!(group.execute(restore("k", &valid)), Reply::Ok);
}

#[test]
fn only_a_new_item_changes_the_revision() {
    let mut group = Group::new();
    group.run("BF.ADD k a");
    let revision = group.read("REVISION k");
    group.run("BF.ADD k a");
    assert_eq!(group.read("REVISION k"), revision);
    group.run("BF.ADD k b");
    assert_ne!(group.read("REVISION k"), revision);
}

#[test]
fn adding_needs_the_category_and_both_key_permissions() {
    let mut group = Group::new();
    set_user(&mut group, "anna on nopass +@bloom ~both %R~read %W~write");
    let may = |line| group.machine.users().get(b"anna").unwrap().permit(command(line)).is_ok();
    assert_eq!(["BF.ADD both a", "BF.EXISTS read a", "BF.RESERVE write 0.1 1"].map(may), [true; 3]);
    assert_eq!(["BF.ADD read a", "BF.ADD write a", "BF.SCANDUMP write 0", "GET both"].map(may), [false; 4]);
}
