//! Which keys `pontoon undo` leaves alone, which of them hold back others, and how its plan says so.

use pontoon_resp::Reply;

use super::{Scene, ask_all, conflicts, listed, send_each, words};
use crate::support::{Cluster, Connection, Ended, array, bulk, proxy::Proxy, wait_until};

/// A faulty client behind a proxy, and a direct one.
struct Clients {
    good: Connection,
    bad: Connection,
    since: String,
    proxy: Proxy,
    scene: Scene,
}

impl Clients {
    fn start(state: &str) -> Clients {
        let scene = Scene::start(Cluster::start(1, &[]), &[]);
        let proxy = Proxy::start(&scene.cluster, &[]);
        let mut good = scene.cluster.connect(1);
        ask_all(&mut good, state);
        let since = scene.now();
        // Reading the cluster's clock has created this key.
        ask_all(&mut good, "DEL mark");
        Clients { good, bad: proxy.connect(), since, proxy, scene }
    }

    fn undo(&self, flags: &[&str]) -> Ended {
        self.scene.undo(&self.since, &[&["--proxy", &self.scene.id_of(&self.proxy)], flags].concat())
    }
}

#[test]
fn jobs_and_ids_are_repeated_only_on_request_and_other_writes_stay_even_then() {
    let mut clients = Clients::start("ZADD due 1 a 2 b, MSET code 1 ids 3 shared 3 price 5 balance 5");
    let take = "local due = redis.call('ZRANGE', 'due', 0, 0) redis.call('ZREMRANGEBYRANK', 'due', 0, 0) \
        return due";
    assert_eq!(clients.bad.call(&["EVAL", take, "0"]), array(&["a"]));
    ask_all(
        &mut clients.bad,
        "GETDEL code, MULTI, INCR ids, INCR shared, SET price 0, EXEC, INCRBY balance 2",
    );
    ask_all(&mut clients.good, "INCR shared");

    let ended = clients.undo(&["--apply"]);
    ended.expect(2, &["restored: 2,", "conflicts: 1, handed out: 3,", "--allow-repeats"]);
    assert_eq!(Vec::from_iter(listed(&ended, &["consumed"])), ["0 code", "0 due"]);
    assert_eq!(Vec::from_iter(listed(&ended, &["counter"])), ["0 ids"]);
    assert_eq!(clients.good.ask("MGET ids shared price balance"), array(&["4", "5", "5", "5"]));
    assert_eq!([clients.good.ask("ZCARD due"), clients.good.ask("EXISTS code")], [1, 0].map(Reply::Integer));

    let ended = clients.undo(&["--apply", "--allow-repeats"]);
    ended.expect(2, &["restored: 3,", "allowed: could repeat ids"]);
    assert_eq!(Vec::from_iter(conflicts(&ended)), ["0 shared"]);
    assert_eq!(clients.good.ask("MGET ids shared code"), array(&["3", "5", "1"]));
    clients.undo(&["--apply", "--skip", "shared"]).expect(0, &["already as before: 5,", "skipped: 1,"]);
}

#[test]
fn a_shared_counter_doesnt_tie_writes_together() {
    let mut clients = Clients::start("MSET ids 0 a 1 b 1 c 1");
    ask_all(
        &mut clients.bad,
        "SET ids 0, SET c 2, MULTI, INCR ids, SET a 2, EXEC, MULTI, INCR ids, SET b 2, EXEC",
    );
    ask_all(&mut clients.good, "SET a 3");
    clients.undo(&["--apply"]).expect(2, &["restored: 2,"]);
    assert_eq!(clients.good.ask("MGET ids a b c"), array(&["2", "3", "1", "1"]));
}

#[test]
fn a_skipped_key_stays_as_it_is_and_holds_nothing_back() {
    let mut clients = Clients::start("MSET session:1 1 cart:1 1 stock 1, RPUSH jobs a b");
    ask_all(&mut clients.bad, "MULTI, DEL session:1, SET cart:1 2, EXEC, MULTI, LPOP jobs, DEL stock, EXEC");
    ask_all(&mut clients.bad, "SWAPDB 0 1");
    let skip = ["--apply", "--skip", "session:*", "--skip", "jobs"];
    clients.undo(&skip).expect(0, &["restored: 2, deleted: 1,", "skipped: 3,"]);
    clients.undo(&[&skip[..], &["--force"]].concat()).expect(0, &["restored: 0,", "skipped: 3,"]);
    assert_eq!(clients.good.ask("MGET cart:1 stock"), array(&["1", "1"]));
    assert_eq!(clients.good.ask("EXISTS session:1 jobs"), Reply::Integer(0));
}

#[test]
fn a_key_that_is_left_alone_holds_back_the_only_copy_of_its_data() {
    let mut clients = Clients::start("MSET ids 1 moved 1 old:1 1, RPUSH old:2 a, RPUSH old:3 a");
    ask_all(&mut clients.bad, "INCR ids, RENAME ids new:0, INCR moved, MOVE moved 1, RENAME old:1 new:1");
    ask_all(&mut clients.bad, "LMOVE old:2 new:2 LEFT LEFT, MULTI, LPOP old:3, SET new:3 a, EXEC");
    let ended = clients.undo(&["--apply", "--skip", "old:*"]);
    ended.expect(2, &["restored: 0, deleted: 0,", "changed together with"]);
    assert_eq!(Vec::from_iter(conflicts(&ended)), ["0 new:0", "0 new:1", "0 new:3", "1 moved"]);
    clients
        .undo(&["--apply", "--skip", "old:*", "--force"])
        .expect(2, &["restored: 2, deleted: 2,", "skip all of those keys"]);
    assert_eq!(clients.good.ask("EXISTS new:1 new:2 new:3 ids moved"), Reply::Integer(5));
}

#[test]
fn a_skipped_key_holds_back_any_key_that_it_may_have_exchanged_data_with() {
    let mut clients = Clients::start(
        "SET old:1 a, SADD old:2 a, SADD new:2 x, ZADD old:3 1 a, RPUSH new:3 x, RPUSH new:4 a, SET other 1",
    );
    ask_all(&mut clients.bad, "MULTI, SET new:1 a, DEL old:1, EXEC, MULTI, SREM old:2 a, SADD new:2 a, EXEC");
    ask_all(&mut clients.bad, "MULTI, ZPOPMIN old:3, RPUSH new:3 a, EXEC, RENAME new:4 old:4, DEL other");
    let ended = clients.undo(&["--apply", "--skip", "old:*"]);
    ended.expect(2, &["restored: 1, deleted: 0,"]);
    assert_eq!(Vec::from_iter(conflicts(&ended)), ["0 new:1", "0 new:2", "0 new:3", "0 new:4"]);
}

#[test]
fn a_skip_that_matches_nothing_changes_nothing() {
    let mut clients = Clients::start("MSET session:1 1 apikey:1 1");
    ask_all(&mut clients.bad, "FLUSHDB");
    clients.undo(&["--apply", "--skip", "session:*,apikey:*"]).expect(1, &["matches none of the keys"]);
    assert_eq!(clients.good.ask("DBSIZE"), Reply::Integer(0));
}

#[test]
fn a_record_with_a_version_holds_back_its_group_but_a_counter_with_a_ttl_doesnt() {
    let mut clients = Clients::start("HSET a balance 100 version 1, HSET b balance 100, MSET hits 1 c 1");
    ask_all(
        &mut clients.bad,
        "MULTI, HINCRBY a balance -50, HINCRBY a version 1, HINCRBY b balance 50, EXEC",
    );
    ask_all(&mut clients.bad, "MULTI, INCR hits, EXPIRE hits 9999, SET c 2, EXEC");
    clients.undo(&["--apply"]).expect(2, &["restored: 1,"]);
    assert_eq!([clients.good.ask("HGET b balance"), clients.good.ask("GET c")], [bulk("150"), bulk("1")]);
}

#[test]
fn a_balance_that_is_also_raised_by_one_holds_back_its_transfers() {
    let mut clients = Clients::start("MSET a 100 b 100 c 100");
    ask_all(&mut clients.bad, "MULTI, DECRBY a 50, INCRBY b 50, EXEC, MULTI, DECRBY c 1, INCRBY b 1, EXEC");
    clients.undo(&["--apply"]).expect(2, &["restored: 0,"]);
}

#[test]
fn a_counter_that_was_raised_and_then_deleted_returns_to_its_highest_value() {
    let mut clients = Clients::start("MSET deleted 5 flushed 5");
    ask_all(&mut clients.bad, "INCR deleted, INCR flushed, INCR new, DEL deleted, FLUSHDB, INCR flushed");
    for totals in ["restored: 3,", "already as before: 3,"] {
        clients.undo(&["--apply"]).expect(0, &[totals]);
        assert_eq!(clients.good.ask("MGET deleted flushed new"), array(&["6", "6", "1"]));
    }
}

#[test]
fn a_marker_that_only_one_client_can_create_stays() {
    let mut clients = Clients::start("SET cached good");
    ask_all(&mut clients.bad, "SET paid 1 NX, DEL cached, SET cached bad NX");
    clients.undo(&["--apply"]).expect(2, &["restored: 1, deleted: 0,", "claimed"]);
}

#[test]
fn no_timer_is_lost_when_a_flush_is_undone() {
    let mut clients = Clients::start(
        "CONFIG SET db0-bytes-max 1mb db0-record-expired yes db1-bytes-max 1mb db1-record-expired yes",
    );
    let group = "XGROUP CREATE __expired__ g 0 MKSTREAM";
    for database in 0..2 {
        ask_all(&mut clients.good, &format!("SELECT {database}, {group}, SET timer 1 EX 9999"));
    }
    ask_all(&mut clients.bad, "FLUSHALL");
    ask_all(&mut clients.good, group);
    let ended = clients.undo(&["--apply"]);
    ended.expect(2, &["restored: 3,"]);
    assert_eq!(Vec::from_iter(conflicts(&ended)), ["1 __expired__"]);
    ask_all(&mut clients.good, "PEXPIRE timer 1");
    wait_until("the timer fires", || clients.good.ask("XLEN __expired__") == Reply::Integer(1));
    clients.undo(&["--apply", "--force"]).expect(1, &["would lose the revived timers"]);
    assert_eq!(clients.good.ask("XLEN __expired__"), Reply::Integer(1));
}

#[test]
fn a_counter_that_has_started_over_is_restored_until_it_passes_its_old_value() {
    let mut clients = Clients::start("MSET low 2 high 2");
    ask_all(&mut clients.bad, "FLUSHDB, INCR low, INCR low, INCR high, MULTI, INCR high, INCR high, EXEC");
    clients.undo(&["--apply"]).expect(2, &["restored: 1,", "handed out: 1,"]);
    assert_eq!(clients.good.ask("MGET low high"), array(&["2", "3"]));
}

#[test]
fn a_job_that_was_finished_after_its_record_was_destroyed_stays_finished() {
    let mut clients =
        Clients::start("RPUSH active a, ZADD unacked 1 a, MSET lock:own 1 lock:other 1 waiters 1 data 1");
    ask_all(&mut clients.bad, "FLUSHDB, LREM active 1 a, MULTI, ZREM unacked a, SET done 1, EXEC");
    let release = "if redis.call('GET', KEYS[1]) then redis.call('DEL', KEYS[1]) end";
    assert_eq!(clients.bad.call(&["EVAL", release, "1", "lock:own"]), Reply::Nil);
    assert_eq!(clients.good.call(&["EVAL", release, "2", "lock:other", "waiters"]), Reply::Nil);
    let ended = clients.undo(&["--apply"]);
    ended.expect(2, &["restored: 1, deleted: 1,"]);
    assert_eq!(Vec::from_iter(listed(&ended, &["consumed"])), ["0 active", "0 lock:own", "0 unacked"]);
    assert_eq!(Vec::from_iter(conflicts(&ended)), ["0 lock:other", "0 waiters"]);
}

#[test]
fn a_job_that_has_moved_in_two_requests_is_not_lost() {
    let mut clients = Clients::start("RPUSH jobs a, HSET user name ann");
    ask_all(&mut clients.bad, "RPUSH junk x, LPOP jobs, ZADD retries 1 a, HSET user name bad");
    for flags in [&["--apply"][..], &["--apply", "--skip", "jobs"]] {
        let ended = clients.undo(flags);
        ended.expect(2, &["may hold a job"]);
        assert_eq!(Vec::from_iter(conflicts(&ended)), ["0 retries"]);
    }
    assert_eq!(clients.good.ask("HGET user name"), bulk("ann"));
    assert_eq!(
        [clients.good.ask("ZCARD retries"), clients.good.ask("LLEN junk")],
        [1, 0].map(Reply::Integer)
    );
}

#[test]
fn a_key_that_has_come_and_gone_needs_no_attention() {
    let mut clients = Clients::start("SET price 1");
    ask_all(&mut clients.bad, "SET price 2, SET lock a, GETDEL lock, INCR rate, DEL rate");
    clients.undo(&["--apply"]).expect(0, &["restored: 1,", "already as before: 2,"]);
}

#[test]
fn an_undo_can_be_widened() {
    let mut clients = Clients::start("MSET a good b good");
    ask_all(&mut clients.bad, "MSET a bad b bad");
    let later = clients.scene.now();
    ask_all(&mut clients.bad, "SET a worse");
    clients.scene.undo(&later, &["--key", "a", "--apply"]).expect(0, &["restored: 1,"]);
    for _ in 0..2 {
        clients.undo(&["--apply"]).expect(0, &["restored: 2,"]);
        assert_eq!(clients.good.ask("MGET a b"), array(&["good", "good"]));
        clients.scene.undo(&later, &["--command", "undo", "--apply"]).expect(0, &["restored: 2,"]);
        assert_eq!(clients.good.ask("MGET a b"), array(&["worse", "bad"]));
    }
}

#[test]
fn the_undo_of_a_move_is_never_half_undone() {
    let mut clients = Clients::start("SET moved only");
    ask_all(&mut clients.bad, "MOVE moved 1");
    clients.undo(&["--apply"]).expect(0, &["restored: 1, deleted: 1,"]);
    for database in ["0", "1"] {
        let flags = ["--command", "undo", "--database", database, "--apply"];
        clients.scene.undo(&clients.since, &flags).expect(2, &["has an unselected write"]);
    }
    assert_eq!(clients.good.ask("GET moved"), bulk("only"));
}

#[test]
fn a_missing_permission_is_an_error_rather_than_a_conflict() {
    let mut clients = Clients::start("XADD s * a 1, ACL SETUSER operator on >secret ~* +@all -xinfo");
    ask_all(&mut clients.bad, "XADD s * a 2");
    let mut command = clients.scene.command(&clients.since, &["--key", "s", "--apply"]);
    command.envs([("PONTOON_USER", "operator"), ("PONTOON_PASSWORD", "secret")]);
    Ended::of(&mut command).expect(1, &["cannot check whether a key has changed", "xinfo"]);
}

#[test]
fn the_keys_of_a_write_that_only_deletes_are_independent() {
    let mut clients = Clients::start("MSET a:1 1 a:2 1 b:1 1 b:2 1 c:1 1 c:2 1");
    ask_all(&mut clients.bad, "DEL a:1 a:2, MULTI, DEL c:1, SET c:2 2, EXEC");
    let script = "for _, key in ipairs(redis.call('KEYS', 'b:*')) do redis.call('UNLINK', key) end";
    assert_eq!(clients.bad.call(&["EVAL", script, "0"]), Reply::Nil);
    ask_all(&mut clients.good, "MSET a:1 3 b:1 3 c:1 3");
    clients.undo(&["--apply"]).expect(2, &["restored: 2,"]);
    assert_eq!(clients.good.ask("MGET a:1 a:2 b:1 b:2 c:1 c:2"), array(&["3", "1", "3", "1", "3", "2"]));
}

#[test]
fn workers_that_poll_dont_keep_a_flush_from_being_undone() {
    let mut clients = Clients::start("RPUSH jobs a, ZADD due 1 b");
    ask_all(&mut clients.bad, "FLUSHDB");
    let take = "local due = redis.call('ZRANGEBYSCORE', KEYS[1], 0, 9) \
        redis.call('ZREMRANGEBYSCORE', KEYS[1], 0, 9) return due";
    assert_eq!(clients.good.call(&["EVAL", take, "1", "due"]), array(&[]));
    ask_all(&mut clients.good, "RPOP jobs, BLMOVE jobs active LEFT LEFT 0.01, ZPOPMIN due");
    clients.undo(&["--apply"]).expect(0, &["restored: 2,"]);
}

#[test]
fn each_of_several_flushes_has_only_the_keys_that_it_removed() {
    let mut clients = Clients::start("SET first 1");
    ask_all(&mut clients.bad, "FLUSHDB, FLUSHDB");
    ask_all(&mut clients.good, "MSET second 2 gone 2 from 2, DEL gone, RENAME from to");
    ask_all(&mut clients.bad, "FLUSHALL, SELECT 1, SET early 1");
    ask_all(&mut clients.good, "SELECT 1, FLUSHDB");
    ask_all(&mut clients.bad, "SET late 1");
    ask_all(&mut clients.good, "FLUSHDB, SELECT 0");
    ask_all(&mut clients.bad, "SET last 1");
    let flags = ["--since", &clients.since, "--key", "*", "--command", "flushdb,flushall"];
    let ended = clients.undo(&["--apply"]);
    assert_eq!(
        clients.scene.archive.run("history", &flags).expect(0, &[]).stdout.matches("FLUSH").count(),
        4
    );
    ended.expect(2, &["writes selected", "restored: 3, deleted: 1,"]);
    assert_eq!(Vec::from_iter(conflicts(&ended)), ["1 early", "1 late"]);
    assert_eq!(clients.good.ask("MGET first second to"), array(&["1", "2", "2"]));
}

#[test]
fn the_plan_starts_with_a_summary_in_which_revived_keys_come_first() {
    let mut clients = Clients::start("MSET session:a1 1 session:b2 1 session:c3 1");
    send_each(&mut clients.bad, 0..3, "SET cart:#:items x");
    ask_all(&mut clients.bad, "SET session:a1 2, DEL session:b2, DEL session:c3");
    let ended = clients.undo(&[]);
    ended.expect(0, &["REVIVE    db 0  \"session:b2\"", "would come back to life: 2"]);
    let summary = "\
REVIVE: deleted keys that come back to life
       2  db 0  session:*
restore: keys that get their old values back
       1  db 0  session:*
delete: keys that the selected writes created
       3  db 0  cart:*";
    assert_eq!(ended.stdout.split("\n\n").nth(1), Some(summary));
}

#[test]
fn a_write_that_was_deferred_behind_a_large_read_counts_once() {
    let mut clients = Clients::start("SETRANGE large 100000 x");
    for (client, key) in [(&mut clients.good, "direct"), (&mut clients.bad, "proxied")] {
        let round = |_| [format!("APPEND {key} a"), "GET large".into(), format!("APPEND {key} b")];
        client.pipeline(&Vec::from_iter((0..5).flat_map(round).map(|line| words(&line))));
        assert_eq!(client.ask(&format!("GET {key}")), bulk(&"ab".repeat(5)));
    }
    clients.scene.undo(&clients.since, &["--command", "append"]).expect(0, &["Z: 20\n"]);
    for flags in [["--command", "append"], ["--key", "*"]] {
        let found =
            clients.scene.archive.run("history", &[&flags[..], &["--since", &clients.since]].concat());
        assert_eq!(found.expect(0, &[]).stdout.matches("APPEND").count(), 20, "{}", found.stdout);
    }
}
