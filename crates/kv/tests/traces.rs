//! The effects that a trace reports, from which `pontoon undo` derives its rules.

use pontoon_kv::{
    Command, Guard, Proposal,
    trace::{Effect, Step},
};

use crate::common::*;

const STATE: &str = "MSET s 5 t 6, HSET h f 1 g 2, RPUSH l a b c, SADD e a b, ZADD z 1 a 2 b, XADD x 1-1 f v, \
    XADD x 2-1 f v, XGROUP CREATE x g $, JSON.SET j $ [1,2]";

fn trace(group: &mut Group, proposals: &[Proposal]) -> Vec<Step> {
    let entry = group.entry(proposals);
    group.machine.apply_traced(&entry).unwrap().1
}

/// Checks the effects of each row's commands, both in a transaction and in a script. An effect is
/// written as `Effect key`, with `@database` unless that is 0.
#[track_caller]
fn check(rows: &[(&str, &str)]) {
    for (lines, expected) in rows {
        let call = |line: &str| format!("redis.pcall('{}') ", line.replace(' ', "','"));
        let script = words(&["EVAL", &String::from_iter(lines.split(", ").map(call)), "2", "s", "missing"]);
        for request in [Command::batch(Vec::from_iter(lines.split(", ").map(command))), script] {
            let mut group = Group::new();
            STATE.split(", ").for_each(|line| drop(group.run(line)));
            let session = group.open_server();
            let steps = trace(&mut group, &[plain(session, 1, request.clone())]);
            let effects = steps.iter().flat_map(|step| &step.changes).map(|change| {
                let text = format!("{:?} {}@{}", change.effect, change.key.escape_ascii(), change.database);
                text.trim_end_matches("@0").trim_end().to_string()
            });
            // A transaction runs all of its commands, whatever they find.
            let applies = |effect: &&str| request.name() == "eval" || !effect.starts_with("Miss ");
            let expected = Vec::from_iter(expected.split(", ").filter(applies)).join(", ");
            assert_eq!(Vec::from_iter(effects).join(", "), expected, "{request:?}");
        }
    }
}

#[test]
fn a_write_counts_for_each_key_that_it_may_write() {
    check(&[
        ("DEL missing s", "Unchanged missing, Deletion s"),
        ("SMOVE e other c", "Acknowledgement e, Acknowledgement other"),
        ("SINTERSTORE missing e other", "Unchanged missing"),
        ("SORT other STORE missing", "Unchanged missing"),
        ("SET missing 1 PXAT 1", "Unchanged missing"),
        ("DELIFEQ s 4", "Unchanged s"),
        ("ZREMRANGEBYSCORE z 7 8", "Unchanged z"),
        ("ZRANGE z 0 -1, ZREM z c", "Acknowledgement z"),
        ("LREM missing 1 a, XACK x g 1-1", "Acknowledgement missing, Acknowledgement x"),
        ("MOVE missing 3", "Unchanged missing, Unchanged missing@3"),
        ("COPY missing to DB 3 REPLACE", "Unchanged to@3"),
        ("SWAPDB 2 3", "Sweep @2, Sweep @3"),
        ("BITFIELD s GET u1 0, SORT l ALPHA, GET s", ""),
    ]);
}

#[test]
fn errors_empty_pops_and_failed_conditions_dont_count() {
    check(&[
        ("SREM s a, RENAME missing s", ""),
        ("SETNX s 1, SET s 1 NX, SET missing 1 XX, MSETEX 1 s 1 NX, HSETNX h f 1, RPUSHX missing a", ""),
        ("LPOP missing, RPOPLPUSH missing l, BZPOPMIN missing 0, XREADGROUP GROUP g c STREAMS x >", ""),
        ("ZRANGEBYSCORE z 7 8, ZREMRANGEBYSCORE z 7 8, LRANGE missing 0 9, LTRIM missing 10 -1", ""),
        ("XREADGROUP GROUP g c STREAMS x 0, XAUTOCLAIM x g d 0 0, XCLAIM x g e 0 1-1", ""),
        ("SETNX new 1", "Claim new, Write new"),
        ("BLPOP missing l 0", "Consumption l"),
    ]);
}

#[test]
fn taking_elements_or_reading_before_a_removal_is_consumption() {
    check(&[
        ("SPOP e", "Consumption e"),
        ("LTRIM l 1 -1", "Consumption l"),
        ("ZREMRANGEBYRANK z 0 -1", "Consumption z"),
        ("XTRIM x MAXLEN 1", "Consumption x"),
        ("XADD x MAXLEN 2 * f v", "Consumption x, Push x"),
        ("GETDEL s", "Consumption s"),
        ("HGETDEL h FIELDS 1 f", "Consumption h"),
        ("JSON.ARRPOP j", "Consumption j"),
        ("HGETALL h, UNLINK h", "Consumption h"),
        ("GET s, EXPIRE s 0", "Consumption s"),
        ("SMEMBERS e, SREM e a", "Consumption e"),
        ("GET s, FLUSHDB", "Consumption s, Flush"),
    ]);
}

#[test]
fn blind_deletions_and_overwrites_are_plain_damage() {
    check(&[
        ("DEL l z x", "Deletion l, Deletion x, Deletion z"),
        ("TYPE s, TTL s, EXISTS s, REVISION s, DEL s", "Deletion s"),
        ("DEL s, EXISTS s, SET s 1", "Deletion s, Write s"),
        ("HDEL h f, SREM e a", "Removal h, Removal e"),
        ("SET s 6, GET s", "Write s"),
        ("INCRBY s 2, INCRBY s 2, EXPIRE s 9", "Write s, Write s, Deadline s"),
        ("EXPIRE s 9, GETEX s EX 99, GET s, PERSIST s", "Deadline s, Deadline s, Deadline s"),
        ("ZUNIONSTORE z 2 z e", "Write z"),
        ("XADD x MAXLEN 3 * f v, RPUSH l d", "Push x, Push l"),
    ]);
}

#[test]
fn reading_a_key_before_overwriting_it_is_consumption() {
    check(&[
        ("ZRANGEBYSCORE z 0 1, ZADD z 9 a", "Consumption z"),
        ("GET s, SET s 6", "Consumption s"),
        ("GET s, INCRBY s 5000", "Consumption s"),
        ("GETSET s used, SET t used GET", "Consumption s, Consumption t"),
        ("GET s, PEXPIRE s 1", "Consumption s"),
        ("GET s, INCR s", "Increment s"),
    ]);
}

#[test]
fn a_script_that_looks_for_something_in_vain_has_a_miss_unless_it_polls() {
    check(&[
        ("GET a, EXISTS b, HMGET c f g", "Miss a, Miss b, Miss c"),
        ("ZSCORE a m, SISMEMBER b m, HEXISTS c f", "Miss a, Miss b, Miss c"),
        ("LLEN a, LINDEX a 0, ZCARD a, ZCOUNT a 0 9, ZRANGE a 0 0, SMEMBERS a", ""),
        ("HGET a paused, RPOPLPUSH missing l", ""),
        ("GET a, ZRANGEBYSCORE z 7 8, ZREMRANGEBYSCORE z 7 8", ""),
    ]);
}

#[test]
fn only_raising_a_counter_by_one_is_an_increment() {
    let counters = [
        ("s", "INCRBY s #"),
        ("s", "DECRBY s -#"),
        ("s", "INCRBYFLOAT s #.0"),
        ("s", "INCREX s UBOUND 9 BYINT #"),
        ("s", "BITFIELD s INCRBY u8 0 #"),
        ("h", "HINCRBY h f #"),
        ("h", "HINCRBYFLOAT h f #"),
        ("z", "ZINCRBY z # a"),
        ("z", "ZADD z XX INCR # a"),
        ("j", "JSON.NUMINCRBY j $[0] #"),
    ];
    for (key, line) in counters {
        check(&[(&line.replace('#', "1"), &format!("Increment {key}"))]);
        check(&[(&line.replace('#', "2"), &format!("{} {key}", if key == "z" { "Push" } else { "Write" }))]);
    }
    check(&[("INCR s, INCREX t", "Increment s, Increment t"), ("DECR s, ZADD z 1 c", "Write s, Push z")]);
}

#[test]
fn a_key_whose_data_moves_to_another_key_has_a_departure() {
    check(&[
        ("RENAME s t", "Departure s, Departure s, Arrival t, Write t"),
        ("MOVE s 1", "Departure s, Write s@1"),
        ("COPY s new, DEL s", "Write new, Departure s"),
        ("LMOVE l new LEFT LEFT", "Departure l, Consumption l, Arrival new, Consumption new"),
    ]);
}

#[test]
fn only_requests_that_run_have_a_step() {
    let mut group = Group::new();
    group.execute(set("long", vec![1; 64 << 10]));
    let (client, session) = (group.open(), group.open_server());
    let guarded = |new, seq, line| {
        let mut proposal = plain(session, seq, command(line));
        let Proposal::Server { guard, .. } = &mut proposal else { unreachable!() };
        *guard = new;
        proposal
    };
    let proposals = [
        plain(session, 1, command("LPOP missing")),
        plain(session, 1, command("LPOP missing")),
        guarded(Guard::Trial, 2, "GET long"),
        guarded(Guard::Chained, 3, "SET n 1"),
        with_id(session, 4, write_id(client, 1, 1), command("SET n 1")),
        with_id(session, 5, write_id(client, 1, 1), command("SET n 1")),
    ];
    let steps = trace(&mut group, &proposals);
    assert_eq!(Vec::from_iter(steps.iter().map(|step| step.position)), [Some(0), Some(4)]);
    assert_eq!(steps[1].changes[0].effect, Effect::Write);
}
