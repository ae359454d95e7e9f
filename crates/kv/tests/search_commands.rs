//! Search commands: permissions, feature levels, shards, space, expiry and bad input.
//!
//! The replies themselves are in `transcripts/search*.txt`.

use pontoon_kv::{
    Change, ClusterMode, Command, Database, DiskSpace, EvictionPolicy, FeatureLevel, Limits, Outcome,
    Refusal, Reply, Slot, SplitRefusal, SplitStep, Unanswered, acl::UserChange, read,
};
use pontoon_resp::Protocol;

use crate::{
    common::*,
    quotas::{execute_with, is_oom, set_quota, size},
    slots,
    split::{copy_of, two_shards},
};

const CREATE: &str = "FT.CREATE shop PREFIX 2 a: b: SCHEMA g TAG";
const SCRIPT: &str = r#"EVAL "return redis.pcall(unpack(ARGV))" 0"#;

/// A group with the index `shop` and two documents in different slots.
fn shop() -> Group {
    let mut group = Group::new();
    assert_eq!(group.run(CREATE), Reply::Ok);
    group.run("HSET a:1 g x");
    group.run("HSET b:1 g x");
    group
}

fn set_user(group: &mut Group, rules: &str) -> Outcome {
    let change = UserChange::Set { name: "anna".into(), rules: split(&format!("reset on nopass {rules}")) };
    group.apply_one(propose(Change::Users { author: None, change }))
}

fn as_anna(group: &Group, command: Command) -> Command {
    group.machine.users().get(b"anna").unwrap().permit(command).unwrap()
}

fn make_strict(group: &mut Group) {
    group.set_limits(Limits { cluster_mode: ClusterMode::Strict, ..group.limits });
}

/// The elements of a reply in RESP2.
#[track_caller]
fn rows(reply: Reply) -> Vec<Reply> {
    match reply {
        Reply::Table(table) => elements(table.into_reply(Protocol::Resp2)),
        reply => elements(reply),
    }
}

#[track_caller]
fn assert_total(reply: Reply, total: i64) {
    assert_eq!(rows(reply)[0], Reply::Integer(total));
}

#[track_caller]
fn assert_error(reply: Reply, part: &str) {
    assert!(matches!(&reply, Reply::Error(error) if error.contains(part)), "no {part:?} in {reply:?}");
}

fn field(map: Reply, name: &'static str) -> Reply {
    let Reply::Map(fields) = map else { panic!("{map:?} is no map") };
    fields.into_iter().find(|(own, _)| *own == Reply::Status(name.into())).expect(name).1
}

#[test]
fn a_query_needs_read_access_to_every_key_of_every_prefix() {
    let mut group = shop();
    let permitted = ["~*", "%R~*", "~a:* %R~b*", "~[ab]:*", "~?:*"];
    let denied = ["", "~a:*", "~a:* %W~b:*", "~?:", "~?:1*", "~*:", "~?:?*", "~?[:*", r"~?:\*"];
    for rules in permitted.iter().chain(&denied) {
        assert_eq!(set_user(&mut group, &format!("+@all {rules}")), Outcome::Done);
        let query = command("FT.SEARCH shop *");
        let replies = [
            group.machine.read(&as_anna(&group, query.clone())).unwrap(),
            elements(group.execute(as_anna(&group, Command::batch([query])))).remove(0),
            group.execute(as_anna(&group, command(&format!("{SCRIPT} FT.SEARCH shop *")))),
        ];
        for reply in replies {
            if permitted.contains(rules) { assert_total(reply, 2) } else { assert_error(reply, "NOPERM") }
        }
    }
}

#[test]
fn only_a_user_who_may_read_an_oversized_document_learns_its_key() {
    let mut group = Group::new();
    group.execute(words(&["HSET", "a:secret", "t", &"x".repeat((1 << 20) + 1)]));
    group.run("FT.CREATE i PREFIX 2 a: b: SCHEMA t TEXT");
    for (rules, error) in [("~b:*", "NOPERM"), ("~a:* ~b:*", "'a:secret' is too large")] {
        set_user(&mut group, &format!("+@search {rules}"));
        assert_error(group.machine.read(&as_anna(&group, command("FT.SEARCH i *"))).unwrap(), error);
    }
}

#[test]
fn no_command_can_access_another_users_index() {
    let mut group = shop();
    set_user(&mut group, "+@search ~own:*");
    for line in ["FT.CREATE own PREFIX 1 own: SCHEMA g TAG", "FT.ALIASADD current own"] {
        assert_eq!(group.execute(as_anna(&group, command(line))), Reply::Ok);
    }
    let query = as_anna(&group, command("FT.SEARCH current *"));
    group.run("FT.ALIASUPDATE current shop");
    assert_error(group.execute(query), "NOPERM");
    for line in [
        "FT.CREATE all SCHEMA g TAG",
        "FT.ALTER shop SCHEMA ADD n NUMERIC",
        "FT.INFO shop",
        "FT.TAGVALS shop g",
        "FT.AGGREGATE shop *",
        "FT.ALIASADD other shop",
        "FT.ALIASUPDATE current own",
        "FT.ALIASDEL current",
        "FT.DROPINDEX shop",
    ] {
        assert_error(group.execute(as_anna(&group, command(line))), "NOPERM");
    }
    assert_eq!(group.execute(as_anna(&group, command("FT._LIST"))), Reply::Set(vec![value("own")]));
}

#[test]
fn changing_an_index_needs_write_access_to_its_keys() {
    for line in [
        "FT.CREATE new PREFIX 1 b: SCHEMA g TAG",
        "FT.ALTER shop SCHEMA ADD g AS n NUMERIC",
        "FT.ALIASADD other shop",
        "FT.ALIASUPDATE current own",
        "FT.ALIASDEL current",
        "FT.DROPINDEX shop",
        "FT.DROPINDEX shop DD",
        "FT.DROP shop KEEPDOCS",
    ] {
        let mut group = shop();
        group.run("FT.ALIASADD current shop");
        group.run("FT.CREATE own PREFIX 1 a: SCHEMA g TAG");
        set_user(&mut group, "+@search %R~* ~a:*");
        assert_error(group.execute(as_anna(&group, command(line))), "no permissions to write");
        assert_error(group.execute(as_anna(&group, command(CREATE))), "Index already exists");
        set_user(&mut group, "+@search ~a:* ~b:*");
        assert_eq!(group.execute(as_anna(&group, command(line))), Reply::Ok);
    }
}

#[test]
fn search_is_unavailable_at_level_1() {
    let mut group = Group::at_level(FeatureLevel::FIRST);
    for line in [
        "EVAL \"return redis.pcall('FT.INFO', 'i')\" 0",
        "EVAL \"return {pcall(redis.acl_check_cmd, 'FT.INFO', 'i')}\" 0",
    ] {
        assert_eq!(group.run(line), group.run(&line.replace("FT.", "NO.")));
    }
    let Outcome::Reply(reply) = set_user(&mut group, "+@search -@all") else { panic!("it was accepted") };
    assert_error(reply, "'+@search': Unknown command or category name in ACL");
    group.run("IMPORT BEGIN 0 id source");
    for operation in ["1 FT._LIST", "1 FT.INFO", "4 BATCH 1 1 FT.INFO"] {
        let reply = group.run(&format!("IMPORT APPLY 1 0 0 a 0 {operation}"));
        assert_error(reply, "FAILED 0 ERR not executed: not a data command");
    }
}

#[test]
fn a_reader_from_level_1_may_query_but_not_create() {
    let mut group = Group::at_level(FeatureLevel::FIRST);
    set_user(&mut group, "+@read ~*");
    let anna = group.machine.users().get(b"anna").unwrap();
    for line in ["FT.SEARCH i *", "FT.AGGREGATE i *", "FT.TAGVALS i g", "FT.INFO i", "FT._LIST"] {
        assert!(anna.permit(command(line)).is_ok(), "{line}");
    }
    for line in [CREATE, "FT.DROPINDEX i", "FT.ALIASDEL a"] {
        assert!(anna.permit(command(line)).is_err(), "{line}");
    }
}

#[test]
fn a_shard_at_level_1_adopts_no_user_with_the_category() {
    let mut upgraded = Group::new();
    let mut outdated = Group::at_level(FeatureLevel::FIRST);
    make_strict(&mut upgraded);
    make_strict(&mut outdated);
    let ((mut owner, mut new), (_, mut old)) = (two_shards(upgraded), two_shards(outdated));
    set_user(&mut owner, "+@search");
    assert_eq!(old.apply_one(copy_of(&owner)), refused(Refusal::Setting));
    assert_eq!(new.apply_one(copy_of(&owner)), Outcome::Done);
}

#[test]
fn an_unpinned_index_keeps_working_but_prevents_a_split() {
    let mut group = shop();
    make_strict(&mut group);
    assert_error(group.run("FT.CREATE other SCHEMA g TAG"), "pontoon pin");
    assert_total(group.read("FT.SEARCH shop *"), 2);
    assert_total(group.run(&format!("{SCRIPT} FT.SEARCH shop *")), 2);
    let check = Change::Split(SplitStep::Check { at: Slot::new(8192).unwrap(), servers: 1 });
    let refusal = SplitRefusal::SpreadIndex(Database::FIRST);
    assert_eq!(group.apply_one(propose(check)), refused(Refusal::Split(refusal)));
    assert_eq!(group.run("FT.DROPINDEX shop DD"), Reply::Ok);
    slots::split(&mut group, 8192, SplitStep::Commit);
    group.run("IMPORT BEGIN 0 id source");
    assert_error(group.run("IMPORT APPLY 1 0 0 a 0 5 FT.CREATE i SCHEMA g TAG"), "pontoon pin");
}

#[test]
fn full_disks_refuse_new_indexes_but_allow_dropping_them() {
    let mut group = shop();
    let mut on_full_disks =
        |line: &str| execute_with(&mut group, DiskSpace::Exhausted, command(&format!("{SCRIPT} {line}")));
    for line in ["FT.CREATE i SCHEMA g TAG", "FT.ALTER shop SCHEMA ADD t TEXT", "FT.ALIASADD a shop"] {
        assert!(command(line).stores_data());
        assert_error(on_full_disks(line), "DISKFULL");
    }
    assert_total(on_full_disks("FT.SEARCH shop *"), 2);
    assert_eq!(on_full_disks("FT.DROPINDEX shop DD"), Reply::Ok);
}

#[test]
fn a_full_database_refuses_another_index() {
    let mut group = shop();
    let bytes = size(&group, 0);
    set_quota(&mut group, 0, bytes, EvictionPolicy::NoEviction);
    assert!(is_oom(&group.run("FT.CREATE i SCHEMA g TAG")));
    assert!(is_oom(&group.run("FT.ALTER shop SCHEMA ADD t TEXT")));
    assert_error(group.run(CREATE), "Index already exists");
    assert_eq!(group.run("FT.DROPINDEX shop KEEPDOCS"), Reply::Ok);
    assert_eq!([group.read("FT._LIST"), group.read("DBSIZE")], [Reply::Set(Vec::new()), Reply::Integer(2)]);
}

#[test]
fn only_the_log_decides_that_a_document_has_expired() {
    for (expire, documents) in [("PEXPIRE a:1 100", 1), ("HPEXPIRE a:1 100 FIELDS 1 g", 2)] {
        let mut group = shop();
        group.run("HSET a:1 other value");
        group.run(expire);
        let query = command("FT.SEARCH shop @g:{x}");
        let [early, late] = [99, 100].map(|ms| {
            let context = group.machine.read_context().at_us((group.clock + ms) * 1000);
            read(group.machine.store(), &query, &context).unwrap()
        });
        assert_total(early.unwrap(), 2);
        assert_eq!(late, Err(Unanswered::Undecided));
        group.pass(100);
        assert_total(group.execute(query), 1);
        assert_eq!(field(group.read("FT.INFO shop"), "num_docs"), Reply::Integer(documents));
    }
}

#[test]
fn even_a_long_query_waits_for_the_log_to_decide_an_expiry() {
    let mut group = shop();
    group.run(r#"EVAL "redis.call('HSETEX', 'a:1', 'PX', 100, 'FIELDS', 1, 't', string.rep('x', 1e6))" 0"#);
    let query = command(&format!(
        "FT.AGGREGATE shop * LOAD 1 t{} GROUPBY 0 REDUCE COUNT 0",
        " APPLY upper(@t) AS t".repeat(8)
    ));
    group.run("DEL b:1");
    let context = group.machine.read_context().at_us((group.clock + 100) * 1000);
    assert_eq!(read(group.machine.store(), &query, &context).unwrap(), Err(Unanswered::Undecided));
    assert_total(read(group.machine.store(), &query.at_applied_time(), &context).unwrap().unwrap(), 1);
}

#[test]
fn a_transaction_queries_its_own_writes() {
    let mut group = shop();
    let lines =
        ["HSET a:2 g y", "DEL a:1 b:1", "FT.SEARCH shop * NOCONTENT", "FT.TAGVALS shop g", "FT.INFO shop"];
    let replies = elements(group.execute(Command::batch(lines.map(command))));
    assert_eq!(rows(replies[2].clone()), [Reply::Integer(1), value("a:2")]);
    assert_eq!(replies[3], Reply::Set(vec![value("y")]));
    assert_eq!(field(replies[4].clone(), "num_docs"), Reply::Integer(1));
}

#[test]
fn a_cursor_that_is_too_large_gets_advice_that_works() {
    let mut group = shop();
    group.run(r#"EVAL "for i = 1, 30 do redis.call('HSET', 'a:' .. i, 't', ('x'):rep(5000)) end" 0"#);
    group.set_limits(Limits { value_bytes_max: 10_000, ..group.limits });
    let context = group.machine.read_context().with_reply_memory(100_000);
    let ask = |options| {
        let query = command(&format!("FT.AGGREGATE shop * LOAD * {options}"));
        read(group.machine.store(), &query, &context).unwrap().unwrap()
    };
    assert_error(ask("WITHCURSOR COUNT 5"), "page with LIMIT offset count");
    assert_eq!(rows(ask("LIMIT 25 5")).len(), 1 + 5);
}

#[test]
fn info_names_a_document_that_cannot_be_indexed() {
    let mut group = shop();
    group.run("FT.ALTER shop SCHEMA ADD n NUMERIC");
    group.run("HSET a:1 n many");
    let info = |name| field(group.read("FT.INFO shop"), name);
    assert_eq!(["num_docs", "hash_indexing_failures", "indexing"].map(info), [1, 1, 0].map(Reply::Integer));
    assert_eq!(field(info("Index Errors"), "last indexing error key"), value("a:1"));
}

#[test]
fn bad_input_gets_an_error_that_names_the_problem() {
    let mut group = shop();
    group.run("FT.ALTER shop SCHEMA ADD t TEXT v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2");
    let (long, deep) = ("x".repeat(100_000), "(".repeat(10_000));
    for (line, part) in [
        ("FT.CREATE i ON LIST SCHEMA g TAG", "LIST"),
        ("FT.CREATE i PREFIX 99 a SCHEMA g TAG", "PREFIX"),
        ("FT.CREATE i FILTER @n>1 SCHEMA g TAG", "FILTER"),
        ("FT.CREATE i SCHEMA g GEOSHAPE", "GEOSHAPE"),
        ("FT.CREATE i SCHEMA t TEXT PHONETIC dm:en", "PHONETIC"),
        ("FT.CREATE i ON JSON SCHEMA $.[[ TAG", "$.[["),
        ("FT.CREATE i SCHEMA v VECTOR FLAT 6 TYPE FLOAT32 DIM 99999999999 DISTANCE_METRIC L2", "dim"),
        (&format!("FT.CREATE {long} SCHEMA g TAG"), "name"),
        (&format!("FT.CREATE i SCHEMA {long} TAG"), "Schema"),
        (&format!("FT.ALIASADD {long} shop"), "name"),
        ("FT.ALTER shop SCHEMA ADD g TAG", "Duplicate"),
        (&format!("FT.SEARCH {long} *"), "no such index"),
        ("FT.SEARCH 'ASK 1 elsewhere:1 ' *", "ERR ASK 1"),
        ("FT.SEARCH LOADING *", "ERR LOADING: no such index"),
        ("FT.SEARCH shop @g:{x", "Syntax error"),
        (&format!("FT.SEARCH shop {deep}x"), "nest"),
        ("FT.SEARCH shop * LIMIT 0 -1", "LIMIT"),
        ("FT.SEARCH shop * HIGHLIGHT", "HIGHLIGHT"),
        ("FT.SEARCH shop * SUMMARIZE", "SUMMARIZE"),
        ("FT.SEARCH shop * DIALECT 9", "DIALECT"),
        ("FT.SEARCH shop @g:{$absent} DIALECT 2", "absent"),
        ("FT.SEARCH shop '*=>[KNN 1 @v $v]' PARAMS 2 v short DIALECT 2", "size"),
        ("FT.AGGREGATE shop * APPLY absent(1) AS a", "absent"),
        (&format!("FT.AGGREGATE shop * FILTER {deep}1"), "nest"),
        ("FT.AGGREGATE shop * GROUPBY 0 REDUCE ABSENT 0", "ABSENT"),
    ] {
        let reply = group.serve(line);
        assert!(reply.bytes() < 1000, "the error repeats too much of {line:.50}");
        assert_error(reply, part);
    }
    assert_eq!(group.read("FT._LIST"), Reply::Set(vec![value("shop")]));
}
