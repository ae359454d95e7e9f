//! With the setting `cluster-mode`, the servers answer like a Redis Cluster with one shard.

use pontoon_resp::Reply;

use crate::support::{Cluster, bulk, eventually, text, wait_until};

/// The ports that a server names in `CLUSTER SLOTS`, that of the master first.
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
    let mut cluster = Cluster::start(3, &["--cluster-mode", "yes"]);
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
fn the_mode_is_off_until_an_operator_sets_it() {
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
