//! One client can't harm another: the protections that need real sockets and users.

use std::{fs, iter};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use pontoon_resp::Reply;

use crate::support::{Cluster, Connection, array, bulk, noise, proxy::Proxy, text, wait_until};

fn log_in(mut connection: Connection, login: &str) -> Connection {
    assert_eq!(connection.ask(&format!("AUTH {login}")), Reply::Ok);
    connection
}

#[test]
fn a_user_cannot_see_or_use_another_users_session() {
    let cluster = Cluster::start(1, &[]);
    let mut root = cluster.connect(1);
    assert_eq!(root.ask("ACL SETUSER shop on >sesame ~* +@all"), Reply::Ok);
    assert_eq!(root.ask("CONFIG SET slowlog-log-slower-than 0"), Reply::Ok);
    let session = text(&root.ask("SESSION OPEN"));
    let mut shop = log_in(cluster.connect(1), "shop sesame");
    for request in ["ONCE # 1 1 SET k v", "SESSION KEEPALIVE #", "SESSION CLOSE #"] {
        let request = request.replace('#', &session);
        assert!(shop.error_of(&request).starts_with("SESSIONEXPIRED"));
        assert_eq!(root.ask(&request), Reply::Ok);
    }
    let slow_log = format!("{:?}", shop.ask("SLOWLOG GET -1"));
    assert!(slow_log.contains("KEEPALIVE") && !slow_log.contains(&session), "{slow_log}");
}

#[test]
fn revoking_a_user_ends_its_log_stream() {
    let cluster = Cluster::start(1, &[]);
    let mut root = cluster.connect(1);
    for revocation in ["DELUSER archiver", "SETUSER archiver off", "SETUSER archiver -pontoon|log"] {
        assert_eq!(root.ask("ACL SETUSER archiver on >sesame +pontoon|log"), Reply::Ok);
        let mut stream = log_in(cluster.connect(1), "archiver sesame");
        assert!(matches!(stream.ask("PONTOON LOG"), Reply::Array(_)));
        let mut gets_write_after = |change: &str, value: &str| {
            root.ask(&format!("ACL {change}"));
            assert_eq!(root.call(&["SET", "k", value]), Reply::Ok);
            iter::from_fn(|| stream.receive()).any(|entries| format!("{entries:?}").contains(value))
        };
        assert!(gets_write_after("SETUSER archiver +get", "public"));
        assert!(!gets_write_after(revocation, "private"), "{revocation}");
    }
}

#[test]
fn a_proxy_login_evicts_an_idle_unauthenticated_client() {
    let cluster = Cluster::start(1, &[]);
    assert_eq!(cluster.connect(1).ask("ACL SETUSER default >sesame"), Reply::Ok);
    let password = cluster.path("password");
    fs::write(&password, "sesame").unwrap();
    let proxy =
        Proxy::start(&cluster, &["--connections-max", "2", "--password-file", password.to_str().unwrap()]);
    let mut first = log_in(proxy.connect(), "sesame");
    let mut stranger = proxy.connect();
    assert_eq!(log_in(proxy.connect(), "sesame").ask("INCR n"), Reply::Integer(1));
    assert!(stranger.is_closed());
    assert_eq!(first.ask("INCR n"), Reply::Integer(2));
}

#[test]
fn the_proxy_probes_idle_clients_with_tcp_keepalive() {
    let cluster = Cluster::stopped(1, 1, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    let (_client, port) = (proxy.connect(), format!(":{:04X}", proxy.port()));
    let has_keepalive_timer = |socket: &str| {
        let columns: Vec<&str> = socket.split_whitespace().collect();
        columns[1].ends_with(&port) && columns[5].starts_with("02:")
    };
    wait_until("the timer is set", || {
        fs::read_to_string("/proc/net/tcp").unwrap().lines().any(has_keepalive_timer)
    });
}

#[test]
fn a_job_that_never_reached_its_worker_is_requeued() {
    let cluster = Cluster::start(1, &[]);
    let (proxy, mut root) = (Proxy::start(&cluster, &[]), cluster.connect(1));
    root.ask("SETRANGE page 15000000 x");
    assert_eq!(root.ask("RPUSH jobs a b"), Reply::Integer(2));
    // The first reply doesn't fit into the socket.
    let mut worker = proxy.connect();
    worker.send(b"GET page\r\nBRPOP jobs 0\r\n").unwrap();
    wait_until("a job is taken", || root.ask("LLEN jobs") == Reply::Integer(1));
    drop(worker);
    wait_until("the job is back", || root.ask("LRANGE jobs 0 -1") == array(&["a", "b"]));
}

#[test]
fn a_large_read_keeps_its_place_between_writes() {
    let cluster = Cluster::start(1, &[]);
    let (proxy, page) = (Proxy::start(&cluster, &[]), noise(200_000));
    let mut client = proxy.connect();
    assert_eq!(client.call(&["SET", "page", &page]), Reply::Ok);
    client.send(b"INCR n\r\nGET page\r\nDEL page\r\n").unwrap();
    for reply in [Reply::Integer(1), bulk(&page), Reply::Integer(1)] {
        assert!(client.receive() == Some(reply));
    }
}

#[test]
fn links_share_a_socket_but_fail_independently() {
    let cluster = Cluster::start(1, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    let [mut first, mut second] = [proxy.connect(), proxy.connect()];
    let field = |client: &mut Connection, name: &str| {
        let info = text(&client.ask("CLIENT INFO"));
        info.split(' ').find_map(|field| field.strip_prefix(name)).unwrap().to_string()
    };
    assert_eq!(field(&mut first, "fd="), field(&mut second, "fd="));
    let [killed, spared] = [&mut first, &mut second].map(|client| field(client, "addr="));
    assert!(killed.starts_with("127.0.0.1:"), "tools can't parse {killed}");
    assert_eq!(cluster.connect(1).ask(&format!("CLIENT KILL ADDR {killed}")), Reply::Integer(1));
    assert!(first.is_closed());
    assert_eq!(field(&mut second, "addr="), spared, "the neighbor still has its link");
}

#[test]
fn replies_waiting_for_a_transport_cause_no_evictions() {
    let (_, files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, files, files).unwrap();
    let cluster = Cluster::start(1, &["--memory-bytes", "256MiB"]);
    let (proxy, page) = (Proxy::start(&cluster, &[]), noise(100_000));
    let mut clients: Vec<_> = (0..1_000).map(|_| proxy.connect()).collect();
    assert_eq!(clients[0].call(&["SET", "page", &page]), Reply::Ok);
    for _ in 0..2 {
        clients.iter_mut().for_each(|client| client.send(b"GET page\r\n").unwrap());
        assert!(clients.iter_mut().all(|client| client.receive() == Some(bulk(&page))));
    }
    let pipeline = b"GET page\r\n".repeat(10);
    clients.truncate(120);
    clients.iter_mut().for_each(|client| client.send(&pipeline).unwrap());
    assert!(clients.iter_mut().all(|client| (0..10).all(|_| client.receive() == Some(bulk(&page)))));
    assert!(text(&clients[0].ask("INFO stats")).contains("evicted_clients:0\r\n"));
}

#[test]
fn test_servers_have_several_network_threads_by_default() {
    for (flags, threads) in [(&[][..], 2), (&["--network-threads", "1"], 1)] {
        let cluster = Cluster::start(1, flags);
        let info = text(&cluster.connect(1).ask("INFO server"));
        assert!(info.contains(&format!("network_threads:{threads}\r\n")), "{info}");
    }
}
