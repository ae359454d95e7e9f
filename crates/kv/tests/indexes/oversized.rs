//! A new index refuses queries while one of its documents is too large.

use std::collections::BTreeMap;

use pontoon_kv::FeatureLevel;
use pontoon_random::{setting, short_or_long};

use super::*;

const CREATE: &str = "FT.CREATE i PREFIX 1 d SCHEMA t TEXT g TAG";
const QUERIES: [&str; 4] =
    ["FT.SEARCH i @g:{x} LIMIT 0 0", "FT.SEARCH i * INKEYS 1 d0", "FT.AGGREGATE i *", "FT.TAGVALS i g"];

/// A write whose field is just over the limit for text.
fn large(key: &str, field: &str) -> Command {
    words(&["HSET", key, "g", "x", field, &"x".repeat((1 << 20) + 1)])
}

/// A group with ten small documents, a large one, and no index.
fn with_large_document() -> Group {
    let mut group = slow_group();
    fill(&mut group, 10);
    apply(&mut group, [large("dx", "t")]);
    group
}

#[track_caller]
fn assert_refuses(group: &mut Group, key: &str) {
    let error = format!("ERR not executed: '{key}' is too large for index 'i'");
    for query in QUERIES {
        assert_error(group.read(query), &error);
    }
    assert_error(apply(group, [Command::batch(["INCR n", QUERIES[0]].map(command))]), &error);
    assert_eq!(group.read("GET n"), Reply::Nil, "the transaction is undone");
}

#[test]
fn every_query_names_the_document_during_and_after_the_backfill() {
    let mut group = with_large_document();
    run(&mut group, CREATE);
    assert!(summary(&group).progress.is_some());
    assert_refuses(&mut group, "dx");
    settle(&mut group);
    group.restart();
    assert_refuses(&mut group, "dx");
    assert!(summary(&group).is_blocked);
    assert_error(run(&mut group, "FT.DROPINDEX i DD"), "'dx' is too large");
    assert_eq!(run(&mut group, "FT.DROPINDEX i"), Reply::Ok);
}

#[test]
fn the_index_answers_once_the_document_fits_or_is_gone() {
    for (remedy, documents) in [
        ("HSET dx t short", 11),
        ("HDEL dx t", 11),
        ("HPEXPIRE dx 5 FIELDS 1 t", 11),
        ("DEL dx", 10),
        ("PEXPIRE dx 5", 10),
        ("RENAME dx outside", 10),
        ("SET dx text", 10),
    ] {
        let mut group = with_large_document();
        run(&mut group, CREATE);
        settle(&mut group);
        run(&mut group, remedy);
        group.idle(10);
        assert_eq!(total(&group, "*"), documents, "{remedy}");
        settle(&mut group);
        assert!(!summary(&group).is_blocked, "{remedy}");
    }
}

#[test]
fn no_other_change_makes_the_index_answer() {
    let mut group = with_large_document();
    run(&mut group, CREATE);
    for line in
        ["HINCRBY dx n 1", "FT.ALTER i SCHEMA ADD n NUMERIC", "EXPIRE dx 999", "FT.DROPINDEX i", CREATE]
    {
        settle(&mut group);
        assert!(!matches!(run(&mut group, line), Reply::Error(_)), "{line}");
    }
    assert_refuses(&mut group, "dx");
    settle(&mut group);
    run(&mut group, "RENAME dx dy");
    assert_refuses(&mut group, "dy");
    settle(&mut group);
    assert_refuses(&mut group, "dy");
}

#[test]
fn a_document_over_budget_counts_too() {
    let mut group = slow_group();
    group.set_limits(Limits { write_memory_max: 16 << 20, ..group.limits });
    apply(&mut group, [words(&["HSET", "d", "t", &" ".repeat(1 << 20)])]);
    let fields: String = (0..20).map(|number| format!(" t AS f{number} TAG")).collect();
    run(&mut group, &format!("FT.CREATE i SCHEMA g TAG{fields}"));
    settle(&mut group);
    assert!(summary(&group).last_failure.unwrap().1.contains("write-memory-max"));
    assert_refuses(&mut group, "d");
}

#[test]
fn a_document_of_the_wrong_type_stops_no_query() {
    let mut group = Group::new();
    run(&mut group, "HSET d n text");
    run(&mut group, "FT.CREATE i SCHEMA n NUMERIC");
    assert_eq!((total(&group, "*"), summary(&group).failures, summary(&group).is_blocked), (0, 1, false));
}

#[test]
fn an_index_stays_new_during_its_import() {
    let mut group = Group::new();
    run(&mut group, "IMPORT BEGIN 0 id source");
    let operations =
        [CREATE.into(), "HSET d0 g x".into(), format!("HSET dx t {}", "x".repeat((1 << 20) + 1))];
    for (number, line) in operations.iter().enumerate() {
        let line = format!("IMPORT APPLY 1 {number} 0 a 0 {} {line}", split(line).len());
        assert_eq!(run(&mut group, &line), Reply::Ok);
    }
    settle(&mut group);
    assert_error(group.read("FT.SEARCH i *"), "'dx' is too large");
}

#[test]
fn an_index_that_has_been_complete_never_stops() {
    for change in ["FT.ALTER i SCHEMA ADD u TEXT", "SWAPDB 0 1"] {
        let mut group = slow_group();
        apply(&mut group, [large("dx", "t")]);
        run(&mut group, "MOVE dx 1");
        apply(&mut group, [large("dy", "u")]);
        run(&mut group, CREATE);
        settle(&mut group);
        assert_eq!(total(&group, "*"), 1);
        run(&mut group, change);
        assert_eq!(total(&group, "*"), 0, "{change}");
        settle(&mut group);
        assert_eq!((total(&group, "*"), summary(&group).failures, summary(&group).is_blocked), (0, 1, false));
    }
}

#[test]
fn an_index_from_level_4_keeps_answering_until_it_is_created_again() {
    let mut group = Group::at_level(FeatureLevel::FOURTH);
    group.set_limits(Limits { chunks_freed_max: 1, ..group.limits });
    fill(&mut group, 120);
    apply(&mut group, [large("dx", "t")]);
    run(&mut group, CREATE);
    assert_eq!(group.upgrade(), Outcome::Done);
    assert_eq!((total(&group, "*"), summary(&group).failures), (120, 0));
    // Reviving the dropped index would resume a backfill that leaves the document out.
    run(&mut group, "FT.DROPINDEX i");
    run(&mut group, CREATE);
    assert_refuses(&mut group, "dx");
}

/// Only the index's own keys change, so every large document is older than the index.
#[test]
fn random_changes_never_leave_a_query_incomplete() {
    for_seeds(0..setting("PONTOON_SEEDS").unwrap_or(short_or_long(6, 60)), |seed| {
        let (mut rng, mut group) = (Rng::new(seed), slow_group());
        // Whether each document is too large.
        let mut documents = BTreeMap::new();
        for key in (0..6).map(|number| format!("d{number}")) {
            let is_large = rng.one_in(3);
            apply(&mut group, [if is_large { large(&key, "t") } else { words(&["HSET", &key, "t", "a"]) }]);
            documents.insert(key, is_large);
        }
        run(&mut group, CREATE);
        for _ in 0..20 {
            let [key, other] = [(); 2].map(|()| format!("d{}", rng.below(6)));
            match rng.below(8) {
                0 => {
                    run(&mut group, &format!("DEL {key}"));
                    documents.remove(&key);
                }
                1 => {
                    run(&mut group, &format!("HSET {key} t a"));
                    documents.insert(key, false);
                }
                2 | 3 => {
                    let verb = rng.pick(&["RENAME", "COPY"]);
                    if matches!(
                        run(&mut group, &format!("{verb} {key} {other}")),
                        Reply::Ok | Reply::Integer(1)
                    ) {
                        let is_large = documents[&key];
                        documents.retain(|own, _| *verb == "COPY" || *own != key);
                        documents.insert(other, is_large);
                    }
                }
                4 => {
                    run(&mut group, &format!("HINCRBY {key} n 1"));
                    documents.entry(key).or_insert(false);
                }
                5 => group.restart(),
                _ => group.idle(*rng.pick(&[1, 2_000])),
            }
            verify(group.machine.store()).unwrap();
            match group.read("FT.SEARCH i * LIMIT 0 0") {
                Reply::Table(table) => assert_eq!(table.total, documents.len() as i64, "{documents:?}"),
                Reply::Error(error) => {
                    let is_named = |(key, is_large): (&String, &bool)| *is_large && error.contains(key);
                    assert!(documents.iter().any(is_named), "{error}: {documents:?}");
                }
                reply => panic!("{reply:?}"),
            }
        }
    });
}
