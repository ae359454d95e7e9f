//! To a client of the proxy, the cluster is one standalone Redis that never restarts.

use nix::sys::signal::Signal;
use pontoon_resp::Reply;

use crate::{
    proxy::{await_all, route},
    support::{Cluster, array, proxy::Proxy, wait_until},
};

#[test]
fn a_subscriber_gets_the_key_events_of_a_failover() {
    let mut cluster = Cluster::start(3, &["--request-timeout", "60s"]);
    await_all(&cluster);
    assert_eq!(cluster.connect(1).ask("CONFIG SET notify-keyspace-events E$x"), Reply::Ok);
    let proxy = Proxy::start(&cluster, &[]);
    let [mut by_name, mut by_pattern] = [(); 2].map(|()| proxy.connect());
    let messages = [("__keyevent@0__:set", "k"), ("news", "1"), ("__keyevent@0__:expired", "k")];
    for channel in messages.iter().map(|(channel, _)| *channel).chain(["+switch-master"]) {
        by_name.call(&["SUBSCRIBE", channel]);
    }
    by_pattern.ask("PSUBSCRIBE *");

    let id = route(&cluster, &proxy);
    proxy.process.signal(Signal::SIGSTOP);
    cluster.kill(id);
    let mut direct = cluster.connect(id % 3 + 1);
    for request in ["SET k v", "PUBLISH news 1", "PEXPIRE k 1"] {
        direct.ask(request);
    }
    wait_until("the key is removed", || direct.ask("DBSIZE") == Reply::Integer(0));
    proxy.process.signal(Signal::SIGCONT);
    proxy.connect().ask("PUBLISH news 2");
    for (channel, text) in messages.into_iter().chain([("news", "2")]) {
        assert_eq!(by_name.receive(), Some(array(&["message", channel, text])));
        assert_eq!(by_pattern.receive(), Some(array(&["pmessage", "*", channel, text])));
    }
}
