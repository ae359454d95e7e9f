//! `pontoon proxy` in front of shards that split.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, AtomicI64, Ordering},
    thread,
};

use pontoon_clerk::{Clerk, ClerkOptions};
use pontoon_kv::registry::{self, CommandTree, RequestPolicy};
use pontoon_resp::Reply;

use crate::{
    proxy::route,
    support::{Cluster, Connection, array, bulk, proxy::Proxy, run, text, wait_until},
};

/// One key from each quarter of the slot range, in slot order.
const KEYS: [&str; 4] = ["b", "c", "d", "a"];

fn texts(reply: Reply) -> BTreeSet<String> {
    let Reply::Array(elements) = reply else { panic!("{reply:?} is no array") };
    elements.iter().map(text).collect()
}

/// Sends a pipeline over all shards, whose counters must all reach `count`.
fn count_everywhere(client: &mut Connection, count: i64) {
    let pipeline = |key| {
        format!(
            "INCR {key}\r\nGET {key}\r\nWATCH {key}\r\nMULTI\r\nRPUSH {{{key}}}list x\r\nEXEC\r\nINCR {{{key}}}2\r\n"
        )
    };
    client.send(format!("{}PUBLISH news {count}\r\n", KEYS.map(pipeline).concat()).as_bytes()).unwrap();
    let (number, queued) = (Reply::Integer(count), Reply::Status("QUEUED".into()));
    let executed = Reply::Array(vec![number.clone()]);
    let expected = [number.clone(), bulk(&count.to_string()), Reply::Ok, Reply::Ok, queued, executed, number];
    for key in KEYS {
        assert_eq!([(); 7].map(|()| client.receive().expect("a reply")), expected, "{key}");
    }
    assert!(matches!(client.receive(), Some(Reply::Integer(_))));
}

#[test]
fn clients_notice_neither_a_split_nor_a_kill() {
    let mut cluster = Cluster::start_some(3, 6, &[]);
    let proxy = Proxy::start(&cluster, &["--servers", &cluster.addresses()[..3].join(",")]);
    let [mut writer, mut worker, mut subscriber, mut watcher] = [(); 4].map(|()| proxy.connect());
    for client in [&mut writer, &mut worker, &mut watcher] {
        assert_eq!(client.ask("SELECT 3"), Reply::Ok);
    }
    for id in 1..=3 {
        // From then on, the server keeps the published messages.
        wait_until("it serves", || cluster.connect(id).ask("DEL a") == Reply::Integer(0));
    }
    subscriber.ask("SUBSCRIBE news");
    worker.send(b"BLPOP {a}jobs 0\r\n").unwrap();
    assert_eq!(watcher.ask("WATCH {a}watched"), Reply::Ok);

    let (rounds, is_done) = (AtomicI64::new(0), AtomicBool::new(false));
    thread::scope(|scope| {
        let load = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) && rounds.load(Ordering::Relaxed) < 100_000 {
                count_everywhere(&mut writer, rounds.load(Ordering::Relaxed) + 1);
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        });
        let await_progress = || {
            let goal = rounds.load(Ordering::Relaxed) + 3;
            wait_until("the writer goes on", || load.is_finished() || rounds.load(Ordering::Relaxed) >= goal);
        };
        await_progress();
        cluster.split(1, 8192, &[4, 5, 6]);
        cluster.kill(route(&cluster, &proxy));
        await_progress();
        let is_leader = |id: &usize| cluster.raft_info(*id).is_some_and(|info| info["raft_role"] == "leader");
        cluster.kill([4, 5, 6].into_iter().find(is_leader).unwrap_or(4));
        await_progress();
        is_done.store(true, Ordering::Relaxed);
    });

    assert_eq!(writer.ask("RPUSH {a}jobs job"), Reply::Integer(1));
    assert_eq!(worker.receive(), Some(array(&["{a}jobs", "job"])));
    assert_eq!(watcher.ask("MULTI"), Reply::Ok);
    watcher.ask("INCR {a}watched");
    assert_eq!(watcher.ask("EXEC"), Reply::Array(vec![Reply::Integer(1)]));
    writer.ask("EVAL \"return redis.call('publish', 'news', 'of the child')\" 1 a");
    let messages: Vec<_> =
        (0..=rounds.into_inner()).map(|_| subscriber.receive().expect("a message")).collect();
    let (of_child, own): (Vec<_>, Vec<_>) =
        messages.into_iter().partition(|message| *message == array(&["message", "news", "of the child"]));
    assert_eq!(of_child.len(), 1);
    for (count, message) in (1..).zip(own) {
        assert_eq!(message, array(&["message", "news", &format!("{count}")]));
    }
}

#[test]
fn commands_without_keys_reach_all_shards() {
    let mut cluster = Cluster::start_some(1, 3, &[]);
    let servers = ["--servers", &cluster.address(1)];
    let (proxy, splitter) =
        (Proxy::start(&cluster, &servers), [&servers[..], &["--split-commands"]].concat());
    let splitter = Proxy::start(&cluster, &splitter);
    let (mut client, mut cache) = (proxy.connect(), proxy.connect());
    assert_eq!(client.ask("MSET a a b b c c d d"), Reply::Ok);
    cache.ask("HELLO 3");
    assert_eq!(cache.ask("CLIENT TRACKING ON BCAST"), Reply::Ok);
    cluster.split(1, 8192, &[2]);
    cluster.split(2, 12_288, &[3]);

    let all = BTreeSet::from(KEYS.map(String::from));
    assert_eq!(client.ask("DBSIZE"), Reply::Integer(4));
    assert_eq!(texts(client.ask("KEYS *")), all);
    let (mut cursor, mut found) = ("0".to_string(), BTreeSet::new());
    for _ in 0..3 {
        let Reply::Array(mut page) = client.call(&["SCAN", &cursor]) else { panic!("no page") };
        found.extend(texts(page.remove(1)));
        cursor = text(&page[0]);
    }
    assert_eq!((&*cursor, found), ("0", all));

    let sha = text(&client.ask("SCRIPT LOAD \"return redis.call('get', 'a')\""));
    assert_eq!(client.call(&["EVALSHA", &sha, "0"]), bulk("a"), "its key isn't declared");
    assert_eq!(client.ask("ACL SETUSER shop on >secret +@all ~*"), Reply::Ok);
    assert_eq!(client.ask("AUTH shop secret"), Reply::Ok);
    assert_eq!(client.ask("EVAL \"return redis.call('set', KEYS[1], 'new')\" 1 a"), Reply::Ok);
    let invalidation = Reply::Push(vec![bulk("invalidate"), array(&["a"])]);
    assert!((0..20).any(|_| cache.receive().expect("a push") == invalidation));

    assert!(client.error_of("MGET a b").contains("--split-commands"));
    assert!(client.error_of("EVAL \"return redis.call('flushall')\" 0").contains("applies to all shards"));
    for commands in [["DEL a", "DEL b"], ["DEL a", "FLUSHALL"]] {
        client.ask("MULTI");
        commands.into_iter().for_each(|command| drop(client.ask(command)));
        assert!(client.error_of("EXEC").starts_with("CROSSSLOT"), "{commands:?}");
    }
    let mut split = splitter.connect();
    assert_eq!(split.ask("MGET a b c d"), array(&["new", "b", "c", "d"]));
    assert_eq!(split.ask("DEL a b none"), Reply::Integer(2));
    assert_eq!(split.ask("JSON.MSET a $ 1 b $ 2"), Reply::Ok);
    assert_eq!(split.ask("JSON.MGET a b $"), array(&["[1]", "[2]"]));
    assert_eq!(client.ask("FLUSHALL"), Reply::Ok);
    assert_eq!(split.ask("EXISTS a b c d"), Reply::Integer(0));

    cluster.kill(1);
    let mut late = proxy.connect();
    assert_eq!(late.ask("PING"), Reply::Status("PONG".into()));
    assert_eq!(late.ask("INCR a"), Reply::Integer(1));
    let ready = run(&["ready", "--proxy", &proxy.address]);
    ready.expect(0, &["ready", "warning: shard 0: "]);
}

/// Servers 1, 2 and 3 each form a shard, and own the keys `b`, `d` and `a` respectively.
fn three_shards() -> (Cluster, Proxy) {
    let mut cluster = Cluster::start_some(1, 3, &[]);
    cluster.split(1, 8192, &[2]);
    cluster.split(2, 12_288, &[3]);
    let proxy = Proxy::start(&cluster, &["--servers", &cluster.address(1)]);
    (cluster, proxy)
}

#[test]
fn an_operator_sees_and_closes_the_clients_of_all_shards() {
    let (mut cluster, proxy) = three_shards();
    let (mut admin, mut direct) = (proxy.connect(), cluster.connect(3));
    for request in
        ["CLIENT SETNAME admin", "SET a 1", "SET b 1 EX 999", "ACL SETUSER shop on >secret +get ~*"]
    {
        assert_eq!(admin.ask(request), Reply::Ok);
    }
    assert_eq!(direct.ask("AUTH shop secret"), Reply::Ok);
    assert!(direct.error_of("DEL a").starts_with("NOPERM"));
    assert!(matches!(admin.ask("ACL LOG"), Reply::Array(entries) if entries.len() == 1));
    let info = text(&admin.ask("INFO"));
    assert!(info.contains("db0:keys=2,expires=1,avg_ttl=9") && info.contains(",subexpiry=0\r\n"), "{info}");
    let clients = text(&admin.ask("CLIENT LIST"));
    assert_eq!(["name=admin", "user=shop"].map(|field| clients.matches(field).count()), [1, 1], "{clients}");
    assert!(admin.error_of("SESSION OPEN").contains("applies to a single shard"));
    admin.ask("MULTI");
    assert!(admin.error_of("CLIENT KILL USER shop").contains("applies to all shards"));
    admin.ask("DISCARD");

    cluster.kill(1);
    let error = proxy.connect().error_of("CLIENT KILL USER shop");
    assert!(error.starts_with("INCOMPLETE executed, but not by shard 0: 1 "), "{error}");
    assert_eq!(direct.receive(), None);
}

#[test]
fn tools_never_mistake_a_proxy_for_a_single_shard_server() {
    let (source, (_cluster, proxy)) = (Cluster::start(1, &[]), three_shards());
    assert_eq!(source.connect(1).ask("MSET a a b b c c d d"), Reply::Ok);
    let tool = |args: &[&str]| run(&[&args[..1], &["--servers", &proxy.address], &args[1..]].concat());
    tool(&["copy", &format!("redis://{}", source.address(1)), "--match", "*"]).expect(0, &["copied: 4,"]);
    tool(&["each", "DBSIZE"]).expect(0, &["shard 0: 2\nshard 8192: 1\nshard 12288: 1\n"]);
}

#[test]
fn a_login_survives_a_password_change_in_all_shards() {
    let (cluster, proxy) = three_shards();
    let (mut admin, mut client) = (proxy.connect(), proxy.connect());
    assert_eq!(admin.ask("ACL SETUSER shop on >old +@all ~*"), Reply::Ok);
    assert_eq!(client.ask("AUTH shop old"), Reply::Ok);
    assert_eq!(client.ask("INCR a"), Reply::Integer(1));
    // `HELLO` follows the confirmed login.
    let is_restored = |line: &str| line.contains("user=shop") && line.contains("cmd=hello");
    wait_until("an unused shard has the login", || {
        text(&cluster.connect(2).ask("CLIENT LIST")).lines().any(is_restored)
    });
    assert_eq!(admin.ask("ACL SETUSER shop >new <old"), Reply::Ok);
    assert_eq!(client.ask("CLIENT SETNAME worker"), Reply::Ok);
    assert_eq!(["a", "b", "d"].map(|key| client.call(&["INCR", key])), [2, 1, 1].map(Reply::Integer));
}

#[test]
fn an_aborted_transaction_does_not_load_its_script() {
    let (_cluster, proxy) = three_shards();
    let mut client = proxy.connect();
    assert_eq!(client.ask("EVAL \"return 1\" 1 b"), Reply::Integer(1));
    for (end, reply) in [("DISCARD", Reply::Ok), ("EXEC", Reply::Array(vec![Reply::Integer(1)]))] {
        client.ask("MULTI");
        client.ask("EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 1 a");
        assert_eq!(client.ask(end), reply);
    }
}

#[tokio::test]
async fn the_clerk_refuses_commands_that_span_all_shards() {
    let (cluster, _) = three_shards();
    let clerk = Clerk::connect(ClerkOptions::new([cluster.address(1)])).unwrap();
    for spec in registry::specs().flat_map(|spec| [spec].into_iter().chain(spec.subcommands())) {
        if let RequestPolicy::AllShards(..) = spec.request_policy() {
            let words = spec.name.split('|').chain(std::iter::repeat("*"));
            let words: Vec<&str> = words.take(spec.arity.unsigned_abs() as usize).collect();
            let error = clerk.call(&words).await.unwrap_err().to_string();
            assert!(error.contains("shard"), "{}: {error}", spec.name);
        }
    }
}
