//! A cache that evicts, next to a database that never does.

use std::path::Path;

use bytes::BytesMut;
use pontoon_resp::{Reply, encode_request};

use crate::support::{Cluster, Connection, SingleServer, array, bulk, proxy::Proxy, run, text, wait_until};

const MIB: u64 = 1 << 20;
const PIPELINED_WRITES: usize = 64;

/// The size of a database according to `INFO databases`.
fn size(connection: &mut Connection, database: u8) -> u64 {
    let info = text(&connection.ask("INFO databases"));
    let bytes = info.lines().find_map(|line| line.strip_prefix(&format!("bytes_db{database}:")));
    bytes.unwrap_or_else(|| panic!("{info}")).parse().unwrap()
}

/// Writes 2 MB of new keys in a pipeline, and calls `meanwhile` before it reads the replies.
fn flood(cache: &mut Connection, round: usize, meanwhile: impl FnOnce()) {
    // Servers throttle small and large writes in different ways.
    let (values, mut requests) = ([2_000, 60_000].map(|bytes| "v".repeat(bytes)), BytesMut::new());
    for number in 0..PIPELINED_WRITES {
        encode_request(&["SET", &format!("page:{round}:{number}"), &values[number % 2]], &mut requests);
    }
    cache.send(&requests).unwrap();
    meanwhile();
    for _ in 0..PIPELINED_WRITES {
        assert_eq!(cache.receive(), Some(Reply::Ok), "in round {round}");
    }
}

#[test]
fn a_flooded_cache_spares_a_queue_through_a_failover() {
    let mut cluster = Cluster::start(3, &["--db1-bytes-max", "1MiB", "--db1-eviction", "allkeys"]);
    let proxy = Proxy::start(&cluster, &[]);
    let (mut queue, mut cache) = (proxy.connect(), proxy.connect());
    assert_eq!([queue.ask("SET lock me EX 3600"), cache.ask("SELECT 1")], [Reply::Ok, Reply::Ok]);
    // If the new leader didn't evict, the cache would reach its hard limit of 65 MiB.
    for round in 1..=40 {
        flood(&mut cache, round, || {
            if round == 3 {
                let leader = cluster.await_leader();
                cluster.kill(leader);
                cluster.restart(leader);
            }
            assert_eq!(queue.ask("RPUSH jobs job"), Reply::length(round as u64));
        });
    }
    assert_eq!(queue.ask("GET lock"), bulk("me"));
    cluster.assert_states_equal();
    for id in cluster.ids() {
        cluster.wait_until("the cache fits", || (MIB / 2..=MIB).contains(&size(&mut cluster.connect(id), 1)));
    }
}

#[test]
fn a_restore_keeps_sizes_limits_and_policies() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster.connect(1);
    let settings = format!("CONFIG SET db0-bytes-max {MIB} db1-bytes-max {MIB} db1-eviction allkeys");
    assert_eq!(client.ask(&settings), Reply::Ok);
    assert_eq!(client.ask(&format!("SETRANGE full {MIB} x")), Reply::length(MIB + 1));
    client.ask("SELECT 1");
    flood(&mut client, 1, || {});
    cluster.wait_until("the cache fits", || size(&mut client, 1) <= MIB);

    let paths = [cluster.path("a.backup"), cluster.path("restored")];
    let [file, data] = paths.each_ref().map(|path| path.to_str().unwrap());
    cluster.run(&["backup", file]).expect(0, &[]);
    run(&["restore", file, "--data", data]).expect(0, &[]);
    let server = SingleServer::start(Path::new(data), &[]);
    assert_eq!(server.call(&["DBSIZE"]), Reply::Integer(1));
    let mut restored = Connection::open(server.port).unwrap();
    for database in [0, 1] {
        wait_until("the sizes match", || size(&mut restored, database) == size(&mut client, database));
    }
    assert_eq!(restored.ask("CONFIG GET db1-eviction"), array(&["db1-eviction", "allkeys"]));
    assert!(restored.error_of("SET new v").starts_with("OOM "));
    restored.ask("SELECT 1");
    flood(&mut restored, 2, || {});
    wait_until("the restored cache evicts", || size(&mut restored, 1) <= MIB);
}
