//! `pontoon proxy` with aliases, old addresses, other clusters and full servers.

use pontoon_resp::Reply;

use crate::proxy::{await_all, route};
use crate::support::{Cluster, bulk, eventually, free_port, http_get, proxy::Proxy, run, text, wait_until};

fn cluster_id(cluster: &Cluster) -> String {
    let id = || match cluster.connect(1).ask("PONTOON ID") {
        Reply::Array(ids) if matches!(ids[0], Reply::Bytes(_)) => Some(text(&ids[0])),
        _ => None,
    };
    eventually(id).expect("the cluster gets an id")
}

/// The output of `pontoon ready`, if that succeeds.
fn ready(proxy: &Proxy) -> Option<String> {
    let ended = run(&["ready", "--proxy", &proxy.address]);
    (ended.code == 0).then_some(ended.stdout)
}

/// The sum of a metric's samples.
fn metric(port: u16, name: &str) -> u64 {
    let (_, text) = http_get(port, "/metrics");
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
    assert_eq!(client.ask("INCR n"), Reply::Integer(1));
    wait_until("it finds the others", || metric(admin, "standby_members") == 2);
    assert_eq!(ready(&proxy).as_deref(), Some("ready\n"));

    let first = route(&cluster, &proxy);
    cluster.pause(first);
    assert_eq!(client.ask("INCR n"), Reply::Integer(2));
    assert!(metric(admin, "failovers_total") > 0 && metric(admin, "route") == 1);
    cluster.kill(first);
    cluster
        .kill(cluster.ids().into_iter().find(|id| ![first, route(&cluster, &proxy)].contains(id)).unwrap());
    wait_until("it notices", || metric(admin, "standby_members") == 0);
    // `pontoon ready` prints these warnings, but it fails 0.5 s after the majority is lost.
    let mut warnings = || format!("{:?}", client.ask("PROXY WARNINGS"));
    wait_until("it warns", || warnings().contains("the proxy can't fail over"));
}

#[test]
fn servers_from_two_clusters_force_an_explicit_choice() {
    let (real, staging) = (Cluster::start(1, &[]), Cluster::start(1, &[]));
    let (id, _) = (cluster_id(&real), cluster_id(&staging));
    let both = [staging.addresses(), real.addresses()].concat().join(",");
    let undecided = Proxy::start(&real, &["--servers", &both, "--request-timeout", "200ms"]);
    let is_explained = |text: &String| text.starts_with("NOREPLICAS") && text.contains("--cluster-id");
    eventually(|| Some(undecided.connect().error_of("GET k")).filter(is_explained)).expect("it says why");
    assert_eq!(ready(&undecided), None);

    let proxy = Proxy::start(&real, &["--servers", &both, "--cluster-id", &id]);
    assert_eq!(proxy.connect().ask("SET k real"), Reply::Ok);
    assert_eq!(real.connect(1).ask("GET k"), bulk("real"));
    assert_eq!(staging.connect(1).ask("GET k"), Reply::Nil);
}

#[test]
fn clients_spread_out_when_servers_are_full() {
    let cluster = Cluster::start(3, &["--connections-max", "20"]);
    await_all(&cluster);
    let proxy = Proxy::start(&cluster, &[]);
    let mut clients: Vec<_> = (0..45).map(|_| proxy.connect()).collect();
    for (count, client) in (1..).zip(&mut clients) {
        assert_eq!(client.ask("INCR n"), Reply::Integer(count));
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
    assert_eq!(client.ask("RPUSH lines first"), Reply::Integer(1));
    cluster.kill(1);
    cluster.kill(2);
    client.send(b"RPUSH lines second\r\nRPUSH lines third\r\n").unwrap();
    wait_until("the server refuses", || metric(admin, "refused_attempts_total") > 1);
    cluster.restart(1);
    assert_eq!([client.receive(), client.receive()], [2, 3].map(|len| Some(Reply::Integer(len))));
    assert_eq!(client.ask("LLEN lines"), Reply::Integer(3));
}
