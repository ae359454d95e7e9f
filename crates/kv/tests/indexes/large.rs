//! Valid documents that are too large to index.

use pontoon_kv::FeatureLevel;

use super::*;

const TERMS_MAX: usize = 65_536;

fn numbers(first: usize, count: usize) -> String {
    (first..first + count).map(|number| format!("{number},")).collect()
}

fn table() -> String {
    numbers(0, TERMS_MAX + 1)
}

#[track_caller]
fn assert_succeeds(group: &mut Group, line: &str, documents: u64, failures: u64) {
    let reply = run(group, line);
    assert!(!matches!(reply, Reply::Error(_)), "{line:.50}: {reply:?}");
    assert_eq!((summary(group).documents, summary(group).failures), (documents, failures), "{line:.50}");
}

#[test]
fn a_write_that_takes_a_document_past_a_limit_is_refused() {
    let mut group = Group::new();
    run(&mut group, CREATE);
    fill(&mut group, 1);
    run(&mut group, "HSET d1 v 'too long'");
    run(&mut group, &format!("HSET d2 t short unindexed {}", "x".repeat(1 << 20)));
    run(&mut group, &format!("HSET outside t {}", table()));
    for line in [
        format!("HSET d0 t {}", table()),
        format!("HSET d1 v ab t {}", table()),
        format!("HSET d2 unindexed shorter t {}", table()),
        format!("HSET d3 t {}", table()),
        "RENAME outside d3".into(),
        "COPY outside d3".into(),
    ] {
        assert_error(run(&mut group, &line), "would exceed a limit of index 'i': More than 65536");
    }
    settle(&mut group);
    assert_eq!((summary(&group).documents, summary(&group).failures), (2, 1));
}

#[test]
fn a_path_to_several_vectors_is_refused_unless_it_is_older() {
    let field = |name| format!("$.chunks[*].v AS {name} VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2");
    let chunks = |key, count| {
        format!(r#"JSON.SET {key} $ '{{"chunks":[{}]}}'"#, vec![r#"{"v":[1,2]}"#; count].join(","))
    };
    let mut group = Group::at_level(FeatureLevel::THIRD);
    assert_succeeds(&mut group, &format!("FT.CREATE i ON JSON SCHEMA {}", field("v")), 0, 0);
    assert_succeeds(&mut group, &chunks("old", 2), 0, 1);
    assert_eq!(group.upgrade(), Outcome::Done);
    assert_succeeds(&mut group, &chunks("old", 9), 0, 1);
    assert_succeeds(&mut group, &chunks("new", 1), 1, 1);
    assert_error(run(&mut group, &chunks("new", 2)), "would exceed a limit");
    for start in ["FT.CREATE j ON JSON SCHEMA", "FT.ALTER i SCHEMA ADD"] {
        assert_error(run(&mut group, &format!("{start} {}", field("w"))), "may select several");
    }
    assert_succeeds(&mut group, "FT.ALTER i SCHEMA ADD $.t AS t TAG", 1, 1);
}

#[test]
fn a_document_that_already_exceeds_a_limit_stays_writable() {
    let mut group = Group::new();
    fill(&mut group, 2);
    run(&mut group, &format!("HSET d0 t {}", table()));
    run(&mut group, CREATE);
    settle(&mut group);
    for (line, documents, failures) in
        [("HINCRBY d0 views 1", 1, 1), ("RENAME d0 d1", 0, 1), ("SWAPDB 0 1", 0, 0), ("SWAPDB 0 1", 0, 1)]
    {
        assert_succeeds(&mut group, line, documents, failures);
    }
    let (key, reason) = summary(&group).last_failure.unwrap();
    assert!(key == "d1" && reason.contains("More than 65536 distinct terms"), "{reason}");
    assert_succeeds(&mut group, "HSET d1 t short", 1, 0);
    assert_eq!((total(&group, "short"), group.read("HGET d1 views")), (1, value("1")));
}

#[test]
fn the_most_terms_fit_the_default_budgets() {
    let mut group = Group::new();
    run(&mut group, &format!("HSET d t {}", numbers(10_000_000_000, TERMS_MAX)));
    assert_succeeds(&mut group, CREATE, 1, 0);
    assert_succeeds(&mut group, &format!("HSET d t {}", numbers(20_000_000_000, TERMS_MAX)), 1, 0);
    assert_eq!(["10000000007", "20000000007"].map(|word| total(&group, word)), [0, 1]);
}

#[test]
fn an_older_document_can_still_shrink_and_expire() {
    let mut group = slow_group();
    run(&mut group, &format!("HSET d t {} a long b 1", table()));
    for line in
        ["FT.CREATE i SCHEMA t TAG", "HSET d a x", "HDEL d b", "EXPIRE d 9", "HPEXPIRE d 5 FIELDS 1 t"]
    {
        assert_succeeds(&mut group, line, 0, 1);
    }
    group.idle(5);
    assert_eq!(total(&group, "*"), 1);
    group.idle(2_000);
    assert_eq!((total(&group, "*"), summary(&group).failures), (1, 0));
}

#[test]
fn a_document_over_budget_can_be_imported_and_trimmed() {
    let mut group = slow_group();
    group.set_limits(Limits { write_steps_max: 1 << 17, ..group.limits });
    let fields: String = (0..60).map(|number| format!(" t AS f{number} TAG")).collect();
    let create = format!("FT.CREATE i SCHEMA u TAG{fields}");
    let write = format!("HSET a t '{}' x 1 y 1", " ".repeat(140_000));
    let mut importer = Group { machine: open(group.machine.store().clone()), ..group };
    run(&mut importer, "IMPORT BEGIN 0 id source");
    for (number, line) in [&create, &write, &format!("HSET b u {}", table())].into_iter().enumerate() {
        let line = format!("IMPORT APPLY 1 {number} 0 a 0 {} {line}", split(line).len());
        assert_succeeds(&mut importer, &line, 0, number as u64);
    }
    settle(&mut importer);

    run(&mut group, &write);
    assert_succeeds(&mut group, &create, 0, 1);
    let steps = group.machine.steps();
    assert_succeeds(&mut group, "HINCRBY a x 1", 0, 1);
    assert!(group.machine.steps() - steps < 1_000);
    for line in ["RENAME a b", "RENAME b a", "HDEL a x"] {
        assert_succeeds(&mut group, line, 0, 1);
    }
    assert!(summary(&group).last_failure.unwrap().1.contains("write-steps-max"));
    let replies = elements(apply(&mut group, [Command::batch(["HDEL a t", "FT.SEARCH i *"].map(command))]));
    assert!(matches!(&replies[1], Reply::Table(table) if table.total == 1), "{replies:?}");
    settle(&mut group);
    assert_eq!((summary(&group).documents, summary(&group).failures), (1, 0));
}

/// Starts to index a small document, and three that exceed the memory of writes and of queries. The
/// index is from feature level 4, so it answers without them.
fn sensors() -> Group {
    let mut group = Group::at_level(FeatureLevel::FOURTH);
    group.set_limits(Limits { chunks_freed_max: 1, ..group.limits });
    let large = format!(r#"{{"name":"large","values":[{}1]}}"#, "1,".repeat(200_000));
    for key in ["a", "b", "c"] {
        apply(&mut group, [words(&["JSON.SET", key, "$", &large])]);
    }
    run(&mut group, r#"JSON.SET small $ '{"name":"small","values":[1]}'"#);
    group.set_limits(Limits { write_memory_max: 16 << 20, value_bytes_max: 1 << 20, ..group.limits });
    run(&mut group, "FT.CREATE i ON JSON SCHEMA $.name AS name TEXT $.values[*] AS value NUMERIC");
    assert_eq!(group.upgrade(), Outcome::Done);
    group
}

/// Executes a query outside the log, on a server with little memory.
fn search(group: &Group, query: &str) -> Reply {
    let context = group.machine.read_context().with_reply_memory(1 << 20);
    let query = command(&format!("FT.SEARCH i {query} NOCONTENT"));
    pontoon_kv::read(group.machine.store(), &query, &context).unwrap().unwrap()
}

#[track_caller]
fn assert_finds_one(reply: &Reply) {
    assert!(matches!(reply, Reply::Table(table) if table.total == 1), "{reply:?}");
}

#[test]
fn documents_over_budget_fail_no_query() {
    let mut group = sensors();
    for request in ["ARRPOP key $.values", "DEL key $.values[0]", "ARRTRIM key $.values 1 -1"] {
        settle(&mut group);
        assert_eq!((summary(&group).documents, summary(&group).failures), (1, 3));
        let writes = ["a", "b", "c"].map(|key| command(&format!("JSON.{}", request.replace("key", key))));
        let transaction = Command::batch([&writes[..], &[command("FT.SEARCH i small")]].concat());
        assert_finds_one(&elements(apply(&mut group, [transaction]))[3]);
        assert_finds_one(&search(&group, "small"));
    }
    settle(&mut group);
    run(&mut group, "FT.ALTER i SCHEMA ADD $.name AS tag TAG");
    assert_finds_one(&search(&group, "@tag:{small}"));
    run(&mut group, "JSON.ARRTRIM a $.values 0 40000");
    settle(&mut group);
    assert_eq!(total(&group, "large"), 1);
}

#[test]
fn a_query_waits_for_a_large_document_that_may_be_valid() {
    let mut group = sensors();
    assert_error(search(&group, "small"), "INDEXING not executed: index 'i' is being built");
    settle(&mut group);
    apply(&mut group, [Command::batch(["RENAME a x", "RENAME b y", "RENAME c z"].map(command))]);
    assert_error(search(&group, "small"), "INDEXING not executed: index 'i' is catching up");
    settle(&mut group);
    assert_finds_one(&search(&group, "small"));
}

#[test]
fn an_update_in_place_repeats_no_failed_analysis() {
    let mut group = sensors();
    settle(&mut group);
    let steps = group.machine.steps();
    assert_succeeds(&mut group, "JSON.NUMINCRBY a $.values[7] 1", 1, 3);
    assert!(group.machine.steps() - steps < 1_000 && !group.machine.has_work());
}
