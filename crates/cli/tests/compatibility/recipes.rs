//! Writes the samples. To add one, run the test that checks its recipe with these variables:
//!
//! ```sh
//! PONTOON_SAMPLE=3-log PONTOON_WRITERS=/path/to/pontoon \
//!     cargo test --workspace --test cli compatibility::recipes
//! ```
//!
//! `PONTOON_WRITERS` lists the binaries that serve the cluster in turn, with commas, and defaults to
//! this build. The sample's name selects the recipe. An existing sample is never replaced.

use std::{env, fs, path::Path, process::Command};

use age::{pq::Identity, secrecy::ExposeSecret};
use pontoon_resp::Reply;
use pontoon_watchdog::Watchdog;

use super::{PONTOON, check_log_sample, file, level_of, reply_line, run, tool, words};
use crate::support::{Connection, Ended, Process, SingleServer, pontoon, tables, text, wait_until};

type Values = &'static [(&'static str, &'static str)];

/// The values that each level adds, starting with level 1.
const LEVELS: &[&[Values]] = &[&[&VALUES], &[&INDEXES, EDITS], &[LEVEL_3], &[LEVEL_4]];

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

/// Like [`VALUES`], for level 2.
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

/// Like [`VALUES`], for level 3.
const LEVEL_3: &[(&str, &str)] = &[
    ("BF.INSERT full CAPACITY 2 NONSCALING ITEMS a b", "BF.SCANDUMP full 0"),
    ("BF.ADD small item", "BF.SCANDUMP small 1"),
    ("EVAL for\ti=1,2000\tdo\tredis.call('BF.ADD','grown',i)end 0", "BF.SCANDUMP grown 2500"),
    ("BF.RESERVE sparse 0.001 300000000", "BF.INFO sparse"),
    ("BF.MADD sparse a b", "BF.MEXISTS sparse a b c"),
    ("CONFIG SET db9-bytes-max 1mb db9-record-expired yes", "CONFIG GET db9-record-expired"),
];

/// Like [`VALUES`], for level 4.
const LEVEL_4: &[(&str, &str)] = &[
    ("EVAL for\ti=1,3000\tdo\tredis.call('SET','gone:'..i,i,'PX',1)end 0", "EXISTS gone:1"),
    ("ACL SETUSER analyst +@timeseries -@topk", "ACL GETUSER analyst"),
    (
        "EVAL redis.call('SELECT',9)redis.call('SET','overdue','v','PXAT',5) 0",
        "EVAL redis.call('SELECT',9)return\tredis.call('XRANGE','__expired__','-','+') 0",
    ),
    ("HSET h:3 number invalid", "FT.SEARCH hashes run SCORER TFIDF WITHSCORES NOCONTENT"),
    ("EVAL for\ti=1,10200\tdo\tredis.call('XADD','backlog',i,'f','')end 0", "XLEN backlog"),
    ("XGROUP CREATE backlog workers 0", "XINFO GROUPS backlog"),
    ("XREADGROUP GROUP workers ann COUNT 10100 NOACK STREAMS backlog >", "XPENDING backlog workers"),
    ("IMPORT BEGIN 0@7 id source", "IMPORT STATUS"),
    (
        "IMPORT APPLY 1 0 10 position 7 3 SET imported value",
        "EVAL redis.call('SELECT',7)return\tredis.call('GET','imported') 0",
    ),
    ("SET outside value", "GET outside"),
    ("IMPORT CUTOVER 1 1", "IMPORT STATUS"),
    ("IMPORT FINISH 1", "IMPORT STATUS"),
];

/// Changes to long JSON arrays, which level 2 stores in pages.
const EDITS: Values = &[
    ("JSON.ARRINSERT array $ 700 -1 -2 -3", "JSON.GET array $[698:705]"),
    ("JSON.NUMINCRBY array $[2000:2600] 1", "JSON.GET array $[2597:2603]"),
    (
        "EVAL redis.call('JSON.SET','nested','$','{\"a\":['..('7,'):rep(4000)..'8]}') 0",
        "JSON.ARRLEN nested $.a",
    ),
    ("JSON.SET nested $.a[10:3000] 9", "JSON.GET nested $.a[2998:3002]"),
];

/// Writes that revision 3 of level 2 executes, although the final rules don't. The document is
/// stored unsplit, and only that revision has room to split it before the loop.
const DOUBTFUL: Values = &[
    ("CONFIG SET db0-bytes-max 1mb write-steps-max 200000", "CONFIG GET db0-bytes-max"),
    ("EVAL redis.call('JSON.SET','flat','$','{\"a\":['..('7,'):rep(140000)..'8]}') 0", "EXISTS flat"),
    ("CONFIG SET db0-bytes-max 2mb", "CONFIG GET db0-bytes-max"),
    ("JSON.NUMINCRBY flat $.a[0] 1", "JSON.GET flat $.a[0]"),
    (
        "EVAL for\ti=1,200\tdo\tredis.call('JSON.NUMINCRBY',KEYS[1],'$.a[1]',1)end 1 flat",
        "JSON.GET flat $.a[1]",
    ),
];

/// A search index, in whatever format the build has.
const EARLIER: Values =
    &[("FT.CREATE hashes SCHEMA text TEXT", "FT._LIST"), ("HSET hash text dogs", "FT.SEARCH hashes dog")];

#[test]
fn a_new_sample_passes_its_checks() {
    let _watchdog = Watchdog::start();
    let directory = tempfile::tempdir().unwrap();
    let writers = env::var("PONTOON_WRITERS").unwrap_or(PONTOON.to_owned());
    let writers = Vec::from_iter(writers.split(','));
    let all_values = |level: u32| LEVELS.iter().take(level as usize).copied().flatten().copied().collect();
    let Ok(name) = env::var("PONTOON_SAMPLE") else {
        let level = write_log(&writers, &all_values, directory.path());
        return check_log_sample(directory.path(), level);
    };
    assert!(!Path::new(&file(&name)).exists(), "a sample never changes");
    match &name[..] {
        name if name.ends_with("-shards") => write_two_shards(directory.path()),
        name if name.ends_with("-doubtful") => _ = write_log(&writers, &|_| vec![DOUBTFUL], directory.path()),
        name if name.starts_with("earlier-") => _ = write_log(&writers, &|_| vec![EARLIER], directory.path()),
        _ => _ = write_log(&writers, &all_values, directory.path()),
    }
    run("tar", &["-czf", &file(&name), "--exclude=spare", "."], directory.path());
}

/// Writes the `values` of the cluster's level with each of the `writers`, and upgrades the cluster in
/// between. Returns its last level.
fn write_log(writers: &[&str], values: &dyn Fn(u32) -> Vec<Values>, directory: &Path) -> u32 {
    let mut written: Vec<Values> = Vec::new();
    let mut level = 0;
    for writer in writers {
        let server = SingleServer::start_program(writer, &directory.join("killed"));
        let address = format!("127.0.0.1:{}", server.port);
        let command = |line: &str| {
            let mut command = Command::new(writer);
            command.args(words(line)).env("PONTOON_SERVERS", &address).current_dir(directory);
            command
        };
        let prints = |line: &str| !Ended::of(&mut command(line)).stdout.is_empty();
        let archiver = Process::spawn(&mut command("archive archive"));
        wait_until("the archive has a base", || prints("history archive"));
        if level > 0 {
            wait_until("the cluster is upgraded", || Ended::of(&mut command("upgrade")).code == 0);
        }
        server.call(&["DBSIZE"]);
        level = level_of(&server);
        for new in values(level).split_off(written.len()) {
            for (write, _) in new {
                let reply = server.call(&words(write));
                assert!(!matches!(reply, Reply::Error(_)), "{write}: {reply:?}");
            }
            written.push(new);
        }
        let reads = written.iter().copied().flatten().map(|(_, read)| reply_line(&server, read));
        fs::write(directory.join("replies"), String::from_iter(reads)).unwrap();
        server.call(&["GETDEL", &format!("end-of-{level}")]);
        let finds_end = || {
            let found = Ended::of(&mut command("history archive --command getdel --since 1h")).stdout;
            found.contains(&format!("end-of-{level}"))
        };
        wait_until("the archive has all writes", finds_end);
        drop(archiver);
        server.call(&["PONTOON", "FORGET-ARCHIVE"]);
        let _ = fs::remove_file(directory.join("backup"));
        Ended::of(&mut command("backup backup")).expect(0, &[]);
    }
    run("cp", &["-r", "killed", "stopped"], directory);
    let server = SingleServer::start_program(writers[writers.len() - 1], &directory.join("stopped"));
    server.call(&["DBSIZE"]);
    server.stop();
    if env::var_os("PONTOON_SAMPLE").is_some() {
        assert!(tables(&directory.join("killed")).is_empty(), "a flush has spared the log its replay");
    }
    level
}

fn history(flags: &[&str], directory: &Path) -> String {
    Ended::of(pontoon(&["history", "archive"]).args(flags).current_dir(directory)).stdout
}

/// The backup's state contains the shard records, and the logs and archive contain the split.
fn write_two_shards(directory: &Path) {
    let tool = |line: &str| {
        tool(line, directory).expect(0, &[]);
    };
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
