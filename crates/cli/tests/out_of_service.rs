//! An out-of-service server disconnects its clients, but operators can still reach it.

use std::io::ErrorKind;

use pontoon_resp::Reply;

use crate::support::{Cluster, Connection, eventually, proxy::Proxy, wait_until};

#[test]
fn a_server_without_a_majority_disconnects_its_clients() {
    let cluster = Cluster::start(3, &["--request-timeout", "4s"]);
    let [mut worker, mut subscriber, mut writer, mut idle] = [(); 4].map(|()| cluster.connect(3));
    subscriber.call(&["SUBSCRIBE", "news"]);
    worker.send(b"BLPOP jobs 0\r\n").unwrap();
    let waits = || format!("{:?}", idle.call(&["INFO", "clients"])).contains("blocked_clients:1");
    wait_until("the worker waits", waits);

    (1..=2).for_each(|id| cluster.pause(id));
    let is_sent_away = || match writer.try_call(&["INCR", "n"]) {
        Some(reply) => matches!(reply, Reply::Error(_)).then_some(false),
        None => Some(true),
    };
    assert!(std::iter::from_fn(is_sent_away).take(5).any(|is_closed| is_closed), "{}", cluster.logs());
    assert!([worker, subscriber, idle].iter_mut().all(Connection::is_closed), "{}", cluster.logs());
    let refusal = eventually(|| Connection::open(cluster.port(3)).err()).expect("the port closes");
    assert_eq!(refusal.kind(), ErrorKind::ConnectionRefused);

    let names_the_others = || {
        let table = cluster.run_at(3, &["status"]).stdout;
        table.contains("candidate")
            && table.contains("no leader is reachable: server 3 is cut off from servers 1 and 2")
            && table.contains("docs/operations/recover.md")
    };
    wait_until("`pontoon status` reaches the server", names_the_others);

    let proxy = Proxy::start(&cluster, &["--servers", &cluster.address(3), "--request-timeout", "1s"]);
    let names_a_cause = || match proxy.connect().try_call(&["GET", "k"])? {
        Reply::Error(error) if error.contains(&format!("request ({}: ", cluster.address(3))) => Some(error),
        _ => None,
    };
    let error = eventually(names_a_cause).expect("the proxy says why it has no server");
    assert!(error.contains("run `pontoon status`") && !error.contains("(not executed"), "{error}");

    (1..=2).for_each(|id| cluster.resume(id));
    let serves = || cluster.connect(3).try_call(&["SET", "k", "v"]).filter(|reply| *reply == Reply::Ok);
    eventually(serves).expect("the server serves again");
}
