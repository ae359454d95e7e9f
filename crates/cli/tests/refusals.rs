//! Operators learn of requests that a limit refuses, even if the application swallows the errors.

use pontoon_kv::Limit;
use pontoon_resp::Reply;

use crate::support::{Cluster, http_get};

const FLAGS: [&str; 10] = [
    "--key-bytes-max",
    "4",
    "--value-bytes-max",
    "1KiB",
    "--reply-bytes-max",
    "1KiB",
    "--write-steps-max",
    "131072",
    "--request-timeout",
    "1m",
];

/// The sum of the metric over all servers.
fn refusals(cluster: &Cluster, limit: Limit) -> u64 {
    let series = format!("pontoon_limit_refusals_total{{setting=\"{}\"}} ", limit.name());
    let count = |id| {
        let (_, text) = http_get(cluster.admin_port(id), "/metrics");
        text.lines().find_map(|line| line.strip_prefix(&series)).unwrap().parse::<u64>().unwrap()
    };
    cluster.ids().into_iter().map(count).sum()
}

#[test]
fn each_refused_request_counts_once_for_its_limit() {
    let cluster = Cluster::start(3, &FLAGS);
    let mut client = cluster.connect(cluster.await_leader());
    assert_eq!(client.ask("SETRANGE k 1000 v"), Reply::Integer(1001));
    assert_eq!(client.ask("SADD s m"), Reply::Integer(1));
    let huge = format!("SET|k|{}", "v".repeat(3 << 20));
    for (expected, requests) in [
        (Some(Limit::KeyBytes), "SET|too-long|v"),
        (Some(Limit::ValueBytes), &huge),
        (Some(Limit::ValueBytes), "SETRANGE|k|2000|v"),
        (Some(Limit::ValueBytes), "MULTI;SETRANGE|k|2000|v;INCR|k;EXEC"),
        (Some(Limit::ValueBytes), "EVAL|for i = 1, 3 do redis.pcall('SETRANGE', 'k', 2000, 'v') end|0"),
        (Some(Limit::ReplyBytes), "EVAL|return redis.call('MGET', 'k', 'k', 'k')|0"),
        (Some(Limit::WriteSteps), "EVAL|while true do redis.call('INCR', 'n') end|0"),
        (Some(Limit::WriteSteps), "EVAL_RO|while true do end|0"),
        (Some(Limit::WriteMemory), "EVAL|redis.call('SRANDMEMBER', 's', -100000000)|0"),
        (None, "EVAL|return {err = 'ERR key exceeds maximum allowed size (key-bytes-max)'}|0"),
    ] {
        let before = Limit::ALL.map(|limit| (limit, refusals(&cluster, limit)));
        for request in requests.split(';') {
            client.call(&request.split('|').collect::<Vec<_>>());
        }
        for (limit, before) in before {
            let added = refusals(&cluster, limit) - before;
            assert_eq!(added, u64::from(expected == Some(limit)), "{limit:?} after {requests:.80}");
        }
    }
}

#[test]
fn the_doctor_suggests_the_command_that_stops_the_refusals() {
    let cluster = Cluster::start(1, &FLAGS);
    let mut client = cluster.connect(cluster.await_leader());
    let is_reported = || cluster.run(&["doctor"]).text().contains("pontoon config value-bytes-max 16MiB");
    cluster.wait_until("the doctor reports the limit", || {
        client.error_of("SETRANGE k 2000 v");
        is_reported()
    });
    cluster.run(&["config", "value-bytes-max", "16MiB"]).expect(0, &[]);
    assert_eq!(client.ask("SETRANGE k 2000 v"), Reply::Integer(2001));
    cluster.wait_until("the report ends", || !cluster.run(&["doctor"]).text().contains("value-bytes-max"));
}
