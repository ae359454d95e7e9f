//! Pinned databases with real processes. The keys `b` and `a` hash to slots 3300 and 15495.

use std::collections::BTreeSet;

use pontoon_resp::Reply;

use crate::{
    shard_operations::{assert_restored, assert_values, fill, name, ports, start},
    support::{
        Cluster, Connection, Process, array, bulk, pontoon, proxy::Proxy, run, text, tokens::clerk,
        wait_until,
    },
};

/// Starts two shards. The second one has database 0.
fn start_pinned() -> Cluster {
    let mut cluster = start(&[]);
    cluster.run_at(1, &["pin", "0:9000"]).expect(0, &[]);
    cluster.split(1, 8192, &[2]);
    cluster
}

fn elements(reply: Reply) -> Vec<Reply> {
    let Reply::Array(elements) = reply else { panic!("{reply:?} is no array") };
    elements
}

#[test]
fn status_and_the_first_split_suggest_the_pins() {
    let mut cluster = Cluster::start_some(1, 2, &["--cluster-mode", "yes"]);
    cluster.start_for_split(1, &[2]);
    let (mut client, at) = (cluster.connect(1), |args: &[&str]| cluster.run_at(1, args));
    for request in [
        "SET a 1",
        "SELECT 1",
        "MULTI",
        "SET a 1",
        "SET b 1",
        "EXEC",
        "SELECT 2",
        "BATCH 1 2 KEYS *",
        "MGET a b",
    ] {
        client.ask(request);
    }
    let status = at(&["status"]).stdout;
    for part in [
        "1 request has used several slots in database 1",
        "2 requests have used several slots in database 2",
        "$ pontoon pin 1:8192,2:4096",
    ] {
        assert!(status.contains(part), "{status}");
    }
    at(&["pin", "1:8192,2:4096,3:0"]).expect(0, &["1:8192,2:4096,3:0"]);
    assert_eq!(at(&["unpin", "3"]).stdout, "1:8192,2:4096\n");
    at(&["config", "cluster-mode", "strict"]).expect(0, &[]);
    assert!(client.error_of("CLUSTER SLOTS").contains("database 2 is pinned"));
    assert_eq!(elements(cluster.connect(1).ask("CLUSTER SLOTS")).len(), 1);

    at(&["split", "--shard", "0"])
        .expect(1, &["database 0 across shards", "--accept-reordering", "`pontoon pin 0:0`"]);
    at(&["pin", "0:0"]).expect(0, &[]);
    at(&["split", "--shard", "0"]).expect(0, &[]);
    at(&["unpin", "1"]).expect(1, &["only before the first split"]);
    assert!(
        at(&["status"])
            .stdout
            .split_once("shard 8192")
            .unwrap()
            .1
            .contains("database 1 is pinned to slot 8192")
    );
    assert_eq!(elements(cluster.connect(2).ask("SSUBSCRIBE a"))[1], bulk("a"), "a channel has no pin");
}

#[test]
fn proxy_clients_follow_their_database_to_another_shard() {
    let mut cluster = start(&[]);
    let proxy = Proxy::start(&cluster, &["--servers", &cluster.address(1)]);
    let [mut client, mut worker, mut watcher, mut cache, mut subscriber] = [(); 5].map(|()| proxy.connect());
    for connection in [&mut client, &mut worker, &mut watcher, &mut cache] {
        assert_eq!(connection.ask("SELECT 2"), Reply::Ok);
    }
    assert_eq!(client.ask("CONFIG SET notify-keyspace-events Ex"), Reply::Ok);
    assert_eq!(client.ask("MSET a 1 b 2 c 3 d 4"), Reply::Ok);
    cluster.run_at(1, &["pin", "2:9000"]).expect(0, &[]);
    worker.send(b"BLPOP {a}jobs {b}jobs 0\r\n").unwrap();
    assert_eq!(watcher.ask("WATCH a b"), Reply::Ok);
    subscriber.ask("SUBSCRIBE __keyevent@2__:expired");
    let first = elements(client.ask("SCAN 0 COUNT 1"));
    cluster.split(1, 8192, &[2]);

    let rest = elements(client.ask(&format!("SCAN {}", text(&first[0]))));
    assert_eq!((&first[1], rest), (&array(&["b"]), vec![bulk("0"), array(&["c", "d", "a"])]));
    assert_eq!(client.ask("DBSIZE"), Reply::Integer(4));
    assert_eq!(client.ask(r#"EVAL "return #redis.call('KEYS', '*')" 0"#), Reply::Integer(4));
    client.ask("RPUSH {b}jobs one");
    assert_eq!(worker.receive(), Some(array(&["{b}jobs", "one"])));
    assert_eq!(transact(&mut watcher, "RENAME c d"), Reply::Array(vec![Reply::Ok]));
    watcher.ask("WATCH a b");
    for request in ["HELLO 3", "CLIENT TRACKING ON", "GET b"] {
        cache.send(format!("{request}\r\n").as_bytes()).unwrap();
    }
    while cache.receive().unwrap() != bulk("2") {}
    client.ask("PEXPIRE b 1");
    assert_eq!(transact(&mut watcher, "GET a"), Reply::Nil);
    assert_eq!(cache.receive(), Some(Reply::Push(vec![bulk("invalidate"), array(&["b"])])));
    assert_eq!(subscriber.receive(), Some(array(&["message", "__keyevent@2__:expired", "b"])));
    assert_eq!((client.ask("FLUSHDB"), client.ask("GET a")), (Reply::Ok, Reply::Nil));
}

fn transact(client: &mut Connection, request: &str) -> Reply {
    assert_eq!(client.ask("MULTI"), Reply::Ok);
    client.ask(request);
    client.ask("EXEC")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_clerk_finds_a_pinned_database() {
    let cluster = start_pinned();
    let clerk = clerk(vec![cluster.address(1)]);
    assert_eq!(clerk.call(&["MSET", "b", "1", "a", "2"]).await.unwrap(), Reply::Ok);
    assert_eq!(clerk.call(&["MGET", "b", "a"]).await.unwrap(), array(&["1", "2"]));
    assert_eq!(clerk.call(&["DBSIZE"]).await.unwrap(), Reply::Integer(2));
    assert!(clerk.call(&["FLUSHALL"]).await.is_err());
}

#[test]
fn all_tools_route_a_pinned_database_to_its_shard() {
    let mut old = start(&[]);
    let [archive, backup, file] = ["archive", "backup", "dump.rdb"].map(|name| old.path(name));
    let _archiver = Process::spawn(&mut pontoon(&["archive", name(&archive), "--servers", &old.address(1)]));
    wait_until("the first base", || run(&["history", name(&archive)]).code == 0);
    fill(&old, "pinned");
    old.run_at(1, &["pin", "0:9000"]).expect(0, &[]);
    old.split(1, 8192, &[2]);
    assert_values(&[old.port(2)], "pinned");
    old.run_at(1, &["backup", name(&backup)]).expect(0, &[]);
    old.run_at(1, &["export", name(&file), "--for", "redis-8.8"]).expect(0, &["40 keys"]);
    wait_until("the new shard", || run(&["verify", name(&archive)]).stdout.contains("slots 8192-16383"));
    for (source, data) in [(backup, old.path("of-backup")), (archive, old.path("of-archive"))] {
        run(&["restore", name(&source), "--data", name(&data)]).expect(0, &[]);
        assert_restored(&data, &[0, 8192], "pinned");
    }

    let (new, source) = (start_pinned(), format!("redis://{}", old.address(2)));
    new.run_at(1, &["import", name(&file)]).expect(0, &["imported 40 keys"]);
    new.run_at(1, &["compare", &source]).expect(0, &["equal: 40 keys"]);
    fill(&old, "changed");
    new.run_at(1, &["compare", &source]).expect(1, &["differences: 40"]);
    new.run_at(1, &["copy", &source, "--match", "*", "--replace"]).expect(0, &[]);
    assert_values(&ports(&new), "changed");
}

/// The state machine's tests compare many more arguments. This one adds the commands that a server
/// or the proxy answers itself.
#[test]
fn strict_mode_and_two_shards_refuse_the_same_proxied_requests() {
    /// These close the connection, stop the server, switch protocols or block.
    const LEFT_OUT: &str = "shutdown quit monitor client|reply client|pause wait waitaof pontoon import";
    let (one, two) = (start(&[]), start_pinned());
    one.run_at(1, &["pin", "0:9000"]).expect(0, &[]);
    one.run_at(1, &["config", "cluster-mode", "strict"]).expect(0, &[]);
    let proxies = [&one, &two].map(|cluster| Proxy::start(cluster, &["--servers", &cluster.address(1)]));
    let special = [
        "client tracking on redirect ID",
        "ssubscribe a b",
        "watch a b",
        "session open",
        "config set session-ttl 9000",
    ];
    let mut requests = BTreeSet::from(special.map(String::from));
    let mut specs = elements(one.connect(1).ask("COMMAND"));
    while let Some(spec) = specs.pop().map(elements) {
        let (name, Reply::Integer(arity)) = (text(&spec[0]), &spec[1]) else { panic!("{spec:?}") };
        if !LEFT_OUT.split(' ').any(|other| other == name) && spec[3] == Reply::Integer(0) {
            specs.extend(elements(spec[9].clone()));
            let words = name.split('|').chain(["1"; 9]).take(arity.unsigned_abs() as usize);
            requests.insert(words.collect::<Vec<_>>().join(" "));
        }
    }
    let mut differences = Vec::new();
    for request in &requests {
        one.watchdog.reset();
        two.watchdog.reset();
        for (database, is_queued) in [(0, false), (0, true), (1, false), (1, true)] {
            let [one, two] = proxies.each_ref().map(|proxy| {
                let mut client = proxy.connect();
                client.ask(&format!("SELECT {database}"));
                let Reply::Integer(id) = client.ask("CLIENT ID") else { panic!("no id") };
                let request = request.replace("ID", &id.to_string());
                if is_queued { transact(&mut client, &request) } else { client.ask(&request) }
            });
            if fails(&one) != fails(&two) {
                differences.push(format!("{request} in {database}, queued: {is_queued}: {one:?}, {two:?}"));
            }
        }
    }
    assert!(requests.len() > 100 && differences.is_empty(), "{differences:#?}");
}

fn fails(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(_)) || matches!(reply, Reply::Array(replies) if replies.iter().any(fails))
}
