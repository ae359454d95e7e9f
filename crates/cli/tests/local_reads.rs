//! `dbN-reads local`, with real servers and a real proxy.

use std::{thread, time::Duration};

use pontoon_resp::Reply;

use crate::{
    proxy::{await_all, route},
    support::{Cluster, Connection, array, bulk, http_get, proxy::Proxy, text},
};

fn local_reads(cluster: &Cluster) -> u64 {
    let of_server = |id| {
        let mut server = cluster.connect(id);
        // A server publishes its counters after its replies, but before it takes another request.
        server.ask("GET n");
        let info = text(&server.ask("INFO stats"));
        info.lines().find_map(|line| line.strip_prefix("local_reads:")).unwrap().parse::<u64>().unwrap()
    };
    cluster.running().into_iter().map(of_server).sum()
}

/// Sends requests, separated by `;`, and returns whether any was a local read.
fn is_local(cluster: &Cluster, client: &mut Connection, requests: &str) -> bool {
    let before = local_reads(cluster);
    for request in requests.split(';') {
        let reply = client.ask(request);
        assert!(!matches!(reply, Reply::Error(_)), "{request}: {reply:?}");
    }
    local_reads(cluster) > before
}

fn await_local(cluster: &Cluster, client: &mut Connection) {
    cluster.wait_until("reads are local", || is_local(cluster, client, "SELECT 1;GET n"));
}

#[test]
fn only_a_proxys_plain_reads_are_local() {
    let cluster = Cluster::start(1, &[]);
    await_all(&cluster);
    let proxy = Proxy::start(&cluster, &[]);
    let mut client = proxy.connect();
    assert_eq!(client.ask("CONFIG GET db1-reads"), array(&["db1-reads", "linearizable"]));
    assert!(client.error_of("CONFIG SET db1-reads stale").contains("linearizable or local"));
    cluster.run(&["config", "db1-reads", "local"]).expect(0, &[]);
    await_local(&cluster, &mut client);
    for read in ["MGET a b", "HGETALL h", "TTL n", "JSON.GET j"] {
        cluster.wait_until(read, || is_local(&cluster, &mut client, read));
    }
    for requests in [
        "INCR n;GETEX n;BLPOP list 0.01;XREAD BLOCK 1 STREAMS s 0",
        "WATCH n;GET n;UNWATCH",
        "MULTI;GET n;EXEC;BATCH 1 2 GET n",
        "EVAL_RO return(redis.call([[GET]],KEYS[1])) 1 n",
        "DBSIZE;SCAN 0;PUBSUB NUMSUB news",
        "HELLO 3;CLIENT TRACKING ON;GET n;CLIENT TRACKING OFF",
        "SELECT 0;GET n;SELECT 1",
    ] {
        assert!(!is_local(&cluster, &mut client, requests), "{requests}");
    }
    assert!(!is_local(&cluster, &mut cluster.connect(1), "SELECT 1;GET n;GET n"), "a direct client");
    assert!(!is_local(&cluster, &mut proxy.connect(), "SELECT 1;GET n"), "a login needs a quorum");
    assert!(client.error_of("PROXY LOCAL GET n").contains("unknown command"));

    await_local(&cluster, &mut client);
    assert!(!is_local(&cluster, &mut client, "CONFIG SET db1-reads linearizable;GET n"));
    let metric = format!("pontoon_local_reads_total {}\n", local_reads(&cluster));
    assert!(http_get(cluster.admin_port(1), "/metrics").1.contains(&metric));
}

#[test]
fn local_reads_survive_a_kill_but_not_a_lost_quorum() {
    let mut cluster = Cluster::start(3, &["--db1-reads", "local"]);
    await_all(&cluster);
    let proxy = Proxy::start(&cluster, &[]);
    let [mut writer, mut reader] = [proxy.connect(), proxy.connect()];
    await_local(&cluster, &mut writer);
    await_local(&cluster, &mut reader);
    let killed = route(&cluster, &proxy);
    for count in 1..=40 {
        let value = bulk(&count.to_string());
        writer.send(b"INCR n\r\nGET n\r\n").unwrap();
        assert_eq!(writer.receive(), Some(Reply::Integer(count)));
        assert_eq!(writer.receive().as_ref(), Some(&value));
        if count == 20 {
            cluster.kill(killed);
        }
        assert_eq!(reader.ask("GET n"), value);
    }
    await_local(&cluster, &mut reader);

    let used = route(&cluster, &proxy);
    let other = cluster.running().into_iter().find(|id| *id != used).unwrap();
    assert_eq!(writer.ask("SET brief 1 PX 20"), Reply::Ok);
    cluster.wait_until("the key expires", || reader.ask("GET brief") == Reply::Nil);
    cluster.kill(other);
    thread::sleep(Duration::from_millis(1_100));
    reader.set_timeout(Duration::from_millis(300));
    assert_eq!(reader.try_call(&["GET", "n"]), None, "a server that is out of touch needs a quorum");
    cluster.restart(other);
    assert_eq!(writer.ask("GET n"), bulk("40"));
}
