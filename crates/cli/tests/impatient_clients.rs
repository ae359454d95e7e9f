//! Clients that time out, close their connections, and send their writes again.

use std::time::Duration;

use pontoon_resp::Reply;

use crate::support::{Cluster, Connection, bulk, eventually, proxy::Proxy, wait_until};

/// Makes ten attempts at an `INCR` without a majority. Returns the number of executions.
fn executions(cluster: &Cluster, leader: usize, port: u16) -> i64 {
    let followers = || cluster.ids().into_iter().filter(|id| *id != leader);
    let mut client = Connection::open(port).unwrap();
    wait_until("writes succeed", || client.ask("SET n 0") == Reply::Ok);
    followers().for_each(|id| cluster.pause(id));
    client.set_timeout(Duration::from_millis(50));
    client.try_call(&["INCR", "n"]);
    drop(client);
    for _ in 1..10 {
        let Ok(mut client) = Connection::open(port) else { break };
        client.set_timeout(Duration::from_millis(50));
        if client.try_call(&["CLIENT", "SETINFO", "lib-name", "shop"]) == Some(Reply::Ok) {
            client.try_call(&["INCR", "n"]);
        }
    }
    followers().for_each(|id| cluster.resume(id));
    let count = eventually(|| match Connection::open(port).ok()?.try_call(&["INCRBY", "n", "0"])? {
        Reply::Integer(count) => Some(count),
        _ => None,
    });
    count.expect("the cluster serves again")
}

#[test]
fn retries_do_not_pile_up_in_the_proxy_during_an_outage() {
    let cluster = Cluster::start(3, &[]);
    let leader = cluster.await_leader();
    let proxy = Proxy::start(&cluster, &[]);
    assert_eq!(executions(&cluster, leader, proxy.port()), 1);
}

#[test]
fn retries_do_not_pile_up_in_a_server_during_an_outage() {
    let cluster = Cluster::start(3, &[]);
    let leader = cluster.await_leader();
    let count = executions(&cluster, leader, cluster.port(leader));
    assert!(count <= 1, "{count} copies");
}

#[test]
fn writes_are_executed_even_if_the_client_closes_at_once() {
    let cluster = Cluster::start(1, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    for _ in 0..200 {
        proxy.connect().send(b"INCR n\r\n").unwrap();
    }
    wait_until("all are executed", || proxy.connect().ask("GET n") == bulk("200"));
}
