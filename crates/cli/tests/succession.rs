//! A recovery or a restore supersedes the servers that it replaces, even if they come back.

use std::path::Path;

use pontoon_admin::{ServerStatus, from_reply};
use pontoon_resp::{Reply, cluster::Shards};

use crate::{
    shard_operations::{meet, name, word_after},
    support::{Cluster, Connection, Ended, bulk, eventually, http_get, proxy::Proxy, run},
};

const SUPERSEDED: &str = "a later recovery or restore has superseded";

/// A key of the shard that starts at slot 8192.
const KEY: &str = "a";
const UPPER: [&str; 2] = ["--slots", "8192-16383"];

fn recover(directory: &Path, flags: &[&str]) -> Ended {
    run(&[&["recover", name(directory), "--accept-loss"], flags].concat())
}

/// Recovers one server's data into another's directory, and starts that server.
fn recover_to(cluster: &mut Cluster, from: usize, to: usize, flags: &[&str]) {
    recover(&cluster.data(from), &[&["--data", name(&cluster.data(to))], flags].concat()).expect(0, &[]);
    cluster.spawn(to, &[]);
}

fn set(cluster: &Cluster, id: usize, value: &str) {
    let is_set = || cluster.connect(id).try_call(&["SET", KEY, value]) == Some(Reply::Ok);
    cluster.wait_until("the server takes a write", is_set);
}

#[track_caller]
fn assert_reads(proxy: &Proxy, value: &str) {
    let mut client = proxy.connect();
    let read = eventually(|| client.try_call(&["GET", KEY]).filter(|it| !matches!(it, Reply::Error(_))));
    assert_eq!(read, Some(bulk(value)));
}

/// Waits until the servers say that they are superseded. They must take no write until then.
#[track_caller]
fn assert_stops(cluster: &Cluster, ids: &[usize]) {
    for id in ids {
        cluster.wait_until("an old server refuses writes", || {
            let mut client = Connection::open(cluster.port(*id)).ok();
            let reply = client.as_mut().and_then(|client| client.try_call(&["SET", KEY, "lost"]));
            assert_ne!(reply, Some(Reply::Ok), "server {id} has acknowledged a write\n{}", cluster.logs());
            matches!(reply, Some(Reply::Error(error)) if error.contains(SUPERSEDED))
        });
    }
}

fn start(count: usize, total: usize) -> Cluster {
    let mut cluster = Cluster::start_some(count, total, &[]);
    cluster.skip_final_comparison("several generations are running");
    cluster
}

/// Starts two shards, on servers 1 and 2. Servers 3 to 5 are free.
fn start_shards() -> Cluster {
    let mut cluster = start(1, 5);
    cluster.split(1, 8192, &[2]);
    set(&cluster, 2, "original");
    cluster
}

fn introduce(cluster: &Cluster, id: usize) -> Ended {
    // `meet` doesn't wait for a server to start.
    drop(cluster.connect(id));
    meet(&[cluster.port(id), cluster.port(1)])
}

#[test]
fn an_old_majority_stops_for_a_successor_at_a_members_address() {
    let mut cluster = start(3, 3);
    set(&cluster, 1, "original");
    cluster.assert_states_equal();
    cluster.kill_all();
    recover(&cluster.data(1), &[]).expect(0, &[]);
    cluster.spawn(1, &[]);
    set(&cluster, 1, "recovered");
    (2..=3).for_each(|id| cluster.restart(id));
    assert_stops(&cluster, &[2, 3]);
    assert_reads(&Proxy::start(&cluster, &[]), "recovered");

    cluster.run_at(2, &["status"]).expect(1, &[SUPERSEDED]);
    cluster.run_at(2, &["doctor"]).expect(1, &["no longer serves clients", "pontoon backup"]);
    let (status, page) = http_get(cluster.admin_port(2), "/readyz");
    assert!(page.contains(SUPERSEDED), "{status}: {page}");
    let backup = cluster.path("old.backup");
    cluster.run_at(2, &["backup", name(&backup)]).expect(1, &["superseded", "--accept-loss"]);
    cluster.run_at(2, &["backup", name(&backup), "--accept-loss"]).expect(0, &[]);
    run(&["verify", name(&backup)]).expect(0, &["intact"]);

    // Nobody is left to tell them.
    cluster.kill_all();
    (2..=3).for_each(|id| cluster.restart(id));
    assert_stops(&cluster, &[2, 3]);

    // The operator regrets the recovery.
    cluster.kill_all();
    recover(&cluster.data(2), &[]).expect(0, &[]);
    cluster.spawn(2, &[]);
    assert_reads(&Proxy::start(&cluster, &[]), "original");
    cluster.kill(2);
    let peers = [1, 2].map(|id| format!("127.0.0.1:{}", cluster.peer_port(id))).join(",");
    cluster.spawn(2, &["--peers", &peers]);
    set(&cluster, 2, "second survivor");
    cluster.spawn(1, &["--peers", &peers]);
    assert_stops(&cluster, &[1]);
    set(&cluster, 2, "still serving");
}

#[test]
fn a_repeated_recovery_supersedes_the_first_one_and_its_members() {
    let mut cluster = start(1, 3);
    set(&cluster, 1, "original");
    cluster.kill(1);
    recover(&cluster.data(1), &[]).expect(0, &[]);
    cluster.spawn(1, &[]);
    set(&cluster, 1, "first");
    (2..=3).for_each(|id| cluster.join(id));
    cluster.await_voters(1, &[2, 3, 4]);
    cluster.assert_states_equal();
    cluster.kill_all();

    // Both recoveries have the same cluster name and member id.
    recover(&cluster.data(1), &["--again"]).expect(0, &[]);
    cluster.spawn(1, &[]);
    set(&cluster, 1, "second");
    (2..=3).for_each(|id| cluster.restart(id));
    assert_stops(&cluster, &[2, 3]);
    assert_reads(&Proxy::start(&cluster, &[]), "second");

    // A new server may ask an old one first.
    cluster.kill(3);
    cluster.delete_data(3);
    let contacts = [2, 1].map(|id| format!("127.0.0.1:{}", cluster.peer_port(id))).join(",");
    cluster.spawn(3, &["--join", &contacts]);
    cluster.wait_until("it joins the successor", || cluster.members(1).is_some_and(|all| all.len() == 2));
}

#[test]
fn each_recovery_of_a_shard_supersedes_all_earlier_ones() {
    let mut cluster = start_shards();
    let id = word_after(&cluster.run_at(1, &["status"]), "cluster id").replace(',', "");
    let backup = cluster.path("old.backup");
    cluster.run_at(2, &["backup", name(&backup), "--shard", "8192"]).expect(0, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    for (old, new) in [(2, 3), (3, 4)] {
        cluster.kill(old);
        recover_to(&mut cluster, old, new, &UPPER);
        introduce(&cluster, new).expect(0, &[]);
        set(&cluster, new, "recovered");
        assert_reads(&proxy, "recovered");
    }

    // This skips fewer log indexes than the two recoveries together.
    cluster.kill(4);
    let data = cluster.data(5);
    run(&[&["restore", name(&backup), "--data", name(&data), "--new-id", &id], &UPPER[..]].concat())
        .expect(0, &[]);
    cluster.spawn(5, &[]);
    introduce(&cluster, 5).expect(0, &[]);
    assert_reads(&proxy, "original");
    set(&cluster, 5, "restored");

    (2..=4).for_each(|old| cluster.spawn(old, &[]));
    assert_stops(&cluster, &[2, 3, 4]);
    let map = Shards::from_reply(&cluster.connect(1).ask("PONTOON SHARDS")).unwrap().map;
    assert_eq!(map.servers("8192".parse().unwrap()), [cluster.address(5)]);
    assert_reads(&proxy, "restored");
    let old_addresses = [2, 3, 4, 1].map(|id| cluster.address(id)).join(",");
    assert_reads(&Proxy::start(&cluster, &["--servers", &old_addresses]), "restored");
    meet(&[cluster.port(3), cluster.port(1)]).expect(1, &["list one of its servers instead"]);
}

#[test]
fn meet_names_the_way_out_of_a_generation_that_is_too_low() {
    let mut cluster = start_shards();
    cluster.kill(2);
    // As if this machine's clock were decades ahead.
    recover_to(&mut cluster, 2, 3, &[&UPPER[..], &["--supersede", "4000000000000:0"]].concat());
    introduce(&cluster, 3).expect(0, &[]);
    cluster.kill(3);
    recover_to(&mut cluster, 2, 4, &UPPER);
    let refusal = introduce(&cluster, 4);
    let rank = word_after(refusal.expect(1, &["nothing was done"]), "--supersede");
    cluster.kill(4);
    recover_to(&mut cluster, 2, 5, &[&UPPER[..], &["--supersede", &rank]].concat());
    introduce(&cluster, 5).expect(0, &[]);
    assert_eq!(cluster.connect(5).call(&["GET", KEY]), bulk("original"));
}

#[test]
fn a_drill_at_other_addresses_never_stops_its_original() {
    let mut cluster = start_shards();
    cluster.kill_all();
    // The recovered copy keeps the cluster id, and the restored one gets its own.
    let backup = cluster.path("drill.backup");
    recover_to(&mut cluster, 2, 3, &UPPER);
    cluster.spawn(1, &[]);
    cluster.spawn(2, &[]);
    set(&cluster, 2, "original");
    cluster.run_at(2, &["backup", name(&backup), "--shard", "8192"]).expect(0, &[]);
    run(&["restore", name(&backup), "--data", name(&cluster.data(4))]).expect(0, &[]);
    cluster.spawn(4, &[]);
    set(&cluster, 4, "drill");
    introduce(&cluster, 3).expect(1, &["nothing was done", "still serving", &cluster.address(2)]);

    cluster.kill(2);
    cluster.spawn(2, &[]);
    set(&cluster, 2, "still the original");
    let with_drill = [3, 2, 1].map(|id| cluster.address(id)).join(",");
    assert_reads(&Proxy::start(&cluster, &["--servers", &with_drill]), "still the original");
    let status: ServerStatus = from_reply(&cluster.connect(1).ask("PONTOON STATUS")).unwrap();
    assert_eq!(status.other_shards[0].generation, 0);
}

#[test]
fn a_restore_that_refuses_to_start_stops_nobody() {
    let mut cluster = start(3, 3);
    set(&cluster, 1, "original");
    let backup = cluster.path("monday.backup");
    cluster.run(&["backup", name(&backup)]).expect(0, &[]);
    cluster.kill(3);
    cluster.delete_data(3);
    // The operator should have let the server join with an empty directory.
    run(&["restore", name(&backup), "--data", name(&cluster.data(3))]).expect(0, &[]);
    let peers = [1, 2, 3].map(|id| format!("127.0.0.1:{}", cluster.peer_port(id))).join(",");
    cluster.spawn(3, &["--peers", &peers]);
    assert!(!cluster.await_end(3).success());
    (1..=2).for_each(|id| set(&cluster, id, "still serving"));
}

#[test]
fn a_first_start_stops_no_majority_that_has_come_back() {
    let mut cluster = start(3, 3);
    set(&cluster, 1, "original");
    cluster.assert_states_equal();
    cluster.kill_all();
    recover(&cluster.data(1), &[]).expect(0, &[]);
    (2..=3).for_each(|id| cluster.restart(id));
    set(&cluster, 2, "written since");
    cluster.spawn(1, &[]);
    assert!(!cluster.await_end(1).success());
    cluster.await_log(1, "stop them first");
    (2..=3).for_each(|id| set(&cluster, id, "still serving"));

    // A server without a quorum has nothing to lose.
    cluster.kill(2);
    cluster.kill(3);
    cluster.restart(3);
    cluster.spawn(1, &[]);
    set(&cluster, 1, "recovered");
    assert_stops(&cluster, &[3]);
}

#[test]
fn a_restore_supersedes_a_recovery_whose_clock_was_ahead() {
    let mut cluster = start(1, 3);
    set(&cluster, 1, "original");
    let backup = cluster.path("old.backup");
    cluster.run_at(1, &["backup", name(&backup)]).expect(0, &[]);
    cluster.kill(1);
    recover(&cluster.data(1), &["--supersede", "4000000000000:0"]).expect(0, &[]);
    cluster.spawn(1, &[]);
    (2..=3).for_each(|id| cluster.join(id));
    cluster.await_voters(1, &[2, 3, 4]);
    cluster.assert_states_equal();
    cluster.kill_all();

    cluster.delete_data(1);
    run(&["restore", name(&backup), "--data", name(&cluster.data(1))]).expect(0, &[]);
    let peers = [1, 2, 3].map(|id| format!("127.0.0.1:{}", cluster.peer_port(id))).join(",");
    cluster.spawn(1, &["--peers", &peers]);
    set(&cluster, 1, "restored");
    (2..=3).for_each(|id| cluster.restart(id));
    assert_stops(&cluster, &[2, 3]);
    // A starting server asks at all of these addresses.
    cluster.kill(1);
    cluster.spawn(1, &["--peers", &peers]);
    set(&cluster, 1, "still serving");

    // An old server that is by itself at a member's address stops nobody.
    (2..=3).for_each(|id| cluster.kill(id));
    std::fs::rename(cluster.data(3), cluster.path("old")).unwrap();
    cluster.delete_data(2);
    let first = format!("127.0.0.1:{}", cluster.peer_port(1));
    (2..=3).for_each(|id| cluster.spawn(id, &["--join", &first]));
    cluster.await_voters(1, &[2, 3, 4]);
    cluster.kill(3);
    cluster.delete_data(3);
    std::fs::rename(cluster.path("old"), cluster.data(3)).unwrap();
    cluster.spawn(3, &[]);
    assert_stops(&cluster, &[3]);
    // A starting server asks at that address before it serves.
    cluster.kill(2);
    cluster.spawn(2, &[]);
    set(&cluster, 2, "still serving");
}

#[test]
fn a_restore_of_all_shards_stops_an_old_shard_whose_addresses_it_does_not_have() {
    let mut cluster = start_shards();
    let backup = cluster.path("all.backup");
    cluster.run_at(1, &["backup", name(&backup)]).expect(0, &[]);
    cluster.kill_all();
    cluster.delete_data(1);
    let restore = |shard, data: &Path, flags: &[&str]| {
        run(&[&["restore", name(&backup), "--shard", shard, "--data", name(data)], flags].concat())
    };
    let id = word_after(restore("0", &cluster.data(1), &[]).expect(0, &[]), "--new-id");
    cluster.spawn(1, &[]);
    cluster.await_leader();
    // So far, it could be a single shard whose operator forgot `--new-id`.
    cluster.spawn(2, &[]);
    set(&cluster, 2, "still serving");

    restore("8192", &cluster.data(3), &["--new-id", &id]).expect(0, &[]);
    cluster.spawn(3, &[]);
    introduce(&cluster, 3).expect(0, &[]);
    cluster.wait_until("it stops", || {
        from_reply(&cluster.connect(2).ask("PONTOON STATUS")).is_ok_and(|it: ServerStatus| it.is_superseded)
    });
    assert_stops(&cluster, &[2]);
    set(&cluster, 3, "restored");
}

#[test]
fn a_restarted_proxy_does_not_go_back_while_it_reaches_only_the_old_servers() {
    let mut cluster = start_shards();
    cluster.kill(2);
    recover_to(&mut cluster, 2, 3, &UPPER);
    introduce(&cluster, 3).expect(0, &[]);
    set(&cluster, 3, "recovered");
    let listen = cluster.address(5);
    let old_addresses = [1, 2].map(|id| cluster.address(id)).join(",");
    let flags = ["--servers", &old_addresses, "--request-timeout", "3s", "--listen", &listen];
    assert_reads(&Proxy::start(&cluster, &flags), "recovered");

    cluster.kill_all();
    cluster.spawn(2, &[]);
    let proxy = Proxy::start(&cluster, &flags);
    // A proxy that has never seen the successor can't know better.
    assert_reads(&Proxy::start(&cluster, &flags[..4]), "original");
    let reply = proxy.connect().try_call(&["GET", KEY]);
    assert!(matches!(&reply, Some(Reply::Error(error)) if error.contains(".generations")), "{reply:?}");
    drop(proxy);
    // One with other servers may have been a drill's.
    let only_old = cluster.address(2);
    assert_reads(&Proxy::start(&cluster, &[&["--servers", &only_old], &flags[2..]].concat()), "original");
    let proxy = Proxy::start(&cluster, &flags);
    [1, 3].into_iter().for_each(|id| cluster.spawn(id, &[]));
    assert_reads(&proxy, "recovered");
}

#[test]
fn recoveries_keep_their_order_after_one_whose_clock_was_ahead() {
    let mut cluster = start(1, 4);
    set(&cluster, 1, "original");
    cluster.kill(1);
    let generation = |from, to, flags: &[&str]| {
        let data = cluster.data(to);
        recover(&cluster.data(from), &[&["--data", name(&data)], flags].concat()).expect(0, &[]);
        word_after(&run(&["inspect", name(&data)]), "generation").parse::<u64>().unwrap()
    };
    let generations =
        [generation(1, 2, &["--supersede", "4000000000000:0"]), generation(2, 3, &[]), generation(2, 4, &[])];
    assert!(generations.is_sorted_by(|earlier, later| earlier < later), "{generations:?}");
}
