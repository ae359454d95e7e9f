//! `pontoon import --finish`: the fence, crashes, and sources with replicas.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    process::Stdio,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
    time::Duration,
};

use bytes::BytesMut;
use nix::sys::signal::Signal;
use pontoon_resp::{Protocol, Reply};

use super::{
    command,
    data::run,
    import_files::{expect, words},
    import_link::{Importer, import_field},
    modules::{disguise, with_info},
    pontoon,
    server::{Program, Server},
    start_cluster,
};
use crate::support::{Cluster, Connection, Ended, Process, SetOnDrop, wait_until};

fn finish(cluster: &Cluster, options: &[&str]) -> Ended {
    pontoon(cluster, &[&["import", "--finish", "--timeout", "60s"], options].concat())
}

fn with_replica(program: Program) -> Option<(Server, Server)> {
    let (master, replica) = program.start(None).zip(program.start(None))?;
    run(&mut replica.connect(), &format!("REPLICAOF 127.0.0.1 {}", master.port));
    await_replica(&mut master.connect());
    Some((master, replica))
}

fn await_replica(master: &mut Connection) {
    wait_until("the replica has all", || master.ask("WAIT 1 100") == Reply::Integer(1));
}

#[test]
fn a_cutover_needs_a_fence_on_every_server() {
    for program in [Program::Redis70, Program::Redis88, Program::Valkey9] {
        let Some((master, replica)) = with_replica(program) else { continue };
        let (cluster, redis) = (start_cluster(), &mut master.connect());
        let importer = Importer::following(&cluster, &master.url(), &[]);
        run(redis, "INCR n");
        finish(&cluster, &[]).expect(1, &["isn't fenced", "Add --fence", "--writers-stopped"]);
        run(redis, "CONFIG SET min-replicas-to-write 99");
        finish(&cluster, &[]).expect(1, &[&format!("{} lacks", replica.port)]);
        run(redis, "CONFIG SET min-replicas-max-lag 0; INCR n");
        run(&mut replica.connect(), "CONFIG SET replica-read-only no");
        finish(&cluster, &["--fence"])
            .expect(0, &["undo: CONFIG SET min-replicas-to-write 0", "A restart lifts the fence"]);
        importer.end().expect(0, &[]);
        expect(&cluster, &[("INCR n", "3")]);
        assert!(redis.error_of("INCR n").starts_with("NOREPLICAS"));
        assert!(replica.connect().error_of("INCR n").starts_with("READONLY"));
        run(&mut replica.connect(), "REPLICAOF NO ONE");
        assert!(replica.connect().error_of("INCR n").starts_with("NOREPLICAS"));
    }
}

#[test]
fn a_fence_for_some_users_lets_others_write_and_is_lifted_exactly() {
    for program in [Program::Redis70, Program::Redis88, Program::Valkey9] {
        let Some((master, replica)) = with_replica(program) else { continue };
        let (cluster, redis, shop) = (start_cluster(), &mut master.connect(), &mut master.connect());
        for server in [&master, &replica] {
            run(&mut server.connect(), "ACL SETUSER shop on >s ~* +@all -flushall -@list +rpush");
        }
        run(redis, "ACL SETUSER odd on (+set); SELECT 3");
        run(shop, "AUTH shop s; SELECT 3; INCR n");
        let importer = Importer::following(&cluster, &master.url(), &["--databases", "3:7"]);
        finish(&cluster, &["--fence-users", "shop,typo"]).expect(1, &["has no user \"typo\""]);
        finish(&cluster, &["--fence-users", "shop,odd"]).expect(1, &["a selector that allows writes"]);

        // Another user writes to the imported database.
        let rules = redis.ask("ACL GETUSER shop");
        thread::scope(|scope| {
            let finish =
                scope.spawn(|| finish(&cluster, &["--fence-users", "shop", "--accept-loss", "writes"]));
            while !finish.is_finished() {
                run(redis, "INCR overlooked; WAIT 9 10");
            }
            finish.join().unwrap().expect(1, &["still receiving writes", "lifted the fence"]);
        });
        assert_eq!(redis.ask("ACL GETUSER shop"), rules);
        run(shop, "INCR n");
        run(redis, "SELECT 0");

        finish(&cluster, &["--fence-users", "shop"]).expect(0, &["ACL SETUSER shop -@write"]);
        for write in ["INCR n", "RPUSH list 1", "EVAL redis.call('INCR','n') 0"] {
            assert!(matches!(shop.call(&Vec::from_iter(write.split(' '))), Reply::Error(_)), "{write}");
        }
        importer.end().expect(0, &[]);
        run(shop, "GET n");
        run(redis, "SELECT 2; INCR visits");
        assert!(words(replica.connect().ask("ACL DRYRUN shop INCR n")).contains("no permissions"));
        expect(&cluster, &[("SELECT 7", "OK"), ("INCR n", "3")]);
    }
}

#[test]
fn the_default_user_is_fenced_only_where_a_restart_keeps_all_transactions() {
    for program in [Program::Redis70, Program::Redis88, Program::Valkey9] {
        let Some(source) = program.start(None) else { continue };
        let (cluster, redis) = (start_cluster(), &mut source.connect());
        run(redis, "INCR n; PING");
        let importer = Importer::following(&cluster, &source.url(), &["--databases", "0:1"]);
        let finished = finish(&cluster, &["--fence-users", "default"]);
        if program == Program::Redis88 {
            finished.expect(0, &[]);
            importer.end().expect(0, &[]);
        } else {
            finished.expect(1, &["can't be fenced", "a user of its own"]);
            run(redis, "INCR n");
        }
    }
}

#[test]
fn a_fence_is_refused_where_it_may_not_stop_every_write() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let cluster = start_cluster();
    for (version, reason) in [
        ("redis_version:6.2.6", "scripts can write"),
        ("redis_version:8.8.0\r\nother_version:1.0.0", "unknown product"),
    ] {
        let port = disguise(source.port, move |reply| with_info(reply, "redis_version:", version));
        let importer = Importer::following(&cluster, &source.url(), &["--restart"]);
        let url = format!("redis://127.0.0.1:{port}");
        finish(&cluster, &["--fence", &url]).expect(1, &[reason, "--writers-stopped"]);
        run(&mut source.connect(), "CONFIG SET min-replicas-to-write 99");
        finish(&cluster, &[&url]).expect(1, &[reason]);
        importer.finish(&cluster);
        run(&mut source.connect(), "CONFIG SET min-replicas-to-write 0");
    }
}

#[test]
fn a_user_whose_rules_do_not_show_all_its_rights_is_never_taken_for_fenced() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let cluster = start_cluster();
    run(&mut source.connect(), "ACL SETUSER shop on ~cart:* +@all; SELECT 3; INCR n");
    let _importer = Importer::following(&cluster, &source.url(), &["--databases", "3"]);
    for (field, reason) in
        [(Some("roles"), "has a role"), (Some("later"), "can't be read"), (None, "ACL DRYRUN")]
    {
        let port = disguise(source.port, move |reply| match reply {
            Reply::Array(mut user) if user.first() == Some(&Reply::Bytes("flags".into())) => {
                let rules = user.iter_mut().find(|value| **value == Reply::Bytes("+@all".into()));
                *rules.unwrap() = Reply::Bytes("-@all".into());
                let names = Reply::Array(vec![Reply::Bytes("writer".into())]);
                user.extend(field.into_iter().flat_map(|name| [Reply::Bytes(name.into()), names.clone()]));
                Reply::Array(user)
            }
            reply => reply,
        });
        finish(&cluster, &["--fence-users", "shop", &format!("redis://127.0.0.1:{port}")])
            .expect(1, &[reason]);
    }
}

#[test]
fn the_manuals_permissions_suffice_and_only_save_fence_rewrites_the_configuration() {
    let rights = "~* +psync +replconf +info +@connection +@read +function|list +config|get +pubsub|numsub \
        +config|set +acl|getuser +acl|setuser +acl|save";
    for program in [Program::Redis70, Program::Redis88, Program::Valkey9] {
        let Some(source) = program.start(None) else { continue };
        let (cluster, redis) = (start_cluster(), &mut source.connect());
        let database = if program == Program::Valkey9 { "db=3" } else { "on" };
        run(redis, &format!("ACL SETUSER mover on >m {rights}; ACL SETUSER shop {database} ~cart:* +@all"));
        run(&mut source.connect(), "SELECT 3; INCR n");
        let url = format!("redis://mover:m@127.0.0.1:{}", source.port);
        let has_rewritten =
            |redis: &mut Connection| words(redis.ask("INFO commandstats")).contains("config|rewrite");
        let importer = Importer::following(&cluster, &url, &["--databases", "3"]);
        let finished = finish(&cluster, &["--fence-users", "shop", &url]);
        let last = finished.expect(0, &[]).stdout.lines().last().unwrap();
        assert!(last.starts_with("A restart lifts the fence") && last.contains("append `-@write"), "{last}");
        importer.end().expect(0, &[]);
        assert!(!has_rewritten(redis));

        expect(&cluster, &[("FLUSHALL", "OK")]);
        let importer = Importer::following(&cluster, &url, &["--restart"]);
        run(redis, "ACL SETUSER mover +config|rewrite +acl|dryrun");
        finish(&cluster, &["--fence-users", "shop", "--accept-loss", "writes", "--save-fence", &url])
            .expect(0, &["wasn't saved", "A restart lifts the fence"]);
        importer.end().expect(0, &[]);
        assert!(has_rewritten(redis));
    }
}

#[test]
fn a_fence_does_not_stop_writes_to_skipped_keys_unasked() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let cluster = start_cluster();
    let importer = Importer::following(&cluster, &source.url(), &["--skip", "cache:*"]);
    finish(&cluster, &["--fence"]).expect(1, &["this import skips", "--fence-all"]);
    run(&mut source.connect(), "SET cache:page 1");
    finish(&cluster, &["--fence-all"]).expect(0, &[]);
    importer.end().expect(0, &["--fence-all"]);
}

#[test]
fn expiring_hashes_do_not_block_a_cutover() {
    let Some(source) = Program::Valkey9.start(None) else { return };
    let cluster = start_cluster();
    let fill = "for i = 1, 6000 do redis.call('HSETEX', i, 'PX', 10 * i, 'FIELDS', 1, 'f', 'v') end";
    source.connect().call(&["EVAL", fill, "0"]);
    let importer = Importer::following(&cluster, &source.url(), &[]);
    finish(&cluster, &["--fence"]).expect(0, &[]);
    importer.end().expect(0, &[]);
}

/// Returns the port of a Sentinel that names this master and this replica.
fn sentinel(master: u16, replica: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let asks_for_replicas = BufReader::new(&client)
                .lines()
                .nth(4)
                .is_some_and(|line| line.is_ok_and(|line| line == "REPLICAS"));
            let words = |words: &[&str]| {
                Reply::Array(words.iter().map(|word| Reply::Bytes(word.to_string().into())).collect())
            };
            let reply = match asks_for_replicas {
                true => Reply::Array(vec![words(&["ip", "127.0.0.1", "port", &replica.to_string()])]),
                false => words(&["127.0.0.1", &master.to_string()]),
            };
            let mut encoded = BytesMut::new();
            pontoon_resp::encode(&reply, Protocol::Resp2, &mut encoded);
            let _ = client.write_all(&encoded);
        }
    });
    port
}

#[test]
fn a_stale_sentinel_does_not_decide_which_server_is_moved() {
    let Some(((master, replica), stranger)) =
        with_replica(Program::Redis88).zip(Program::Redis88.start(None))
    else {
        return;
    };
    let cluster = start_cluster();
    run(&mut master.connect(), "SET order paid");
    let [stale, first, second] =
        [stranger.port, master.port, master.port].map(|port| sentinel(port, replica.port));
    let url = |ports: &[u16]| {
        format!(
            "redis+sentinel://{}/main",
            Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}"))).join(",")
        )
    };
    pontoon(&cluster, &["import", &url(&[stale, first])]).expect(1, &["the Sentinels disagree"]);
    let importer = Importer::following(&cluster, &url(&[stale]), &[]);
    finish(&cluster, &["--fence"]).expect(1, &["may be the wrong source"]);
    drop(importer);
    let importer = Importer::following(&cluster, &url(&[stale, first, second]), &["--restart"]);
    finish(&cluster, &["--fence"]).expect(0, &[]);
    importer.end().expect(0, &[]);
    expect(&cluster, &[("GET order", "paid")]);
}

#[test]
fn a_finished_import_satisfies_only_the_command_that_finished_it() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (cluster, redis) = (start_cluster(), &mut source.connect());
    run(redis, "ACL SETUSER a on ~* +@all; ACL SETUSER b on ~* +@all; SELECT 1; INCR n; SELECT 0");
    let importer = Importer::following(&cluster, &source.url(), &["--databases", "1"]);
    finish(&cluster, &["--databases", "1,2", "--fence-users", "b"]).expect(1, &["start the import into"]);
    finish(&cluster, &["--fence-users", "a"]).expect(0, &[]);
    importer.end().expect(0, &[]);

    finish(&cluster, &["--fence-users", "a"]).expect(0, &["has finished"]);
    finish(&cluster, &["--writers-stopped", "--databases", "1"]).expect(0, &["has finished"]);
    finish(&cluster, &["--fence-users", "b"]).expect(1, &["no import is open", "isn't fenced"]);
    finish(&cluster, &["--writers-stopped"]).expect(1, &["name yours with --databases"]);
    finish(&cluster, &["--writers-stopped", "--databases", "2"]).expect(1, &["start the import into"]);
    assert_eq!(redis.ask("ACL DRYRUN b INCR n"), Reply::Ok);
    run(redis, "ACL SETUSER a +@all");
    finish(&cluster, &["--fence-users", "a"]).expect(1, &["isn't fenced", "lost writes"]);
}

#[test]
fn an_interrupted_cutover_withdraws_its_request_and_lifts_its_fence() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (cluster, redis) = (start_cluster(), &mut source.connect());
    // Without an importer, the request stands. Without pings, the source's offset stays.
    run(redis, "CONFIG SET repl-ping-replica-period 3600");
    drop(Importer::following(&cluster, &source.url(), &[]));
    let state = || import_field(&[cluster.port(1)], "state").unwrap();
    for option in ["--fence", "--writers-stopped"] {
        let mut finish = command(&cluster, &["import", "--finish", option, "--timeout", "600s"]);
        let mut finish = Process::spawn(finish.stdout(Stdio::null()).stderr(Stdio::null()));
        wait_until("the cutover is requested", || state() == "cutover");
        finish.signal(Signal::SIGINT);
        assert_eq!(finish.wait().code(), Some(1));
        assert_eq!(state(), "open");
        run(redis, "INCR n");
    }
}

#[test]
fn a_pause_is_no_cutover_while_sentinel_watches() {
    for program in [Program::Redis70, Program::Redis88, Program::Valkey9] {
        let Some(source) = program.start(None) else { continue };
        let (cluster, redis, sentinel) = (start_cluster(), &mut source.connect(), &mut source.connect());
        let importer = Importer::following(&cluster, &source.url(), &[]);
        run(sentinel, "CLIENT SETNAME sentinel-0123abcd-cmd");
        run(redis, "CLIENT PAUSE 600000 WRITE");
        finish(&cluster, &["--writers-stopped"]).expect(1, &["still open", "Sentinel"]);
        assert!(importer.text().contains("run CLIENT UNPAUSE"), "{}", importer.text());
        match program {
            Program::Redis88 => run(sentinel, "CLIENT SETNAME other"),
            Program::Redis70 | Program::Valkey9 => run(redis, "CLIENT UNPAUSE"),
        }
        importer.finish(&cluster);
    }
}

#[test]
fn a_missing_permission_does_not_hide_a_pause() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (cluster, redis) = (start_cluster(), &mut source.connect());
    let importer = Importer::following(&cluster, &source.url(), &[]);
    run(redis, "CLIENT SETNAME sentinel-0123abcd-cmd; CLIENT PAUSE 600000 WRITE");
    for (rules, advice) in [("-client|list", "run CLIENT UNPAUSE"), ("+client|list -pfcount", "+pfcount")] {
        run(redis, &format!("ACL SETUSER default {rules}"));
        finish(&cluster, &["--writers-stopped"]).expect(1, &["still open"]);
        assert!(importer.text().contains(advice), "{}", importer.text());
    }
    run(redis, "CLIENT UNPAUSE; ACL SETUSER default -client|list +pfcount");
    importer.finish(&cluster);
}

#[test]
fn a_fence_stops_all_writers_of_the_imported_databases_and_no_others() {
    let Some(source) = Program::Redis88.start(None) else { return };
    let (cluster, admin, url) = (start_cluster(), &mut source.connect(), source.url());
    let (slow, reader) = (&mut source.connect(), &mut source.connect());
    run(admin, "ACL SETUSER a on nopass ~* +@all; ACL SETUSER b on nopass ~* +@all");
    run(admin, "ACL SETUSER r on nopass ~* +@read +select; SELECT 4; INCR stays; SELECT 0; INFO");
    run(slow, "AUTH a any; SELECT 3; INCR n; CLIENT ID");
    run(reader, "AUTH r any; SELECT 3; GET n");
    let importer = Importer::following(&cluster, &url, &["--databases", "3:7"]);
    finish(&cluster, &["--fence-users", "b"]).expect(1, &["user \"a\" is using database 3"]);
    finish(&cluster, &["--fence"]).expect(1, &["all writes to database 4", "--fence-all"]);
    run(slow, "INCR n");
    finish(&cluster, &["--fence-users", "a"]).expect(0, &[]);
    importer.end().expect(0, &[]);

    run(admin, "SET k 1; INFO");
    let pooled = &mut source.connect();
    run(pooled, "AUTH b any; INCR k; PING");
    let importer = Importer::following(&cluster, &url, &["--databases", "0"]);
    finish(&cluster, &["--fence-users", "a"]).expect(1, &["user \"b\" is using database 0"]);
    finish(&cluster, &["--fence-users", "b"]).expect(1, &["user \"default\" is using database 0"]);
    run(admin, "SELECT 5");
    finish(&cluster, &["--fence-users", "b"]).expect(0, &[]);
    importer.end().expect(0, &[]);

    let importer = Importer::following(&cluster, &url, &["--databases", "4"]);
    finish(&cluster, &["--fence-all"]).expect(0, &["min-replicas-to-write 99"]);
    importer.end().expect(0, &[]);
}

#[test]
fn the_importer_is_no_replica_for_wait_and_failover() {
    let Some((master, replica)) = with_replica(Program::Redis88) else { return };
    let (cluster, redis) = (start_cluster(), &mut master.connect());
    let importer = Importer::following(&cluster, &master.url(), &[]);
    run(redis, "INCR n");
    importer.await_writes(redis);
    await_replica(redis);
    assert_eq!(redis.ask("WAIT 2 500"), Reply::Integer(1));
    run(redis, "INCR n; FAILOVER");
    wait_until("the replica is promoted", || replica.connect().ask("INCR n") == Reply::Integer(3));
    wait_until("the old master follows", || words(redis.ask("INFO")).contains("master_link_status:up"));
    finish(&cluster, &["--fence"]).expect(1, &[&format!("is a replica of 127.0.0.1:{}", replica.port)]);
    finish(&cluster, &["--writers-stopped"]).expect(1, &["still open"]);
    drop(importer);
    let importer = Importer::following(&cluster, &replica.url(), &[]);
    finish(&cluster, &["--fence"]).expect(0, &[]);
    importer.end().expect(0, &[]);
    expect(&cluster, &[("GET n", "3")]);
}

#[test]
fn an_importer_that_has_writes_which_a_failover_lost_cannot_follow_it() {
    let Some((master, replica)) = with_replica(Program::Redis88) else { return };
    let (cluster, old) = (start_cluster(), &mut master.connect());
    let importer = Importer::following(&cluster, &master.url(), &[]);
    run(&mut replica.connect(), "REPLICAOF NO ONE");
    run(old, "INCR lost");
    importer.await_writes(old);
    drop(importer);
    pontoon(&cluster, &["import", &replica.url()]).expect(1, &["cannot follow the failover", "--restart"]);
}

#[test]
fn no_crash_during_a_cutover_loses_a_write_or_leaves_both_sides_writable() {
    let Some((master, replica)) = with_replica(Program::Redis88) else { return };
    let mut cluster = Cluster::start(3, &[]);
    let ports = [1, 2, 3].map(|id| cluster.port(id));
    let steps: [&dyn Fn(&str) -> bool; 3] =
        [&|output| output.contains("fencing"), &|output| output.matches("fencing").count() == 2, &|_| {
            import_field(&ports, "state").is_some_and(|state| state != "open")
        }];
    for (has_reached, victim) in
        steps.iter().flat_map(|step| ["importer", "leader", "finish"].map(|victim| (step, victim)))
    {
        let mut importer = Some(Importer::following(&cluster, &master.url(), &["--restart"]));
        let must_stop = AtomicBool::new(false);
        let acknowledged = thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let (mut redis, mut acknowledged, mut has_moved) = (master.connect(), 0, false);
                while !must_stop.load(SeqCst) {
                    let probe = |port: &u16| Connection::open(*port).ok()?.try_call(&["SET", "probe", "1"]);
                    has_moved |= ports.iter().filter_map(probe).any(|reply| reply == Reply::Ok);
                    if let Reply::Integer(count) = redis.ask("INCR n") {
                        assert!(!has_moved, "both sides are writable");
                        acknowledged = count;
                    }
                    thread::sleep(Duration::from_millis(10));
                }
                acknowledged
            });
            let stop = SetOnDrop(&must_stop);
            wait_until("the writes begin", || master.connect().ask("EXISTS n") == Reply::Integer(1));
            let log = cluster.path("finish.log");
            let mut first = command(&cluster, &["import", "--finish", "--fence", "--timeout", "3s"]);
            let mut first = Process::spawn(first.stdout(File::create(&log).unwrap()).stderr(Stdio::null()));
            let output = || fs::read_to_string(&log).unwrap();
            wait_until("the step is reached", || has_reached(&output()) || first.try_wait().is_some());
            match victim {
                "importer" => importer.take().unwrap().kill(),
                "leader" => {
                    let leader = cluster.await_leader();
                    cluster.kill(leader);
                    cluster.await_leader();
                    cluster.restart(leader);
                }
                _ => {}
            }
            if victim != "finish" {
                wait_until("--finish ends", || first.try_wait().is_some());
            }
            first.kill();
            if output().contains("lifted") {
                assert_eq!(
                    words(master.connect().ask("CONFIG GET *replicas-to-write")),
                    "min-replicas-to-write 0"
                );
            }
            let is_open = import_field(&ports, "state").unwrap() != "finished";
            if importer.is_none() && is_open {
                importer = Some(Importer::following(&cluster, &master.url(), &[]));
            }
            finish(&cluster, &["--fence"]).expect(0, &["has finished"]);
            drop(stop);
            writer.join().unwrap()
        });
        if let Some(importer) = importer {
            importer.kill();
        }
        assert!(master.connect().error_of("INCR n").starts_with("NOREPLICAS"), "{victim}");
        expect(&cluster, &[("GET n", &acknowledged.to_string()), ("FLUSHALL", "OK")]);
        run(&mut replica.connect(), "CONFIG SET min-replicas-to-write 0");
        run(&mut master.connect(), "CONFIG SET min-replicas-to-write 0; FLUSHALL");
    }
}
