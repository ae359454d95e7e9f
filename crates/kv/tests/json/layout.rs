//! The limits of the nested layout, and the conversion of documents from level 1.

use std::collections::BTreeMap;

use pontoon_kv::{
    Command, CommandError, Database, DiskSpace, EvictionPolicy, FeatureLevel, Limits, Outcome, Reply,
    fuzz::dry_run, rdb::member_hash,
};

use super::{array, assert_refused, execute_with, group_with};
use crate::{common::*, quotas::set_quota};

const LEAST: Limits = Limits { write_steps_max: 1 << 17, write_memory_max: 16 << 20, ..Limits::DEFAULT };
/// A request takes fewer steps than this unless it reads a large value.
const FEW: u64 = 100;

fn object(value: &str, len: usize) -> String {
    format!("{{{}}}", Vec::from_iter((0..len).map(|at| format!(r#""k{at}":{value}"#))).join(","))
}

/// An array that begins with a number.
fn list(bytes: usize) -> String {
    format!("[1,{}", &array(&format!("\"{}\"", "x".repeat(197)), bytes / 200)[1..])
}

/// A group at level 2, with a document that was written at level 1.
fn upgraded(text: &str) -> Group {
    let mut group = Group::at_level(FeatureLevel::FIRST);
    assert_eq!(group.execute(words(&["JSON.SET", "k", "$", text])), Reply::Ok);
    assert_eq!(group.upgrade(), Outcome::Done);
    group.limits = *group.machine.limits();
    group
}

#[track_caller]
fn steps(group: &Group, line: &str) -> u64 {
    let (reply, steps) = dry_run(&group.machine, &command(line), 1 << 20);
    assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    steps
}

fn is_cheap(group: &Group, path: &str) -> bool {
    steps(group, &format!("JSON.TYPE k {path}")) < FEW
}

#[test]
fn a_write_converts_only_the_entries_that_it_changes() {
    for request in ["NUMINCRBY k $.k1[0] 1", "NUMINCRBY k $.*[?(@==7)] 1", "SET k $.k1[0] 8"] {
        let text = object(&list(100_000), 3).replace(r#""k1":[1"#, r#""k1":[7"#);
        let group = &mut upgraded(&text);
        group.run(&format!("JSON.{request}"));
        assert_eq!(["k0[0]", "k1[0]", "k2[0]"].map(|path| is_cheap(group, path)), [false, true, false]);
        assert!(group.read("JSON.GET k") == value(text.replace("[7", "[8")));
    }
}

#[test]
fn a_write_indexes_the_names_in_an_old_root() {
    let group = &mut upgraded(&object("1", 5_000));
    assert!(!is_cheap(group, "k4999"));
    assert_eq!(group.run("JSON.SET k k0 1"), Reply::Ok);
    assert!(is_cheap(group, "k4999") && group.read("JSON.GET k") == value(object("1", 5_000)));
}

#[test]
fn conversion_waits_until_there_is_space() {
    let text = object(&array("1", 20_000), 1);
    // The last quota leaves room for indexing the root, but not for splitting the array.
    for (disk_space, quota) in [(DiskSpace::Low, 0), (DiskSpace::Enough, 1_000), (DiskSpace::Enough, 100_000)]
    {
        let group = &mut upgraded(&text);
        let size = group.read("MEMORY USAGE k");
        set_quota(group, 0, quota, EvictionPolicy::NoEviction);
        for line in ["JSON.SET k $.k0[5] 2", &format!("JSON.SET k $ '{text}'")] {
            assert_eq!(execute_with(group, disk_space, command(line)), Reply::Ok);
            assert!(quota > text.len() as u64 || group.read("MEMORY USAGE k") == size);
            assert!(!is_cheap(group, "$.k0[5]"));
        }
        set_quota(group, 0, 1 << 20, EvictionPolicy::NoEviction);
        group.run("JSON.NUMINCRBY k $.k0[5] 1");
        assert!(is_cheap(group, "$.k0[5]"));
    }
}

#[test]
fn conversion_leaves_half_of_a_database_free() {
    let size = |group: &Group| group.machine.database_bytes(Database::FIRST).unwrap();
    for policy in EvictionPolicy::ALL {
        for percent_full in [95, 62, 40, 10] {
            let group = &mut upgraded(&object(&object("1", 1_000), 8));
            let before = size(group);
            let quota = before * 100 / percent_full;
            set_quota(group, 0, quota, policy);
            group.run("EXPIRE k 1000");
            for number in 0..8 {
                assert_eq!(group.run(&format!("JSON.SET k k{number}.k7 2")), Reply::Ok);
            }
            assert!(size(group) <= before.max(quota / 2), "{policy:?}, {percent_full}%: {}", size(group));
            assert_eq!(size(group) > before, percent_full < 50, "{policy:?}, {percent_full}%");
        }
    }
}

#[test]
fn conversion_takes_nothing_from_the_budget() {
    let group = &mut upgraded(&object(&object("1", 10_000), 1));
    // A dry run converts nothing.
    let request = Command::batch(["JSON.SET k $.k0.k5 2", "SET later 1"].map(command));
    let (reply, steps_max) = dry_run(&group.machine, &request, 1 << 20);
    group.machine.limits_mut().write_steps_max = steps_max as u32;
    let before = group.machine.steps();
    assert_eq!(group.execute(request), reply);
    assert!(group.machine.steps() - before > steps_max + FEW && is_cheap(group, "$.k0.k5"));
}

#[test]
fn a_request_converts_no_more_than_its_allowance() {
    let group = &mut upgraded(&object(&list(300_000), 2));
    group.set_limits(LEAST);
    assert_eq!(group.run("JSON.MSET k k0[0] 2 k k1[0] 2"), Reply::Ok);
    assert_eq!(["k0[0]", "k1[0]"].map(|path| is_cheap(group, path)), [true, false]);
}

#[test]
fn a_long_slice_costs_about_as_much_as_the_whole_array() {
    let group = &mut Group::new();
    group.run(&format!("JSON.SET k $ '{}'", object(&array("7,8,9", 10_000), 1)));
    let whole = steps(group, "JSON.NUMINCRBY k $.k0[*] 1");
    let values = " 1".repeat(30_000);
    for request in [
        "CLEAR k $.k0[10:]",
        "SET k $.k0[10:] 1234",
        "NUMINCRBY k $.k0[10:] 1",
        "DEL k $.k0[11:-11:2]",
        &format!("ARRAPPEND k $.k0{values}"),
        &format!("ARRINSERT k $.k0 777{values}"),
    ] {
        let slice = steps(group, &format!("JSON.{request}"));
        assert!(slice <= whole + whole / 8, "{request:.30}: {slice} steps instead of {whole}");
    }
}

#[test]
fn a_full_database_accepts_overwriting_a_long_slice() {
    let group = &mut group_with(&object(&array("1", 10_000), 1));
    let size = group.read("MEMORY USAGE k");
    set_quota(group, 0, 1_000, EvictionPolicy::NoEviction);
    assert_eq!(group.run("JSON.SET k $.k0[10:] 2"), Reply::Ok);
    assert_eq!(group.read("MEMORY USAGE k"), size);
}

#[test]
fn a_document_can_be_larger_than_the_budget_of_a_write() {
    let group = &mut Group::new();
    let text = object(&object(&list(9 << 20), 1), 2);
    assert_eq!(group.execute(words(&["JSON.SET", "k", "$", &text])), Reply::Ok);
    group.set_limits(LEAST);
    let (reply, _) = dry_run(&group.machine, &command("JSON.DEL k $..none"), 1 << 20);
    assert_eq!(reply, CommandError::TOO_MUCH_MEMORY.into());
    for request in
        ["NUMINCRBY k k1.k0[0] 1", "ARRTRIM k k0.k0 1 -2", r#"MERGE k $ '{"k0":{"a":1}}'"#, "CLEAR k"]
    {
        assert!(steps(group, &format!("JSON.{request}")) < FEW, "{request}");
    }
    for request in ["DEL k k0", "SET k $.* 1", "CLEAR k k1.k0", "ARRTRIM k k0.k0 0 9"] {
        assert!(steps(group, &format!("JSON.{request}")) < u64::from(LEAST.write_steps_max), "{request}");
    }
}

#[test]
fn every_level_of_the_deepest_document_can_be_split() {
    let around = |inner: &str| r#"{"a":"#.repeat(126) + inner + &"}".repeat(126);
    let (text, path) = (around(&array("1", 3_000)), ".a".repeat(126));
    for group in [&mut group_with(&text), &mut upgraded(&text)] {
        assert_eq!(group.run(&format!("JSON.ARRAPPEND k {path} 1")), Reply::Integer(3_001));
        assert_refused(group, &format!("JSON.ARRAPPEND k {path} []"), "127 levels");
        assert_refused(group, &format!("JSON.MERGE k {path} [[]]"), "127 levels");
        assert_refused(group, &format!("JSON.SET k {path}[0] []"), "127 levels");
        assert_eq!(group.run("COPY k copy"), Reply::Integer(1));
        assert_eq!(group.read("JSON.GET copy"), value(around(&array("1", 3_001))));
        assert_eq!(group.run("JSON.SET copy a 1"), Reply::Ok);
        assert_eq!(group.run(&format!("JSON.MERGE k $ '{}'", around("2"))), Reply::Ok);
        assert_eq!(group.read("JSON.GET k"), value(around("2")));
    }
}

#[test]
fn the_value_limit_applies_to_a_split_child_of_the_root() {
    let group = &mut group_with(&format!("[[{}]]", array("1", 3_000)));
    group.set_limits(Limits { value_bytes_max: 6_005, ..Limits::DEFAULT });
    assert_eq!(group.run("JSON.ARRAPPEND k [0][0] 1"), Reply::Integer(3_001));
    assert_refused(group, "JSON.NUMINCRBY k [0][0][0] 9", "value-bytes-max");
}

#[test]
fn members_with_the_same_hash_are_told_apart() {
    let mut seen = BTreeMap::new();
    let collides = |at| Some((seen.insert(member_hash(format!(r#""n{at}":"#).as_bytes()), at)?, at));
    let (first, second) = (0..1_000_000).find_map(collides).unwrap();
    let group = &mut group_with(&object("0", 1_000));
    assert_eq!(group.run(&format!("JSON.MSET k n{first} 1 k n{second} 2")), Reply::Ok);
    let both = format!(r#"JSON.GET k '$["n{second}","n{first}"]'"#);
    assert_eq!(group.read(&both), value("[2,1]"));
    group.run(&format!("JSON.DEL k n{first}"));
    assert_eq!(group.read(&both), value("[2]"));
}

#[test]
fn a_split_document_has_about_one_record_per_4_kib() {
    for bytes in [20, 300, 1_000] {
        let text = object(&array(&format!("\"{}\"", "x".repeat(bytes)), 200_000 / bytes), 1);
        assert!(group_with(&text).pairs(CHUNK).len() < text.len() / 3_500, "{bytes}");
    }
}
