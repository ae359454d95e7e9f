//! `pontoon import` from a running server: replicated commands, and failures on both sides.

use std::{
    fs::{self, File},
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    thread,
};

use bytes::Bytes;
use nix::sys::signal::Signal;
use pontoon_resp::Reply;

use super::{
    command,
    data::{LATER, LIBRARY, run},
    import_files::{expect, words},
    pontoon,
    server::{Program, Server},
    start_cluster,
};
use crate::support::{
    Cluster, Connection, Ended, Process, SetOnDrop, SingleServer, eventually, text, wait_until,
};

/// A running `pontoon import`. Dropping it is a `kill -9`.
pub(crate) struct Importer {
    process: Process,
    log: tempfile::NamedTempFile,
    /// The client ports of the cluster.
    ports: Vec<u16>,
}

/// Returns a field of `IMPORT STATUS` from the first server that answers.
pub(crate) fn import_field(ports: &[u16], name: &str) -> Option<String> {
    ports.iter().find_map(|port| {
        let Reply::Array(fields) = Connection::open(*port).ok()?.try_call(&["IMPORT", "STATUS"])? else {
            return None;
        };
        fields.into_iter().map(words).skip_while(|field| field != name).nth(1)
    })
}

impl Importer {
    pub(crate) fn start(cluster: &Cluster, url: &str, options: &[&str]) -> Importer {
        let log = tempfile::NamedTempFile::new().unwrap();
        let output = || File::options().append(true).open(log.path()).unwrap();
        let mut command = command(cluster, &[&["import", url, "--timeout", "60s"], options].concat());
        let ports = cluster.ids().into_iter().map(|id| cluster.port(id)).collect();
        Importer { process: Process::spawn(command.stdout(output()).stderr(output())), log, ports }
    }

    /// Starts an importer, and waits until it's replicating.
    pub(crate) fn following(cluster: &Cluster, url: &str, options: &[&str]) -> Importer {
        let importer = Importer::start(cluster, url, options);
        importer.await_following();
        importer
    }

    pub(crate) fn await_following(&self) {
        let follows = eventually(|| self.text().contains("To cut over").then_some(()));
        assert!(follows.is_some(), "{}", self.text());
    }

    pub(crate) fn text(&self) -> String {
        fs::read_to_string(self.log.path()).unwrap()
    }

    /// Waits until the cluster has every write that this connection made to the source.
    pub(crate) fn await_writes(&self, source: &mut Connection) {
        let info = text(&source.ask("INFO replication"));
        let end = info.lines().find_map(|line| line.strip_prefix("master_repl_offset:")?.parse::<u64>().ok());
        let end = end.unwrap();
        let applied = || import_field(&self.ports, "offset")?.parse().ok();
        let has_all = eventually(|| (applied() >= Some(end)).then_some(()));
        assert!(has_all.is_some(), "{}", self.text());
    }

    pub(crate) fn paused(&self, meanwhile: impl FnOnce()) {
        self.process.signal(Signal::SIGSTOP);
        meanwhile();
        self.process.signal(Signal::SIGCONT);
    }

    /// Kills an importer that may be about to exit by itself.
    pub(crate) fn kill(self) {
        self.process.kill();
    }

    pub(crate) fn end(mut self) -> Ended {
        let status = eventually(|| self.process.try_wait());
        let code = status.and_then(|status| status.code()).unwrap_or(-1);
        Ended { code, stdout: self.text(), stderr: String::new() }
    }

    pub(crate) fn finish(self, cluster: &Cluster) {
        let finished = pontoon(cluster, &["import", "--finish", "--writers-stopped", "--timeout", "60s"]);
        assert_eq!(finished.code, 0, "{}\n{}", finished.text(), self.text());
        self.end().expect(0, &["the cluster has every write"]);
    }
}

fn assert_equal(cluster: &Cluster, source: &Server) {
    pontoon(cluster, &["compare", &source.url()]).expect(0, &[]);
}

/// Commands that are rewritten for replication, or that a replica must treat specially.
const IN_ALL: &str = "SET a 1 EX 1000; SETEX b 1000 1; SET c 1; EXPIRE c 1000 NX; GETEX c EX 2000; SET d 1; GETDEL d;
    SET e 1; EXPIRE e -1; SADD s 1 2 3; SPOP s; SADD t 1; SPOP t 5; INCRBYFLOAT a 0.1; GETSET b 2; GEOADD g 13.3 38.1 p;
    RPUSH l 1 2 3 4 5; BLPOP l 1; LMPOP 1 l LEFT; BLMOVE l m LEFT RIGHT 1; ZADD z 1 a 2 b 3 c; BZPOPMIN z 1; ZMPOP 1 z MIN;
    EVAL redis.call('SELECT',2)redis.call('INCR','n')redis.call('SELECT',3)redis.call('INCR','n') 0;
    PFADD p a b; PFCOUNT p; PUBLISH channel message; SPUBLISH channel message; MOVE p 5; SWAPDB 5 6; MSETNX u 1 v 2;
    HINCRBYFLOAT h f 0.5; XADD x MAXLEN ~ 1 LIMIT 9 * f v; XADD x * f v; XADD x MINID ~ 1 * f v; XTRIM x MAXLEN ~ 9 LIMIT 9;
    XGROUP CREATE x g 0; XREADGROUP GROUP g c COUNT 2 STREAMS x >; XAUTOCLAIM x g d 0 0 COUNT 1";
const IN_VALKEY_AND_REDIS_8: &str =
    "SET k 1; SET k 2 IFEQ 1; SET k 3 IFEQ 2 EX 1000; MSETEX 2 i 1 j 2 NX EX 1000;
    HSET h a 1 b 2 c 3 d 4; HGETDEL h FIELDS 1 a; HEXPIRE h 1000 FIELDS 2 b c; HGETEX h PERSIST FIELDS 1 b;
    HINCRBY h c 1; HINCRBYFLOAT h c 0.5; HSETEX h FNX EX 1000 FIELDS 1 e 5; HPEXPIRE h 0 FIELDS 1 d";
const IN_VALKEY: &str = "SET w 1; DELIFEQ w 1";
const IN_REDIS_8: &str = "SET w 1 IFNE 2; DELEX w IFEQ 1; SET w 1 IFDNE 0000000000000000; DELEX w; INCREX r EX 1000;
    XADD y 1-1 f v; XADD y 2-2 f v; XADD y 3-3 f v; XADD y IDMP p i * f v; XADD y IDMPAUTO p * f v; XGROUP CREATE y g 0;
    XADD y IDMP p i * f v; XADD y MAXLEN 9 IDMPAUTO p * f v;
    XREADGROUP GROUP g c STREAMS y >; XACKDEL y g ACKED IDS 1 1-1; XDELEX y DELREF IDS 1 2-2; XNACK y g FAIL IDS 1 3-3;
    XADD y ACKED MAXLEN 1 * f v; XCFGSET x IDMP-MAXSIZE 5; BITOP DIFF bits a b; ZUNIONSTORE sum 1 z AGGREGATE COUNT";

fn follows_all_commands(program: Program, own: &[&str]) {
    let Some(source) = program.start(None) else { return };
    let (cluster, connection) = (start_cluster(), &mut source.connect());
    run(
        connection,
        "SET flushed 1; ACL SETUSER mover on >secret +psync +replconf +ping +info +config|get +client|list",
    );
    let importer = Importer::following(&cluster, &source.url().replace("//", "//mover:secret@"), &[]);
    // Until Redis has noticed the end of its snapshot, `FLUSHALL` would close the link.
    run(connection, "INCR flushed");
    importer.await_writes(connection);
    run(connection, "FLUSHALL");
    connection.call(&["FUNCTION", "LOAD", LIBRARY]);
    [IN_ALL].iter().chain(own).for_each(|commands| run(connection, commands));
    // A command and a stream that are sent in pieces. The entries of some pending ids are gone.
    let numbers: Vec<_> = (0..10_000).map(|number| number.to_string()).collect();
    run(connection, &format!("LPUSH long {0}; ZADD sorted NX CH {0}", numbers.join(" ")));
    connection.call(&["EVAL", "for i = 1, 5000 do redis.call('XADD', 'from', i .. '-1', 'f', i) end", "0"]);
    run(
        connection,
        "XGROUP CREATE from g 0; XREADGROUP GROUP g c COUNT 4500 STREAMS from >; XTRIM from MINID 10; XDEL from 70-1",
    );
    let Reply::Bytes(payload) = connection.call(&["DUMP", "from"]) else { panic!("no payload") };
    let restore = [Bytes::from("RESTORE"), "to".into(), "1000000".into(), payload];
    assert_eq!(connection.try_call(&restore), Some(Reply::Ok));
    importer.await_writes(connection);
    expect(&cluster, &[("GET u", "1"), ("XPENDING to g", "4500 1-1 4500-1 c 4500")]);
    assert!(words(cluster.connect(1).call(&["SET", "k", "v"])).starts_with("IMPORTING"));
    importer.finish(&cluster);
    assert_equal(&cluster, &source);
    pontoon(&cluster, &["import", &source.url()]).expect(0, &["has already finished"]);
    assert!(!cluster.path("pontoon-spool").exists());
}

#[test]
fn the_importer_replicates_from_redis_7_0() {
    follows_all_commands(Program::Redis70, &[]);
}

#[test]
fn the_importer_replicates_from_redis_8_8() {
    follows_all_commands(Program::Redis88, &[IN_VALKEY_AND_REDIS_8, IN_REDIS_8]);
}

#[test]
fn the_importer_replicates_from_valkey_9_1() {
    follows_all_commands(Program::Valkey9, &[IN_VALKEY_AND_REDIS_8, IN_VALKEY]);
}

#[test]
fn writes_are_refused_while_the_importer_awaits_a_snapshot() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (cluster, connection) = (start_cluster(), &mut source.connect());
    let start = |connection: &mut Connection| {
        run(connection, "CONFIG SET repl-diskless-sync-delay 1000; CLIENT KILL TYPE replica");
        let importer = Importer::start(&cluster, &source.url(), &[]);
        wait_until("the snapshot is due", || words(connection.call(&["INFO"])).contains("wait_bgsave"));
        assert!(importer.text().contains("waiting for a snapshot"), "{}", importer.text());
        assert!(words(cluster.connect(1).call(&["SET", "k", "v"])).starts_with("IMPORTING"));
        importer
    };
    // An importer that gives up lets clients write again.
    let importer = start(connection);
    run(connection, "CLIENT KILL TYPE replica");
    importer.end().expect(1, &["nothing was written"]);
    expect(&cluster, &[("SET k v", "OK"), ("DEL k", "1")]);
    // The next importer takes over from one that was killed, and obeys an abort.
    drop(start(connection));
    let importer = start(connection);
    pontoon(&cluster, &["import", "--finish"]).expect(1, &["restart the importer"]);
    pontoon(&cluster, &["import", "--abort"]).expect(0, &[]);
    run(connection, "CONFIG SET repl-diskless-sync-delay 0");
    importer.end().expect(1, &["the import has ended"]);
    expect(&cluster, &[("SET k v", "OK")]);
}

#[test]
fn leases_do_not_expire_while_the_importer_lags() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (cluster, connection) = (start_cluster(), &mut source.connect());
    drop(Importer::following(&cluster, &source.url(), &[]));
    run(
        connection,
        &format!(
            "MULTI; SET lease 1 PX 50; INCR lease; PEXPIREAT lease {LATER}; HSETEX h PX 50 FIELDS 1 f v;
             HPERSIST h FIELDS 1 f; SET short 1 PX 50; EXEC"
        ),
    );
    wait_until("the key expires", || connection.call(&["EXISTS", "short"]) == Reply::Integer(0));
    pontoon(&cluster, &["import", "--finish", "--fence", "--timeout", "1s"])
        .expect(1, &["rerun the import command"]);
    Importer::following(&cluster, &source.url(), &[]).finish(&cluster);
    expect(&cluster, &[("GET lease", "2"), ("HGET h f", "v"), ("SET short 1 NX PX 1", "OK")]);
    wait_until("the key expires", || cluster.connect(1).call(&["DBSIZE"]) == Reply::Integer(2));
}

#[test]
fn each_write_arrives_once_whichever_process_is_killed() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (mut cluster, url) = (Cluster::start(3, &[]), source.url());
    let fill = "for i = 1, 60000 do redis.call('RPUSH', 'large', i) end";
    source.connect().call(&["EVAL", fill, "0"]);
    run(&mut source.connect(), "CONFIG SET repl-backlog-size 100mb");
    let (written, must_stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let await_more_writes = || {
        let before = written.load(SeqCst);
        wait_until("the writes go on", || written.load(SeqCst) > before + 20);
    };
    let importer = thread::scope(|scope| {
        scope.spawn(|| {
            let connection = &mut source.connect();
            run(connection, "SELECT 3");
            while !must_stop.load(SeqCst) && written.fetch_add(1, SeqCst) < 100_000 {
                run(connection, &format!("MULTI; INCR counter; RPUSH list {}; EXEC", written.load(SeqCst)));
                // Without a replica, this only paces the writes.
                connection.call(&["WAIT", "9", "2"]);
            }
        });
        let _stop = SetOnDrop(&must_stop);
        // Immediately, while loading the snapshot, and while replicating.
        drop(Importer::start(&cluster, &url, &[]));
        let importer = Importer::start(&cluster, &url, &[]);
        wait_until("the import loads", || cluster.connect(1).call(&["EXISTS", "large"]) == Reply::Integer(1));
        drop(importer);
        let first = Importer::following(&cluster, &url, &[]);
        // A second importer has a spool of its own, and takes over.
        Importer::start(&cluster, &url, &[]).end().expect(1, &["another importer is using"]);
        let mut importer = Importer::following(&cluster, &url, &["--spool", "second"]);
        first.end().expect(1, &["taken it over"]);
        for _ in 0..2 {
            await_more_writes();
            let leader = cluster.await_leader();
            cluster.kill(leader);
            run(&mut source.connect(), "CLIENT KILL TYPE replica");
            cluster.await_leader();
            cluster.restart(leader);
            await_more_writes();
            drop(importer);
            importer = Importer::following(&cluster, &url, &["--spool", "second"]);
        }
        importer
    });
    importer.finish(&cluster);
    assert_equal(&cluster, &source);
    expect(&cluster, &[("SELECT 3", "OK"), ("GET counter", &written.load(SeqCst).to_string())]);
}

/// A replica sends no `SELECT` after its snapshot, and gets a new id when it's promoted.
#[test]
fn a_replica_can_be_the_source_and_be_promoted() {
    let Some((primary, replica)) = Program::Redis88.start(None).zip(Program::Redis88.start(None)) else {
        return;
    };
    let (cluster, connection) = (start_cluster(), &mut primary.connect());
    run(
        &mut replica.connect(),
        &format!("CONFIG SET repl-diskless-sync no; REPLICAOF 127.0.0.1 {}", primary.port),
    );
    let mut replicate = |commands| {
        run(connection, commands);
        wait_until("the replica has all", || connection.call(&["WAIT", "1", "100"]) == Reply::Integer(1));
    };
    replicate("SELECT 3; INCR n");
    replicate("INCR n");
    let importer = Importer::following(&cluster, &replica.url(), &[]);
    replicate("INCR n");
    let connection = &mut replica.connect();
    // Without its master, the replica may lack writes.
    drop(primary);
    wait_until("the link is down", || words(connection.call(&["INFO"])).contains("master_link_status:down"));
    pontoon(&cluster, &["import", "--finish", "--timeout", "60s"]).expect(1, &["still open"]);
    run(connection, "REPLICAOF NO ONE; SELECT 3; INCR n");
    importer.await_writes(connection);
    drop(importer);
    fs::remove_dir_all(cluster.path("pontoon-spool")).unwrap();
    run(connection, "INCR n");
    Importer::following(&cluster, &replica.url(), &[]).finish(&cluster);
    expect(&cluster, &[("DBSIZE", "0"), ("SELECT 3", "OK"), ("GET n", "5")]);
}

#[test]
fn an_importer_stops_at_anything_it_cannot_replicate() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (cluster, connection, url) = (start_cluster(), &mut source.connect(), &source.url());
    run(
        connection,
        "ACL SETUSER reader on >secret +@read +@connection +info; CONFIG SET repl-backlog-size 16kb",
    );
    pontoon(&cluster, &["import", &url.replace("//", "//reader:secret@")])
        .expect(1, &["NOPERM", "+psync", "--scan"]);
    // Types that Pontoon lacks, in the stream and then in the snapshot.
    let importer = Importer::following(&cluster, url, &[]);
    run(connection, "SET before 1; ARSET no:array 0 x; VADD no:vectors VALUES 2 1 1 element; SET after 1");
    importer.end().expect(1, &["database 0: ARSET \"no:array\"", "--skip"]);
    expect(&cluster, &[("MGET before after", "1 nil")]);
    // Neither a check nor a failed restart removes anything.
    pontoon(&cluster, &["import", url, "--check"]).expect(1, &["an array", "vectorset"]);
    pontoon(&cluster, &["import", "redis://127.0.0.1:1", "--restart"]).expect(1, &["refused"]);
    pontoon(&cluster, &["import", url, "--scan"]).expect(1, &["the original command"]);
    pontoon(&cluster, &["import", "--finish", "--force"]).expect(1, &["contains unapplied writes"]);
    expect(&cluster, &[("GET before", "1")]);
    let importer = Importer::following(&cluster, url, &["--restart", "--skip", "no:*"]);
    run(connection, "ARSET no:array 1 x; DEL no:vectors before");
    importer.await_writes(connection);
    expect(&cluster, &[("KEYS *", "after")]);
    // The source discards writes from its backlog while the importer is down.
    drop(importer);
    wait_until("the link is gone", || {
        words(connection.call(&["INFO", "replication"])).contains("connected_slaves:0")
    });
    (0..100).for_each(|_| run(connection, &format!("SET missed {}", "x".repeat(20_000))));
    pontoon(&cluster, &["import", url, "--skip", "no:*"])
        .expect(1, &["no longer has the writes", "--restart"]);
    pontoon(&cluster, &["import", "--finish", "--force"]).expect(0, &["are missing"]);
    expect(&cluster, &[("KEYS *", "after"), ("FLUSHALL", "OK")]);
    let importer = Importer::following(&cluster, url, &["--skip", "no:*", "--restart"]);
    pontoon(&cluster, &["import", "--abort"]).expect(0, &["the cluster is empty"]);
    importer.end().expect(1, &["the import has ended"]);
    expect(&cluster, &[("DBSIZE", "0"), ("SET own key", "OK")]);
}

#[test]
fn cutover_is_refused_while_the_source_is_taking_writes() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (cluster, connection) = (start_cluster(), &mut source.connect());
    let importer = Importer::following(&cluster, &source.url(), &[]);
    // A client's `DEL` is indistinguishable from the `DEL` for an expired key.
    let mut keys = (0..10_000).map(|number| format!("key{number}"));
    connection.call(&["EVAL", "for i = 0, 9999 do redis.call('SET', 'key' .. i, 1) end", "0"]);
    importer.await_writes(connection);
    for command in ["INCR", "DEL"] {
        thread::scope(|scope| {
            let finish = scope.spawn(|| {
                pontoon(&cluster, &["import", "--finish", "--writers-stopped", "--timeout", "60s"])
            });
            while !finish.is_finished() {
                run(connection, &format!("{command} {}; WAIT 9 10", keys.next().unwrap()));
            }
            finish.join().unwrap().expect(1, &["still open"]);
        });
    }
    assert!(importer.text().contains("still receiving writes"), "{}", importer.text());
    importer.finish(&cluster);
    assert_equal(&cluster, &source);
}

#[test]
fn the_importer_refuses_another_cluster_and_keeps_running() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let mut cluster = start_cluster();
    let importer = Importer::following(&cluster, &source.url(), &[]);
    cluster.kill(1);
    let data = cluster.path("stranger");
    crate::support::run(&["init", "--data", data.to_str().unwrap()]).expect(0, &[]);
    let stranger = SingleServer::start_at("127.0.0.1", cluster.port(1), &data, &[]);
    let mut writer = Connection::open(source.port).unwrap();
    assert_eq!(writer.call(&["SET", "k", "v"]), Reply::Ok);
    let refuses = eventually(|| importer.text().contains("not using 127.0.0.1").then_some(()));
    assert!(refuses.is_some(), "{}", importer.text());
    assert_eq!(stranger.call(&["DBSIZE"]), Reply::Integer(0));
    stranger.stop();
    cluster.restart(1);
    importer.await_writes(&mut writer);
    importer.finish(&cluster);
    expect(&cluster, &[("GET k", "v")]);
}

#[test]
fn writes_that_need_no_excluded_data_do_not_end_an_import() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (cluster, redis) = (start_cluster(), &mut source.connect());
    let filter = ["--skip", "no:*", "--databases", "0", "--allow-empty"];
    let importer = Importer::following(&cluster, &source.url(), &filter);
    run(
        redis,
        "ZADD z 1 a; ZUNIONSTORE no:z 1 z; MSET no:1 1 a 1 b 2 c 3 w_1 2 w_2 1; MSETEX 2 no:1 1 d 4 EX 900; COPY a no:a;
        RENAME b no:b; MOVE c 1; COPY a a DB 1; BITOP NOT no:bits a; RPUSH l 1 2 3 4 5; LMOVE l no:l LEFT LEFT;
        RPOPLPUSH l no:l; SADD s 1 2 3; SMOVE s no:s 3; SMOVE no:s t 3; SORT s BY w_* STORE sorted;
        SORT s BY no:* STORE no:sorted; GEOADD g 1 1 p; GEORADIUS g 1 1 1 km STORE no:g; DEL no:1 w_1;
        SET a 2 IFEQ 1 XX; MSETEX 1 e 1 EX 100 EX 900",
    );
    importer.await_writes(redis);
    pontoon(&cluster, &[&["compare", &source.url()], &filter[..]].concat()).expect(0, &["equal"]);
    expect(&cluster, &[("LRANGE sorted 0 -1", "2 1"), ("GET a", "2"), ("KEYS no:*", "")]);
    run(redis, "SORT s BY n* STORE sorted");
    importer.end().expect(1, &["both imported and excluded"]);
}
