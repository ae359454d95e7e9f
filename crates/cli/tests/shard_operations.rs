//! Operator commands on a sharded cluster.

use std::{fs, path::Path};

use nix::sys::signal::Signal;
use pontoon_resp::{
    Reply,
    cluster::{Shards, Slot},
};

use crate::support::{
    Cluster, Connection, Ended, Process, SingleServer, array, bulk, eventually, http_get, pontoon, run,
    wait_until,
};

const LIBRARY: &str = "#!lua name=shop\nredis.register_function('one', function() return 1 end)";

/// Starts single-server shards. Server 1 runs shard 0, and the others run the shards in `at`.
pub(crate) fn start(at: &[u16]) -> Cluster {
    let mut cluster = Cluster::start_some(1, 4, &[]);
    cluster.await_leader();
    for (id, at) in (2..).zip(at) {
        cluster.split(1, *at, &[id]);
    }
    cluster
}

fn keys() -> impl Iterator<Item = String> {
    (0..40).map(|number| format!("key{number}"))
}

/// Sends a request for each key to all servers, and returns the only reply that isn't MOVED.
fn for_each_key(ports: &[u16], command: &str, rest: &[&str]) -> Vec<Reply> {
    let mut connections: Vec<_> = ports.iter().map(|port| Connection::open(*port).unwrap()).collect();
    let ask = |key: String| {
        let replies =
            connections.iter_mut().map(|connection| connection.call(&[&[command, &key], rest].concat()));
        let is_moved = |reply: &Reply| matches!(reply, Reply::Error(error) if error.starts_with("MOVED "));
        let mut replies: Vec<Reply> = replies.filter(|reply| !is_moved(reply)).collect();
        assert_eq!(replies.len(), 1, "{key}: {replies:?}");
        replies.remove(0)
    };
    keys().map(ask).collect()
}

pub(crate) fn ports(cluster: &Cluster) -> Vec<u16> {
    cluster.running().into_iter().map(|id| cluster.port(id)).collect()
}

pub(crate) fn fill(cluster: &Cluster, value: &str) {
    assert!(for_each_key(&ports(cluster), "SET", &[value]).iter().all(|reply| *reply == Reply::Ok));
}

#[track_caller]
pub(crate) fn assert_values(ports: &[u16], value: &str) {
    let values = for_each_key(ports, "GET", &[]);
    assert!(values.iter().all(|reply| *reply == bulk(value)), "{values:?}");
}

pub(crate) fn name(path: &Path) -> &str {
    path.to_str().unwrap()
}

pub(crate) fn meet(ports: &[u16]) -> Ended {
    let servers: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    run(&["meet", "--servers", &servers.join(","), "--timeout", "1m"])
}

/// Starts a restored server, and waits until it becomes leader.
pub(crate) fn serve(data: &Path) -> SingleServer {
    let server = SingleServer::start(data, &[]);
    server.call(&["DBSIZE"]);
    server
}

/// Starts all shards that a restore has written below `data`, and checks their keys.
#[track_caller]
pub(crate) fn assert_restored(data: &Path, shards: &[u16], value: &str) {
    let servers: Vec<_> = shards.iter().map(|shard| serve(&data.join(format!("shard-{shard}")))).collect();
    let ports: Vec<u16> = servers.iter().map(|server| server.port).collect();
    meet(&ports).expect(0, &[]);
    assert_values(&ports, value);
}

/// Returns the word after `before` in a command's output.
pub(crate) fn word_after(ended: &Ended, before: &str) -> String {
    let text = ended.text();
    let (_, rest) = text.split_once(before).unwrap_or_else(|| panic!("no {before:?} in {text}"));
    rest.split_whitespace().next().unwrap().trim_end_matches('.').to_string()
}

#[test]
fn commands_cover_all_shards_from_any_address() {
    let cluster = start(&[8192, 4096]);
    let at = |args: &[&str]| cluster.run_at(2, args);
    at(&["wait", "--timeout", "1m"]).expect(0, &["healthy"]);
    at(&["status"])
        .expect(0, &["shard 0, slots 0-4095", "shard 8192, slots 8192-16383", "3 of 3 shards are available"]);
    at(&["status", "--json"]).expect(0, &["\"shard\":4096"]);
    at(&["slow"]).expect(0, &["shard 0: ", "shard 4096: "]);
    at(&["upgrade"]).expect(0, &["feature level"]);
    at(&["reset-clock"]).expect(0, &["the cluster time"]);
    at(&["put", "b", "1"]).expect(0, &["OK"]);
    assert_eq!(cluster.connect(1).ask("GET b"), bulk("1"));

    assert_eq!(at(&["config", "value-bytes-max", "2MiB"]).stdout.lines().count(), 1, "all shards agree");
    assert_eq!(cluster.connect(3).ask("CONFIG GET value-bytes-max"), array(&["value-bytes-max", "2097152"]));
    let each = run(&["each", "--servers", &cluster.address(2), "DBSIZE"]);
    each.expect(0, &["shard 0: 1", "shard 4096: 0"]);

    at(&["remove-server", "1"]).expect(1, &["choose one of 0, 4096, 8192 with --shard"]);
    at(&["transfer-leader", "1", "--shard", "0"]).expect(0, &["server 1 is already the leader"]);
    let (_, metrics) = http_get(cluster.admin_port(3), "/metrics");
    assert!(metrics.contains("\npontoon_shard_slots{shard=\"4096\"} 4096\n"), "{metrics}");
    assert!(
        metrics.lines().all(|line| line.starts_with('#') || line.contains("{shard=\"4096\"")),
        "{metrics}"
    );
}

#[test]
fn four_shards_are_restored_with_one_new_id() {
    let cluster = start(&[12288, 8192, 4096]);
    fill(&cluster, "saved");
    let backup = cluster.path("monday.backup");
    for _ in ["new", "replaced"] {
        cluster.run_at(3, &["backup", name(&backup)]).expect(0, &["shard 0: backup", "shard 12288: backup"]);
    }
    run(&["verify", name(&backup)]).expect(0, &["slots 0-4095", "slots 12288-16383"]);
    let restore = |data: &str, flags: &[&str]| {
        run(&[&["restore", name(&backup), "--data", name(&cluster.path(data))], flags].concat())
    };
    restore("together", &[]).expect(0, &["pontoon meet"]);
    assert_restored(&cluster.path("together"), &[0, 4096, 8192, 12288], "saved");

    let id = word_after(restore("0", &["--shard", "0"]).expect(0, &[]), "--new-id");
    assert!(!cluster.run_at(1, &["status"]).stdout.contains(&id));
    for shard in ["4096", "8192", "12288"] {
        restore(shard, &["--shard", shard, "--new-id", &id]).expect(0, &[]);
    }
    let servers =
        ["0", "4096", "8192", "12288", "together/shard-12288"].map(|data| serve(&cluster.path(data)));
    let [one, two, three, four, foreign] = servers.each_ref().map(|server| server.port);
    meet(&[one, two, three, foreign]).expect(1, &["belong to different clusters"]);
    meet(&[one, two, three]).expect(1, &["slots 12288-16383 are missing"]);
    meet(&[one, two, three, four]).expect(0, &[]);
    assert_values(&[one, two, three, four], "saved");
    run(&["status", "--servers", &format!("127.0.0.1:{two}")])
        .expect(0, &[&id, "4 of 4 shards are available"]);

    let (upper, other) = (backup.join("slots-12288-16383.backup"), format!("127.0.0.1:{four}"));
    run(&["backup", name(&upper), "--shard", "12288", "--servers", &other]).expect(0, &[]);
    run(&["verify", name(&backup)]).expect(1, &["are from different clusters"]);
    fs::remove_file(upper).unwrap();
    restore("incomplete", &[]).expect(1, &["slots 12288-16383 are missing"]);
    assert!(!cluster.path("incomplete").exists());
}

#[test]
fn a_dead_shard_affects_only_its_slots_until_it_is_recovered() {
    let mut cluster = start(&[8192]);
    fill(&cluster, "kept");
    let id = word_after(&cluster.run_at(1, &["status"]), "cluster id").replace(',', "");
    cluster.kill(2);
    let backups = cluster.path("backups");
    let commands: [(&[&str], &[&str]); 5] = [
        (&["status"], &["shard 8192 has no quorum", "1 of 2 shards are available"]),
        (&["doctor"], &["Shard 8192 has no quorum"]),
        (&["wait", "--timeout", "1s"], &["shard 8192: "]),
        (&["config", "value-bytes-max", "2MiB"], &["executed, but not confirmed by shard 8192"]),
        (
            &["backup", name(&backups), "--keep", "1"],
            &["is incomplete", "shard 8192: no server can provide a backup"],
        ),
    ];
    let address = cluster.address(1);
    // Each of them waits for the dead shard.
    std::thread::scope(|scope| {
        for (args, parts) in commands {
            let address = &address;
            scope.spawn(move || {
                run(&[args, &["--servers", address]].concat()).expect(1, parts);
            });
        }
    });
    cluster.run_at(1, &["wait", "--shard", "0"]).expect(0, &["healthy"]);
    assert_eq!(cluster.connect(1).ask("CONFIG GET value-bytes-max"), array(&["value-bytes-max", "2097152"]));
    let incomplete = fs::read_dir(&backups).unwrap().next().unwrap().unwrap().path();
    run(&["verify", name(&incomplete)]).expect(1, &["slots 8192-16383 are missing"]);
    run(&["verify", name(&incomplete.join("slots-0-8191.backup"))]).expect(0, &["intact"]);

    let data = cluster.path("recovered");
    run(&[
        "recover",
        name(&cluster.data(2)),
        "--data",
        name(&data),
        "--accept-loss",
        "--slots",
        "8192-16383",
    ])
    .expect(0, &[&format!("remains part of cluster {id}")]);
    let recovered = SingleServer::start(&data, &["--secret-file", name(&cluster.path("secret"))]);
    recovered.call(&["PING"]);
    let says = |part: &str| format!("{:?}", recovered.call(&["PONTOON", "HEALTH"])).contains(part);
    wait_until("it asks for the others", || says("recovering: the shard is waiting for `pontoon meet`"));
    meet(&[recovered.port, cluster.port(1)]).expect(0, &[]);
    assert_values(&[cluster.port(1), recovered.port], "kept");
    cluster.run_at(1, &["put", "a", "1"]).expect(0, &["OK"]);
    assert_eq!(recovered.call(&["GET", "a"]), bulk("1"));
    assert_eq!(recovered.call(&["CONFIG", "GET", "value-bytes-max"]), array(&["value-bytes-max", "2097152"]));
    let back_up = || cluster.run_at(1, &["backup", name(&backups), "--keep", "1"]);
    // Earlier versions left the cluster id out of the name.
    let unnamed = backups.join("pontoon-2026-01-01-00-00-00.backup");
    fs::rename(back_up().expect(0, &[".backup\n"]).stdout.trim_end(), &unnamed).unwrap();
    back_up().expect(0, &[]);
    assert!(!unnamed.exists());

    wait_until("it's healthy among single servers", || says("healthy: all servers are up"));
    (3..=4).for_each(|id| cluster.join(id));
    wait_until("it lacks voters", || says("recovering: the other voters"));
}

#[test]
fn old_data_releases_the_slots_of_a_split_that_it_missed() {
    let mut cluster = start(&[]);
    fill(&cluster, "old");
    let id = word_after(&cluster.run_at(1, &["status"]), "cluster id").replace(',', "");
    cluster.run_at(1, &["config", "cluster-mode", "strict"]).expect(0, &[]);
    let (backup, survivor) = (cluster.path("old.backup"), cluster.path("survivor"));
    cluster.run_at(1, &["backup", name(&backup)]).expect(0, &[]);
    run(&["restore", name(&backup), "--data", name(&survivor)]).expect(0, &[]);
    cluster.run_at(1, &["pin", "3:9000"]).expect(0, &[]);
    cluster.split(1, 8192, &[2]);
    cluster.kill(1);

    let recovered = cluster.path("recovered");
    let recover = ["recover", name(&survivor), "--data", name(&recovered), "--accept-loss"];
    run(&recover).expect(1, &["may have missed a split", "--slots"]);
    run(&[&recover[..], &["--slots", "8192-16383"]].concat()).expect(1, &["correct --slots"]);
    run(&[&recover[..], &["--slots", "0-8191"]].concat()).expect(1, &["add --pins"]);
    run(&[&recover[..], &["--slots", "0-8191", "--pins", "3:9000"]].concat())
        .expect(0, &["slots 0-8191", "remains part of"]);

    // An archiver would confuse two logs that have the same indexes.
    let again = cluster.path("again");
    run(&[
        "recover",
        name(&survivor),
        "--data",
        name(&again),
        "--accept-loss",
        "--slots",
        "0-8191",
        "--pins",
        "3:9000",
    ])
    .expect(0, &[]);
    let last_index = |data| word_after(&run(&["inspect", name(data)]), "last index").parse::<u64>().unwrap();
    assert!(last_index(&again) > last_index(&recovered));

    let unpinned = cluster.path("unpinned");
    run(&[
        "restore",
        name(&backup),
        "--data",
        name(&unpinned),
        "--new-id",
        &id,
        "--slots",
        "0-8191",
        "--pins",
        "",
    ])
    .expect(0, &[]);
    meet(&[serve(&unpinned).port, cluster.port(2)]).expect(1, &["shard 8192 has '3:9000'"]);

    let restored = cluster.path("restored");
    let restore = ["restore", name(&backup), "--data", name(&restored), "--new-id", &id];
    run(&[&restore[..], &["--slots", "0-8191", "--pins", "3:9000"]].concat())
        .expect(0, &[&format!("remains part of cluster {id}")]);
    let parent = SingleServer::start(&restored, &["--secret-file", name(&cluster.path("secret"))]);
    parent.call(&["PING"]);
    Connection::open(parent.port).unwrap().error_of("SET a twice");
    meet(&[parent.port, cluster.port(2)]).expect(0, &[]);
    assert_values(&[parent.port, cluster.port(2)], "old");
    let upper = cluster.connect(2).ask("DBSIZE");
    let Reply::Integer(upper) = upper else { panic!("{upper:?}") };
    wait_until("the other keys are gone", || parent.call(&["DBSIZE"]) == Reply::Integer(40 - upper));

    cluster.run_at(2, &["backup", name(&backup), "--shard", "8192"]).expect(0, &[]);
    run(&["restore", name(&backup), "--data", name(&cluster.path("child")), "--new-id", &id])
        .expect(1, &["may have missed a split"]);
}

#[test]
fn recovering_with_the_wrong_slots_creates_no_extra_shard() {
    let mut cluster = start(&[8192]);
    cluster.kill(2);
    let (old, data) = (cluster.data(2), cluster.path("recovered"));
    run(&["recover", name(&old), "--data", name(&data), "--accept-loss", "--slots", "8192-9000"])
        .expect(0, &[]);
    let wrong = SingleServer::start(&data, &["--secret-file", name(&cluster.path("secret"))]);
    let map = || Shards::from_reply(&cluster.connect(1).ask("PONTOON SHARDS")).unwrap().map;
    wait_until("shard 0 knows the recovered server", || {
        wrong.call(&["PONTOON", "MEET", &format!("127.0.0.1:{}", cluster.peer_port(1))]);
        map().servers("8192".parse().unwrap()) == [format!("127.0.0.1:{}", wrong.port)]
    });
    assert_eq!(cluster.connect(1).ask("SET bar 1"), Reply::Ok);
    assert_eq!(map().shards().len(), 2);
}

#[test]
fn export_and_import_route_each_key_to_its_shard() {
    let (old, new) = (start(&[8192]), start(&[5000]));
    fill(&old, "moved");
    run(&["each", "--servers", &old.address(1), "FUNCTION", "LOAD", LIBRARY]).expect(0, &[]);
    let file = old.path("dump.rdb");
    old.run_at(2, &["export", name(&file), "--for", "redis-8.8"])
        .expect(0, &["exported 2 shards", "40 keys"]);
    new.run_at(2, &["import", "redis://127.0.0.1:1"]).expect(1, &["only a single shard can follow"]);
    new.run_at(2, &["import", name(&file)]).expect(0, &["imported 40 keys"]);
    new.run_at(1, &["import", name(&file)]).expect(0, &["has already finished"]);
    assert_values(&ports(&new), "moved");
    for id in [1, 2] {
        assert_eq!(new.connect(id).ask("FCALL one 0"), Reply::Integer(1));
    }

    let source = Cluster::start(1, &[]);
    source.run(&["import", name(&file)]).expect(0, &[]);
    let compare = || new.run_at(1, &["compare", &format!("redis://{}", source.address(1))]);
    compare().expect(0, &["equal: 40 keys"]);
    let upper = keys().find(|key| Slot::of(key.as_bytes()).number() >= 5000).unwrap();
    new.connect(2).call(&["SET", &upper, "changed"]);
    compare().expect(1, &[&format!("key \"{upper}\""), "differences: 1"]);
}

#[test]
fn a_restore_point_must_cover_all_slots() {
    let mut cluster = start(&[]);
    let (archive, address) = (cluster.path("archive"), cluster.address(1));
    let archiver = Process::spawn(&mut pontoon(&["archive", name(&archive), "--servers", &address]));
    let history = |flags: &[&str]| run(&[&["history", name(&archive)], flags].concat());
    wait_until("the first base", || history(&[]).code == 0);
    fill(&cluster, "before");
    // The archiver notices the new shard late, so the restore points in between need its parent's
    // state.
    archiver.signal(Signal::SIGSTOP);
    cluster.split(1, 8192, &[2]);
    fill(&cluster, "between");
    cluster.run_at(1, &["wait"]).expect(0, &[]);
    cluster.connect(1).ask("DEL b");
    cluster.run_at(1, &["wait"]).expect(0, &[]);
    fill(&cluster, "after");
    archiver.signal(Signal::SIGCONT);
    wait_until("the new shard", || history(&[]).stdout.contains("Shard 8192 of the cluster"));
    let bases = archive.join(&cluster.raft_info(1).unwrap()["raft_cluster_id"]).join("8192/base");
    let bases = || crate::support::files(&bases, "");
    wait_until("its own base", || bases().iter().filter(|base| base.extension().is_none()).count() == 2);
    fill(&cluster, "wanted");
    cluster.run_at(1, &["wait"]).expect(0, &[]);
    cluster.connect(2).ask("FLUSHALL");
    cluster.connect(1).ask("FLUSHALL");
    let entries = |command: &str| -> Vec<String> {
        let lines = history(&["--command", command]).stdout;
        lines.lines().map(|line| line.split_whitespace().nth(2).unwrap().to_string()).collect()
    };
    let flushes =
        eventually(|| Some(entries("flushall")).filter(|found| found.len() == 2)).expect("both entries");
    run(&["verify", name(&archive)]).expect(0, &["slots 0-8191", "slots 8192-16383"]);

    let restore = |data: &str, flags: &[&str]| {
        run(&[&["restore", name(&archive), "--data", name(&cluster.path(data))], flags].concat())
    };
    restore("unnamed", &["--before-entry", "5"]).expect(1, &["prefix the entry with its shard"]);
    restore("undone", &["--before-entry", &flushes[1]]).expect(0, &[]);
    assert_restored(&cluster.path("undone"), &[0, 8192], "wanted");

    restore("each", &["--before-entry", &flushes.join(",")]).expect(0, &[]);
    assert_restored(&cluster.path("each"), &[0, 8192], "wanted");
    restore("between", &["--before-entry", &entries("del")[0]]).expect(0, &[]);
    assert_restored(&cluster.path("between"), &[0, 8192], "between");

    std::fs::remove_file(&bases()[0]).unwrap();
    restore("alone", &["--before-entry", &entries("del")[0], "--shard", "0"])
        .expect(0, &["would be missing"]);
    let refused = restore("hole", &["--before-entry", &entries("del")[0]]);
    refused.expect(1, &["the slots of shard 8192 would be missing"]);
    restore("earlier", &["--until", &word_after(&refused, "points: --until")])
        .expect(0, &["The new cluster has"]);
    assert_values(&[serve(&cluster.path("earlier")).port], "before");
    restore("later", &["--until", &word_after(&refused, "and --until")]).expect(0, &[]);
    assert_restored(&cluster.path("later"), &[0, 8192], "after");
}

#[test]
fn a_shards_backup_comes_from_the_given_server() {
    let mut cluster = Cluster::start_some(2, 4, &[]);
    cluster.await_leader();
    cluster.split(1, 8192, &[3, 4]);
    for id in [3, 4] {
        cluster
            .run_at(id, &["backup", name(&cluster.path("backup")), "--shard", "8192"])
            .expect(0, &[&format!("from {}", cluster.address(id))]);
    }
    cluster.kill(4);
    cluster
        .run_at(4, &["backup", name(&cluster.path("backup")), "--shard", "8192"])
        .expect(1, &["no server can provide a backup"]);
}
