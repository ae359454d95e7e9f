//! Each version reads the data of earlier ones.
//!
//! `compatibility/<level>.tgz` has a data directory, a backup and an archive of the version that
//! introduced this feature level. `PONTOON_UPDATE=1 cargo test -p pontoon-cli compatibility::`
//! writes the sample of a new level. That of a released version never changes.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use bytes::BytesMut;
use pontoon_kv::Levels;
use pontoon_resp::{Protocol, Reply, encode};
use pontoon_watchdog::Watchdog;

use crate::support::{Ended, Process, SingleServer, bulk, wait_until};

/// Commands that write values of all types, and reads of them. Tabs don't separate arguments.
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

/// Returns each read with its reply in RESP, which outlasts the names of our types.
fn replies(server: &SingleServer) -> String {
    let line = |read| {
        let mut reply = BytesMut::new();
        encode(&server.call(&words(read)), Protocol::Resp2, &mut reply);
        format!("{read}: {}\n", reply.escape_ascii())
    };
    VALUES.iter().map(|(_, read)| line(read)).collect()
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn run(program: &str, args: &[&str], folder: &Path) {
    Ended::of(Command::new(program).args(args).current_dir(folder)).expect(0, &[]);
}

fn sample(level: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/compatibility/{level}.tgz"))
}

/// Writes the sample of the present version.
fn write_sample() {
    let (pontoon, folder) = (env!("CARGO_BIN_EXE_pontoon"), tempfile::tempdir().unwrap());
    let server = SingleServer::start(&folder.path().join("first"), &[]);
    let address = format!("127.0.0.1:{}", server.port);
    let history = |flags: &[&str]| {
        Ended::of(Command::new(pontoon).args(["history", "archive"]).args(flags).current_dir(&folder)).stdout
    };
    // The archive has all values in its log, so a later version must execute these commands alike.
    let archiver = Process::spawn(
        Command::new(pontoon).args(["archive", "archive", "--servers", &address]).current_dir(&folder),
    );
    wait_until("the archive has a base", || !history(&[]).is_empty());
    for (write, _) in VALUES {
        let reply = server.call(&words(write));
        assert!(!matches!(reply, Reply::Error(_)), "{write}: {reply:?}");
    }
    server.call(&["SET", "last", "archived"]);
    wait_until("the archive has all writes", || !history(&["--key", "last", "--since", "1h"]).is_empty());
    drop(archiver);
    server.call(&["PONTOON", "FORGET-ARCHIVE"]);
    run(pontoon, &["backup", "backup", "--servers", &address], folder.path());
    server.stop();
    // Its data is in the state store. Later entries are in the log.
    run(pontoon, &["restore", "backup", "--data", "data"], folder.path());
    let server = SingleServer::start(&folder.path().join("data"), &[]);
    server.call(&["SET", "last", "entry"]);
    fs::write(folder.path().join("replies"), replies(&server)).unwrap();
    server.stop();
    let sample = sample(Levels::KNOWN.highest.0);
    run(
        "tar",
        &["-czf", sample.to_str().unwrap(), "--exclude=spare", "data", "backup", "archive", "replies"],
        folder.path(),
    );
}

#[test]
fn data_of_all_known_feature_levels_is_readable() {
    let _watchdog = Watchdog::start();
    if std::env::var_os("PONTOON_UPDATE").is_some() && !sample(Levels::KNOWN.highest.0).exists() {
        write_sample();
    }
    for level in Levels::KNOWN.lowest.0..=Levels::KNOWN.highest.0 {
        let folder = tempfile::tempdir().unwrap();
        run("tar", &["-xzf", sample(level).to_str().unwrap()], folder.path());
        let pontoon = env!("CARGO_BIN_EXE_pontoon");
        for name in ["data", "backup", "archive"] {
            run(pontoon, &["verify", name, "--max-age", "36500d"], folder.path());
        }
        run(pontoon, &["restore", "archive", "--data", "replayed"], folder.path());
        for (data, last) in [("data", "entry"), ("replayed", "archived")] {
            let server = SingleServer::start(&folder.path().join(data), &[]);
            assert_eq!(server.call(&["GET", "last"]), bulk(last));
            assert_eq!(replies(&server), fs::read_to_string(folder.path().join("replies")).unwrap());
        }
    }
}
