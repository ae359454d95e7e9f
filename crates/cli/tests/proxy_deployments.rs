//! `pontoon proxy` with aliases, old addresses, other clusters and full servers.

use std::{
    io::{Read, Write},
    net::TcpStream,
    process::Command,
};

use pontoon_resp::Reply;

use crate::{
    proxy::{await_all, call, error, route},
    support::{Cluster, bulk, eventually, free_port, proxy::Proxy},
};

fn cluster_id(cluster: &Cluster) -> String {
    let id = || match call(&mut cluster.connect(1), "PONTOON ID") {
        Reply::Array(ref ids) if let Reply::Bytes(id) = &ids[0] => {
            Some(String::from_utf8_lossy(id).into_owned())
        }
        _ => None,
    };
    eventually(id).expect("the cluster gets an id")
}

/// The output of `pontoon ready`, if that succeeds.
fn ready(proxy: &Proxy) -> Option<String> {
    let output = Command::new(env!("CARGO_BIN_EXE_pontoon"))
        .args(["ready", "--proxy", &proxy.address])
        .output()
        .unwrap();
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The sum of a metric's samples.
fn metric(port: u16, name: &str) -> u64 {
    let (mut stream, mut text) = (TcpStream::connect(("127.0.0.1", port)).unwrap(), String::new());
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    stream.read_to_string(&mut text).unwrap();
    let samples = text.lines().filter(|line| line.starts_with(&format!("pontoon_proxy_{name}")));
    samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

#[test]
fn one_alias_is_enough_to_fail_over() {
    let mut cluster = Cluster::start(3, &[]);
    await_all(&cluster);
    let (alias, admin) = (format!("localhost:{}", cluster.port(1)), free_port());
    let proxy =
        Proxy::start(&cluster, &["--servers", &alias, "--admin-listen", &format!("127.0.0.1:{admin}")]);
    let mut client = proxy.connect();
    assert_eq!(call(&mut client, "INCR n"), Reply::Integer(1));
    eventually(|| (metric(admin, "standby_members") == 2).then_some(())).expect("it finds the others");
    assert_eq!(ready(&proxy).as_deref(), Some("ready\n"));

    let first = route(&cluster, &proxy);
    cluster.pause(first);
    assert_eq!(call(&mut client, "INCR n"), Reply::Integer(2));
    assert!(metric(admin, "moves_total") > 0 && metric(admin, "route") == 1);
    cluster.kill(first);
    cluster
        .kill(cluster.ids().into_iter().find(|id| ![first, route(&cluster, &proxy)].contains(id)).unwrap());
    eventually(|| (metric(admin, "standby_members") == 0).then_some(())).expect("it notices");
    let warned = || ready(&proxy).filter(|text| text.contains("warning: the proxy couldn't fail over"));
    eventually(warned).expect("it warns");
}

#[test]
fn servers_of_two_clusters_need_a_choice() {
    let (real, staging) = (Cluster::start(1, &[]), Cluster::start(1, &[]));
    let (id, _) = (cluster_id(&real), cluster_id(&staging));
    let both = [staging.addresses(), real.addresses()].concat().join(",");
    let undecided = Proxy::start(&real, &["--servers", &both, "--request-timeout", "200ms"]);
    let is_explained = |text: &String| text.starts_with("NOREPLICAS") && text.contains("--cluster-id");
    eventually(|| Some(error(&mut undecided.connect(), "GET k")).filter(is_explained)).expect("it says why");
    assert_eq!(ready(&undecided), None);

    let proxy = Proxy::start(&real, &["--servers", &both, "--cluster-id", &id]);
    assert_eq!(call(&mut proxy.connect(), "SET k real"), Reply::Ok);
    assert_eq!(call(&mut real.connect(1), "GET k"), bulk("real"));
    assert_eq!(call(&mut staging.connect(1), "GET k"), Reply::Nil);
}

#[test]
fn clients_spread_over_servers_that_are_full() {
    let cluster = Cluster::start(3, &["--connections-max", "20"]);
    await_all(&cluster);
    let proxy = Proxy::start(&cluster, &[]);
    let mut clients: Vec<_> = (0..45).map(|_| proxy.connect()).collect();
    for (count, client) in (1..).zip(&mut clients) {
        assert_eq!(call(client, "INCR n"), Reply::Integer(count));
    }
}

#[test]
fn requests_can_wait_for_a_majority() {
    let mut cluster = Cluster::start(3, &["--request-timeout", "1s"]);
    await_all(&cluster);
    let admin = free_port();
    let proxy =
        Proxy::start(&cluster, &["--wait-for-majority", "--admin-listen", &format!("127.0.0.1:{admin}")]);
    let mut client = proxy.connect();
    assert_eq!(call(&mut client, "RPUSH lines first"), Reply::Integer(1));
    cluster.kill(1);
    cluster.kill(2);
    client.send(b"RPUSH lines second\r\nRPUSH lines third\r\n").unwrap();
    eventually(|| (metric(admin, "refused_attempts_total") > 1).then_some(())).expect("the server refuses");
    cluster.restart(1);
    assert_eq!([client.receive(), client.receive()], [2, 3].map(|len| Some(Reply::Integer(len))));
    assert_eq!(call(&mut client, "LLEN lines"), Reply::Integer(3));
}
