//! `COMMAND` describes the keys and the routing of each command as Redis does.

use std::collections::BTreeMap;

use pontoon_resp::Reply;

use super::{permissions::requests, redis::RedisServer};
use crate::support::{Cluster, Connection};

/// Pontoon's `PFCOUNT` is read-only, whereas Redis caches the result in the key.
const ONLY_READS: &str = "pfcount";

#[test]
fn keys_are_described_as_in_redis() {
    let Some(redis) = RedisServer::start() else { return };
    let pontoon = Cluster::start(1, &[]);
    let mut servers =
        [redis.port(), pontoon.port(1)].map(|port| Connection::open(port).expect("a connection"));
    let mut differences = Vec::new();

    let [of_redis, of_pontoon] = servers.each_mut().map(|server| keys_by_command(&server.call(&["COMMAND"])));
    let shared = of_pontoon.iter().filter_map(|(name, own)| Some((name, of_redis.get(name)?, own)));
    assert!(shared.clone().count() > 250);
    for (name, expected, actual) in shared.filter(|(name, ..)| *name != ONLY_READS) {
        if expected != actual {
            differences.push(format!("{name}: {expected:?} in Redis, but {actual:?}"));
        }
    }

    let others = ["WATCH a b", "FCALL f 1 a", "EVAL x 0", "GET", "GET a b", "OBJECT", "OBJECT x", "nosuch"];
    let others = others.into_iter().chain(["config|get a", "PING a b c", "ZUNION 3 a", "XGROUP CREATE"]);
    for request in requests().into_iter().chain(others.map(String::from)) {
        for subcommand in ["GETKEYS", "GETKEYSANDFLAGS"] {
            pontoon.watchdog.reset();
            let words: Vec<&str> = ["COMMAND", subcommand].into_iter().chain(request.split(' ')).collect();
            let [expected, actual] = servers.each_mut().map(|server| server.call(&words));
            let may_differ = subcommand != "GETKEYS" && words[2].eq_ignore_ascii_case(ONLY_READS);
            if expected != actual && !may_differ {
                differences.push(format!("{subcommand} {request}: {expected:?} in Redis, but {actual:?}"));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Commands that need fewer servers in Pontoon than in Redis, or that declare more routing tips.
const OTHER_POLICIES: [(&str, &str); 4] = [
    (
        "The cluster passes the change on",
        "acl|deluser acl|setuser function|delete function|flush function|load function|restore script|flush \
         script|load",
    ),
    (
        "One server is enough",
        "acl|save client|setinfo client|setname config|rewrite function|kill function|stats latency|doctor \
         latency|graph latency|histogram latency|history latency|latest latency|reset ping script|kill wait waitaof",
    ),
    ("Its options concern all keys together", "msetex"),
    (
        "Redis has no tips, although one shard isn't enough",
        "acl|log client|kill client|list client|unblock pubsub|channels pubsub|numpat pubsub|numsub \
         pubsub|shardchannels pubsub|shardnumsub",
    ),
];

#[test]
fn routing_is_described_as_in_redis() {
    let Some(redis) = RedisServer::start() else { return };
    let pontoon = Cluster::start(1, &[]);
    let [of_redis, of_pontoon] = [redis.port(), pontoon.port(1)]
        .map(|port| policies_by_command(&Connection::open(port).expect("a connection").call(&["COMMAND"])));
    let differs = |name: &&String| of_redis.get(*name).is_some_and(|tips| *tips != of_pontoon[*name]);
    let mut expected: Vec<&str> = OTHER_POLICIES.iter().flat_map(|(_, names)| names.split(' ')).collect();
    expected.sort_unstable();
    assert_eq!(of_pontoon.keys().filter(differs).collect::<Vec<_>>(), expected);
}

fn policies_by_command(commands: &Reply) -> BTreeMap<String, Vec<Reply>> {
    let mut found = BTreeMap::new();
    for fields in parts(commands).iter().map(parts) {
        let Reply::Bytes(name) = &fields[0] else { panic!("{fields:?} has no name") };
        let policies = parts(&fields[7]).iter().filter(|tip| format!("{tip:?}").contains("_policy:"));
        found.insert(name.escape_ascii().to_string(), policies.cloned().collect());
        found.extend(policies_by_command(&fields[9]));
    }
    found
}

/// The first key, last key, step and key specifications of each command and subcommand.
fn keys_by_command(commands: &Reply) -> BTreeMap<String, Vec<Reply>> {
    let mut found = BTreeMap::new();
    for fields in parts(commands).iter().map(parts) {
        let Reply::Bytes(name) = &fields[0] else { panic!("{fields:?} has no name") };
        // Only Redis's specifications start with human-readable notes.
        let key_specs =
            parts(&fields[8]).iter().map(parts).map(|spec| Reply::Array(spec[spec.len() - 6..].into()));
        found
            .insert(name.escape_ascii().to_string(), fields[3..6].iter().cloned().chain(key_specs).collect());
        found.extend(keys_by_command(&fields[9]));
    }
    found
}

fn parts(value: &Reply) -> &[Reply] {
    let Reply::Array(parts) = value else { panic!("{value:?} is no array") };
    parts
}
