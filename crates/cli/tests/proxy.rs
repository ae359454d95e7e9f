//! `pontoon proxy` in front of real servers.

use std::{
    fs,
    io::{Read, Write},
    os::unix::net::UnixStream,
};

use nix::sys::signal::Signal;
use pontoon_resp::Reply;

use crate::support::{
    Cluster, Connection, bulk, eventually, proxy::Proxy, text, wait_until, write_certificate,
};

/// Returns the server that the proxy uses.
pub(crate) fn route(cluster: &Cluster, proxy: &Proxy) -> usize {
    server_of(cluster, &mut proxy.connect())
}

fn server_of(cluster: &Cluster, client: &mut Connection) -> usize {
    let info = text(&client.ask("CLIENT INFO"));
    let is_used = |id: &usize| info.contains(&format!("laddr=127.0.0.1:{} ", cluster.port(*id)));
    cluster.ids().into_iter().find(is_used).expect("a server has answered")
}

/// Returns the server on which a client waits for data.
pub(crate) fn await_blocked(cluster: &Cluster) -> usize {
    eventually(|| cluster.ids().into_iter().find(|id| cluster.has_blocked_client(*id))).expect("it waits")
}

/// Waits until each server has executed a write. By then, it has announced its address, and keeps
/// the published messages.
pub(crate) fn await_all(cluster: &Cluster) {
    for id in cluster.ids() {
        wait_until("it serves", || cluster.connect(id).ask("DEL a") == Reply::Integer(0));
        let members = || format!("{:?}", cluster.connect(id).ask("PONTOON MEMBERS"));
        wait_until("all are known", || cluster.addresses().iter().all(|own| members().contains(own)));
    }
}

#[test]
fn a_pipeline_survives_every_kind_of_server_loss() {
    const ROUNDS: i64 = 300;
    let mut cluster = Cluster::start(3, &[]);
    await_all(&cluster);
    // The proxy finds the other members.
    let proxy = Proxy::start(&cluster, &["--servers", &cluster.address(1)]);
    let mut client = proxy.connect();
    client.ask("HELLO 3");
    assert_eq!(client.ask("SELECT 3"), Reply::Ok);
    assert_eq!(client.ask("CLIENT MAINT_NOTIFICATIONS ON"), Reply::Ok, "no push may come");
    let pipeline =
        "INCR n\r\nGET n\r\nMULTI\r\nRPUSH l x\r\nEXEC\r\nLRANGE l 0 0\r\n".repeat(ROUNDS as usize);
    for fault in 0..3 {
        let id = route(&cluster, &proxy);
        client.send(pipeline.as_bytes()).unwrap();
        for count in fault * ROUNDS + 1..=(fault + 1) * ROUNDS {
            let replies: Vec<Reply> = (0..6).map(|_| client.receive().expect("a reply")).collect();
            assert_eq!(replies[..2], [Reply::Integer(count), bulk(&count.to_string())]);
            assert_eq!(replies[4], Reply::Array(vec![Reply::Integer(count)]));
            match (count % ROUNDS, fault) {
                (10, 0) => cluster.kill(id),
                (10, 1) => drop(cluster.terminate(id)),
                (10, _) => cluster.pause(id),
                _ => {}
            }
        }
        if fault < 2 {
            cluster.restart(id)
        } else {
            cluster.resume(id)
        }
        cluster.await_caught_up(id);
    }
    assert_eq!(client.ask("LLEN l"), Reply::Integer(3 * ROUNDS));
    assert_eq!(proxy.connect().ask("EXISTS n l"), Reply::Integer(0), "all was in database 3");
}

#[test]
fn connection_state_survives_a_failover() {
    let mut cluster = Cluster::start(3, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    let [mut named, mut unchanged, mut changed, mut broken, mut other] = [(); 5].map(|()| proxy.connect());
    named.ask("HELLO 3 SETNAME ann");
    for (client, requests) in [
        (&mut unchanged, ["WATCH a", "MULTI", "SELECT 1", "INCR n"]),
        (&mut changed, ["WATCH b", "MULTI", "PING", "INCR n"]),
        (&mut broken, ["PING", "MULTI", "INCR", "INCR n"]),
    ] {
        requests.into_iter().for_each(|request| drop(client.ask(request)));
    }
    other.ask("SET b 1");
    cluster.kill(route(&cluster, &proxy));

    assert_eq!(named.ask("CLIENT GETNAME"), bulk("ann"));
    assert_eq!(named.ask("HGETALL nothing"), Reply::Map(Vec::new()));
    assert_eq!(unchanged.ask("EXEC"), Reply::Array(vec![Reply::Ok, Reply::Integer(1)]));
    assert_eq!(unchanged.ask("GET n"), bulk("1"));
    assert_eq!(changed.ask("EXEC"), Reply::Nil);
    assert!(broken.error_of("EXEC").starts_with("EXECABORT"));
    assert_eq!(other.ask("GET n"), Reply::Nil);
}

#[test]
fn a_dump_that_fits_into_a_request_is_restored() {
    let cluster = Cluster::start(1, &["--value-bytes-max", "1000"]);
    let proxy = Proxy::start(&cluster, &[]);
    let mut direct = cluster.connect(cluster.await_leader());
    let fill = "for i = 1, 2000 do redis.call('HSET', 'carts', i, string.rep('x', 1000)) end";
    direct.call(&["EVAL", fill, "0"]);
    let Reply::Bytes(payload) = direct.ask("DUMP carts") else { panic!("no payload") };
    let restore = |client: &mut Connection, payload: &[u8]| {
        client.try_call(&[&b"RESTORE"[..], b"copy", b"0", payload]).unwrap()
    };
    for client in [&mut direct, &mut proxy.connect()] {
        assert_eq!(restore(client, &payload), Reply::Ok);
        client.ask("MULTI");
        client.ask("DEL copy");
        restore(client, &payload);
        assert_eq!(client.ask("EXEC"), Reply::Array(vec![Reply::Integer(1), Reply::Ok]));
        assert_eq!(client.ask("HLEN copy"), Reply::Integer(2000));
        client.ask("DEL copy");
        // One is too long only together with its key, and the other is too long by itself.
        for len in [(2 << 20) + 2000, 3 << 20] {
            let reply = restore(client, &vec![0; len]);
            assert!(matches!(&reply, Reply::Error(text) if text.contains("`pontoon import`")), "{reply:?}");
        }
    }
}

#[test]
fn an_unsupported_command_names_its_alternative() {
    let cluster = Cluster::start(1, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    for client in [&mut cluster.connect(cluster.await_leader()), &mut proxy.connect()] {
        assert!(client.error_of("HIMPORT PREPARE user name").contains("with HSET"));
        // `redis-cli --functions-rdb` gives up after the last one.
        for request in ["SYNC", "BACKUP START", "psync ? -1", "REPLCONF rdb-filter-only functions"] {
            let error = client.error_of(request);
            assert!(
                error.starts_with("ERR unknown command") && error.contains("`pontoon export`"),
                "{error}"
            );
        }
    }
}

#[test]
fn workers_and_subscribers_miss_nothing() {
    let cluster = Cluster::start(3, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    let [mut worker, mut subscriber, mut other] = [(); 3].map(|()| proxy.connect());
    await_all(&cluster);
    for request in ["SUBSCRIBE news.today", "PSUBSCRIBE news.*", "UNSUBSCRIBE"] {
        subscriber.ask(request);
    }
    worker.send(b"BRPOP jobs 0\r\n").unwrap();
    let id = await_blocked(&cluster);
    cluster.pause(id);

    for text in ["1", "2"] {
        other.ask(&format!("PUBLISH news.today {text}"));
    }
    for text in ["1", "2"] {
        let message = ["pmessage", "news.*", "news.today", text].map(bulk);
        assert_eq!(subscriber.receive(), Some(Reply::Array(message.into())));
    }
    other.ask("LPUSH jobs first second");
    assert_eq!(worker.receive(), Some(Reply::Array(vec![bulk("jobs"), bulk("first")])));
    // The worker is still blocked on the old server, which pops nothing for it.
    cluster.resume(id);
    cluster.await_caught_up(id);
    assert_eq!(worker.ask("BRPOP jobs 0"), Reply::Array(vec![bulk("jobs"), bulk("second")]));
}

#[test]
fn each_client_has_its_own_permissions_on_each_server() {
    let directory = tempfile::tempdir().unwrap();
    let [certificate, key] = write_certificate(directory.path(), "127.0.0.1");
    let [password, socket] =
        ["password", "socket"].map(|name| directory.path().join(name).display().to_string());
    fs::write(&password, "sesame").unwrap();
    let mut cluster = Cluster::start(3, &["--tls-cert-file", &certificate, "--tls-key-file", &key]);
    let mut admin = cluster.connect(cluster.await_leader());
    for rules in
        ["proxy on >sesame +session +pontoon|members", "shop on >secret ~shop:* +incr", "default >root"]
    {
        assert_eq!(admin.ask(&format!("ACL SETUSER {rules}")), Reply::Ok);
    }
    cluster.password = Some("root");
    let login = ["--tls-ca-cert-file", &certificate, "--user", "proxy", "--password-file", &password];
    let proxy = Proxy::start(&cluster, &login);

    let [mut shop, mut root] = [(); 2].map(|()| proxy.connect());
    assert!(shop.error_of("SET shop:n 1 EX 10 NX GET").starts_with("NOAUTH"));
    assert_eq!(shop.ask("AUTH shop secret"), Reply::Ok);
    assert_eq!(root.ask("AUTH root"), Reply::Ok);
    assert_eq!(shop.ask("INCR shop:n"), Reply::Integer(1));
    cluster.kill(server_of(&cluster, &mut root));
    assert_eq!(root.ask("GET shop:n"), bulk("1"));
    assert_eq!(shop.ask("INCR shop:n"), Reply::Integer(2));
    assert!(shop.error_of("INCR other").starts_with("NOPERM"));
    assert!(shop.error_of("GET shop:n").starts_with("NOPERM"));
    assert!(shop.error_of("PROXY STATE").starts_with("ERR unknown command"));
    root.ask("ACL SETUSER leaving on >x +@all");
    root.ask("AUTH leaving x");
    root.ask("ACL DELUSER shop leaving");
    assert_eq!(root.receive(), None, "the reply has come first");
    wait_until("the connection closes", || shop.try_call(&["PING"]).is_none());

    let _local = Proxy::start(&cluster, &[&login[..], &["--listen", &socket]].concat());
    let (mut stream, mut replies) = (UnixStream::connect(&socket).unwrap(), String::new());
    stream.write_all(b"AUTH root\r\nINCR shop:n\r\nQUIT\r\nINCR shop:n\r\n").unwrap();
    stream.read_to_string(&mut replies).unwrap();
    assert_eq!(replies, "+OK\r\n:3\r\n+OK\r\n");
}

#[test]
fn without_a_majority_errors_report_what_happened() {
    let mut cluster = Cluster::start(3, &[]);
    let proxy = Proxy::start(&cluster, &["--request-timeout", "2s"]);
    let mut client = proxy.connect();
    wait_until("the proxy serves", || client.ask("SET n 0") == Reply::Ok);
    cluster.ids().into_iter().for_each(|id| cluster.pause(id));
    let first = client.error_of(&format!("INCR n{}", "\r\nRPUSH l x".repeat(1500)));
    let rest: Vec<String> = (0..1500).map(|_| format!("{:?}", client.receive())).collect();
    assert!(rest[1499].contains("NOREPLICAS not executed"), "{}", rest[1499]);
    assert!(first.starts_with("UNKNOWN") || first.starts_with("NOTREADY not executed"), "{first}");
    assert!(client.error_of("INCRBY n 10").starts_with("NOREPLICAS not executed"), "no link is ready");
    let mut selecting = proxy.connect();
    assert!(selecting.error_of("SELECT 1").starts_with("NOREPLICAS not executed"));
    assert_eq!(selecting.receive(), None, "its next write would go to another database");

    cluster.kill(1);
    [2, 3].into_iter().for_each(|id| cluster.resume(id));
    let count = eventually(|| if let Reply::Bytes(count) = client.ask("GET n") { Some(count) } else { None });
    assert!(matches!(count.as_deref(), Some(b"0" | b"1")), "{count:?}");
}

#[test]
fn many_short_connections_share_few_sessions() {
    let cluster = Cluster::start(1, &[]);
    let mut proxy = Proxy::start(&cluster, &[]);
    let mut idle = Vec::new();
    for count in 1..=200 {
        idle.push(proxy.connect());
        assert_eq!(idle.last_mut().unwrap().ask("INCR n"), Reply::Integer(count));
    }
    let sessions = || cluster.figure(1, "raft_sessions").unwrap();
    assert!(sessions() < 20, "{} sessions", sessions());
    drop(idle);
    assert!(proxy.stop().success());
}

#[test]
fn session_limits_cause_no_client_errors() {
    let cluster = Cluster::start(1, &[]);
    assert_eq!(cluster.connect(cluster.await_leader()).ask("CONFIG SET session-window 4"), Reply::Ok);
    let proxy = Proxy::start(&cluster, &[]);
    let mut client = proxy.connect();
    let address =
        |client: &mut Connection| text(&client.ask("CLIENT INFO")).split(' ').nth(1).map(str::to_string);
    let link = address(&mut client);
    client.send("INCR n\r\n".repeat(50).as_bytes()).unwrap();
    (1..=50).for_each(|count| assert_eq!(client.receive(), Some(Reply::Integer(count))));
    assert_eq!(address(&mut client), link, "the server has refused no write");
    assert_eq!(cluster.connect(1).ask("CONFIG SET session-ttl 2000"), Reply::Ok);
    // A running proxy would keep its last session alive.
    proxy.process.signal(Signal::SIGSTOP);
    wait_until("the sessions expire", || cluster.figure(1, "raft_sessions") == Some(1));
    proxy.process.signal(Signal::SIGCONT);
    assert_eq!(client.ask("INCR n"), Reply::Integer(51));
}

#[test]
fn a_script_that_mimics_a_server_error_runs_once() {
    let cluster = Cluster::start(1, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    let mut client = proxy.connect();
    let script = "redis.call('INCR', 'n') return redis.error_reply(ARGV[1])";
    for text in [
        "SESSIONEXPIRED not executed by this attempt: session 1 has ended",
        "UNKNOWN job",
        "TRYAGAIN job not executed",
        "NOREPLICAS not executed: quota",
        "UNKNOWN it may have been executed",
    ] {
        assert!(matches!(client.call(&["EVAL", script, "0", text]), Reply::Error(own) if own == text));
    }
    assert_eq!(client.ask("GET n"), bulk("5"));
}

#[test]
fn client_kill_and_shutdown_act_once() {
    let mut cluster = Cluster::start(3, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    let [mut victim, mut admin] = [(); 2].map(|()| proxy.connect());
    victim.ask("SUBSCRIBE news");
    wait_until("all servers answer", || admin.ask("CLIENT KILL TYPE replica") == Reply::Integer(0));
    let kill = || matches!(admin.ask("CLIENT KILL TYPE pubsub"), Reply::Integer(1..));
    wait_until("a server has the subscriber", kill);
    assert_eq!(victim.receive(), None);

    admin.try_call(&["SHUTDOWN"]);
    eventually(|| cluster.ids().into_iter().find_map(|id| cluster.try_end(id))).expect("a server stops");
    assert_eq!(proxy.connect().ask("INCR n"), Reply::Integer(1), "the other servers run");
}

#[test]
fn the_client_using_the_most_memory_is_disconnected() {
    let cluster = Cluster::start(1, &[]);
    let proxy = Proxy::start(&cluster, &["--memory-bytes", "256MiB"]);
    let [mut greedy, mut modest] = [(); 2].map(|()| proxy.connect());
    assert_eq!(modest.call(&["SET", "k", &"v".repeat(1 << 20)]), Reply::Ok);
    greedy.send("GET k\r\n".repeat(100).as_bytes()).unwrap();
    // Writing fails once the proxy has closed the connection.
    let pings = "PING\r\n".repeat(1 << 20);
    assert!((0..100).any(|_| greedy.send(pings.as_bytes()).is_err()), "the connection closes");
    assert_eq!(modest.ask("STRLEN k"), Reply::Integer(1 << 20));
}

#[test]
fn the_proxy_refuses_clients_above_its_limit() {
    let cluster = Cluster::start(1, &[]);
    let proxy = Proxy::start(&cluster, &["--connections-max", "1"]);
    let mut first = proxy.connect();
    assert_eq!(first.ask("INCR n"), Reply::Integer(1));
    assert_eq!(proxy.connect().receive(), Some(Reply::Error("ERR max number of clients reached".into())));
    drop(first);
    eventually(|| proxy.connect().try_call(&["GET", "n"]).filter(|reply| *reply == bulk("1")))
        .expect("it has room");
}

#[test]
fn clients_learn_why_the_proxy_cannot_serve() {
    let cluster = Cluster::start(1, &[]);
    assert_eq!(cluster.connect(cluster.await_leader()).ask("ACL SETUSER default >root"), Reply::Ok);
    let proxy = Proxy::start(&cluster, &["--request-timeout", "200ms"]);
    let is_explained = |text: &String| text.starts_with("NOREPLICAS not executed") && text.contains("NOAUTH");
    eventually(|| Some(proxy.connect().error_of("GET k")).filter(is_explained)).expect("it lacks a login");
}

#[test]
fn a_stream_reader_skips_no_new_entries_during_a_failover() {
    let mut cluster = Cluster::start(3, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    let mut reader = proxy.connect();
    reader.send(b"XREAD BLOCK 0 STREAMS s $\r\n").unwrap();
    let id = await_blocked(&cluster);
    proxy.process.signal(Signal::SIGSTOP);
    cluster.kill(id);
    assert_eq!(cluster.connect(id % 3 + 1).ask("XADD s 7-1 a b"), bulk("7-1"));
    proxy.process.signal(Signal::SIGCONT);
    assert!(format!("{:?}", reader.receive()).contains("7-1"));
}

#[test]
fn a_pipeline_gets_the_same_replies_as_on_a_direct_connection() {
    let cluster = Cluster::start(1, &["--key-bytes-max", "8"]);
    let proxy = Proxy::start(&cluster, &[]);
    wait_until("it serves", || proxy.connect().ask("DEL q") == Reply::Integer(0));
    for pipeline in [
        "SET a-long-key 1;INCR a;SET a-long-key 1;INCR a;INCR a;QUIT",
        "RPUSH q 1;BLPOP q 1;BLPOP q 0.01;INCR a;QUIT;INCR a",
        "CLIENT REPLY SKIP;INCR a;CLIENT REPLY OFF;INCR a;CLIENT REPLY ON;CLIENT REPLY SKIP;RESET;GET a;QUIT",
        "MULTI;INCR a;BLPOP q 0;MULTI;SELECT 1;EXEC;GET a;NOTHING;BLPOP q 0.01;*1;+PING",
    ] {
        let [direct, proxied] = [cluster.port(1), proxy.port()].map(|port| {
            let mut client = Connection::open(port).unwrap();
            client.send(format!("FLUSHALL;{pipeline};").replace(';', "\r\n").as_bytes()).unwrap();
            std::iter::from_fn(|| client.receive()).collect::<Vec<_>>()
        });
        assert_eq!(proxied, direct, "{pipeline}");
    }
}

#[test]
fn a_failover_flushes_client_caches_and_keeps_redirects() {
    let mut cluster = Cluster::start(3, &[]);
    await_all(&cluster);
    let proxy = Proxy::start(&cluster, &[]);
    let [mut caching, mut redirecting, mut target, mut writer] = [(); 4].map(|()| proxy.connect());
    let invalidation = |keys| Some(Reply::Push(vec![bulk("invalidate"), keys]));
    caching.ask("HELLO 3");
    assert_eq!(caching.ask("CLIENT TRACKING ON OPTIN"), Reply::Ok);
    assert_eq!(caching.ask("CLIENT CACHING YES"), Reply::Ok);
    let Reply::Integer(id) = target.ask("CLIENT ID") else { panic!("CLIENT ID fails") };
    assert_eq!(redirecting.ask(&format!("CLIENT TRACKING ON REDIRECT {id}")), Reply::Ok);
    target.ask("SUBSCRIBE __redis__:invalidate");
    redirecting.ask("PING");

    cluster.kill(route(&cluster, &proxy));
    assert_eq!(caching.receive(), invalidation(Reply::Nil));
    let message = |keys| Reply::Array(vec![bulk("message"), bulk("__redis__:invalidate"), keys]);
    assert_eq!(target.receive(), Some(message(Reply::Nil)));
    assert_eq!(redirecting.ask("CLIENT GETREDIR"), Reply::Integer(id));
    // A failover may take several links, and each flush ends the tracking of the key.
    cluster.wait_until("the target hears of a key", || {
        redirecting.ask("GET other");
        assert_eq!(writer.ask("SET other 1"), Reply::Ok);
        target.receive().expect("the target stays connected") == message(Reply::Array(vec![bulk("other")]))
    });
    caching.send(b"GET k\r\n").unwrap();
    // The proxy may need several links.
    assert_eq!(
        std::iter::from_fn(|| caching.receive()).find(|push| !matches!(push, Reply::Push(_))),
        Some(Reply::Nil)
    );
    assert_eq!(writer.ask("SET k 1"), Reply::Ok);
    let (push, key) = (caching.receive(), Reply::Array(vec![bulk("k")]));
    assert!([invalidation(key), invalidation(Reply::Nil)].contains(&push), "{push:?}");
}
