//! A loss that an import detects stops it, unless `--accept-loss` names it.

use std::{fs, net::TcpListener, thread};

use pontoon_resp::{Reply, cluster::Slot};

use super::{
    data::run,
    encode::{file, key, payload, string},
    import_files::{expect, import, words},
    import_link::Importer,
    modules::{disguise, with_info},
    pontoon,
    server::Program,
    start_cluster,
};
use crate::support::{Cluster, Connection, Ended, wait_until};

/// Asserts that the check and the import both stop, and both go on once the loss is accepted.
pub(crate) fn needs_consent(cluster: &Cluster, import: &[&str], kind: &str) {
    let flag = format!("--accept-loss {kind}");
    pontoon(cluster, &[import, &["--check"]].concat()).expect(1, &["would stop", &flag]);
    pontoon(cluster, import).expect(1, &["nothing was written", &flag]);
    for options in [&["--check"][..], &[]] {
        pontoon(cluster, &[import, &["--accept-loss", kind], options].concat()).expect(0, &[]);
    }
}

#[test]
fn writes_during_a_scan_are_a_loss() {
    let own = start_cluster();
    let redis = Program::Redis88.start(None);
    for port in redis.iter().map(|redis| redis.port).chain([own.port(1)]) {
        let (cluster, source) = (start_cluster(), &mut Connection::open(port).unwrap());
        source.call(&["EVAL", "for i = 1, 3000 do redis.call('SET', i, i) end", "0"]);
        let url = format!("redis://127.0.0.1:{port}");
        thread::scope(|scope| {
            let scan = scope.spawn(|| pontoon(&cluster, &["import", &url, "--scan"]));
            while !scan.is_finished() {
                run(source, "INCR n");
            }
            scan.join().unwrap().expect(1, &["nothing was written", "--accept-loss writes"]);
        });
        expect(&cluster, &[("DBSIZE", "0")]);
        pontoon(&cluster, &["import", &url, "--scan"]).expect(0, &["imported"]);
    }
}

#[test]
fn a_save_during_a_scan_neither_hides_writes_nor_counts_as_one() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    let (cluster, source, url) = (start_cluster(), &mut redis.connect(), redis.url());
    source.call(&["EVAL", "for i = 1, 30000 do redis.call('SET', i, i) end", "0"]);
    for (commands, code, text) in [("INCR n; SAVE", 1, "--accept-loss writes"), ("SAVE", 0, "imported")] {
        run(source, "CONFIG RESETSTAT");
        run(source, if code == 0 { "INCR unsaved" } else { "SAVE" });
        let scan = Importer::start(&cluster, &url, &["--scan"]);
        // The scan reads the count of changes before its first SCAN.
        wait_until("the scan begins", || words(source.ask("INFO commandstats")).contains("cmdstat_scan"));
        scan.paused(|| run(source, commands));
        scan.end().expect(code, &[text]);
    }
}

#[test]
fn a_database_that_is_too_small_is_a_loss() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    let cluster = Cluster::start(1, &["--db1-bytes-max", "1MiB", "--db1-eviction", "allkeys"]);
    let (source, url) = (&mut redis.connect(), &redis.url());
    run(source, "SET first 1");
    let importer = Importer::following(&cluster, url, &["--databases", "0:1"]);
    source.call(&["EVAL", "for i = 1, 30 do redis.call('SET', i, string.rep('x', 50000)) end", "0"]);
    importer.await_writes(source);
    pontoon(&cluster, &["import", "--finish", "--writers-stopped"]).expect(1, &["still open"]);
    assert!(importer.text().contains("raise db1-bytes-max"), "{}", importer.text());
    pontoon(&cluster, &["import", "--abort"]).expect(0, &["libraries that it added remain"]);
    importer.end().expect(1, &[]);
    pontoon(&cluster, &["import", url, "--databases", "0:1"]).expect(1, &["--accept-loss capacity"]);
    needs_consent(&cluster, &["import", url, "--scan", "--databases", "0:1"], "capacity");
}

#[test]
fn the_idempotent_ids_of_a_long_stream_are_a_loss() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    let fill = "for i = 1, 1001 do redis.call('XADD', 's', 'IDMP', 'p', i, '*', 'f', i) end";
    redis.connect().call(&["EVAL", fill, "0"]);
    needs_consent(&start_cluster(), &["import", &redis.url(), "--scan"], "ids");
}

#[test]
fn notifications_are_copied_only_into_an_unused_cluster() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    let url = &redis.url();
    run(&mut redis.connect(), "CONFIG SET notify-keyspace-events Ex; SELECT 1; SET k 1");
    let unused = start_cluster();
    pontoon(&unused, &["import", url, "--check"]).expect(0, &[]);
    Importer::following(&unused, url, &[]).finish(&unused);
    expect(&unused, &[("CONFIG GET notify-keyspace-events", "notify-keyspace-events xE")]);

    let used = start_cluster();
    expect(&used, &[("SET own 1", "OK")]);
    pontoon(&used, &["import", url, "--databases", "1"]).expect(1, &["--accept-loss notifications"]);
    needs_consent(&used, &["import", url, "--scan", "--databases", "1"], "notifications");
    expect(&used, &[("CONFIG SET notify-keyspace-events KEA", "OK")]);
    pontoon(&used, &["import", url, "--scan", "--databases", "1:2"]).expect(0, &["imported"]);
}

#[test]
fn a_target_that_does_not_record_expired_keys_is_a_loss() {
    let source = Cluster::start(1, &["--db3-bytes-max", "1GiB", "--db3-record-expired", "yes"]);
    run(&mut source.connect(1), "SELECT 3; SET timer 1 EX 9999; SET fired 1 PX 1");
    source.wait_until("a timer fires", || {
        let mut client = source.connect(1);
        client.ask("SELECT 3");
        client.ask("EXISTS __expired__") == Reply::Integer(1)
    });
    let (target, url) = (start_cluster(), format!("redis://{}", source.address(1)));
    needs_consent(&target, &["import", &url, "--scan", "--databases", "3:4"], "timers");
    let file = target.path("dump.rdb");
    pontoon(&source, &["export", file.to_str().unwrap(), "--for", "redis-8.8"]).expect(0, &[]);
    needs_consent(&target, &["import", "dump.rdb", "--databases", "3:5"], "timers");
}

#[test]
fn a_directory_with_two_kinds_of_files_is_refused() {
    let cluster = start_cluster();
    fs::create_dir_all(cluster.path("redis/appendonlydir")).unwrap();
    for file in ["redis/appendonlydir/appendonly.aof.manifest", "redis/dump.rdb"] {
        fs::write(cluster.path(file), "").unwrap();
    }
    pontoon(&cluster, &["import", "redis"]).expect(1, &["both appendonlydir and dump.rdb"]);
}

#[test]
fn a_check_without_a_cluster_reports_on_the_source_and_fails() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    run(&mut redis.connect(), "SET k 1");
    let (file, url, directory) = (redis.save(), &redis.url(), tempfile::tempdir().unwrap());
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = silent.local_addr().unwrap().to_string();
    for (source, finding) in [
        (&[file.to_str().unwrap()][..], "found in the source: 1 keys"),
        (&[url], "found in the source: 1 keys"),
        (&[url, "--scan"], "found in the source"),
        (&[url, "--databases", "5"], "no keys to import in database 5"),
    ] {
        let args = [&["import", "--check", "--servers", &servers, "--timeout", "100ms"], source].concat();
        let ended = Ended::of(crate::support::pontoon(&args).current_dir(directory.path()));
        ended.expect(1, &[finding, "the check is incomplete", "check --servers"]);
        assert!(!ended.text().contains("fits"), "{}", ended.text());
    }
}

#[test]
fn a_check_fails_if_the_cluster_would_refuse_the_importer() {
    let cluster = start_cluster();
    fs::write(cluster.path("dump.rdb"), super::encode::commands("SET k 1")).unwrap();
    let import = |options: &[&str]| {
        let mut import =
            super::command(&cluster, &[&["import", "dump.rdb", "--user", "mover"], options].concat());
        Ended::of(import.env("PONTOON_PASSWORD", "secret"))
    };
    for (rules, error) in [
        ("<secret >other", "WRONGPASS"),
        ("-config|get", "NOPERM"),
        ("-function|list", "NOPERM"),
        ("-import|begin", "NOPERM"),
    ] {
        run(&mut cluster.connect(1), &format!("ACL SETUSER mover reset on >secret ~* +@all {rules}"));
        import(&["--check"]).expect(1, &[error]);
        import(&[]).expect(1, &[error]);
    }
    run(&mut cluster.connect(1), "ACL SETUSER mover +@all");
    let status = cluster.connect(1).ask("IMPORT STATUS");
    import(&["--check"]).expect(0, &["everything fits"]);
    assert_eq!(cluster.connect(1).ask("IMPORT STATUS"), status);
}

#[test]
fn notifications_are_a_loss_if_the_source_hides_its_settings() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    run(&mut redis.connect(), "SET k 1; ACL SETUSER default -config");
    let (cluster, url) = (start_cluster(), &redis.url());
    pontoon(&cluster, &["import", url, "--check"]).expect(1, &["+config|get", "--accept-loss notifications"]);
    needs_consent(&cluster, &["import", url, "--scan"], "notifications");
}

#[test]
fn notifications_are_a_loss_if_redis_claims_to_lack_the_setting() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    run(&mut redis.connect(), "SET k 1; CONFIG SET notify-keyspace-events Ex");
    let cluster = start_cluster();
    run(&mut cluster.connect(1), "ACL SETUSER default -config|set");
    pontoon(&cluster, &["import", &redis.url(), "--scan", "--check"]).expect(1, &["NOPERM", "config|set"]);
    let port = disguise(redis.port, |reply| match &reply {
        Reply::Array(pair) if pair.first() == Some(&Reply::Bytes("notify-keyspace-events".into())) => {
            Reply::Array(Vec::new())
        }
        _ => reply,
    });
    needs_consent(&cluster, &["import", &format!("redis://127.0.0.1:{port}"), "--scan"], "notifications");
}

#[test]
fn functions_that_a_scan_cannot_list_are_a_loss() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    let source = &mut redis.connect();
    source.call(&["FUNCTION", "LOAD", "#!lua name=l\nredis.register_function('f', function() end)"]);
    run(source, "SET k 1; ACL SETUSER default -function");
    let renamed = disguise(redis.port, |reply| match reply {
        Reply::Error(error) if error.starts_with("NOPERM") => Reply::Error("ERR unknown command".into()),
        reply => reply,
    });
    for port in [redis.port, renamed] {
        let (cluster, url) = (start_cluster(), &format!("redis://127.0.0.1:{port}"));
        needs_consent(&cluster, &["import", url, "--scan"], "functions");
        pontoon(&cluster, &["compare", url]).expect(1, &["rejected FUNCTION LIST"]);
        pontoon(&cluster, &["compare", url, "--skip-functions"]).expect(0, &["equal"]);
    }
}

#[test]
fn a_source_that_counts_no_changes_is_judged_by_its_command_statistics() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    let (cluster, source, port) = (start_cluster(), &mut redis.connect(), redis.port);
    run(source, "SET k 1");
    let like_kvrocks = |writes: bool| {
        let port = disguise(port, move |reply| match reply {
            Reply::Bytes(info) if info.starts_with(b"# Persistence") => Reply::Bytes("loading:0".into()),
            Reply::Status(name) if writes && name == "string" => {
                run(&mut Connection::open(port).unwrap(), "INCR k");
                Reply::Status(name)
            }
            reply => reply,
        });
        format!("redis://127.0.0.1:{port}")
    };
    let (busy, quiet) = (&like_kvrocks(true), &like_kvrocks(false));
    pontoon(&cluster, &["import", busy, "--scan"]).expect(1, &["received writes", "--accept-loss writes"]);
    pontoon(&cluster, &["import", quiet, "--scan", "--check"]).expect(0, &["everything fits"]);
    run(source, "ACL SETUSER default -command");
    needs_consent(&cluster, &["import", quiet, "--scan"], "writes");
}

#[test]
fn a_source_with_another_time_is_a_loss() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    run(&mut redis.connect(), "SET k 1");
    for time in ["server_time_usec:1000000000000000", "server_time_usec:4000000000000000"] {
        let port = disguise(redis.port, move |reply| with_info(reply, "server_time_usec:", time));
        needs_consent(&start_cluster(), &["import", &format!("redis://127.0.0.1:{port}"), "--scan"], "clock");
    }
}

#[test]
fn a_missing_shard_of_a_redis_cluster_is_a_loss() {
    let shard = |slots: u16| {
        let names = (0..300).map(|number| format!("user:{number}"));
        let owned = names.filter(|name| Slot::of(name.as_bytes()).number() < slots);
        let keys = owned.map(|name| [vec![244, 1, 1, 0], key(0, &name, &string("v"))].concat());
        file("REDIS0012", &Vec::from_iter(keys))
    };
    let cluster = start_cluster();
    import(&cluster, &shard(11_000), &[])
        .expect(1, &["nothing was written", "-16383", "--accept-loss slots"]);
    import(&cluster, &shard(Slot::COUNT), &[]).expect(0, &["300 keys"]);
}

#[test]
fn databases_that_the_source_does_not_list_must_be_named() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    run(&mut redis.connect(), "SET a 1; SELECT 3; SET b 1");
    for line in ["db3 keys=1", ""] {
        let port = disguise(redis.port, move |reply| with_info(reply, "db", line));
        let (cluster, url) = (start_cluster(), &format!("redis://127.0.0.1:{port}"));
        pontoon(&cluster, &["import", url, "--scan"]).expect(1, &["name them with --databases"]);
        pontoon(&cluster, &["compare", url]).expect(1, &["name them with --databases"]);
        pontoon(&cluster, &["import", url, "--scan", "--databases", "0,3"]).expect(0, &[]);
        expect(&cluster, &[("GET a", "1"), ("SELECT 3", "OK"), ("GET b", "1")]);
    }
}

#[test]
fn what_a_later_redis_adds_to_a_value_is_a_loss() {
    let Some(redis) = Program::Redis88.start(None) else { return };
    run(&mut redis.connect(), "SADD granted guest");
    for (value_type, kind) in [(35, "ttls"), (60, "encodings")] {
        let port = disguise(redis.port, move |reply| match reply {
            Reply::Bytes(dump) if dump.len() > 10 && dump.windows(5).any(|part| part == b"guest") => {
                Reply::Bytes(payload(&[value_type]).into())
            }
            Reply::Error(error) if kind == "ttls" && error.contains("SPEXPIRETIME") => {
                Reply::Array(vec![Reply::Integer(1 << 50)])
            }
            reply => reply,
        });
        let (cluster, url) = (start_cluster(), &format!("redis://127.0.0.1:{port}"));
        needs_consent(&cluster, &["import", url, "--scan"], kind);
        expect(&cluster, &[("SMEMBERS granted", "guest")]);
        if kind == "ttls" {
            pontoon(&cluster, &["compare", url]).expect(1, &["members have TTLs"]);
        }
        pontoon(&start_cluster(), &["copy", url, "--match", "*"]).expect(1, &["with the losses"]);
    }
}
