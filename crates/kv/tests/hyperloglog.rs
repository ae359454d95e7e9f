//! Large HyperLogLogs have the same bytes and estimates as in Redis 7.0.15.

use pontoon_kv::{FeatureLevel, Reply};
use sha2::{Digest, Sha256};

use crate::common::*;

/// Length of a value in the dense encoding.
const DENSE_BYTES: usize = 12_304;

/// Adds `element-0`, `element-1`... with these numbers.
fn add(group: &mut Group, key: &str, numbers: std::ops::Range<u32>) {
    for start in numbers.clone().step_by(1000) {
        let part = start..numbers.end.min(start + 1000);
        let elements: String = part.map(|number| format!(" element-{number}")).collect();
        group.run(&format!("PFADD {key}{elements}"));
    }
}

/// Length of a value, and the beginning of its SHA-256.
fn fingerprint(group: &Group, key: &str) -> (usize, String) {
    let value = string(group.get(key));
    (value.len(), hex::encode(&Sha256::digest(&value)[..8]))
}

#[test]
fn a_hyperloglog_grows_as_in_redis() {
    let (mut group, mut last) = (Group::new(), 0);
    for (elements, len, digest, estimate) in [
        (10, 48, "7edc0568e76236b6", 10),
        (300, 692, "46d1c36b6e9686d1", 299),
        (1_000, 1_870, "ad1f32fa78d7d930", 994),
        (1_500, 2_685, "57ab36ee424a180f", 1_495),
        (1_600, 2_847, "cf2cba31f0aeac9b", 1_599),
        (1_700, 2_995, "23338c31eadcca01", 1_697),
        (2_000, DENSE_BYTES, "3afc170ad7d5a905", 2_002),
        (5_000, DENSE_BYTES, "edf1e7090daa94d9", 4_972),
        (50_000, DENSE_BYTES, "985b29e0662848e1", 50_057),
    ] {
        add(&mut group, "h", last..elements);
        last = elements;
        assert_eq!(fingerprint(&group, "h"), (len, digest.to_string()), "{elements} elements");
        for count in ["PFCOUNT h", "PFCOUNT h h"] {
            assert_eq!(group.read(count), Reply::Integer(estimate));
        }
    }
}

#[test]
fn hyperloglogs_merge_as_in_redis() {
    let mut group = Group::new();
    for (number, len, digest) in [
        (0, 692, "46d1c36b6e9686d1"),
        (1, 1_189, "8f8dc3400b24c5dd"),
        (2, 1_693, "c69139760c268f27"),
        (3, 2_195, "9cb44de1a8eaf706"),
        (4, 2_685, "57ab36ee424a180f"),
        (5, DENSE_BYTES, "7c6c99a515af9d8c"),
        (6, DENSE_BYTES, "c493947b845a5954"),
        (7, DENSE_BYTES, "8a318f78b32af9d1"),
    ] {
        add(&mut group, "part", number * 300..number * 300 + 300);
        group.run("PFMERGE all part");
        assert_eq!(fingerprint(&group, "all"), (len, digest.to_string()), "part {number}");
        group.run("DEL part");
    }
}

/// Level 1 decodes the whole value.
#[test]
fn registers_raised_in_place_match_a_decoded_value() {
    let mut groups = [Group::at_level(FeatureLevel::FIRST), Group::new()];
    groups.iter_mut().for_each(|group| add(group, "h", 0..10_000));
    for number in 0..100 {
        let store_estimate = r#"SETRANGE h 8 "\x07\x00\x00\x00\x00\x00\x00\x00""#;
        for line in [store_estimate, &format!("PFADD h {number}"), "PFCOUNT h", "GET h"] {
            let [decoded, in_place] = groups.each_mut().map(|group| group.run(line));
            assert!(in_place == decoded, "{line}");
        }
    }
}

#[test]
fn pfadd_touches_only_the_header_and_its_register() {
    let mut group = Group::new();
    add(&mut group, "h", 0..2_000);
    let session = group.open_server();
    for number in 0..20 {
        let mut machine = open(Spy::on(group.machine.store().clone()));
        machine.apply(&[group.entry(&[plain(session, 1, command(&format!("PFADD h {number}")))])]).unwrap();
        let read = machine.store().asked_keys.borrow().iter().filter(|key| key[0] == CHUNK).count();
        let written = machine.store().last.iter().filter(|(key, _)| key[0] == CHUNK).count();
        assert!((1..=2).contains(&read) && written <= 1, "{read} chunks read, {written} written");
    }
}
