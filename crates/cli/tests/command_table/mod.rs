//! `docs/commands.md` lists every command of Redis 8.10 and Valkey 9.1, and says whether it works.
//! `PONTOON_UPDATE=1` rewrites it.
//!
//! A server's `COMMAND` lists the commands that exist. `redis-7.txt` lists those of Redis, some
//! with a remark: `NAME... differs: how` for commands that exist, `NAME... no: why` for others.

use std::{collections::BTreeMap, fmt::Write, fs};

use pontoon_resp::Reply;

use crate::support::{Cluster, text};

const REDIS: &str = include_str!("redis-7.txt");
const DOCUMENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/commands.md");

const INTRODUCTION: &str = "\
# Commands

This page lists every command in Redis 8.10 and Valkey 9.1, whether Pontoon supports it, and how its behavior differs.
Where Redis and Valkey disagree, Pontoon follows Redis.
[JSON](json.md), [search](search.md) and [Bloom filters](bloom.md) are built in. The other Redis modules aren't supported: time series (`TS.*`) and the other probabilistic data types (`CF.*`, `CMS.*`, `TOPK.*`, `TDIGEST.*`).

You can use Pontoon for caches, web sessions, locks, rate limiters, counters, leaderboards, job queues and streams.
It's tested with BullMQ, RQ, Celery, Sidekiq, socket.io, Django's cache and sessions, django-redis, redlock and redis-py's locks.
Give redlock only one address, because all servers share the same locks.

These differences apply to all commands:

- **Eviction is per database, and off by default.** Instead of setting `maxmemory`, give your cache [its own database with a size limit](caches.md).
- A request can fail with an [unknown outcome](errors.md).
- Keys expire according to the cluster time, which `TIME` returns.
- A floating-point number may be printed with different trailing digits than in Redis, but parses to the same value.
- In a sharded cluster, a server holds only its own shard's keys. To run `KEYS`, `SCAN`, `DBSIZE`, `FLUSHALL` and similar commands on all shards, [use the proxy](sharded.md#through-the-proxy).
";

#[test]
fn the_command_table_is_up_to_date() {
    let cluster = Cluster::start(1, &[]);
    let document = document(&summaries(&cluster));
    if std::env::var_os("PONTOON_UPDATE").is_some() {
        return fs::write(DOCUMENT, document).unwrap();
    }
    let current = fs::read_to_string(DOCUMENT).unwrap();
    for (current, expected) in current.lines().zip(document.lines()) {
        assert_eq!(current, expected, "run this test with PONTOON_UPDATE=1 to rewrite docs/commands.md");
    }
    assert_eq!(current.len(), document.len(), "run this test with PONTOON_UPDATE=1");
}

/// A server's command names in uppercase, with their summaries.
fn summaries(cluster: &Cluster) -> BTreeMap<String, String> {
    let Reply::Array(docs) = cluster.connect(1).call(&["COMMAND", "DOCS"]) else { panic!("no array") };
    let (pairs, _) = docs.as_chunks();
    let summary = |fields: &Reply| match fields {
        Reply::Array(fields) => text(&fields[1]),
        other => panic!("no array: {other:?}"),
    };
    pairs.iter().map(|[name, fields]| (text(name).to_uppercase(), summary(fields))).collect()
}

fn document(summaries: &BTreeMap<String, String>) -> String {
    let mut own = summaries.clone();
    let mut document = INTRODUCTION.to_string();
    for section in REDIS.split("\n\n") {
        let (title, lines) = section.split_once('\n').expect("a section has lines");
        write!(document, "\n{title}\n\n| command | works | |\n| --- | --- | --- |\n").unwrap();
        let mut rows: Vec<Row> = Vec::new();
        for (name, works, remark) in lines.lines().flat_map(commands) {
            let exists = own.remove(name).is_some();
            assert!(works != "no" || !exists, "{name} exists: change redis-7.txt");
            let (works, remark) = if exists || works == "no" { (works, remark) } else { ("not yet", "") };
            match rows.iter_mut().find(|row| (row.works, row.remark) == (works, remark)) {
                Some(row) => row.names.push(name),
                None => rows.push(Row { names: vec![name], works, remark }),
            }
        }
        for Row { names, works, remark } in rows {
            writeln!(document, "| `{}` | {works} | {remark} |", names.join("` `")).unwrap();
        }
    }
    document.push_str("\n## Only in Pontoon\n\n| command | |\n| --- | --- |\n");
    for (name, summary) in own.iter().filter(|(name, _)| !name.contains('|')) {
        writeln!(document, "| `{name}` | {} |", summary.replace('|', "\\|")).unwrap();
    }
    document
}

/// Commands with the same remark.
struct Row {
    names: Vec<&'static str>,
    works: &'static str,
    remark: &'static str,
}

/// The commands on a line, each paired with the line's remark.
fn commands(line: &'static str) -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    let (names, remark) = line.split_once(": ").unwrap_or((line, ""));
    let (names, works) = match (names.strip_suffix(" differs"), names.strip_suffix(" no")) {
        (Some(names), _) => (names, "differs"),
        (_, Some(names)) => (names, "no"),
        _ => (names, "yes"),
    };
    names.split_whitespace().map(move |name| (name, works, remark))
}
