//! Which keys `pontoon undo` leaves alone, which of them hold back others, and how its plan says so.

use pontoon_resp::Reply;

use super::{Scene, ask_all, conflicts, listed, send_each, words};
use crate::support::{Cluster, Connection, Ended, array, bulk, proxy::Proxy};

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
        "MSET ids 0 c 2, MULTI, INCR ids, SET a 2, EXEC, MULTI, INCR ids, SET b 2, EXEC",
    );
    ask_all(&mut clients.good, "SET a 3");
    clients.undo(&["--apply"]).expect(2, &["restored: 2,"]);
    assert_eq!(clients.good.ask("MGET ids a b c"), array(&["2", "3", "1", "1"]));
}

#[test]
fn a_skipped_key_stays_as_it_is_and_holds_nothing_back() {
    let mut clients = Clients::start("MSET session:1 1 cart:1 1 stock 1, RPUSH jobs a b");
    ask_all(
        &mut clients.bad,
        "MULTI, DEL session:1, SET cart:1 2, EXEC, MULTI, LPOP jobs, SET stock 2, EXEC",
    );
    ask_all(&mut clients.bad, "SWAPDB 0 1");
    let skip = ["--apply", "--skip", "session:*", "--skip", "jobs"];
    clients.undo(&skip).expect(0, &["restored: 2, deleted: 2,", "skipped: 3,"]);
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
    clients.undo(&["--apply", "--skip", "old:*", "--force"]).expect(2, &["restored: 2, deleted: 2,"]);
    assert_eq!(clients.good.ask("EXISTS new:1 new:2 new:3 ids moved"), Reply::Integer(5));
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
