//! `pontoon split`, with real processes.

use nix::sys::signal::Signal;
use pontoon_resp::{
    Reply,
    cluster::{Moved, Shards, Slot},
};

use crate::support::{
    Cluster, Process, Terminal, bulk, eventually, pontoon,
    proxy::Proxy,
    text,
    tokens::{append_tokens, clerk},
};

const STRICT: [&str; 2] = ["--cluster-mode", "strict"];

/// One key from each quarter of the slot range, in slot order.
const KEYS: [&str; 4] = ["b", "c", "d", "a"];

fn map(cluster: &Cluster, id: usize) -> Vec<(u16, Vec<String>)> {
    let Shards { map, .. } = Shards::from_reply(&cluster.connect(id).ask("PONTOON SHARDS")).unwrap();
    map.shards().map(|shard| (shard.0.number(), map.servers(shard).to_vec())).collect()
}

fn await_phase(cluster: &Cluster, id: usize, phase: &str) {
    let has_phase = || cluster.raft_info(id).is_some_and(|info| info["raft_split"] == phase);
    cluster.wait_until(&format!("the split is in the phase {phase}"), has_phase);
}

fn begin(cluster: &Cluster, id: usize) {
    assert_eq!(cluster.connect(id).ask("PONTOON SPLIT 8192"), Reply::Ok);
}

fn await_child(cluster: &Cluster, ids: &[usize]) {
    cluster.wait_until("the child exists", || ids.iter().all(|id| cluster.shard_of(*id) == Some(8192)));
}

/// Checks that only the server at `owners[n]` has the n-th key, and that the others redirect to it.
fn assert_owners(cluster: &Cluster, owners: [usize; 4]) {
    for (key, owner) in KEYS.into_iter().zip(owners) {
        let moved = Moved { slot: Slot::of(key.as_bytes()), address: cluster.address(owner) };
        for id in cluster.running() {
            let expected = if id == owner { bulk(key) } else { Reply::Error(moved.to_string().into()) };
            let get = || cluster.connect(id).call(&["GET", key]);
            assert!(eventually(|| (get() == expected).then_some(())).is_some(), "{key} at {id}: {:?}", get());
        }
    }
}

#[test]
fn shards_and_their_children_split_and_survive_a_restart() {
    let mut cluster = Cluster::start_some(1, 4, &STRICT);
    for key in KEYS {
        assert_eq!(cluster.connect(1).call(&["SET", key, key]), Reply::Ok);
    }
    cluster.start_for_split(1, &[2]);
    cluster
        .run_at(1, &["split", "--shard", "0", "--accept-reordering"])
        .expect(0, &["shard 0 has 0-8191, shard 8192 has 8192-16383"]);
    cluster.run_at(2, &["split", "--shard", "0", "--at", "8192"]).expect(0, &["shard 8192 has 8192-16383"]);
    assert_owners(&cluster, [1, 1, 2, 2]);

    // Each contacts the other shard, which redirects it.
    for (id, contact, shard) in [(3, 1, "12288"), (4, 2, "4096")] {
        let contact = format!("127.0.0.1:{}", cluster.peer_port(contact));
        cluster.spawn(id, &["--join", &contact, "--for-split", "--shard", shard]);
        cluster.await_log(id, "joined the cluster");
    }
    for at in ["12288", "4096"] {
        cluster.run_at(1, &["split", "--at", at]).expect(0, &[&format!("shard {at} has")]);
    }
    assert_owners(&cluster, [1, 4, 2, 3]);
    let nodes = text(&cluster.connect(3).ask("CLUSTER NODES"));
    let ranges: Vec<_> = nodes.lines().filter_map(|line| line.rsplit(' ').next()).collect();
    assert_eq!(ranges, ["0-4095", "4096-8191", "8192-12287", "12288-16383"]);

    // No state was flushed, so the servers can learn their shards only from their logs.
    cluster.kill_all();
    cluster.restart_all();
    assert_owners(&cluster, [1, 4, 2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_split_survives_losing_the_leader_and_a_new_server() {
    let mut cluster = Cluster::start_some(3, 6, &[&STRICT[..], &["--fault-hang-file", "hang"]].concat());
    let parent = cluster.addresses()[..3].to_vec();
    let load = append_tokens(&parent, 3, 8);
    cluster.start_for_split(1, &[4, 5, 6]);
    load.await_progress(20).await;

    // While the new servers are copying the data.
    cluster.kill(6);
    let leader = cluster.await_leader();
    begin(&cluster, leader);
    cluster.kill(leader);
    load.await_progress(20).await;
    cluster.restart(leader);
    cluster.restart(6);
    await_child(&cluster, &[4, 5, 6]);
    load.await_progress(20).await;

    // Right after `Bootstrap`.
    cluster.kill(4);
    load.await_progress(20).await;
    let has_live_master = |id| map(&cluster, id)[1].1[0] != cluster.address(4);
    cluster.wait_until("all name a master that runs", || [1, 2, 3, 5, 6].into_iter().all(has_live_master));
    cluster.restart(4);
    cluster.kill(5);
    load.await_progress(20).await;
    load.stop_and_check(&clerk(parent)).await;
    cluster.await_voters(1, &[1, 2, 3]);
    cluster.await_voters(4, &[4, 5, 6]);
}

/// Starts a split, and returns once the parent is holding writes for the new server `slow`, whose
/// disk is hung. The log is otherwise idle, so only the split's steps are written.
fn hold_at_cut(cluster: &Cluster, slow: usize) {
    begin(cluster, cluster.await_leader());
    await_phase(cluster, slow, "copying");
    std::fs::write(cluster.data(slow).join("hang"), "").unwrap();
}

#[test]
fn an_unanswered_cut_blocks_writes_only_temporarily() {
    let mut cluster = Cluster::start_some(3, 6, &[&STRICT[..], &["--fault-hang-file", "hang"]].concat());
    cluster.start_for_split(1, &[4, 5, 6]);
    [4, 5, 6].into_iter().for_each(|id| cluster.await_applied(id, 2));
    // The split can't be cut before the disk hangs.
    cluster.kill(5);
    hold_at_cut(&cluster, 6);
    cluster.restart(5);
    let leader = cluster.await_leader();
    cluster.await_log(4, "phase=\"cut\"");

    // Server 4 has stopped. The next leader ends the hold.
    cluster.kill(leader);
    cluster.kill(4);
    let other = leader % 3 + 1;
    await_phase(&cluster, other, "copying");
    assert_eq!(cluster.connect(other).ask("INCR a"), Reply::Integer(1));
    cluster.kill(6);
    std::fs::remove_file(cluster.data(6).join("hang")).unwrap();
    [leader, 4, 6].into_iter().for_each(|id| cluster.restart(id));
    await_child(&cluster, &[4, 5, 6]);
    assert_eq!(cluster.connect(6).ask("INCR a"), Reply::Integer(2));
}

#[test]
fn a_refused_or_canceled_split_changes_nothing() {
    let mut cluster = Cluster::start_some(1, 2, &[]);
    let split = |cluster: &Cluster, args: &[&str]| {
        cluster.run_at(1, &[&["split", "--shard", "0", "--accept-reordering"], args].concat())
    };
    split(&cluster, &[]).expect(1, &["pontoon config cluster-mode strict"]);
    cluster.run_at(1, &["config", "cluster-mode", "strict"]).expect(0, &[]);
    split(&cluster, &[]).expect(1, &["has only 0 of 1", "--for-split"]);
    cluster.run_at(1, &["split", "--shard", "5"]).expect(1, &["there is no shard 5"]);
    cluster.start_for_split(1, &[2]);
    split(&cluster, &["--at", "0"]).expect(1, &["the slot must belong to the shard"]);
    assert_eq!(cluster.members(1).unwrap()[1], (2, "for-split".to_string()));
    cluster
        .wait_until("status names that role", || cluster.run_at(1, &["status"]).stdout.contains("for-split"));
    assert_eq!(map(&cluster, 1), [(0, vec![cluster.address(1)])]);
    let Reply::Array(ids) = cluster.connect(2).ask("PONTOON ID") else { panic!("no ids") };
    assert_eq!(ids[0], Reply::Nil, "no client stays with a server that is going to move");

    cluster.kill(2);
    split(&cluster, &["--timeout", "1ms"]).expect(1, &["nothing was done, because server 2"]);
    split(&cluster, &["--timeout", "1ms", "--skip-logins"])
        .expect(1, &["server 2 is still copying data, or isn't running"]);
    split(&cluster, &["--at", "100"]).expect(1, &["is being split at another slot"]);
    cluster.run_at(1, &["config", "cluster-mode", "yes"]).expect(1, &["must keep cluster-mode strict"]);
    split(&cluster, &["--cancel"]).expect(0, &["the split is canceled"]);
    split(&cluster, &["--cancel"]).expect(0, &["isn't being split"]);
    assert_eq!(cluster.connect(1).ask("SET a a"), Reply::Ok);

    cluster.restart(2);
    split(&cluster, &["--at", "100"]).expect(0, &["shard 0 has 0-99, shard 100 has 100-16383"]);
    assert_eq!(cluster.connect(2).ask("GET a"), bulk("a"));
}

#[test]
fn no_database_is_spread_without_consent_even_if_it_is_empty() {
    let mut cluster = Cluster::start_some(1, 3, &STRICT);
    cluster.start_for_split(1, &[2]);
    let split = |flags: &[&str]| cluster.run_at(1, &[&["split", "--shard", "0"], flags].concat());
    for flags in [&[][..], &["--check"], &["--skip-logins"]] {
        split(flags).expect(1, &["spread database 0 across", "`pontoon pin 0:0`", "--accept-reordering"]);
    }
    assert_eq!(cluster.run_at(1, &["pin"]).stdout.trim(), "");
    cluster.run_at(1, &["pin", "0:0"]).expect(0, &[]);
    split(&["--spread"]).expect(1, &["spread databases 1, 2, 3,", "14 and 15 across"]);
    split(&["--check"]).expect(0, &["will pin the empty databases"]);
    cluster.run_at(1, &["unpin", "0"]).expect(0, &[]);

    let answer = |keys: &str| {
        let mut terminal =
            Terminal::spawn(&mut pontoon(&["split", "--shard", "0", "--servers", &cluster.address(1)]));
        assert!(terminal.expect("[y/N]").contains("spread database 0 across"));
        terminal.press(keys);
        terminal.finish().0
    };
    assert_eq!((answer("\n"), map(&cluster, 1).len()), (Some(1), 1));
    assert_eq!((answer("y\n"), map(&cluster, 1).len()), (Some(0), 2));

    // A later split spreads nothing new.
    cluster.start_for_split(1, &[3]);
    cluster.run_at(1, &["split", "--at", "4096"]).expect(0, &["shard 4096 has"]);
}

#[test]
fn a_database_that_gets_keys_during_the_checks_needs_consent_too() {
    let mut cluster = Cluster::start_some(1, 2, &STRICT);
    cluster.start_for_split(1, &[2]);
    let mut terminal =
        Terminal::spawn(&mut pontoon(&["split", "--shard", "0", "--servers", &cluster.address(1)]));
    terminal.expect("[y/N]");
    let mut client = cluster.connect(1);
    assert_eq!([client.ask("SELECT 3"), client.ask("SET a a")], [Reply::Ok, Reply::Ok]);
    terminal.press("y\n");
    assert!(terminal.expect("[y/N]").contains("spread databases 0 and 3 across"));
    terminal.press("n\n");
    assert_eq!((terminal.finish().0, map(&cluster, 1).len()), (Some(1), 1));
}

#[test]
fn a_new_server_finds_its_shard_through_any_other() {
    let mut cluster = Cluster::start_some(1, 3, &[]);
    cluster.split(1, 8192, &[2]);
    let contact = format!("127.0.0.1:{}", cluster.peer_port(1));
    cluster.spawn(3, &["--join", &contact, "--shard", "8192", "--for-split"]);
    cluster.wait_until("the other shard lists the new server", || map(&cluster, 1)[1].1.len() == 2);
    assert_eq!(cluster.connect(3).ask("SET a a"), Reply::Ok);
    assert_eq!(cluster.members(3).unwrap()[1], (3, "learner".to_string()));
    assert_eq!(cluster.members(1).unwrap().len(), 1);
}

#[test]
fn a_replacement_in_a_new_shard_is_reached_despite_a_stale_name() {
    let mut cluster = Cluster::start_some(1, 3, &[]);
    cluster.split(1, 8192, &[2]);
    let contacts = [1, 2].map(|id| format!("127.0.0.1:{}", cluster.peer_port(id))).join(",");
    // This name resolves to 127.0.0.2, where the server isn't listening.
    let name = format!("127.2:{}", cluster.peer_port(3));
    let flags = ["--join", &contacts, "--shard", "8192", "--for-split"];
    let with_name = [&flags[..], &["--advertise", &name]].concat();
    let has_state = |cluster: &Cluster| cluster.shard_of(3) == Some(8192);

    // A name that the members don't know yet must work, so the server joins without one.
    cluster.spawn(3, &flags);
    cluster.wait_until("the server has a state", || has_state(&cluster));
    cluster.kill(3);
    cluster.spawn(3, &with_name);
    let members = || format!("{:?}", cluster.connect(2).ask("PONTOON MEMBERS"));
    cluster.wait_until("the shard knows the name", || members().contains(&name));

    cluster.kill(3);
    cluster.delete_data(3);
    cluster.spawn(3, &with_name);
    cluster.wait_until("the replacement has a state", || has_state(&cluster));
}

#[test]
fn a_check_refuses_libraries_that_shards_cannot_share() {
    let mut cluster = Cluster::start_some(1, 2, &STRICT);
    cluster.start_for_split(1, &[2]);
    let (mut client, padding) = (cluster.connect(1), " ".repeat(1_000_000));
    for name in (0..9).map(|number| format!("l{number}")) {
        let library =
            format!("#!lua name={name}\nredis.register_function('{name}', function() end){padding}");
        assert_eq!(client.call(&["FUNCTION", "LOAD", &library]), bulk(&name));
    }
    let check = || cluster.run_at(1, &["split", "--at", "8192", "--accept-reordering", "--check"]);
    check().expect(1, &["limited to 8 MiB"]);
    assert_eq!(client.ask("FUNCTION DELETE l8"), Reply::Ok);
    check().expect(0, &["ready to split"]);
    assert_eq!(client.ask("CONFIG SET cluster-mode yes"), Reply::Ok, "no split has begun");
}

#[test]
fn a_split_is_withdrawn_if_a_new_server_rejects_logins() {
    let mut cluster = Cluster::start_some(1, 2, &STRICT);
    cluster.start_for_split(1, &[2]);
    cluster.kill(2);
    begin(&cluster, 1);
    await_phase(&cluster, 1, "copying");
    let mut split = Process::spawn(&mut pontoon(&[
        "split",
        "--at",
        "8192",
        "--accept-reordering",
        "--servers",
        &cluster.address(1),
    ]));
    await_phase(&cluster, 1, "none");
    cluster.restart(2);
    await_child(&cluster, &[2]);
    assert!(eventually(|| split.try_wait()).expect("the command ends").success());
}

#[test]
fn a_replaced_server_returns_to_its_shard_with_old_flags() {
    let mut cluster = Cluster::start_some(3, 6, &[]);
    cluster.split(1, 8192, &[4, 5, 6]);
    cluster.kill(6);
    cluster.delete_data(6);
    cluster.start_for_split(1, &[6]);
    cluster.wait_until("it votes again", || {
        cluster.members(4).is_some_and(|all| all.contains(&(7, "voter".into())))
    });
    assert_eq!(cluster.members(1).unwrap().len(), 3);
}

#[test]
fn a_split_waits_until_proxy_and_archiver_have_logged_in() {
    let mut cluster = Cluster::start_some(1, 2, &STRICT);
    let (address, password, archive) =
        (cluster.address(1), cluster.path("password"), cluster.path("archive"));
    std::fs::write(&password, "sesame").unwrap();
    let mut root = cluster.connect(1);
    assert_eq!(root.ask("ACL SETUSER proxy on >sesame +session"), Reply::Ok);
    let login = ["--servers", &address, "--user", "proxy", "--password-file", password.to_str().unwrap()];
    let proxy = Proxy::start(&cluster, &login);
    assert_eq!(proxy.connect().ask("SET a kept"), Reply::Ok);
    let archiver =
        Process::spawn(&mut pontoon(&["archive", archive.to_str().unwrap(), "--servers", &address]));
    cluster.wait_until("the archiver reads", || text(&root.ask("PONTOON STATUS")).contains("the archiver"));
    archiver.signal(Signal::SIGSTOP);
    cluster.start_for_split(1, &[2]);

    let split = |flags: &[&str]| {
        cluster.run_at(1, &[&["split", "--shard", "0", "--accept-reordering"], flags].concat())
    };
    let misses =
        |companion| split(&["--timeout", "1s"]).expect(1, &["nothing was done"]).stderr.contains(companion);
    cluster.wait_until("the archiver is missed", || misses("the archiver hasn't logged in"));
    archiver.signal(Signal::SIGCONT);
    cluster.wait_until("the proxy is missed", || misses("because the proxy "));
    assert_eq!(root.ask("ACL SETUSER proxy +pontoon|members"), Reply::Ok);
    split(&["--check"]).expect(0, &["ready to split", "this command, the archiver, the proxy "]);
    assert_eq!(map(&cluster, 1).len(), 1);
    split(&[]).expect(0, &["shard 8192 has"]);
    assert_eq!(proxy.connect().ask("GET a"), bulk("kept"));
}
