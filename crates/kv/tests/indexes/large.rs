//! Valid documents that are too large to index.

use super::*;

const TOO_LARGE: &str = "ERR not executed: the document is too large for index 'i': More than 16384";

fn table() -> String {
    format!("'{}'", (0..17_000).map(|number| format!("{number},")).collect::<String>())
}

#[track_caller]
fn assert_succeeds(group: &mut Group, line: &str, documents: u64, failures: u64) {
    let reply = run(group, line);
    assert!(!matches!(reply, Reply::Error(_)), "{line:.50}: {reply:?}");
    assert_eq!((summary(group).documents, summary(group).failures), (documents, failures), "{line:.50}");
}

#[test]
fn a_write_that_would_hide_its_document_is_refused() {
    let mut group = slow_group();
    run(&mut group, CREATE);
    fill(&mut group, 100);
    run(&mut group, &format!("HSET outside t {}", table()));
    for line in [&format!("HSET d0 t {}", table()), "RENAME outside d", "RENAME outside d0"] {
        assert_error(run(&mut group, line), TOO_LARGE);
    }
    assert_eq!((total(&group, "w0"), summary(&group).failures), (1, 0));
    run(&mut group, "FT.DROPINDEX i");
    assert_eq!(run(&mut group, "RENAME outside d"), Reply::Ok, "a retired index refuses nothing");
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
    assert_error(run(&mut group, "HSET d c 1"), TOO_LARGE);
    group.idle(5);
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
    assert_succeeds(&mut group, "HDEL a x", 0, 1);
    assert!(summary(&group).last_failure.unwrap().1.contains("write-steps-max"));
    let replies = elements(apply(&mut group, [Command::batch(["HDEL a t", "FT.SEARCH i *"].map(command))]));
    assert!(matches!(&replies[1], Reply::Table(table) if table.total == 1), "{replies:?}");
    settle(&mut group);
    assert_eq!((summary(&group).documents, summary(&group).failures), (1, 0));
}
