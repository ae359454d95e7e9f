//! `dbN-record-expired` with real servers, as consumers and operators see it.

use pontoon_resp::Reply;

use crate::support::{Cluster, Connection, array, free_port, http_get, proxy::Proxy, run, text, wait_until};

const FLAGS: [&str; 4] = ["--db0-bytes-max", "1MiB", "--db0-record-expired", "yes"];

fn start(servers: usize) -> Cluster {
    Cluster::start(servers, &FLAGS)
}

/// Stores keys that expire at once, and waits until they are gone.
fn expire(client: &mut Connection, keys: usize, value_bytes: usize) {
    let script = "for i = 1, ARGV[1] do redis.call('SET', i, string.rep('v', ARGV[2]), 'PX', 1) end";
    assert_eq!(client.call(&["EVAL", script, "0", &keys.to_string(), &value_bytes.to_string()]), Reply::Nil);
    wait_until("the keys are removed", || {
        text(&client.ask("INFO keyspace")).contains("db0:keys=1,expires=0")
    });
}

#[test]
fn a_blocked_consumer_gets_a_key_that_expires_after_a_failover() {
    let mut cluster = start(3);
    let proxy = Proxy::start(&cluster, &[]);
    let mut client = proxy.connect();
    let mut consumer = proxy.connect();
    assert_eq!(client.ask("XGROUP CREATE __expired__ workers 0 MKSTREAM"), Reply::Ok);
    assert_eq!(client.ask("SET reminder hello EX 9999"), Reply::Ok);
    consumer.send(b"XREADGROUP GROUP workers one BLOCK 0 STREAMS __expired__ >\r\n").unwrap();
    cluster.kill(cluster.await_leader());
    let is_blocked = || cluster.running().into_iter().any(|id| cluster.has_blocked_client(id));
    cluster.wait_until("the consumer is blocked", is_blocked);

    for request in ["MULTI", "PEXPIRE reminder 1", "PEXPIRETIME reminder"] {
        client.ask(request);
    }
    let Reply::Array(replies) = client.ask("EXEC") else { panic!("the transaction failed") };
    let Reply::Integer(deadline) = replies[1] else { panic!("{replies:?} has no deadline") };
    let mut delivered = consumer.receive().unwrap();
    // The fields are the last element of the only entry of the only stream.
    for _ in 0..4 {
        let Reply::Array(mut parts) = delivered else { panic!("{delivered:?} is no array") };
        delivered = parts.pop().unwrap();
    }
    assert_eq!(delivered, array(&["key", "reminder", "deadline", &deadline.to_string(), "value", "hello"]));
    assert_eq!(client.ask("XLEN __expired__"), Reply::Integer(1));
}

#[test]
fn a_forgotten_stream_stops_only_its_database_and_doctor_names_it() {
    let cluster = start(1);
    let mut client = cluster.connect(1);
    assert_eq!(client.ask("XGROUP CREATE __expired__ workers 0 MKSTREAM"), Reply::Ok);
    expire(&mut client, 300, 4000);
    assert!(client.error_of("SET timer v PX 1").starts_with("OOM"));
    assert_eq!(
        cluster.connect(1).call(&["EVAL", "redis.call('SELECT', 1) redis.call('SET', 'k', 'v')", "0"]),
        Reply::Nil
    );
    let is_named = || cluster.run(&["doctor"]).text().contains("__expired__ in database 0 has 300 entries");
    cluster.wait_until("the doctor names the stream", is_named);

    assert_eq!(client.ask("XTRIM __expired__ MAXLEN 0"), Reply::Integer(300));
    assert_eq!(client.ask("SET timer v EX 9999"), Reply::Ok);
    cluster.wait_until("the doctor is content", || !cluster.run(&["doctor"]).text().contains("__expired__"));
}

#[test]
fn unrecorded_keys_are_counted_and_reported() {
    let cluster = start(1);
    let mut client = cluster.connect(1);
    client.ask("XADD __expired__ 18446744073709551615-18446744073709551615 last id");
    expire(&mut client, 3, 1);
    wait_until("INFO counts them", || {
        text(&client.ask("INFO stats")).contains("unrecorded_expired_keys:3\r")
    });
    assert!(
        http_get(cluster.admin_port(1), "/metrics").1.contains("pontoon_unrecorded_expired_keys_total 3\n")
    );
    let is_reported = || cluster.run(&["doctor"]).text().contains("database 0 expire without being recorded");
    cluster.wait_until("the doctor reports it", is_reported);
    client.ask("CONFIG RESETSTAT");
    assert!(text(&client.ask("INFO stats")).contains("unrecorded_expired_keys:0\r"));
}

#[test]
fn conflicting_settings_are_refused_with_a_remedy() {
    let mut cluster = start(1);
    cluster.run(&["config", "db1-record-expired", "yes"]).expect(1, &["give the database a db1-bytes-max"]);
    cluster.run(&["config", "db0-eviction", "volatile"]).expect(1, &["db0-eviction noeviction"]);
    cluster.run(&["config", "cluster-mode", "strict"]).expect(1, &["pontoon pin 0:SLOT"]);

    // The flags matter only when they would bootstrap a cluster.
    let incomplete = ["--db1-record-expired", "yes"];
    let data = cluster.path("new");
    let [client, peer, admin] = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let listen = ["--listen", &client, "--peer-listen", &peer, "--admin-listen", &admin];
    let refused = run(&[&["serve", "--data", data.to_str().unwrap()][..], &listen, &incomplete].concat());
    assert!(refused.code != 0 && refused.text().contains("db1-bytes-max"), "{}", refused.text());
    cluster.terminate(1);
    cluster.set_flags(&incomplete);
    cluster.restart(1);
    cluster.await_log(1, "--db1-record-expired yes is ignored");
}
