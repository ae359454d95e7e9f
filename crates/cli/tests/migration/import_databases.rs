//! `pontoon import --databases`: one database moves into a cluster that is in use.

use std::{
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
};

use pontoon_resp::Reply;

use super::{
    data::run,
    import_files::{expect, words},
    import_link::Importer,
    pontoon,
    server::Program,
    start_cluster,
};
use crate::support::{Cluster, Connection, SetOnDrop, proxy::Proxy, wait_until};

fn load(connection: &mut Connection, name: &str, result: u32) {
    let code =
        format!("#!lua name={name}\nredis.register_function('{name}', function() return {result} end)");
    assert_eq!(words(connection.call(&["FUNCTION", "LOAD", "REPLACE", &code])), name);
}

/// Asks for a value until the importer has brought it.
fn await_value(cluster: &Cluster, server: usize, database: &str, key: &str, value: &str) {
    let mut connection = cluster.connect(server);
    connection.call(&["SELECT", database]);
    wait_until("the write arrives", || words(connection.call(&["GET", key])) == value);
}

#[test]
fn a_live_import_stays_inside_its_databases() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (cluster, redis, url) = (start_cluster(), &mut source.connect(), source.url());
    let other = &mut cluster.connect(1);
    run(other, "SELECT 3; SET own 1");
    load(other, "own", 1);
    run(redis, "SET stays 1; SELECT 3; SET flushed 1");
    load(redis, "first", 2);
    let mapping = ["--databases", "3:7,4:8", "--allow-empty"];
    let importer = Importer::following(&cluster, &url, &mapping);
    run(redis, "SET ready 1");
    await_value(&cluster, 1, "7", "ready", "1");
    run(redis, "FLUSHALL; FUNCTION FLUSH; SET a 1; SET b 2; MOVE a 4; COPY b c DB 4; SWAPDB 3 4");
    load(redis, "second", 3);
    run(redis, "SET last 1");
    await_value(&cluster, 1, "7", "last", "1");

    for request in ["FLUSHALL", "SWAPDB 3 7", "MOVE own 7", "COPY own own DB 8"] {
        assert!(other.error_of(request).starts_with("IMPORTING"), "{request}");
    }
    run(other, "SET short 1 PX 1");
    wait_until("other keys expire", || words(other.call(&["INFO", "stats"])).contains("expired_keys:1"));
    pontoon(&cluster, &["status"]).expect(0, &["can't write to databases 7 and 8"]);
    pontoon(&cluster, &["import", &url, "--databases", "5", "--restart"]).expect(1, &["only one can run"]);
    pontoon(&cluster, &["import", &url, "--restart"]).expect(1, &["requires an empty cluster"]);
    importer.finish(&cluster);
    pontoon(&cluster, &["compare", &url, mapping[0], mapping[1]]).expect(0, &["equal: 4 keys"]);
    expect(
        &cluster,
        &[("FCALL own 0", "1"), ("FCALL first 0", "2"), ("FCALL second 0", "3"), ("DBSIZE", "0")],
    );
    expect(&cluster, &[("SELECT 3", "OK"), ("KEYS *", "own"), ("SELECT 7", "OK"), ("MGET a b c", "1 nil 2")]);
}

#[test]
fn each_team_gets_its_own_import() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (cluster, redis, url) = (start_cluster(), &mut source.connect(), source.url());
    run(redis, "SELECT 1; SET k 1; SELECT 2; SET k 2");
    load(redis, "shared", 1);
    let scan = |options: &[&str]| pontoon(&cluster, &[&["import", &url, "--scan"], options].concat());
    scan(&["--databases", "1"]).expect(0, &["imported"]);
    scan(&["--databases", "1"]).expect(0, &["already finished"]);
    scan(&["--databases", "1", "--skip", "x"]).expect(1, &["keys in database 1"]);
    scan(&["--databases", "2:1", "--check"]).expect(1, &["keys in database 1"]);
    scan(&["--check"]).expect(1, &["requires an empty cluster"]);
    scan(&["--databases", "1:5,2:5"]).expect(1, &["twice"]);
    let rival = "#!lua name=rival\nredis.register_function('shared', function() return 3 end)";
    cluster.connect(1).call(&["FUNCTION", "DELETE", "shared"]);
    cluster.connect(1).call(&["FUNCTION", "LOAD", rival]);
    scan(&["--databases", "2", "--check"]).expect(1, &["Function shared already exists"]);
    run(&mut cluster.connect(1), "FUNCTION DELETE rival; ACL SETUSER default -function|load");
    scan(&["--databases", "2", "--check"]).expect(1, &["NOPERM"]);
    run(&mut cluster.connect(1), "ACL SETUSER default +@all");
    load(&mut cluster.connect(1), "shared", 2);
    scan(&["--databases", "2", "--check"]).expect(1, &["different code"]);
    scan(&["--databases", "2"]).expect(1, &["different code", "--skip-functions"]);
    scan(&["--databases", "2", "--skip-functions"]).expect(0, &["imported"]);

    let options = ["--databases", "2:3", "--skip-functions"];
    drop(Importer::following(&cluster, &url, &options));
    let check =
        |more: &[&str]| pontoon(&cluster, &[&["import", &url, "--check"], &options[..], more].concat());
    check(&[]).expect(0, &["fits"]);
    check(&["--skip", "x"]).expect(1, &["different data or options"]);
    drop(Importer::following(&cluster, &url, &[&options[..], &["--restart"]].concat()));
    pontoon(&cluster, &["import", "--abort"]).expect(0, &["database 3 is empty"]);
    expect(
        &cluster,
        &[("FCALL shared 0", "2"), ("SELECT 1", "OK"), ("GET k", "1"), ("SELECT 2", "OK"), ("GET k", "2")],
    );
    expect(&cluster, &[("SELECT 3", "OK"), ("SET k 3 NX", "OK")]);
}

#[test]
fn a_rerun_does_not_refill_a_drained_database() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (cluster, url) = (start_cluster(), source.url());
    run(&mut source.connect(), "RPUSH jobs 1");
    let file = source.save();
    Importer::following(&cluster, &url, &["--databases", "0:1"]).finish(&cluster);
    let drain = || expect(&cluster, &[("SELECT 1", "OK"), ("LPOP jobs 9", "1")]);
    let is_refused = |import: &[&str]| {
        for options in [&["--check"][..], &[]] {
            pontoon(&cluster, &[import, options].concat()).expect(1, &["already finished", "--restart"]);
        }
    };
    drain();
    is_refused(&["import", &url, "--databases", "0:1"]);
    for source in [&[url.as_str(), "--scan"][..], &[file.to_str().unwrap()]] {
        let import = [&["import", "--databases", "0:1"], source].concat();
        pontoon(&cluster, &[&import[..], &["--restart"]].concat()).expect(0, &["imported"]);
        drain();
        is_refused(&import);
    }

    // Another team's import replaces the record of the last one.
    pontoon(&cluster, &["import", &url, "--scan", "--databases", "0:2"]).expect(0, &["imported"]);
    for source in [&[url.as_str()][..], &[url.as_str(), "--scan"], &[file.to_str().unwrap()]] {
        is_refused(&[&["import", "--databases", "0:1"], source].concat());
    }
    assert!(words(cluster.connect(1).call(&["IMPORT", "STATUS"])).starts_with("state finished"));
    pontoon(&cluster, &["import", &url, "--scan", "--databases", "0:1", "--restart"])
        .expect(0, &["imported"]);
    drain();
}

#[test]
fn a_database_without_keys_is_taken_for_a_mistake() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (cluster, url) = (start_cluster(), source.url());
    run(&mut source.connect(), "SELECT 3; SET k 1");
    let file = source.save();
    for source in [
        &[url.as_str()][..],
        &[url.as_str(), "--check"],
        &[url.as_str(), "--scan"],
        &[file.to_str().unwrap()],
    ] {
        pontoon(&cluster, &[&["import", "--databases", "3:7,33:8"], source].concat())
            .expect(1, &["no keys to import in database 33", "--allow-empty"]);
    }
    pontoon(&cluster, &["compare", &url, "--databases", "7:3"]).expect(1, &["nothing was compared"]);
    pontoon(&cluster, &["compare", &url, "--databases", "7:3", "--allow-empty"]).expect(0, &["equal"]);
    pontoon(&cluster, &["import", &url, "--skip", "x", "--check", "--fence"]).expect(1, &["need --finish"]);
}

#[test]
fn other_teams_keep_writing_on_both_sides_whichever_process_is_killed() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (mut cluster, redis, url) = (Cluster::start(3, &[]), &mut source.connect(), source.url());
    let options = ["--databases", "3:7", "--skip", "cache:*", "--allow-empty"];
    let must_stop = AtomicBool::new(false);
    run(redis, "CONFIG SET repl-backlog-size 100mb; SELECT 3");
    expect(&cluster, &[("INCR own", "1")]);
    thread::scope(|scope| {
        scope.spawn(|| {
            let connection = &mut source.connect();
            while !must_stop.load(SeqCst) {
                run(connection, "SELECT 2; INCR visits; DEL visits; SELECT 3; INCR cache:hits");
                // Without a replica, this only paces the writes.
                connection.call(&["WAIT", "9", "20"]);
            }
        });
        let _stop = SetOnDrop(&must_stop);
        let mut importer = Importer::following(&cluster, &url, &options);
        for own in ["2", "3"] {
            run(redis, "INCR counter");
            let leader = cluster.await_leader();
            cluster.kill(leader);
            run(redis, "INCR counter");
            cluster.await_leader();
            cluster.restart(leader);
            drop(importer);
            run(redis, "INCR counter");
            expect(&cluster, &[("INCR own", own)]);
            importer = Importer::following(&cluster, &url, &options);
        }
        importer.finish(&cluster);
    });
    expect(&cluster, &[("GET own", "3"), ("SELECT 7", "OK"), ("KEYS *", "counter"), ("INCR counter", "7")]);
}

#[test]
fn a_team_joins_a_database_that_the_first_split_has_pinned() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (redis, url) = (&mut source.connect(), source.url());
    let mut cluster = Cluster::start_some(1, 2, &["--cluster-mode", "strict"]);
    cluster.start_for_split(1, &[2]);
    run(&mut cluster.connect(1), "SELECT 2; SET used 1");
    let split = ["split", "--shard", "0", "--accept-reordering"];
    let check = [&split[..], &["--check"]].concat();
    cluster.run_at(1, &check).expect(0, &["will pin the empty databases", ": 1:8192,3:12288,4:2048,"]);
    assert!(!cluster.run_at(1, &[&check[..], &["--spread"]].concat()).text().contains("will pin"));
    assert_eq!(cluster.run_at(1, &["pin"]).stdout.trim(), "");
    cluster.run_at(1, &split).expect(0, &["pinned the empty databases: 1:8192,3:12288,"]);

    run(redis, "MSET a 1 b 2");
    load(redis, "joined", 1);
    pontoon(&cluster, &["import", &url, "--databases", "0"]).expect(1, &["pinned database"]);
    let importer = Importer::following(&cluster, &url, &["--databases", "0:1"]);
    pontoon(&cluster, &["import", &url, "--databases", "0:4"]).expect(1, &["only one can run"]);
    let proxy = Proxy::start(&cluster, &[]);
    let error = proxy.connect().error_of("FLUSHALL");
    assert!(error.starts_with("UNKNOWN only some shards") && error.contains("being imported"), "{error}");
    run(redis, "RENAME a c");
    importer.finish(&cluster);
    pontoon(&cluster, &["compare", &url, "--databases", "0:1"]).expect(0, &["equal: 2 keys"]);
    let team = &mut cluster.connect(2);
    run(team, "SELECT 1");
    assert_eq!(team.ask("MSET b 3 c 4"), Reply::Ok);
}
