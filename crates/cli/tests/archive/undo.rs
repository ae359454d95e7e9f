//! `pontoon undo`, and the writers that `pontoon history` shows.

mod check;
mod commands;
mod random;
mod rules;
mod values;

use std::{
    collections::BTreeSet,
    fs,
    process::{Command, Stdio},
};

use age::{pq::Identity, secrecy::ExposeSecret};
use bytes::Bytes;
use nix::sys::signal::Signal;
use pontoon_archive_rules::time;
use pontoon_resp::Reply;
use pontoon_swarm::Words;
use serde_json::Value;

use super::{Archive, now_ms};
use crate::support::{
    Cluster, Connection, Ended, Process, array, bulk, eventually, pontoon, proxy::Proxy, text, wait_until,
};

/// A cluster with an archiver. The fields are dropped in this order.
struct Scene {
    archiver: Process,
    archive: Archive,
    cluster: Cluster,
}

impl Scene {
    fn start(cluster: Cluster, flags: &[&str]) -> Scene {
        let archive = Archive::of(&cluster);
        let archiver = archive.start(&cluster, &[&["--upload-interval", "100ms"], flags].concat());
        Scene { archiver, archive, cluster }
    }

    /// Returns a time after all writes so far, and not after any later one.
    fn now(&self) -> String {
        let now = || now_ms(&self.cluster, self.cluster.await_leader());
        let before = now();
        wait_until("the clock advances", || now() > before);
        time(before + 1).to_string()
    }

    fn command(&self, since: &str, flags: &[&str]) -> Command {
        let servers = self.cluster.addresses().join(",");
        let mut command = pontoon(&["undo", "--since", since, "--servers", &servers]);
        command.arg(&self.archive.path).args(flags).env("TMPDIR", self.cluster.path(""));
        if !flags.contains(&"--wait") {
            command.args(["--wait", "60s"]);
        }
        command
    }

    fn undo(&self, since: &str, flags: &[&str]) -> Ended {
        Ended::of(&mut self.command(since, flags))
    }

    /// The id under which the cluster lists a proxy.
    fn id_of(&self, proxy: &Proxy) -> String {
        let find = || {
            let status = self.cluster.connect(self.cluster.await_leader()).ask("PONTOON STATUS");
            let status: Value = serde_json::from_str(&text(&status)).unwrap();
            let is_it = |listed: &&Value| listed["name"].as_str().unwrap().ends_with(&proxy.address);
            Some(status["proxies"].as_array()?.iter().find(is_it)?["id"].as_str()?.to_string())
        };
        eventually(find).expect("the proxy reports its id")
    }
}

/// Sends requests that must succeed.
#[track_caller]
fn ask_all(client: &mut Connection, requests: &str) {
    for request in requests.split(", ") {
        let reply = client.ask(request);
        assert!(!matches!(reply, Reply::Error(_)), "{request}: {reply:?}");
    }
}

fn words(request: &str) -> Words {
    request.split(' ').map(|word| Bytes::from(word.to_string())).collect()
}

fn send_each(client: &mut Connection, numbers: impl Iterator<Item = u32>, request: &str) -> Vec<Reply> {
    client.pipeline(&Vec::from_iter(numbers.map(|number| words(&request.replace('#', &number.to_string())))))
}

/// The keys that a run lists as conflicts, each as `DATABASE KEY`.
fn conflicts(ended: &Ended) -> BTreeSet<String> {
    listed(ended, &["conflict"])
}

/// The keys that a run lists with one of these words, each as `DATABASE KEY`.
fn listed(ended: &Ended, actions: &[&str]) -> BTreeSet<String> {
    let key = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [action, "db", database, key, ..] if actions.contains(&action) => {
            Some(format!("{database} {}", key.trim_matches('"')))
        }
        _ => None,
    };
    ended.stdout.lines().filter_map(key).collect()
}

#[test]
fn a_bad_deploy_is_undone_without_touching_the_work_of_its_healthy_twin() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    scene.cluster.connect(1).ask("ACL SETUSER billing on >secret ~* +@all");
    let proxies = [(); 2].map(|()| Proxy::start(&scene.cluster, &[]));
    let [good_id, bad_id] = proxies.each_ref().map(|proxy| scene.id_of(proxy));
    let [mut good, mut bad] = proxies.each_ref().map(Proxy::connect);
    [&mut good, &mut bad].into_iter().for_each(|client| ask_all(client, "AUTH billing secret, SELECT 2"));
    send_each(&mut good, 0..1000, "SET acct:# 100");
    send_each(&mut good, 0..400, "SET apikey:# token PXAT 9999999999999");
    let since = scene.now();
    send_each(&mut good, 0..5, "INCRBY acct:# 1");
    send_each(&mut bad, 0..300, "SET acct:# 0");
    send_each(&mut bad, 0..200, "DEL apikey:#");
    send_each(&mut bad, 0..50, "SET junk:# x");
    send_each(&mut good, 291..784, "INCRBY acct:# 7");
    send_each(&mut good, 200..220, "DEL apikey:#");

    let contested: BTreeSet<String> = (291..300).map(|number| format!("2 acct:{number}")).collect();
    let dry = scene.undo(&since, &["--proxy", &bad_id]);
    dry.expect(2, &["to restore: 491, to delete: 50", "delete    db 2  \"junk:7\"", "dry run"]);
    assert_eq!((conflicts(&dry), good.ask("GET acct:0")), (contested.clone(), bulk("0")));
    for totals in
        ["restored: 491, deleted: 50", "restored: 0, deleted: 0, expired: 0, already as before: 541"]
    {
        let applied = scene.undo(&since, &["--user", "billing", "--proxy", &bad_id, "--apply"]);
        applied.expect(2, &[totals, &format!("INCRBY  by billing  proxy {good_id}")]);
        assert_eq!(conflicts(&applied), contested);
        let balance = |number| match number {
            0..5 => "101",
            291..300 => "7",
            300..784 => "107",
            _ => "100",
        };
        assert_eq!(
            send_each(&mut good, 0..1000, "GET acct:#"),
            Vec::from_iter((0..1000).map(balance).map(bulk))
        );
        let expiry =
            |number| Reply::Integer(if (200..220).contains(&number) { -2 } else { 9_999_999_999_999 });
        assert_eq!(
            send_each(&mut good, 0..400, "PEXPIRETIME apikey:#"),
            Vec::from_iter((0..400).map(expiry))
        );
        assert_eq!(good.ask("DBSIZE"), Reply::Integer(1380));
    }

    let history = |flags: &[&str]| scene.archive.run("history", flags).expect(0, &[]).stdout.clone();
    let by_bad = history(&["--proxy", &bad_id, "--user", "billing", "--database", "2"]);
    assert_eq!(by_bad.lines().count(), 550);
    assert!(by_bad.contains(&format!("db 2  SET \"junk:7\"  by billing  proxy {bad_id}\n")), "{by_bad}");
    assert_eq!(history(&["--proxy", &bad_id, "--database", "1"]), "");
    assert!(!history(&["--user", "billing", "--json"]).contains("token"));
    let found = history(&["--key", "acct:295", "--since", &since, "--values", "--json"]);
    let found: Vec<Value> = found.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let summary =
        |write: &Value| format!("{} {} {}", write["command"], write["arguments"][1], write["proxy"]);
    let expected = [format!(r#""SET" "0" "{bad_id}""#), format!(r#""INCRBY" "7" "{good_id}""#)];
    assert_eq!(Vec::from_iter(found.iter().map(summary)), expected);
    scene.cluster.run(&["status"]).expect(0, &[&good_id, &bad_id]);
}

#[test]
fn an_undo_can_be_undone_and_then_repeated() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let mut client = scene.cluster.connect(1);
    let since = scene.now();
    // A pipeline shares log entries, so each key's old state exists only within an entry.
    let requests =
        ["HSET h a 1", "SET h bad", "RPUSH l 1 2", "SET l bad", "FLUSHDB", "SADD s 1", "SET s bad"];
    client.pipeline(
        &requests[4..].iter().chain(&requests[..4]).map(|request| words(request)).collect::<Vec<_>>(),
    );
    let until = scene.now();
    let flags = ["--command", "set", "--until", &until, "--apply"];
    scene.undo(&since, &flags).expect(0, &["restored: 3"]);
    let values =
        |client: &mut Connection| ["HGETALL h", "LRANGE l 0 -1", "SMEMBERS s"].map(|read| client.ask(read));
    let restored = [array(&["a", "1"]), array(&["1", "2"]), array(&["1"])];
    assert_eq!(values(&mut client), restored);

    scene.undo(&until, &["--key", "[hls]", "--apply"]).expect(1, &["no archived write"]);
    scene.undo(&until, &["--command", "undo", "--apply"]).expect(0, &["restored: 3"]);
    assert_eq!(client.ask("MGET h l s"), array(&["bad"; 3]));
    scene.undo(&since, &flags).expect(0, &["restored: 3"]);
    assert_eq!(values(&mut client), restored);
    ask_all(&mut client, "SADD s 2");
    scene.undo(&since, &[&flags[..], &["--force"]].concat()).expect(0, &["already as before: 3"]);
    assert_eq!(client.ask("SCARD s"), Reply::Integer(2));
}

#[test]
fn expiry_and_eviction_are_nobodys_work_but_no_job_is_repeated() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let mut client = scene.cluster.connect(1);
    let proxy = Proxy::start(&scene.cluster, &[]);
    let flags = ["--proxy", &scene.id_of(&proxy), "--apply"];
    ask_all(
        &mut client,
        "CONFIG SET db1-bytes-max 1mb db1-eviction allkeys db2-bytes-max 1mb db2-record-expired yes",
    );
    ask_all(&mut client, "MSET kept 1 revoked 1 flipped 1, RPUSH jobs a b, SELECT 2, SET timer 1 EX 9999");
    ask_all(&mut client, "SELECT 1, SET cached 1, SELECT 0");
    let since = scene.now();
    let mut bad = proxy.connect();
    ask_all(&mut bad, "PEXPIRE kept 1, DEL revoked, SET flipped 2, LPOP jobs");
    ask_all(&mut client, "SET session 1 PX 5000");
    ask_all(&mut bad, "SET session 2");
    ask_all(&mut bad, "SELECT 2, PEXPIRE timer 1, SELECT 1, SET cached 2");
    ask_all(&mut client, "DEL revoked, SET flipped 3, SET flipped 2");
    ask_all(&mut client, "SELECT 1");
    let mut pages = 0;
    wait_until("the key is evicted", || {
        pages += 1;
        client.call(&["SET", &format!("page:{pages}"), &"x".repeat(100_000)]);
        bad.ask("EXISTS cached") == Reply::Integer(0)
    });
    ask_all(&mut client, "CONFIG SET db1-bytes-max 1gb, SELECT 0, SET clock 1 PX 5000");
    wait_until("the old TTL has passed", || client.ask("EXISTS clock") == Reply::Integer(0));

    let ended = scene.undo(&since, &flags);
    ended.expect(2, &["restored: 2, deleted: 0, expired: 1", "its timer fired", "could repeat jobs"]);
    assert_eq!(Vec::from_iter(conflicts(&ended)), ["0 flipped", "0 revoked"]);
    assert_eq!(Vec::from_iter(listed(&ended, &["consumed"])), ["0 jobs", "2 timer"]);
    assert_eq!([client.ask("GET kept"), bad.ask("GET cached")], [bulk("1"), bulk("1")]);
    assert_eq!(client.ask("EXISTS session revoked"), Reply::Integer(0));
    scene.undo(&since, &[&flags[..], &["--force"]].concat()).expect(0, &["restored: 4", "forced"]);
    assert_eq!([client.ask("GET flipped"), client.ask("LLEN jobs")], [bulk("1"), Reply::Integer(2)]);
}

#[test]
fn removals_without_effect_and_pops_by_hand_are_conflicts() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let mut client = scene.cluster.connect(1);
    let proxy = Proxy::start(&scene.cluster, &[]);
    ask_all(&mut client, "SADD admins ann bob, HSET keys a 1, SET token 1, RPUSH idle a, RPUSH jobs a b");
    let since = scene.now();
    let mut bad = proxy.connect();
    ask_all(&mut bad, "DEL admins, DEL keys, DEL token, DEL idle, DEL idle");
    ask_all(&mut bad, "MULTI, LRANGE jobs 0 0, LTRIM jobs 1 -1, EXEC");
    ask_all(&mut client, "SREM admins bob, MULTI, HDEL keys a, SET other 1, EXEC, GETDEL token, LPOP idle");
    let ended = scene.undo(&since, &["--proxy", &scene.id_of(&proxy), "--apply"]);
    ended.expect(2, &["restored: 1,"]);
    assert_eq!(Vec::from_iter(conflicts(&ended)), ["0 admins", "0 keys", "0 token"]);
    assert_eq!(Vec::from_iter(listed(&ended, &["consumed"])), ["0 jobs"]);
    assert_eq!([client.ask("EXISTS admins keys token"), client.ask("LLEN idle")], [0, 1].map(Reply::Integer));
}

#[test]
fn additions_and_removals_without_effect_are_conflicts_even_inside_a_script() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let mut client = scene.cluster.connect(1);
    let proxy = Proxy::start(&scene.cluster, &[]);
    ask_all(&mut client, "SADD admins ann bob, SADD team ann, HSET keys a 1");
    let since = scene.now();
    let mut bad = proxy.connect();
    ask_all(&mut bad, "SADD team bob, ZADD due 1 job, SREM admins bob, DEL keys");
    ask_all(&mut bad, "SADD own a, SADD own a, SADD junk a, SET lock bad");
    ask_all(&mut client, "SADD team bob, SREM junk b, SET lock good NX");
    let script = "redis.call('ZADD', 'due', 1, 'job') redis.call('SREM', 'admins', 'bob') \
        redis.call('HDEL', 'keys', 'a')";
    assert_eq!(client.call(&["EVAL", script, "0"]), Reply::Nil);
    let ended = scene.undo(&since, &["--proxy", &scene.id_of(&proxy), "--apply"]);
    ended.expect(2, &["deleted: 2,", "written without effect"]);
    assert_eq!(Vec::from_iter(conflicts(&ended)), ["0 admins", "0 due", "0 junk", "0 keys", "0 team"]);
    assert_eq!([client.ask("SCARD team"), client.ask("SCARD admins")], [2, 1].map(Reply::Integer));
}

#[test]
fn nothing_is_changed_without_a_live_archive_unless_forced() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let mut client = scene.cluster.connect(1);
    ask_all(&mut client, "MSET free 1 back 1 gone 1 again 1 from 1, XADD s 1-1 a b, XGROUP CREATE s g 0");
    ask_all(&mut client, "SELECT 1, SET revoked 1");
    let since = scene.now();
    ask_all(&mut client, "DEL revoked, SELECT 0");
    ask_all(&mut client, "SET free 2, SET back 2, SET gone 2, DEL again, RENAME from to, XADD s 2-1 a b");
    let until = scene.now();
    scene.archive.await_writes(&scene.cluster);
    scene.archiver.signal(Signal::SIGSTOP);
    ask_all(&mut client, "SET back 3, SET back 2, DEL gone, SET again 3, DEL again, APPEND to 1");
    // This doesn't change the stream's revision.
    ask_all(&mut client, "XREADGROUP GROUP g worker STREAMS s >, SELECT 1, DEL revoked, SELECT 0");

    let flags = ["--key", "[^m]*", "--wait", "1s"];
    let dry = scene.undo(&since, &flags);
    dry.expect(1, &["is the archiver running?", &format!("selected with --since {since}: ")]);
    assert_eq!(Vec::from_iter(conflicts(&dry)), ["0 back", "0 from", "0 gone", "0 s", "0 to"]);
    let until = ["--until", &until];
    scene.undo(&since, &[&flags[..], &until].concat()).expect(1, &["this plan can't be applied"]);
    for period in [&until[..], &[]] {
        let refused = scene.undo(&since, &[&flags[..], period, &["--apply"]].concat());
        refused.expect(1, &["nothing was changed", "--force"]);
    }
    assert_eq!(client.ask("MGET free back to"), array(&["2", "2", "11"]));
    assert_eq!([client.ask("EXISTS gone again from"), client.ask("XLEN s")], [0, 2].map(Reply::Integer));

    let forced = [&["--key", "back", "--force", "--apply", "--wait", "1s"], &until[..]].concat();
    scene.undo(&since, &forced).expect(0, &["forced: changed after"]);
    assert_eq!(client.ask("GET back"), bulk("1"));
    scene.archiver.signal(Signal::SIGCONT);
}

#[test]
fn a_write_of_thousands_of_keys_is_undone_whole_or_not_at_all_while_other_keys_come_and_go() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let mut client = scene.cluster.connect(1);
    send_each(&mut client, 0..5000, "SET k# 1");
    let since = scene.now();
    for half in [0..2500, 2500..5000] {
        // A write that did nothing but delete wouldn't tie its keys together.
        let start = format!("BATCH 2 3 SET mark{} 1 2501 UNLINK", half.start);
        client.pipeline(&[words(&half.fold(start, |request, n| format!("{request} k{n}")))]);
    }
    ask_all(&mut client, "SET k4999 2");
    let mut undo =
        Process::spawn(scene.command(&since, &["--command", "unlink", "--apply"]).stdout(Stdio::null()));
    let mut first = 0;
    let status = eventually(|| {
        first += 200;
        send_each(&mut client, first..first + 200, "SET job# 1");
        send_each(&mut client, first..first + 200, "DEL job#");
        undo.try_wait()
    });
    assert_eq!(status.expect("it ends").code(), Some(2));
    let exists = |number| Reply::Integer((number < 2500 || number == 4999).into());
    assert_eq!(send_each(&mut client, 0..5000, "EXISTS k#"), Vec::from_iter((0..5000).map(exists)));
}

#[test]
fn an_encrypted_archive_is_followed_across_a_split() {
    let cluster = Cluster::start_some(1, 2, &[]);
    let identity = Identity::generate();
    let file = cluster.path("identity");
    fs::write(&file, identity.to_string().expose_secret()).unwrap();
    let mut scene = Scene::start(cluster, &["--encrypt-to", &identity.to_public().to_string()]);
    send_each(&mut scene.cluster.connect(1), 0..100, "SET k# old");
    scene.cluster.connect(1).ask("ACL SETUSER billing on >secret ~* +@all");
    let since = scene.now();
    send_each(&mut scene.cluster.connect(1), 0..50, "MSET k# bad");
    scene.cluster.split(1, 8192, &[2]);
    let proxy = Proxy::start(&scene.cluster, &[]);
    let mut client = proxy.connect();
    ask_all(&mut client, "AUTH billing secret");
    send_each(&mut client, 40..100, "MSET k# worse");
    send_each(&mut client, 0..10, "SET k# good");
    wait_until("the new shard", || scene.archive.run("history", &[]).stdout.contains("Shard 8192 of the"));

    let flags = ["--command", "mset", "--apply", "--identity-file", file.to_str().unwrap()];
    scene.undo(&since, &flags).expect(2, &["restored: 90,", "conflicts: 10,"]);
    let value = |number| bulk(if number < 10 { "good" } else { "old" });
    assert_eq!(send_each(&mut client, 0..100, "GET k#"), Vec::from_iter((0..100).map(value)));
    let flags = ["--since", &since, "--user", "billing", "--identity-file", file.to_str().unwrap()];
    assert_eq!(scene.archive.run("history", &flags).expect(0, &[]).stdout.lines().count(), 70);
}

#[test]
fn an_archive_that_lacks_writes_or_belongs_to_another_cluster_is_refused() {
    let mut scene = Scene::start(Cluster::start(1, &[]), &[]);
    let since = scene.now();
    let mut client = scene.cluster.connect(1);
    let mut segments = Vec::new();
    for _ in 0..3 {
        client.ask("INCR counter");
        scene.archive.await_writes(&scene.cluster);
        segments.extend(scene.archive.objects("log").pop());
    }
    scene.undo("1d", &["--apply"]).expect(1, &["nothing was changed", "the earliest possible --since"]);
    scene.undo(&since, &["--apply", "--user", "nobody"]).expect(1, &["no archived write"]);
    let other = Cluster::start(1, &[]);
    other.await_leader();
    let path = scene.archive.path.to_str().unwrap();
    other.run(&["undo", path, "--since", &since, "--apply"]).expect(1, &["archive of another cluster"]);
    other.run(&["undo", path, "--apply"]).expect(1, &["--since"]);
    scene.archiver.signal(Signal::SIGTERM);
    scene.archiver.wait();
    fs::remove_file(&segments[1]).unwrap();
    scene.undo(&since, &["--apply"]).expect(1, &["nothing was changed", "has a gap"]);
    assert_eq!(client.ask("GET counter"), bulk("3"));
}
