//! Clients that wait for a client on another server, and cluster-wide client queries.

use std::{thread, time::Duration};

use pontoon_resp::Reply;

use crate::support::{Cluster, Connection, array, bulk, eventually, text, wait_until};

/// With only two voters, neither goes out of service, so no connections are closed.
#[test]
fn a_server_that_cannot_serve_reads_flushes_client_caches() {
    let mut cluster = Cluster::start(2, &["--request-timeout", "1s"]);
    cluster.await_leader();
    let mut caching = cluster.connect(1);
    cluster.kill(2);
    caching.call(&["HELLO", "3"]);
    assert_eq!(caching.call(&["CLIENT", "TRACKING", "ON"]), Reply::Ok);
    assert_eq!(caching.receive(), Some(Reply::Push(vec![bulk("invalidate"), Reply::Nil])));
}

#[test]
fn a_blocked_client_survives_a_leader_change() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.await_leader();
    let [waits_at, pushes_at] = [1, 2].map(|next| (leader + next - 1) % 3 + 1);
    let mut waiting = cluster.connect(waits_at);
    waiting.send(b"BLPOP jobs 0\r\n").unwrap();
    cluster.kill(leader);
    cluster.await_leader();
    let pushed = eventually(|| {
        let reply = cluster.connect(pushes_at).call(&["RPUSH", "jobs", "job"]);
        matches!(reply, Reply::Integer(_)).then_some(reply)
    });
    assert_eq!(pushed, Some(Reply::Integer(1)));
    assert_eq!(waiting.receive(), Some(array(&["jobs", "job"])));
}

#[test]
fn a_sentinel_client_finds_each_new_leader() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.await_leader();
    let follower = leader % 3 + 1;
    let mut watching = cluster.connect(follower);
    let find = ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"];
    let address = |cluster: &Cluster, id| array(&["127.0.0.1", &cluster.port(id).to_string()]);
    let first = address(&cluster, leader);
    wait_until("the leader is known", || watching.call(&find) == first);
    watching.call(&["SUBSCRIBE", "+switch-master"]);
    let forged = format!("mymaster 127.0.0.1 {} 127.0.0.1 1", cluster.port(leader));
    cluster.connect(leader).call(&["PUBLISH", "+switch-master", &forged]);

    cluster.kill(leader);
    let next = cluster.await_leader();
    let [old, new] = [leader, next].map(|id| format!("127.0.0.1 {}", cluster.port(id)));
    for name in ["pontoon", "mymaster"] {
        let message = format!("{name} {old} {new}");
        assert_eq!(watching.receive(), Some(array(&["message", "+switch-master", &message])));
    }
    assert_eq!(cluster.connect(follower).call(&find), address(&cluster, next));
}

/// Nchan 1.3 refuses a server without a `run_id`. Other programs read it in a script.
#[test]
fn all_servers_and_their_scripts_report_one_run_id() {
    let (cluster, other) = (Cluster::start(3, &[]), Cluster::start(1, &[]));
    let run_id = |cluster: &Cluster, server, request: &[&str]| {
        let Reply::Bytes(text) = cluster.connect(server).call(request) else { return None };
        String::from_utf8_lossy(&text)
            .lines()
            .find_map(|line| Some(line.strip_prefix("run_id:")?.to_string()))
    };
    let (info, script) = (["INFO", "server"], ["EVAL", "return redis.call('INFO', 'server')", "0"]);
    let agree = |id: &String| (1..=3).all(|server| run_id(&cluster, server, &info).as_ref() == Some(id));
    let id = eventually(|| run_id(&cluster, 2, &script).filter(agree)).expect("all servers agree");
    assert_eq!(id.len(), 40);
    eventually(|| run_id(&other, 1, &script).filter(|other| *other != id)).expect("another cluster differs");
}

#[test]
fn client_kill_maxage_closes_old_connections() {
    let cluster = Cluster::start(1, &[]);
    let (mut old, mut operator) = (cluster.connect(1), cluster.connect(1));
    let Reply::Integer(id) = old.call(&["CLIENT", "ID"]) else { panic!("no id") };
    let mut kill = |seconds| operator.call(&["CLIENT", "KILL", "ID", &id.to_string(), "MAXAGE", seconds]);
    assert_eq!(kill("3600"), Reply::Integer(0));
    wait_until("the connection gets old", || kill("1") == Reply::Integer(1));
    assert_eq!(old.receive(), None);
}

#[test]
fn the_clients_of_all_servers_are_counted_and_listed() {
    let cluster = Cluster::start(3, &[]);
    cluster.await_leader();
    let mut subscribers: Vec<Connection> = (1..=3).map(|server| cluster.connect(server)).collect();
    for subscriber in &mut subscribers {
        assert_eq!(subscriber.call(&["CLIENT", "SETNAME", "subscriber"]), Reply::Ok);
        subscriber.call(&["SUBSCRIBE", "news"]);
    }
    let mut client = cluster.connect(2);
    // redis/ioredis #1936: as in Redis 8.8.0, each subscriber counts.
    let all = Reply::Array(vec![bulk("news"), Reply::Integer(3)]);
    wait_until("all are counted", || client.call(&["PUBSUB", "NUMSUB", "news"]) == all);
    // A member that is busy may answer too late.
    let named = |list: Reply| text(&list).matches("name=subscriber ").count();
    wait_until("all are listed", || named(client.call(&["CLIENT", "LIST"])) == 3);
    assert_eq!(client.call(&["PUBLISH", "news", "x"]), Reply::Integer(3));
    for subscriber in &mut subscribers {
        assert_eq!(subscriber.receive(), Some(array(&["message", "news", "x"])));
    }
    // All clients, with the caller's own reply first.
    let killed = client.call(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    assert_eq!(killed, Reply::Integer(3));
    let killed = client.call(&["CLIENT", "KILL", "SKIPME", "no"]);
    assert!(matches!(killed, Reply::Integer(1..)), "{killed:?}");
    assert_eq!(client.receive(), None);
}

#[test]
fn client_kill_waits_for_a_slow_member() {
    let cluster = Cluster::start(2, &[]);
    let (mut victim, mut operator) = (cluster.connect(2), cluster.connect(1));
    let Reply::Integer(id) = victim.call(&["CLIENT", "ID"]) else { panic!("no id") };
    wait_until("the victim is listed", || {
        text(&operator.call(&["CLIENT", "LIST"])).contains(&format!("id={id} "))
    });
    cluster.pause(2);
    operator.send(format!("CLIENT KILL ID {id}\r\n").as_bytes()).unwrap();
    // `CLIENT LIST` would give up during this pause.
    thread::sleep(Duration::from_millis(600));
    cluster.resume(2);
    assert_eq!(operator.receive(), Some(Reply::Integer(1)));
}

/// The followers learn of a commit after the leader has replied.
#[test]
fn client_kill_accepts_a_user_that_only_some_servers_know() {
    let cluster = Cluster::start(3, &[]);
    let mut operator = cluster.connect(cluster.await_leader());
    wait_until("all servers answer", || operator.ask("CLIENT KILL TYPE pubsub") == Reply::Integer(0));
    for user in 0..20 {
        assert_eq!(operator.ask(&format!("ACL SETUSER user{user} on nopass")), Reply::Ok);
        assert_eq!(operator.ask(&format!("CLIENT KILL USER user{user}")), Reply::Integer(0));
    }
    assert_eq!(operator.error_of("CLIENT KILL USER nobody"), "ERR No such user 'nobody'");
}

#[test]
fn client_kill_names_the_servers_that_may_still_have_matching_clients() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.await_leader();
    let other = leader % 3 + 1;
    let mut operator = cluster.connect(leader);
    wait_until("all servers answer", || operator.ask("CLIENT KILL TYPE pubsub") == Reply::Integer(0));
    operator.ask("ACL SETUSER shop on nopass +@all ~*");
    let mut shop = cluster.connect(leader);
    assert_eq!(shop.ask("AUTH shop any"), Reply::Ok);
    cluster.pause(other);
    let error = operator.error_of("CLIENT KILL USER shop");
    assert!(
        error.starts_with(&format!("INCOMPLETE executed, but not confirmed by server {other}: 1 ")),
        "{error}"
    );
    assert_eq!(shop.receive(), None);

    cluster.resume(other);
    cluster.kill(other);
    assert!(operator.error_of("CLIENT KILL TYPE pubsub").starts_with("INCOMPLETE"));
    let mut victim = cluster.connect(leader);
    let Reply::Integer(id) = victim.ask("CLIENT ID") else { panic!("no id") };
    assert_eq!(operator.ask(&format!("CLIENT KILL ID {id}")), Reply::Integer(1));
}
