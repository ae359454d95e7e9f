//! Every version can read the data written by earlier versions.
//!
//! `compatibility/<level>.tgz` has a data directory, a backup and an archive of the version that
//! introduced this feature level. `<level>-shards.tgz` has the same from a cluster that has split,
//! and its archive is encrypted. `PONTOON_UPDATE=1 cargo test --workspace compatibility::`
//! writes the samples of a new level. Those of a released version never change.
//! `development.tgz` is from an earlier revision of level 2.

use std::{fs, path::Path, process::Command};

use age::{pq::Identity, secrecy::ExposeSecret};
use bytes::BytesMut;
use pontoon_kv::{FeatureLevel, Levels};
use pontoon_resp::{Protocol, Reply, encode};
use pontoon_watchdog::Watchdog;
use tempfile::TempDir;

use crate::support::{
    Connection, Ended, Process, SingleServer, array, bulk, free_port, pontoon, text, wait_until,
};

const PONTOON: &str = env!("CARGO_BIN_EXE_pontoon");

/// Commands that write values of all types, and commands that read them back. Tabs don't separate
/// arguments.
const VALUES: [(&str, &str); 29] = [
    ("SET string text", "GET string"),
    ("SETRANGE long 9000 end", "GETRANGE long 8999 -1"),
    ("SET key value EXAT 9000000000", "EXPIRETIME key"),
    ("HSET hash field value", "HGETALL hash"),
    ("RPUSH list a b c", "LRANGE list 0 -1"),
    ("SADD set member", "SMEMBERS set"),
    ("ZADD zset 1.5 member", "ZRANGE zset 0 -1 WITHSCORES"),
    ("XADD stream 1-1 field value", "XRANGE stream - +"),
    ("XGROUP CREATE stream group 0", "XINFO GROUPS stream"),
    ("PFADD visitors a b c", "PFCOUNT visitors"),
    ("EVAL for\ti=1,500\tdo\tredis.call('ZADD','pages',i,i)end 0", "ZRANK pages 400"),
    ("EVAL for\ti=1,500\tdo\tredis.call('HSET','fields',i,i)end 0", "HMGET fields 1 250 500"),
    ("EVAL for\ti=1,500\tdo\tredis.call('SADD','members',i)end 0", "SMISMEMBER members 0 1 500"),
    ("EVAL for\ti=1,3000\tdo\tredis.call('RPUSH','jobs',i)end 0", "LRANGE jobs 1499 1501"),
    ("EVAL for\ti=1,900\tdo\tredis.call('XADD','events',i,'f',i)end 0", "XRANGE events 449 451"),
    ("HEXPIREAT fields 9000000000 FIELDS 1 250", "HEXPIRETIME fields FIELDS 2 1 250"),
    ("XGROUP CREATE events workers 0", "XLEN events"),
    ("XREADGROUP GROUP workers ann COUNT 300 STREAMS events >", "XPENDING events workers"),
    ("JSON.SET document $ {\"a\":[1,2.5,null,\"text\"]}", "JSON.GET document"),
    ("JSON.SET array $ []", "JSON.ARRLEN array"),
    ("EVAL for\ti=1,3000\tdo\tredis.call('JSON.ARRAPPEND','array','$',i)end 0", "JSON.GET array $[1500]"),
    ("EVAL redis.call('SET','blob',('large'):rep(60000)) 0", "GETRANGE blob 199998 200002"),
    ("EVAL redis.call('HSET','fields','long',('large'):rep(2000)) 0", "HSTRLEN fields long"),
    ("COPY string string DB 3", "EVAL redis.call('SELECT',3)return\tredis.call('GET','string') 0"),
    ("CONFIG SET notify-keyspace-events Ex", "CONFIG GET notify-keyspace-events"),
    ("SCRIPT LOAD return(1)", "EVALSHA 930269f31393d0be681588b6ab08dccee7d6bb67 0"),
    ("EVAL return(2) 0", "EVALSHA 572625a1039fb30b308c236ab7091a2bd7724d22 0"),
    ("FUNCTION LOAD #!lua\tname=l\nredis.register_function('f',function()return(3)end)", "FCALL f 0"),
    ("ACL SETUSER shop on >password ~cart:* +get", "ACL GETUSER shop"),
];

/// Like [`VALUES`], for [`FeatureLevel::SECOND`].
const INDEXES: [(&str, &str); 9] = [
    ("JSON.SET document $ {\"a\":[1,2.5,null,\"text\"]}", "JSON.GET document"),
    ("HSET h:0 text running\tdogs tag a,b number 1.5 place 2,48 vector AAAABBBB", "EXISTS h:0"),
    (
        "FT.CREATE hashes PREFIX 1 h: SCHEMA text TEXT tag TAG INDEXMISSING number NUMERIC SORTABLE \
         place GEO vector VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2",
        "FT.SEARCH hashes run WITHSCORES NOCONTENT",
    ),
    (
        "EVAL for\ti=1,1500\tdo\tredis.call('HSET','h:'..i,'number',i,'tag','b')end 0",
        "FT.SEARCH hashes @tag:{b}@number:[9\t1400] NOCONTENT SORTBY number DESC",
    ),
    ("HSET h:1 vector BBBBAAAA", "FT.SEARCH hashes *=>[KNN\t2\t@vector\t$v] PARAMS 2 v AAAABBBC DIALECT 2"),
    ("HSET h:2 number invalid", "FT.SEARCH hashes * LIMIT 0 0"),
    ("EXPIREAT h:0 9000000000", "FT.SEARCH hashes @place:[2\t48\t1\tkm] NOCONTENT"),
    ("FT.CREATE documents ON JSON PREFIX 1 doc SCHEMA $.a[3] AS word TAG", "FT.TAGVALS documents word"),
    ("FT.ALIASADD alias documents", "FT.SEARCH alias @word:{text}"),
];

/// Like [`VALUES`], for [`FeatureLevel::THIRD`].
const LEVEL_3: &[(&str, &str)] = &[
    ("BF.INSERT full CAPACITY 2 NONSCALING ITEMS a b", "BF.SCANDUMP full 0"),
    ("BF.ADD small item", "BF.SCANDUMP small 1"),
    ("EVAL for\ti=1,2000\tdo\tredis.call('BF.ADD','grown',i)end 0", "BF.SCANDUMP grown 2500"),
    ("BF.RESERVE sparse 0.001 300000000", "BF.INFO sparse"),
    ("BF.MADD sparse a b", "BF.MEXISTS sparse a b c"),
    ("CONFIG SET db9-bytes-max 1mb db9-record-expired yes", "CONFIG GET db9-record-expired"),
];

/// Each level's sample has the records that the level introduced.
fn values(level: FeatureLevel) -> &'static [(&'static str, &'static str)] {
    match level {
        FeatureLevel::FIRST => &VALUES,
        FeatureLevel::SECOND => &INDEXES,
        _ => LEVEL_3,
    }
}

#[track_caller]
fn assert_level(server: &SingleServer, level: FeatureLevel) {
    let info = text(&server.call(&["INFO", "raft"]));
    assert!(info.contains(&format!("raft_feature_level:{level}\r")), "{info}");
}

/// Returns each read with its reply in RESP, which stays stable even if we rename our types.
fn replies(server: &SingleServer, level: FeatureLevel) -> String {
    let line = |read| {
        let mut reply = BytesMut::new();
        encode(&server.call(&words(read)), Protocol::Resp2, &mut reply);
        format!("{read}: {}\n", reply.escape_ascii())
    };
    values(level).iter().map(|(_, read)| line(read)).collect()
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn history(flags: &[&str], directory: &Path) -> String {
    Ended::of(pontoon(&["history", "archive"]).args(flags).current_dir(directory)).stdout
}

fn run(program: &str, args: &[&str], directory: &Path) {
    Ended::of(Command::new(program).args(args).current_dir(directory)).expect(0, &[]);
}

fn file(sample: &str) -> String {
    format!("{}/tests/compatibility/{sample}.tgz", env!("CARGO_MANIFEST_DIR"))
}

fn unpack(sample: &str) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    run("tar", &["-xzf", &file(sample)], directory.path());
    directory
}

/// Unpacks the sample for each known level. `write` generates the sample for a new level.
fn samples(suffix: &str, write: fn(&Path)) -> Vec<(FeatureLevel, TempDir)> {
    let newest = file(&format!("{}{suffix}", Levels::KNOWN.highest));
    if std::env::var_os("PONTOON_UPDATE").is_some() && !Path::new(&newest).exists() {
        let directory = tempfile::tempdir().unwrap();
        write(directory.path());
        run("tar", &["-czf", &newest, "--exclude=spare", "."], directory.path());
    }
    let levels = Levels::KNOWN.lowest.0..=Levels::KNOWN.highest.0;
    levels.map(|level| (FeatureLevel(level), unpack(&format!("{level}{suffix}")))).collect()
}

fn write_one_shard(directory: &Path) {
    let first = tempfile::tempdir().unwrap();
    let server = SingleServer::start(first.path(), &[]);
    let address = format!("127.0.0.1:{}", server.port);
    // The archive's log contains all values, so later versions must execute these commands
    // identically.
    let archiver =
        Process::spawn(pontoon(&["archive", "archive", "--servers", &address]).current_dir(directory));
    wait_until("the archive has a base", || !history(&[], directory).is_empty());
    for (write, _) in values(Levels::KNOWN.highest) {
        let reply = server.call(&words(write));
        assert!(!matches!(reply, Reply::Error(_)), "{write}: {reply:?}");
    }
    server.call(&["SET", "last", "archived"]);
    wait_until("the archive has all writes", || {
        !history(&["--key", "last", "--since", "1h"], directory).is_empty()
    });
    drop(archiver);
    server.call(&["PONTOON", "FORGET-ARCHIVE"]);
    run(PONTOON, &["backup", "backup", "--servers", &address], directory);
    server.stop();
    // Its data is in the state store. Later entries are in the log.
    run(PONTOON, &["restore", "backup", "--data", "data"], directory);
    let server = SingleServer::start(&directory.join("data"), &[]);
    server.call(&["SET", "last", "entry"]);
    fs::write(directory.join("replies"), replies(&server, Levels::KNOWN.highest)).unwrap();
    server.stop();
}

/// The backup's state contains the shard records, and the logs and archive contain the split.
fn write_two_shards(directory: &Path) {
    let tool = |line: &str| run(PONTOON, &words(line), directory);
    let spawn = |line: &str| Process::spawn(pontoon(&words(line)).current_dir(directory));
    // The shards keep dialing each other on these ports, which no other test uses.
    let servers = "--servers 127.0.0.1:7771";
    let _parent = spawn("serve --data data/shard-0 --listen 127.0.0.1:7771 --peer-listen 127.0.0.1:8771");
    tool(&format!("wait {servers}"));
    let _child = spawn(
        "serve --data data/shard-8192 --listen 127.0.0.1:7772 --peer-listen 127.0.0.1:8772 \
         --join 127.0.0.1:8771 --for-split",
    );
    let key = Identity::generate();
    fs::write(directory.join("key"), key.to_string().expose_secret()).unwrap();
    let _archiver = spawn(&format!("archive archive --encrypt-to {} {servers}", key.to_public()));
    wait_until("the archive has a base", || !history(&[], directory).is_empty());
    for line in ["pin 3:9000", "config cluster-mode strict", "put a before", "put b before"] {
        tool(&format!("{line} {servers}"));
    }
    let mut client = Connection::open(7771).unwrap();
    assert_eq!([client.ask("SELECT 3"), client.ask("SET b pinned")], [Reply::Ok, Reply::Ok]);
    wait_until("the new server has joined", || text(&client.ask("PONTOON STATUS")).contains(":7772"));
    tool(&format!("split --shard 0 --accept-reordering {servers}"));
    assert_eq!(client.ask("ACL SETUSER shop on nopass"), Reply::Ok);
    for key in ["a", "b"] {
        tool(&format!("append {key} ,after {servers}"));
    }
    let appends = ["--command", "append", "--since", "1h", "--identity-file", "key"];
    wait_until("the archive has all writes", || history(&appends, directory).lines().count() == 2);
    tool(&format!("backup backup {servers}"));
}

#[test]
fn data_of_all_known_feature_levels_is_readable() {
    let watchdog = Watchdog::start();
    for (level, directory) in samples("", write_one_shard) {
        watchdog.reset();
        for name in ["data", "backup", "archive"] {
            run(PONTOON, &["verify", name, "--max-age", "36500d"], directory.path());
        }
        run(PONTOON, &["restore", "archive", "--data", "replayed"], directory.path());
        for (data, last) in [("data", "entry"), ("replayed", "archived")] {
            let server = SingleServer::start(&directory.path().join(data), &[]);
            assert_eq!(server.call(&["GET", "last"]), bulk(last));
            assert_level(&server, level);
            assert_eq!(
                replies(&server, level),
                fs::read_to_string(directory.path().join("replies")).unwrap()
            );
        }
    }
}

#[test]
fn shards_of_all_known_feature_levels_are_readable() {
    let watchdog = Watchdog::start();
    for (level, directory) in samples("-shards", write_two_shards) {
        watchdog.reset();
        for line in [
            "verify data/shard-0",
            "verify data/shard-8192",
            "verify backup",
            "verify archive --identity-file key --max-age 36500d",
            "restore backup --data restored",
            "restore archive --identity-file key --data replayed",
        ] {
            run(PONTOON, &words(line), directory.path());
        }
        for data in ["data", "restored", "replayed"] {
            let start = |shard| SingleServer::start(&directory.path().join(data).join(shard), &[]);
            let (parent, child) = (start("shard-0"), start("shard-8192"));
            for (server, key) in [(&parent, "b"), (&child, "a")] {
                assert_eq!(server.call(&["GET", key]), bulk("before,after"), "{data}");
                assert_eq!(server.call(&["DBSIZE"]), Reply::Integer(1), "{data}");
                assert_level(server, level);
            }
            assert_eq!(parent.call(&["ACL", "USERS"]), array(&["default", "shop"]), "{data}");
            let mut pinned = Connection::open(child.port).unwrap();
            assert_eq!([pinned.ask("SELECT 3"), pinned.ask("GET b")], [Reply::Ok, bulk("pinned")], "{data}");
        }
    }
}

#[test]
fn a_development_builds_data_moves_only_through_a_backup() {
    let (_watchdog, directory) = (Watchdog::start(), unpack("development"));
    for line in [
        &format!(
            "serve --data data --listen 127.0.0.1:{} --peer-listen 127.0.0.1:{}",
            free_port(),
            free_port()
        ),
        "recover data --data recovered --accept-loss",
        "restore archive --data replayed",
        "verify data",
        "inspect data",
        "verify archive --max-age 36500d",
    ] {
        let refused = Ended::of(pontoon(&words(line)).current_dir(directory.path()));
        assert!(refused.code != 0 && refused.text().contains("development build"), "{}", refused.text());
    }
    run(PONTOON, &["restore", "backup", "--data", "moved"], directory.path());
    let server = SingleServer::start(&directory.path().join("moved"), &[]);
    let expected = fs::read_to_string(directory.path().join("replies")).unwrap();
    assert_eq!(replies(&server, FeatureLevel::SECOND), expected);
}
