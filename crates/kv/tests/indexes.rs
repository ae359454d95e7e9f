//! Maintenance of search indexes: background work, sizes, limits and corruption.

mod costs;
mod large;
mod oversized;
mod pacing;
mod random;
mod scan;

use ::bytes::Bytes;
use pontoon_kv::{
    ClusterId, ClusterMode, Command, Database, DiskSpace, Entry, EvictionPolicy, Evictor, IndexSummary,
    Limits, Outcome, Proposals, Proposer, Quota, Reply, Slot, StoreError, Sweep, find_corruption, indexes,
    verify,
};
use pontoon_resp::cluster::SlotRange;

use crate::common::*;

/// The first byte of the store keys of index records.
const INDEX: u8 = 8;
const CREATE: &str =
    "FT.CREATE i PREFIX 1 d SCHEMA t TEXT v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2";

/// A group whose background work takes one small step per entry.
fn slow_group() -> Group {
    let mut group = Group::new();
    group.set_limits(Limits { chunks_freed_max: 1, ..group.limits });
    group
}

/// Applies commands in one entry, without verifying the state. Returns the last reply.
fn apply(group: &mut Group, commands: impl IntoIterator<Item = Command>) -> Reply {
    let entry = entry_of(group, commands);
    last_reply(group, entry)
}

fn entry_of(group: &Group, commands: impl IntoIterator<Item = Command>) -> Entry {
    let index = group.machine.applied().index.0 + 1;
    let (session, mut proposals) = (pontoon_kv::SessionId(index << 16), with_ids(index, []));
    proposals.splice(1..1, (1..).zip(commands).map(|(seq, command)| plain(session, seq, command)));
    group.entry(&proposals)
}

fn last_reply(group: &mut Group, entry: Entry) -> Reply {
    match group.machine.apply(&[entry]).unwrap().into_iter().nth_back(1) {
        Some((_, Outcome::Reply(reply))) => reply,
        outcome => panic!("not executed: {outcome:?}"),
    }
}

fn run(group: &mut Group, line: &str) -> Reply {
    apply(group, [command(line)])
}

fn fill(group: &mut Group, documents: usize) {
    for number in 0..documents {
        run(group, &format!("HSET d{number} t 'all w{number}' v ab"));
    }
}

/// Applies empty entries for as long as an idle leader would, including after a short pause.
fn settle(group: &mut Group) {
    for _ in 0..10_000 {
        if group.machine.next_work().is_none_or(|next| next.0 > group.clock + 5_000) {
            return verify(group.machine.store()).unwrap();
        }
        group.clock += 100;
        group.machine.apply(&[group.entry(&[])]).unwrap();
    }
    panic!("the background work doesn't end");
}

fn summary(group: &Group) -> IndexSummary {
    indexes(group.machine.store()).unwrap().remove(0)
}

fn total(group: &Group, query: &str) -> i64 {
    match group.read(&format!("FT.SEARCH i {query} LIMIT 0 0")) {
        Reply::Table(table) => table.total,
        reply => panic!("{reply:?}"),
    }
}

fn size(group: &Group) -> u64 {
    group.machine.database_bytes(Database::FIRST).unwrap()
}

fn distinct_words(count: usize) -> String {
    (0..count).map(|number| format!("w{number} ")).collect()
}

#[track_caller]
fn assert_error(reply: Reply, part: &str) {
    assert!(matches!(&reply, Reply::Error(error) if error.contains(part)), "{reply:?}");
}

#[test]
fn a_backfill_survives_restarts_and_waits_for_disk_space() {
    let mut group = slow_group();
    fill(&mut group, 30);
    run(&mut group, CREATE);
    for (disk_space, documents) in [(DiskSpace::Low, 1), (DiskSpace::Enough, 30)] {
        let proposer = Proposer { slow_steps: 0, disk_space };
        let data = Proposals::encode_with_proposer(Some(proposer), &[admin(Vec::new())]);
        group.machine.apply(&[Entry { data, ..group.entry(&[]) }]).unwrap();
        settle(&mut group);
        group.restart();
        assert_eq!(summary(&group).documents, documents);
        settle(&mut group);
        assert_eq!((summary(&group).documents, total(&group, "all")), (documents, 30));
    }
    assert_eq!(summary(&group).progress, None);
}

#[test]
fn a_query_far_ahead_of_the_backfill_is_told_to_wait() {
    let mut group = slow_group();
    for number in 0..140 {
        apply(&mut group, [words(&[b"HSET".to_vec(), vec![number], b"v".to_vec(), vec![0; 128 << 10]])]);
    }
    run(&mut group, "FT.CREATE i SCHEMA v VECTOR FLAT 6 TYPE FLOAT64 DIM 16384 DISTANCE_METRIC L2");
    assert_error(group.read("FT.SEARCH i *"), "INDEXING not executed: index 'i' is being built (0% done)");
    settle(&mut group);
    assert_eq!((total(&group, "*"), summary(&group).sketch_bytes), (140, 140 * (16_384 + 104)));
}

#[test]
fn adding_a_field_interrupts_no_query_on_the_others() {
    let mut group = slow_group();
    run(&mut group, "FT.CREATE i SCHEMA t TEXT");
    for number in 0..140 {
        apply(
            &mut group,
            [words(&["HSET", &format!("d{number}"), "t", "all", "v", &"0".repeat(128 << 10), "n", "1"])],
        );
    }
    run(&mut group, "FT.ALTER i SCHEMA ADD v VECTOR FLAT 6 TYPE FLOAT64 DIM 16384 DISTANCE_METRIC L2");
    run(&mut group, "FT.ALTER i SCHEMA ADD n NUMERIC u TEXT");
    group.machine = open(group.machine.store().clone());
    assert_eq!(["*", "@t:all SORTBY t", "al* INFIELDS 1 t"].map(|query| total(&group, query)), [140; 3]);
    for query in ["* SORTBY n", "@u:all", "all INFIELDS 2 t u", "all", "-all", "al*"] {
        assert_error(group.read(&format!("FT.SEARCH i {query}")), "INDEXING");
    }
}

#[test]
fn plain_words_find_a_new_field_during_its_backfill() {
    for kind in ["TEXT", "TAG"] {
        let mut group = slow_group();
        run(&mut group, &format!("FT.CREATE i SCHEMA t {kind}"));
        fill(&mut group, 10);
        run(&mut group, "FT.ALTER i SCHEMA ADD v TEXT");
        let totals = |group: &Group| ["ab", "%ab%", "@v:ab", "ab INFIELDS 1 v"].map(|it| total(group, it));
        assert_eq!((summary(&group).progress, totals(&group)), (Some(0.1), [10; 4]));
        settle(&mut group);
        assert_eq!(totals(&group), [10; 4]);
    }
}

#[test]
fn adding_a_field_visits_only_the_documents_of_the_index() {
    let mut group = slow_group();
    run(&mut group, CREATE);
    fill(&mut group, 10);
    run(&mut group, r#"EVAL "for i = 1, 3000 do redis.call('SET', i, 1) end" 0"#);
    run(&mut group, "FT.ALTER i SCHEMA ADD v AS g TAG");
    let Reply::Table(groups) = group.read("FT.AGGREGATE i * GROUPBY 1 @g") else { panic!("no table") };
    assert_eq!((groups.total, total(&group, "@g:{ab}")), (1, 10));
    assert_eq!(summary(&group).progress, Some(0.1));
    for _ in 0..10 {
        group.clock += 100;
        group.machine.apply(&[group.entry(&[])]).unwrap();
    }
    assert_eq!((summary(&group).progress, total(&group, "@g:{ab}")), (None, 10));
}

#[test]
fn an_identical_create_revives_a_dropped_index() {
    let mut group = slow_group();
    run(&mut group, CREATE);
    fill(&mut group, 120);
    let key_bytes = size(&group) - summary(&group).bytes;
    run(&mut group, "FT.DROPINDEX i");
    assert_eq!((size(&group), indexes(group.machine.store()).unwrap()), (key_bytes, Vec::new()));
    run(&mut group, "HSET d0 t changed");
    group.restart();
    group.run(CREATE);
    assert_eq!((summary(&group).progress, total(&group, "changed")), (None, 1));
    run(&mut group, "FT.DROPINDEX i");
    settle(&mut group);
    group.idle(group.machine.next_work().unwrap().0 - group.clock);
    settle(&mut group);
    assert_eq!((group.pairs(INDEX), group.pairs(CHUNK)), (Vec::new(), Vec::new()));
}

#[test]
fn removing_a_large_document_is_cheap_and_counts_at_once() {
    for removal in ["DEL d", "PEXPIRE d 1"] {
        let mut group = slow_group();
        run(&mut group, CREATE);
        run(&mut group, &format!("HSET d t '{}'", distinct_words(1_200)));
        let steps = group.machine.steps();
        run(&mut group, removal);
        assert!(group.machine.steps() - steps < 100);
        group.idle(1);
        assert!(group.pairs(INDEX).len() > 500, "the postings are purged in parts");
        assert_eq!((size(&group), total(&group, "w999")), (0, 0));
        settle(&mut group);
        assert_eq!(group.pairs(INDEX).len(), 1);
    }
}

#[test]
fn a_write_pays_for_prefixes_that_almost_match() {
    let mut group = slow_group();
    let prefixes: String = (0..256).map(|length| "b".repeat(length) + "a ").collect();
    assert_eq!(run(&mut group, &format!("FT.CREATE i PREFIX 256 {prefixes} SCHEMA t TAG")), Reply::Ok);
    let [unrelated, similar] = ["c", "b"].map(|letter| {
        let steps = group.machine.steps();
        run(&mut group, &format!("HSET {} t x", letter.repeat(256)));
        group.machine.steps() - steps
    });
    assert!(similar > unrelated + 100, "{similar} and {unrelated} steps");
}

#[test]
fn writers_cannot_outrun_the_purge() {
    let mut group = slow_group();
    run(&mut group, CREATE);
    apply(
        &mut group,
        (0..200).flat_map(|number| [command(&format!("HSET d t w{number}")), command("DEL d")]),
    );
    assert!(group.pairs(INDEX).len() < 10);
}

#[test]
fn a_document_over_budget_is_refused_or_reported() {
    let mut group = slow_group();
    group.set_limits(Limits { write_memory_max: 16 << 20, ..group.limits });
    let write = |key: &str| words(&["HSET", key, "t", &" ".repeat(1 << 20)]);
    apply(&mut group, [write("old")]);
    let fields: String = (0..20).map(|number| format!(" t AS f{number} TAG")).collect();
    assert_eq!(run(&mut group, &format!("FT.CREATE i SCHEMA{fields}")), Reply::Ok);
    assert_error(apply(&mut group, [write("new")]), "write-memory-max");
    settle(&mut group);
    let (key, reason) = summary(&group).last_failure.unwrap();
    assert!(key == "old" && reason.contains("write-memory-max"), "{reason}");
    group.limits.write_memory_max = 128 << 20;
    group.machine.apply(&[group.entry(&[admin(group.limits.settings())])]).unwrap();
    for (change, failures) in [(words(&["HINCRBY", "old", "n", "1"]), 1), (write("old"), 0)] {
        apply(&mut group, [change]);
        settle(&mut group);
        assert_eq!(summary(&group).failures, failures, "only a rewrite is worth another attempt");
    }
    assert_eq!(run(&mut group, "DEL old new"), Reply::Integer(1));
    assert_eq!(summary(&group).failures, 0);
}

#[test]
fn a_write_retries_only_as_many_documents_as_it_could_rewrite() {
    let mut group = slow_group();
    group.set_limits(Limits { write_memory_max: 16 << 20, ..group.limits });
    let text = |bytes| format!("\"{}\"", " ".repeat(bytes));
    let document = format!("{{\"t\":{},\"n\":1}}", text(1_000_000));
    apply(&mut group, ["a", "b", "c"].map(|key| words(&["JSON.SET", key, "$", &document])));
    let fields: String = (0..20).map(|number| format!(" $.t AS f{number} TEXT")).collect();
    assert_eq!(run(&mut group, &format!("FT.CREATE i ON JSON SCHEMA{fields}")), Reply::Ok);
    settle(&mut group);
    // Every document that is tried again now succeeds.
    group.limits.write_memory_max = 128 << 20;
    group.machine.apply(&[group.entry(&[admin(group.limits.settings())])]).unwrap();
    for (bytes, failures) in [(240_000, 3), (260_000, 2), (510_000, 0)] {
        let changes = ["a", "b", "c"].map(|key| [key, "$.n", "2"]).concat();
        apply(&mut group, [words(&[&["JSON.MSET", "other", "$", &text(bytes)], &changes[..]].concat())]);
        settle(&mut group);
        assert_eq!(summary(&group).failures, failures, "after {bytes} bytes");
    }
}

#[test]
fn keys_can_be_evicted_with_the_maximum_number_of_indexes() {
    let mut group = slow_group();
    for number in 0..512 {
        assert_eq!(run(&mut group, &format!("FT.CREATE i{number} SCHEMA t TAG")), Reply::Ok);
    }
    assert_error(run(&mut group, CREATE), "limited to 512 indexes");
    fill(&mut group, 25);
    let quota = Quota { bytes_max: size(&group) / 10, policy: EvictionPolicy::AllKeys };
    group.limits.quotas.set(Database::FIRST, quota);
    let limits = Limits { write_steps_max: 1 << 17, write_memory_max: 16 << 20, ..group.limits };
    group.machine.apply(&[group.entry(&[admin(limits.settings())])]).unwrap();
    let mut evictor = Evictor::new(1 << 10);
    while let Sweep::Evict(commands) =
        evictor.sweep(group.machine.store(), &group.machine.read_context()).unwrap()
    {
        for command in commands {
            assert!(matches!(apply(&mut group, [command]), Reply::Integer(1..)));
        }
    }
    assert_eq!(group.read("DBSIZE"), Reply::Integer(2), "eviction doesn't overshoot");
}

#[test]
fn an_import_may_revive_expired_documents_and_fields() {
    let mut group = slow_group();
    run(&mut group, "IMPORT BEGIN 0 id source");
    let steps = [
        (CREATE, 0),
        ("HSET d t all u 1", 1),
        ("PEXPIREAT d 5", 0),
        ("PERSIST d", 1),
        ("HPEXPIREAT d 5 FIELDS 1 t", 0),
        ("HPERSIST d FIELDS 1 t", 1),
    ];
    for (number, (line, matches)) in steps.into_iter().enumerate() {
        assert_eq!(
            group.run(&format!("IMPORT APPLY 1 {number} 0 a 0 {} {line}", split(line).len())),
            Reply::Ok
        );
        assert_eq!(total(&group, "all"), matches, "{line}");
        settle(&mut group);
        assert_eq!(total(&group, "all"), matches, "{line}");
    }
}

#[test]
fn only_the_shard_that_keeps_a_database_keeps_its_index() {
    let (lower, _) = SlotRange::ALL.split(Slot::new(8192_u16).unwrap()).unwrap();
    for (pins, is_kept) in [("0:5", true), ("0:9000", false)] {
        let mut group = slow_group();
        run(&mut group, CREATE);
        fill(&mut group, 10);
        group.set_limits(Limits { cluster_mode: ClusterMode::Strict, ..group.limits });
        group.machine.begin_cluster(ClusterId(7), lower, pins.parse().unwrap(), Default::default()).unwrap();
        while group.machine.has_work() {
            let entry = Entry { term: group.machine.applied().term, ..group.entry(&[]) };
            group.machine.apply(&[entry]).unwrap();
            verify(group.machine.store()).unwrap();
        }
        assert_eq!([size(&group) > 0, !group.pairs(INDEX).is_empty()], [is_kept; 2]);
    }
}

#[test]
fn a_corrupt_value_is_an_indexing_failure() {
    let mut group = slow_group();
    run(&mut group, &format!("HSET d t '{}'", distinct_words(100)));
    let (page, _) = group.pairs(CHUNK).remove(0);
    group.machine.store_mut().tamper(page, None);
    assert_eq!(run(&mut group, CREATE), Reply::Ok);
    assert_eq!((summary(&group).failures, group.machine.take_corruption().len()), (1, 1));
}

#[test]
fn corrupt_index_records_are_found_and_block_no_write() {
    let mut intact = slow_group();
    run(&mut intact, CREATE);
    fill(&mut intact, 2);
    run(&mut intact, "PEXPIRE d1 50");
    let mut disabled = 0;
    for (key, record) in [intact.pairs(INDEX), intact.pairs(CHUNK)].concat() {
        let flipped = (0..record.len()).map(|at| {
            let mut flipped = record.to_vec();
            flipped[at] ^= 1 << (at % 8);
            Some(Bytes::from(flipped))
        });
        for damaged in flipped.chain([None]) {
            let mut group = Group { machine: open(intact.machine.store().clone()), ..intact };
            group.machine.store_mut().tamper(key.clone(), damaged.clone());
            let is_found = find_corruption(group.machine.store()).unwrap().index.is_some();
            // The state record also has hints, and a last id that may be too high.
            assert!(is_found || key[0] == INDEX && key[9] == 0 && damaged.is_some(), "{key:?}: {damaged:?}");
            group.read("FT.SEARCH i 'all=>[KNN 2 @v $v]' PARAMS 2 v aa SORTBY t DIALECT 2");
            assert_eq!(run(&mut group, "HSET d0 t other v cd"), Reply::Integer(0));
            group.clock += 100;
            assert_eq!(run(&mut group, "DEL d0"), Reply::Integer(1));
            if summary(&group).is_corrupt {
                assert_error(group.read("FT.SEARCH i *"), "CORRUPT");
                disabled += 1;
            }
            assert_eq!(run(&mut group, "FT.DROPINDEX i"), Reply::Ok);
            group.machine.apply(&[group.entry(&[])]).unwrap();
            assert_eq!(group.pairs(INDEX), []);
        }
    }
    assert!(disabled > 0);
}

#[test]
fn a_document_sorts_by_the_first_of_its_numbers() {
    let mut group = slow_group();
    run(&mut group, "FT.CREATE i ON JSON SCHEMA $ AS n NUMERIC");
    run(&mut group, "JSON.MSET a $ [2,9,-9] b $ [-1] c $ [3,2]");
    for (write, direction, first) in
        [("DEL x", "ASC", "b"), ("DEL x", "DESC", "c"), ("JSON.SET a $ [9,2,-9]", "DESC", "a")]
    {
        group.run(write);
        let reply = group.read(&format!("FT.SEARCH i * NOCONTENT SORTBY n {direction} LIMIT 0 1"));
        assert!(matches!(&reply, Reply::Table(table) if table.cells == [value(first)]), "{reply:?}");
    }
}

#[test]
fn an_index_in_the_prerelease_format_is_refused() {
    let mut group = slow_group();
    run(&mut group, CREATE);
    let (key, record) = group.pairs(SYSTEM).into_iter().find(|(key, _)| key[1] == 0x20).unwrap();
    group.machine.store_mut().tamper(key, Some([&[1], &record[1..]].concat().into()));
    let result = verify(group.machine.store());
    assert!(
        matches!(&result, Err(StoreError::Unsupported(text)) if text.contains(pontoon_kv::EARLIER_BUILD_ADVICE)),
        "{result:?}"
    );
}
