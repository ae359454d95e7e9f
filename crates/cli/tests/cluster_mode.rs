//! With the setting `cluster-mode`, the servers answer like a Redis Cluster with one shard.

use std::thread;

use pontoon_resp::Reply;

use crate::support::{
    Cluster, Connection, array, bulk, eventually, http_get, proxy::Proxy, text, wait_until,
};

/// The ports that a server lists in `CLUSTER SLOTS`, starting with the master's.
fn ports(cluster: &Cluster, id: usize) -> Option<Vec<u16>> {
    let Reply::Array(ranges) = cluster.connect(id).try_call(&["CLUSTER", "SLOTS"])? else { return None };
    let [Reply::Array(range)] = &ranges[..] else { panic!("not one range: {ranges:?}") };
    assert_eq!(range[..2], [0, 16_383].map(Reply::Integer));
    let port = |node: &Reply| match node {
        Reply::Array(node) if let [host, Reply::Integer(port), Reply::Bytes(id), _] = &node[..] => {
            assert_eq!((host, id.len()), (&bulk("127.0.0.1"), 40));
            *port as u16
        }
        other => panic!("no server: {other:?}"),
    };
    Some(range[2..].iter().map(port).collect())
}

#[test]
fn each_new_leader_is_the_master_of_all_slots() {
    let mut cluster = Cluster::start(3, &["--cluster-mode", "yes", "--request-timeout", "4s"]);
    for _ in 0..2 {
        for id in cluster.running() {
            let is_right =
                |ports: &Vec<u16>| ports.len() == 3 && ports[0] == cluster.port(cluster.await_leader());
            eventually(|| ports(&cluster, id).filter(is_right)).expect("the server names the leader first");
        }
        cluster.kill(cluster.await_leader());
    }
    let last = cluster.running()[0];
    let fails = || {
        let info = cluster.connect(last).try_call(&["CLUSTER", "INFO"])?;
        text(&info).starts_with("cluster_state:fail").then_some(())
    };
    eventually(fails).expect("the server is out of service");
    let ports = eventually(|| ports(&cluster, last)).expect("the server still answers");
    assert_ne!(ports[0], cluster.port(last), "clients must try another server");
}

#[test]
fn cluster_mode_is_off_until_an_operator_enables_it() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster.connect(1);
    assert!(matches!(client.call(&["CLUSTER", "SLOTS"]), Reply::Error(_)));
    assert!(matches!(client.call(&["CONFIG", "SET", "cluster-mode", "1"]), Reply::Error(_)));
    assert_eq!(cluster.run(&["config", "cluster-mode", "yes"]).stdout, "cluster-mode = yes\n");

    let info = text(&client.call(&["INFO"]));
    assert!(info.contains("redis_mode:cluster\r") && info.contains("cluster_enabled:1\r"), "{info}");
    assert!(text(&client.call(&["CLUSTER", "INFO"])).starts_with("cluster_state:ok\r\n"));
    assert_eq!(client.call(&["CLUSTER", "KEYSLOT", "{user1000}.following"]), Reply::Integer(3443));
    let has_own_line = || {
        let id = text(&client.call(&["CLUSTER", "MYID"]));
        let line = text(&client.call(&["CLUSTER", "NODES"]));
        let start = format!("{id} {}@0 myself,master - ", cluster.address(1));
        line.starts_with(&start) && line.ends_with(" connected 0-16383\n")
    };
    wait_until("the server is the master", has_own_line);
    for request in [&["READONLY"][..], &["ASKING"], &["SELECT", "3"], &["MSET", "a", "1", "b", "2"]] {
        assert_eq!(client.call(request), Reply::Ok, "{request:?}");
    }
}

/// Starts three servers, and waits until all of them have this mode.
fn start_in_mode(mode: &str, flags: &[&str]) -> Cluster {
    let cluster = Cluster::start(3, &[&["--cluster-mode", mode], flags].concat());
    for id in cluster.running() {
        wait_until("all addresses are known", || ports(&cluster, id).is_some_and(|ports| ports.len() == 3));
    }
    cluster
}

#[test]
fn requests_that_strict_would_refuse_are_counted_once() {
    let cluster = start_in_mode("yes", &[]);
    let [mut first, mut second] = [1, 2].map(|id| cluster.connect(id));
    first.ask("MGET a {a}b");
    assert!(!cluster.run(&["status"]).stdout.contains("slots"));
    for request in [
        "MSET a 1 b 1",
        "BLPOP l m 0.01",
        "MULTI",
        "GET a",
        "GET b",
        "EXEC",
        r#"EVAL_RO "return redis.call('GET', 'b')" 1 a"#,
        r#"EVAL "return redis.call('SET', 'b', 1)" 1 a"#,
    ] {
        assert!(!matches!(first.ask(request), Reply::Error(_)), "{request}");
    }
    let info = text(&first.ask("INFO cluster"));
    assert!(info.contains("cross_slot_requests:5\r\ncross_slot_last_command:eval\r\n"), "{info}");
    assert!(
        http_get(cluster.admin_port(1), "/metrics").1.contains("\npontoon_cross_slot_requests_total 5\n")
    );
    second.ask(r#"EVAL "return 1" 2 a b"#);
    let status = cluster.run(&["status"]).stdout;
    assert!(
        status.contains("\n6 requests have used several slots") && status.contains(": EVAL, "),
        "{status}"
    );
}

#[test]
fn a_strict_server_redirects_its_clients_before_it_stops() {
    let mut cluster = start_in_mode("strict", &["--request-timeout", "1s"]);
    let leader = cluster.await_leader();
    let [mut blocked, mut client] = [(); 2].map(|()| cluster.connect(leader));
    let session = text(&client.ask("SESSION OPEN"));
    blocked.send(b"BLPOP b 0\r\n").unwrap();
    wait_until("the client waits", || cluster.has_blocked_client(leader));
    let successor = thread::scope(|scope| {
        scope.spawn(|| cluster.terminate(leader));
        let Some(Reply::Error(moved)) = blocked.receive() else { panic!("no redirect") };
        let address = moved.strip_prefix("MOVED 3300 ").unwrap_or_else(|| panic!("{moved}")).to_string();
        client.send(format!("INCR a\r\nONCE {session} 1 1 INCR a\r\n").as_bytes()).unwrap();
        assert_eq!(client.receive(), Some(Reply::Error(format!("MOVED 15495 {address}").into())));
        assert_eq!(client.receive(), Some(Reply::Integer(1)));
        address
    });
    let leader = cluster.await_leader();
    assert_eq!(successor, cluster.address(leader));

    let mut client = cluster.connect(leader);
    cluster.kill(cluster.running().into_iter().find(|id| *id != leader).unwrap());
    assert!(client.error_of("GET a").starts_with("CLUSTERDOWN not executed"));
}

/// Connects to a server, and sends these requests.
fn introduce(cluster: &Cluster, id: usize, handshake: &[&str]) -> Connection {
    let mut client = cluster.connect(id);
    for request in handshake {
        let reply = client.ask(request);
        assert!(!matches!(reply, Reply::Error(_)), "{request}: {reply:?}");
    }
    client
}

#[test]
fn only_cluster_clients_are_redirected_before_a_lenient_server_stops() {
    // This also asks for the slot map, as a cluster client without a library name would.
    let mut cluster = start_in_mode("yes", &[]);
    let leader = cluster.await_leader();
    let mut client = introduce(&cluster, leader, &["ACL SETUSER other on nopass ~* +@all"]);
    let mut blocked = cluster.connect(leader);
    blocked.send(b"BLPOP b 0\r\n").unwrap();
    wait_until("the client waits", || cluster.has_blocked_client(leader));
    let handshakes = ["CLIENT SETINFO LIB-NAME plain", "AUTH other any", "SELECT 1", "ROLE", "PONTOON ID"];
    let mut others = handshakes.map(|handshake| (handshake, introduce(&cluster, leader, &[handshake])));
    let proxy = Proxy::start(&cluster, &[]);
    let mut proxied = proxy.connect();
    thread::scope(|scope| {
        scope.spawn(|| cluster.terminate(leader));
        let Some(Reply::Error(moved)) = blocked.receive() else { panic!("no redirect") };
        let address = moved.strip_prefix("MOVED 3300 ").unwrap_or_else(|| panic!("{moved}"));
        for (handshake, other) in &mut others {
            assert_eq!(other.ask("SET a other"), Reply::Ok, "after {handshake}");
        }
        assert_eq!(client.error_of("SET a cluster"), format!("MOVED 15495 {address}"));
        assert_eq!(proxied.ask("GET a"), bulk("other"));
        drop((client, blocked));
    });
}

#[test]
fn a_cluster_client_is_still_recognized_after_the_other_servers_have_restarted() {
    let mut cluster = start_in_mode("yes", &[]);
    let leader = cluster.await_leader();
    let followers: Vec<usize> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    let name = "CLIENT SETINFO LIB-NAME clustered";
    drop(introduce(&cluster, followers[0], &[name, "CLUSTER SHARDS"]));
    for id in followers {
        cluster.terminate(id);
        cluster.restart(id);
        cluster.await_caught_up(id);
    }
    let mut blocked = introduce(&cluster, leader, &[name]);
    blocked.send(b"BLPOP b 0\r\n").unwrap();
    wait_until("the client waits", || cluster.has_blocked_client(leader));
    thread::scope(|scope| {
        scope.spawn(|| cluster.terminate(leader));
        let reply = blocked.receive();
        assert!(matches!(&reply, Some(Reply::Error(error)) if error.starts_with("MOVED 3300 ")), "{reply:?}");
        drop(blocked);
    });
}

#[test]
fn a_cluster_client_that_ignores_moving_is_redirected() {
    let mut cluster = start_in_mode("yes", &[]);
    let leader = cluster.await_leader();
    let mut blocked = introduce(&cluster, leader, &["HELLO 3", "CLIENT MAINT_NOTIFICATIONS ON"]);
    blocked.send(b"BLPOP b 0\r\n").unwrap();
    wait_until("the client waits", || cluster.has_blocked_client(leader));
    thread::scope(|scope| {
        scope.spawn(|| cluster.terminate(leader));
        let reply = std::iter::from_fn(|| blocked.receive()).find(|reply| matches!(reply, Reply::Error(_)));
        assert!(matches!(&reply, Some(Reply::Error(error)) if error.starts_with("MOVED 3300 ")), "{reply:?}");
        drop(blocked);
    });
}

#[test]
fn nobody_is_redirected_if_no_client_has_asked_for_the_slot_map() {
    let mut cluster = Cluster::start(3, &["--cluster-mode", "yes"]);
    let leader = cluster.await_leader();
    let mut client = introduce(&cluster, leader, &["SET a b"]);
    thread::scope(|scope| {
        scope.spawn(|| cluster.terminate(leader));
        while let Some(reply) = client.try_call(&["GET", "a"]) {
            assert!(!matches!(&reply, Reply::Error(error) if error.starts_with("MOVED")), "{reply:?}");
        }
    });
}

/// The tag `{b}` hashes to slot 3300, and `{a}` to 15495.
#[test]
fn blocked_clients_learn_that_their_slot_has_moved() {
    let mut cluster = Cluster::start_some(1, 2, &["--cluster-mode", "strict"]);
    let [mut blocked, mut stays, mut subscriber, mut watcher, mut cache] =
        [(); 5].map(|()| cluster.connect(1));
    for request in ["SET a 1", "SET b 1", "WATCH a", "MULTI"] {
        assert_eq!(watcher.ask(request), Reply::Ok, "{request}");
    }
    for request in ["HELLO 3", "CLIENT TRACKING ON", "GET a"] {
        cache.ask(request);
    }
    subscriber.ask("SSUBSCRIBE a");
    subscriber.ask("SSUBSCRIBE b");
    blocked.send(b"BLPOP {a}list 0\r\n").unwrap();
    stays.send(b"BLPOP {b}list 0\r\n").unwrap();
    wait_until("both wait", || text(&cluster.connect(1).ask("INFO clients")).contains("blocked_clients:2\r"));

    cluster.split(1, 8192, &[2]);
    let moved = Reply::Error(format!("MOVED 15495 {}", cluster.address(2)).into());
    assert_eq!(blocked.receive(), Some(moved.clone()));
    assert_eq!(watcher.ask("EXEC"), moved);
    assert_eq!(cache.receive(), Some(Reply::Push(vec![bulk("invalidate"), Reply::Nil])));
    assert_eq!(
        subscriber.receive(),
        Some(Reply::Array(vec![bulk("sunsubscribe"), bulk("a"), Reply::Integer(1)]))
    );
    assert_eq!(subscriber.ask("SSUBSCRIBE a"), moved);
    assert_eq!(watcher.ask("GET a"), moved);

    watcher.ask("RPUSH {b}list job");
    assert_eq!(stays.receive(), Some(array(&["{b}list", "job"])));
    assert_eq!(watcher.ask("SPUBLISH b hello"), Reply::Integer(1));
    assert_eq!(subscriber.receive(), Some(array(&["smessage", "b", "hello"])));
    for (id, key) in [(1, "b"), (2, "a")] {
        let mut client = cluster.connect(id);
        assert_eq!([client.ask("DBSIZE"), client.ask("KEYS *")], [Reply::Integer(1), array(&[key])]);
    }
    // Slot 0 is in the other shard.
    let subscribed = Reply::Array(vec![bulk("subscribe"), bulk("news"), Reply::Integer(1)]);
    assert_eq!(cluster.connect(2).ask("SUBSCRIBE news"), subscribed);
}
