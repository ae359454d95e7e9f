//! The subscribers of a stopped server leave the counts before their lease ends.

use std::time::{Duration, Instant};

use pontoon_kv::SUBSCRIPTION_LEASE_MS;
use pontoon_resp::Reply;

use crate::{
    proxy::{await_all, route},
    support::{Cluster, Connection, array, bulk, proxy::Proxy},
};

/// Subscribes to `news`, which renews the server's lease. Returns its earliest possible end.
fn subscribe(client: &mut Connection) -> Instant {
    let lease_end = Instant::now() + Duration::from_millis(SUBSCRIPTION_LEASE_MS);
    assert!(matches!(client.ask("SUBSCRIBE news"), Reply::Array(_)));
    lease_end
}

fn await_count(cluster: &Cluster, id: usize, count: i64, lease_end: Instant) {
    let mut client = cluster.connect(id);
    let expected = Reply::Array(vec![bulk("news"), Reply::Integer(count)]);
    cluster.wait_until("the count is right", || client.ask("PUBSUB NUMSUB news") == expected);
    // The cluster clock may gain a little in an election.
    assert!(Instant::now() + Duration::from_millis(500) < lease_end, "only the lease has ended");
}

/// A single server has no other member that could withdraw them.
#[test]
fn a_planned_stop_withdraws_the_subscribers() {
    let mut cluster = Cluster::start(1, &[]);
    cluster.await_leader();
    let mut subscriber = cluster.connect(1);
    let lease_end = subscribe(&mut subscriber);
    assert!(cluster.terminate(1).0.success());
    cluster.restart(1);
    await_count(&cluster, 1, 0, lease_end);
}

#[test]
fn the_leader_withdraws_the_subscribers_of_a_killed_server() {
    for kills_leader in [false, true] {
        let mut cluster = Cluster::start(3, &[]);
        await_all(&cluster);
        let leader = cluster.await_leader();
        let victim = if kills_leader { leader } else { leader % 3 + 1 };
        let witness = victim % 3 + 1;
        let [mut staying, mut leaving] = [witness, victim].map(|id| cluster.connect(id));
        subscribe(&mut staying);
        let lease_end = subscribe(&mut leaving);
        cluster.kill(victim);
        await_count(&cluster, witness, 1, lease_end);
    }
}

#[test]
fn a_proxied_subscriber_counts_once_after_a_planned_stop() {
    let mut cluster = Cluster::start(3, &[]);
    await_all(&cluster);
    let proxy = Proxy::start(&cluster, &[]);
    let id = route(&cluster, &proxy);
    let mut subscriber = proxy.connect();
    let lease_end = subscribe(&mut subscriber);
    assert!(cluster.terminate(id).0.success());
    proxy.connect().ask("PUBLISH news hello");
    assert_eq!(subscriber.receive(), Some(array(&["message", "news", "hello"])));
    await_count(&cluster, id % 3 + 1, 1, lease_end);
}
