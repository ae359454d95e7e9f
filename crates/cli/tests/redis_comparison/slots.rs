//! With `cluster-mode strict`, cross-slot requests get the same errors as in Redis Cluster.

use pontoon_resp::Reply;

use super::redis::RedisServer;
use crate::support::{Cluster, Connection, free_port, text, wait_until};

/// Inline requests. `docs/sharded.md` lists the differences, which these avoid.
const REQUESTS: &str = r#"
MGET a b; MGET a {a}b; MSET a 1 b 1; DEL a b; RENAME a b; COPY a b; SINTERSTORE a b c; LMOVE a b LEFT LEFT
BLPOP a b 0; BLMOVE a b LEFT LEFT 0; XREAD BLOCK 0 STREAMS a b 0 0; XREAD STREAMS a b 0 0
GEORADIUS a 0 0 1 km STORE b; ZUNIONSTORE a 1 b; EVAL "return 1" 2 a b; FCALL f 2 a b
SWAPDB 0 1; SWAPDB 0 0; SWAPDB x 0
RPUSH {a}l 2 1; SORT {a}l BY w*; SORT {a}l BY {a}w*; SORT {a}l BY nosort; SORT {a}l STORE b; SORT_RO {a}l BY {a*}
SORT {a}l GET w*; SORT {a}l GET w; SORT {a}l GET a; SORT {a}l GET #; SORT {a}l GET {b}*; SORT {a}l GET {a}*->f
SORT {a}l GET ?{a}*; SORT {a}l GET {}{a}*
SSUBSCRIBE a b; SPUBLISH a x; PUBSUB SHARDNUMSUB a b; WATCH a b
MULTI; SET a 1; SET b 1; EXEC; MULTI; MGET a b; EXEC; MULTI; SET a 1; SPUBLISH b x; EXEC; EXISTS a
WATCH a; MULTI; SET {a}b 1; PING; EXEC
"#;

#[test]
fn slot_errors_match_redis_cluster() {
    let bus = free_port().to_string();
    let Some(redis) = RedisServer::start_with(&["--cluster-enabled", "yes", "--cluster-port", &bus]) else {
        return;
    };
    let pontoon = Cluster::start(1, &["--cluster-mode", "strict"]);
    let mut servers = [redis.port(), pontoon.port(1)].map(|port| Connection::open(port).unwrap());
    assert_eq!(servers[0].ask("CLUSTER ADDSLOTSRANGE 0 16383"), Reply::Ok);
    wait_until("Redis serves", || text(&servers[0].ask("CLUSTER INFO")).contains("cluster_state:ok"));
    wait_until("Pontoon is strict", || matches!(servers[1].ask("CLUSTER INFO"), Reply::Bytes(_)));
    for request in REQUESTS.split([';', '\n']).map(str::trim).filter(|request| !request.is_empty()) {
        let [expected, actual] = servers.each_mut().map(|server| server.ask(request));
        assert_eq!(actual, expected, "{request}");
    }
}
