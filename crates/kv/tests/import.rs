//! `IMPORT`: the state of an import, and its operations.

use pontoon_kv::{FeatureLevel, Limits, Reply};

use crate::common::*;

/// Executes requests, and compares each reply with the start of its debug form.
fn run(group: &mut Group, steps: &[(&str, &str)]) {
    for (request, expected) in steps {
        let reply = match group.run(request) {
            Reply::Error(error) => error.to_string(),
            Reply::Bytes(text) => text.escape_ascii().to_string(),
            Reply::Integer(number) => number.to_string(),
            reply => format!("{reply:?}"),
        };
        assert!(reply.starts_with(expected), "{request}: {reply}");
        group.restart();
    }
}

fn begun() -> Group {
    let mut group = Group::new();
    run(&mut group, &[("IMPORT STATUS", "Nil"), ("IMPORT BEGIN 0 id source", "Map")]);
    group
}

#[test]
fn an_operation_takes_effect_once_and_in_order() {
    run(
        &mut begun(),
        &[
            ("IMPORT APPLY 1 0 0 a 0 3 APPEND k a 0 0", "Ok"),
            ("IMPORT APPLY 1 0 0 a 0 3 APPEND k a 0 0", "Ok"),
            ("IMPORT APPLY 1 3 0 c 0 3 APPEND k c", "ERR not executed: earlier operations"),
            ("IMPORT APPLY 1 1 0 c 0 0 0 3 APPEND k c", "ERR not executed: earlier operations"),
            ("IMPORT APPLY 1 2 0 b 0 3 APPEND k b 0 2 INCR k", "FAILED 1 ERR value is not an integer"),
            ("IMPORT APPLY 1 2 0 b 0 3 UNCHANGED k 0", "FAILED 0 BUSYKEY"),
            ("IMPORT APPLY 1 2 0 b 0 3 IMPORT ABORT 1", "FAILED 0 ERR not executed: not allowed inside"),
            ("IMPORT APPLY 1 2 0 b 0 9 APPEND k b", "ERR syntax"),
            ("IMPORT APPLY 1 2 0 b 0 3 APPEND k b 5 3 SET k other", "Ok"),
            ("GET k", "ab"),
        ],
    );
}

#[test]
fn an_exceeded_limit_has_its_own_error_code() {
    let mut group = begun();
    group.set_limits(Limits { value_bytes_max: 3, ..Limits::default() });
    run(
        &mut group,
        &[
            ("IMPORT APPLY 1 0 0 a 0 3 SET k abcd", "EXCEEDED 0 ERR"),
            ("IMPORT APPLY 1 0 0 a 0 3 SET k abc 0 3 APPEND k d", "EXCEEDED 1 ERR"),
        ],
    );
}

#[test]
fn a_reservation_refuses_writes_and_yields_to_any_import() {
    let mut group = Group::new();
    assert!(matches!(group.execute(words(&["IMPORT", "BEGIN", "0", "", "source"])), Reply::Map(_)));
    run(&mut group, &[("SET k v", "IMPORTING"), ("IMPORT BEGIN 1 id source", "Map")]);
    run(&mut group, &[("IMPORT ABORT 1", "FENCED"), ("SET k v", "IMPORTING")]);
}

#[test]
fn a_later_importer_locks_out_the_earlier_one() {
    run(
        &mut begun(),
        &[
            ("IMPORT APPLY 1 0 0 a 0 3 APPEND k a", "Ok"),
            ("IMPORT BEGIN 0 id source", "FENCED"),
            ("IMPORT BEGIN 1 other source", "ERR not executed: another import"),
            ("IMPORT BEGIN 1 id source", "Map"),
            ("IMPORT APPLY 1 1 0 b 0 3 APPEND k x", "FENCED"),
            ("IMPORT ABORT 1", "FENCED"),
            ("IMPORT APPLY 2 1 0 b 0 3 APPEND k b", "Ok"),
            ("IMPORT FINISH 2", "ERR not executed: IMPORT CUTOVER"),
            ("IMPORT CUTOVER 2 1", "Ok"),
            ("IMPORT FINISH 2", "Ok"),
            ("IMPORT APPLY 2 2 0 c 0 3 APPEND k x", "FENCED"),
            ("IMPORT ABORT 3", "FENCED"),
            ("IMPORT BEGIN 3 id source", "NOTEMPTY"),
            ("APPEND k c", "3"),
        ],
    );
}

#[test]
fn other_clients_are_read_only_until_the_import_ends() {
    run(
        &mut begun(),
        &[
            (
                r##"IMPORT APPLY 1 0 0 a 0 3 SET k v 0 3 FUNCTION LOAD "#!lua name=l\nredis.register_function('f', function() end)""##,
                "Ok",
            ),
            ("SET k other", "IMPORTING"),
            ("FLUSHALL", "IMPORTING"),
            ("FUNCTION FLUSH", "IMPORTING"),
            ("BATCH 2 2 GET k 2 DEL k", "IMPORTING"),
            (r#"EVAL "return redis.call('DEL', 'k')" 0"#, "IMPORTING"),
            ("IMPORT STREAM s part", "ERR not executed"),
            (r#"EVAL "return redis.call('GET', 'k')" 0"#, "v"),
            ("BATCH 1 2 GET k", "Array"),
            ("IMPORT ABORT 1", "Ok"),
            ("DBSIZE", "0"),
            ("FUNCTION LIST", "Array([])"),
            ("IMPORT BEGIN 2 other source", "Map"),
        ],
    );
}

#[test]
fn an_import_of_one_database_needs_level_4() {
    run(
        &mut Group::at_level(FeatureLevel::THIRD),
        &[("IMPORT BEGIN 0@7 id source", "ERR value is not an integer")],
    );
}

#[test]
fn no_write_crosses_the_boundary_of_an_imported_database() {
    const OUTSIDE: &str = "FAILED 0 ERR not executed: this import can change only";
    run(
        &mut Group::new(),
        &[
            ("SET own 1", "Ok"),
            (r##"FUNCTION LOAD "#!lua name=l\nredis.register_function('f', function() return 5 end)""##, "l"),
            ("IMPORT BEGIN 0@0,7 id source", "NOTEMPTY"),
            ("IMPORT BEGIN 0@16 id source", "ERR"),
            ("IMPORT BEGIN 0@7 id source", "Map"),
            // Taking an import over can't widen it.
            ("IMPORT BEGIN 1 id source", "Map"),
            ("IMPORT APPLY 2 0 0 a 7 1 FLUSHALL 7 3 SET k v", "Ok"),
            ("IMPORT APPLY 2 2 0 a 0 2 DEL own", OUTSIDE),
            ("IMPORT APPLY 2 2 0 a 7 3 MOVE k 0", OUTSIDE),
            ("IMPORT APPLY 2 2 0 a 7 5 COPY k k DB 0", OUTSIDE),
            ("IMPORT APPLY 2 2 0 a 7 3 SWAPDB 7 1", OUTSIDE),
            ("IMPORT APPLY 2 2 0 a 7 2 FUNCTION FLUSH", OUTSIDE),
            ("IMPORT APPLY 2 2 0 a 7 2 SCRIPT FLUSH", OUTSIDE),
            ("IMPORT APPLY 2 2 0 a 7 3 EVAL redis.call('SELECT',0)redis.pcall('FLUSHDB') 0", OUTSIDE),
            ("FLUSHALL", "IMPORTING"),
            ("SWAPDB 0 7", "IMPORTING"),
            ("BATCH 2 2 INCR own 3 MOVE own 7", "IMPORTING"),
            ("EVAL redis.call('INCR','own')redis.call('SELECT',7)redis.pcall('DEL','k') 0", "IMPORTING"),
            ("INCR own", "2"),
            ("EVAL redis.call('SELECT',7)return(redis.call('GET','k')) 0", "v"),
            ("IMPORT ABORT 2", "Ok"),
            ("EVAL redis.call('SELECT',7)return(redis.call('DBSIZE')) 0", "0"),
            ("GET own", "2"),
            ("FCALL f 0", "5"),
        ],
    );
}

#[test]
fn a_finished_import_of_some_databases_is_remembered_through_later_imports() {
    let mut group = Group::new();
    for (epoch, scope, end, moved) in [
        (0, "", "FINISH", None),
        (2, "@7", "FINISH", Some("7")),
        (4, "@8", "ABORT", Some("7")),
        (6, "", "FINISH", Some("7")),
        (8, "@0,15", "FINISH", Some("0,7,15")),
    ] {
        let own = epoch + 1;
        run(
            &mut group,
            &[
                (&format!("IMPORT BEGIN {epoch}{scope} id source"), "Map"),
                (&format!("IMPORT CUTOVER {own} 1"), "Ok"),
                (&format!("IMPORT {end} {own}"), "Ok"),
            ],
        );
        let Reply::Map(fields) = group.run("IMPORT STATUS") else { panic!("there is no status") };
        let found = fields.into_iter().find(|(name, _)| *name == value("moved"));
        assert_eq!(found.map(|(_, databases)| databases), moved.map(value), "after epoch {epoch}");
    }
}

#[test]
fn nothing_expires_until_the_import_has_finished() {
    let mut group = Group::new();
    // The reaper is left in the middle of the expiry records, after those that the import writes.
    group.set_limits(Limits { chunks_freed_max: 1, ..Limits::default() });
    run(&mut group, &[("MSETEX 3 a 1 b 1 c 1 PXAT 2000", "1")]);
    group.clock = 5000;
    group.apply(&[]);
    while group.machine.has_work() {
        group.apply(&[]);
    }
    let mut execute = |request| assert!(!matches!(group.run(request), Reply::Error(_)), "{request}");
    execute("IMPORT BEGIN 0 id source");
    execute(
        "IMPORT APPLY 1 0 0 a 0 5 SET lease 1 PXAT 10 0 5 SET gone 1 PXAT 10 0 10 HSETEX h PXAT 10 FIELDS 2 kept 1 gone 1",
    );
    execute("IMPORT APPLY 1 3 0 b 0 2 INCR lease 0 3 PEXPIREAT lease 9000 0 5 HPERSIST h FIELDS 1 kept");
    assert_eq!(group.machine.next_work(), None);
    assert_eq!([group.get("lease"), group.get("gone")], [value("2"), Reply::Nil]);
    assert_eq!(group.run("DBSIZE"), Reply::Integer(3));
    group.run("BATCH 2 4 IMPORT CUTOVER 1 1 3 IMPORT FINISH 1");
    for _ in 0..10 {
        group.idle(1);
    }
    assert!(!group.machine.has_work());
    run(&mut group, &[("DBSIZE", "2"), ("HLEN h", "1"), ("HGET h kept", "1")]);
}

/// Redis 8.8 sends `XADD` with the entry's id if it has added the entry.
#[test]
fn an_imported_entry_keeps_its_idempotent_id() {
    run(
        &mut begun(),
        &[
            ("IMPORT APPLY 1 0 0 a 0 8 XADD s IDMP p i 1-1 f v 0 8 XADD s IDMP p i 2-2 f v", "Ok"),
            ("BATCH 2 4 IMPORT CUTOVER 1 1 3 IMPORT FINISH 1", "Array([Ok, Ok])"),
            ("XADD s IDMP p i * f v", "2-2"),
            ("XLEN s", "2"),
        ],
    );
}
