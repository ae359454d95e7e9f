//! Servers that all start with the same settings, as under an orchestrator.

use std::{fs, os::unix::fs::PermissionsExt};

use pontoon_resp::Reply;

use crate::support::{Cluster, bulk, eventually, proxy::Proxy, run, wait_until};

const WAITS: &str = "waiting for its peers";
const BEGINS: &str = "bootstrapping a new cluster";

fn peer_address(cluster: &Cluster, id: usize) -> String {
    format!("localhost:{}", cluster.peer_port(id))
}

/// Starts a server with the names of the first `count` servers.
fn start(cluster: &mut Cluster, id: usize, count: usize) {
    let peers: Vec<_> = (1..=count).map(|peer| peer_address(cluster, peer)).collect();
    cluster.spawn(id, &["--peers", &peers.join(","), "--advertise", &peers[id - 1]]);
}

/// Returns a cluster of the first three of `total` servers, with one key.
fn three_of(total: usize) -> Cluster {
    let mut cluster = Cluster::stopped(3, total, &[]);
    (1..=3).for_each(|id| start(&mut cluster, id, 3));
    let waited = cluster.run_at(1, &["wait", "--timeout", "1m"]);
    assert_eq!(waited.code, 0, "{waited:?}\n{}", cluster.logs());
    assert_eq!(cluster.connect(1).call(&["SET", "key", "value"]), Reply::Ok);
    (1..=3).for_each(|id| cluster.await_caught_up(id));
    cluster
}

/// Kills a server, and deletes its data and its log lines.
fn lose(cluster: &mut Cluster, id: usize) {
    cluster.kill(id);
    cluster.delete_data(id);
    fs::remove_file(cluster.directory.path().join(format!("server-{id}.log"))).unwrap();
}

fn has_identity(cluster: &Cluster, id: usize) -> bool {
    cluster.data(id).join("identity").exists()
}

fn is_ready(cluster: &Cluster, id: usize) -> bool {
    run(&["ready", "--admin-listen", &format!("0.0.0.0:{}", cluster.admin_port(id))]).code == 0
}

#[test]
fn peers_bootstrap_a_cluster_once_all_are_running() {
    let mut cluster = Cluster::stopped(3, 3, &[]);
    (1..=2).for_each(|id| start(&mut cluster, id, 3));
    (1..=2).for_each(|id| cluster.await_log(id, WAITS));
    assert!(!is_ready(&cluster, 1) && !is_ready(&cluster, 3));
    assert!(cluster.terminate(2).0.success(), "a server that waits can be stopped");
    assert!(!has_identity(&cluster, 1) && !has_identity(&cluster, 2));
    (2..=3).for_each(|id| start(&mut cluster, id, 3));
    cluster.await_voters(1, &[1, 2, 3]);
    wait_until("the server is ready", || is_ready(&cluster, 1));
}

#[test]
fn a_peer_without_its_data_waits_for_a_majority_and_joins() {
    let mut cluster = three_of(3);
    (2..=3).for_each(|id| cluster.kill(id));
    lose(&mut cluster, 1);
    start(&mut cluster, 1, 3);
    cluster.await_log(1, WAITS);
    start(&mut cluster, 2, 3);
    cluster.await_log(1, "this member has no leader");
    assert!(!has_identity(&cluster, 1));
    // The next process has a new directory id, so earlier attempts must not have left a proposal.
    cluster.kill(1);
    [1, 3].into_iter().for_each(|id| start(&mut cluster, id, 3));
    cluster.await_voters(2, &[2, 3, 4]);
    assert_eq!(cluster.connect(1).call(&["GET", "key"]), bulk("value"));
}

#[test]
fn a_majority_without_data_never_bootstraps_a_second_cluster() {
    let mut cluster = three_of(3);
    cluster.kill(3);
    (1..=2).for_each(|id| lose(&mut cluster, id));
    (1..=2).for_each(|id| start(&mut cluster, id, 3));
    // Once only the third is reported missing, the other two have found each other.
    let reason = format!("\"no answer from {}", peer_address(&cluster, 3));
    (1..=2).for_each(|id| cluster.await_log(id, &reason));
    start(&mut cluster, 3, 3);
    (1..=2).for_each(|id| cluster.await_log(id, "this member has no leader"));
    assert!((1..=2).all(|id| !has_identity(&cluster, id) && !cluster.log(id).contains(BEGINS)));
    cluster.skip_final_comparison("only one server has a state");
}

#[test]
fn the_no_new_cluster_flag_makes_empty_peers_wait() {
    let mut cluster = Cluster::stopped(2, 2, &["--no-new-cluster"]);
    (1..=2).for_each(|id| start(&mut cluster, id, 2));
    (1..=2).for_each(|id| cluster.await_log(id, "restore a backup"));
    assert!((1..=2).all(|id| !has_identity(&cluster, id) && !is_ready(&cluster, id)));
    cluster.skip_final_comparison("no server has a state");
}

#[test]
fn restoring_on_every_server_yields_only_one_leader() {
    let mut cluster = three_of(3);
    let backup = cluster.path("backup").display().to_string();
    cluster.run(&["backup", &backup]).expect(0, &[]);
    for id in 1..=3 {
        lose(&mut cluster, id);
        run(&["restore", &backup, "--data", cluster.data(id).to_str().unwrap()]).expect(0, &[]);
    }
    start(&mut cluster, 1, 3);
    cluster.await_leader();
    // A service manager may try again.
    for _ in 0..2 {
        start(&mut cluster, 2, 3);
        assert_eq!(cluster.await_end(2).code(), Some(1));
    }
    assert!(cluster.log(2).contains("on only one server"), "{}", cluster.logs());
    // This server contacts no peers, as if the network were down.
    cluster.spawn(3, &[]);
    cluster.await_log(1, "detected a second cluster");
    cluster.kill(3);
    cluster.delete_data(2);
    start(&mut cluster, 2, 3);
    cluster.await_log(2, "joined the cluster");
}

#[test]
fn additional_peers_join_and_outlive_all_initial_members() {
    let mut cluster = three_of(5);
    (4..=5).for_each(|id| start(&mut cluster, id, 5));
    cluster.await_voters(1, &[1, 2, 3, 4, 5]);
    (4..=5).for_each(|id| cluster.await_caught_up(id));
    (1..=3).for_each(|id| lose(&mut cluster, id));
    (1..=3).for_each(|id| start(&mut cluster, id, 5));
    (1..=3).for_each(|id| cluster.await_log(id, WAITS));
    assert!((1..=3).all(|id| !has_identity(&cluster, id)));
    cluster.skip_final_comparison("the cluster has lost its quorum");
}

#[test]
fn a_stale_name_never_makes_a_peer_join_another_cluster() {
    let mut cluster = Cluster::start_some(1, 2, &[]);
    // Server 1 advertises its IP address, so this name doesn't identify it.
    start(&mut cluster, 2, 2);
    cluster.await_log(2, &format!("advertises 127.0.0.1:{}", cluster.peer_port(1)));
    assert!(!has_identity(&cluster, 2));
    cluster.await_voters(1, &[1]);
    cluster.skip_final_comparison("only one server has a state");
}

#[test]
fn a_joining_server_waits_for_its_contact() {
    let mut cluster = Cluster::stopped(1, 2, &[]);
    let contact = peer_address(&cluster, 1);
    cluster.spawn(2, &["--join", &format!("not-yet.invalid:8001,{contact}")]);
    cluster.await_log(2, WAITS);
    cluster.restart(1);
    cluster.await_log(2, "joined the cluster");
}

#[test]
fn a_name_too_long_for_the_handshake_is_refused() {
    let mut cluster = Cluster::stopped(1, 1, &[]);
    let own = format!("{}host:8001", "a.".repeat(60));
    cluster.spawn(1, &["--peers", &format!("{own},other.invalid:8001"), "--advertise", &own]);
    assert_eq!(cluster.await_end(1).code(), Some(1));
    assert!(cluster.log(1).contains("has more than 128 bytes"), "{}", cluster.logs());
}

#[test]
fn peers_with_different_secrets_do_not_form_a_cluster() {
    let mut cluster = Cluster::stopped(2, 2, &[]);
    start(&mut cluster, 1, 2);
    cluster.await_log(1, WAITS);
    fs::write(cluster.path("secret"), "fedcba9876543210").unwrap();
    start(&mut cluster, 2, 2);
    cluster.wait_until("the reason is reported", || cluster.logs().contains("set the same secret"));
    assert!(!has_identity(&cluster, 1) && !has_identity(&cluster, 2));
    cluster.skip_final_comparison("no server has a state");
}

#[test]
fn the_proxy_readiness_check_needs_no_extra_permissions() {
    let mut cluster = Cluster::start(1, &[]);
    let user = ["ACL", "SETUSER", "proxy", "on", ">sesame", "+session", "+pontoon|members"];
    assert_eq!(cluster.connect(1).call(&user), Reply::Ok);
    let password = cluster.path("password");
    fs::write(&password, "sesame").unwrap();
    let login = ["--user", "proxy", "--password-file", password.to_str().unwrap()];
    let proxy = Proxy::start(&cluster, &[&login[..], &["--request-timeout", "500ms"]].concat());
    let check = || run(&[&["ready", "--proxy", &proxy.address][..], &login].concat());
    eventually(|| (check().code == 0).then_some(())).unwrap_or_else(|| panic!("{:?}", check()));
    cluster.kill(1);
    assert_eq!(check().code, 1);
}

#[test]
fn a_secret_is_random_private_and_created_once() {
    let directory = tempfile::tempdir().unwrap();
    let files = ["secret", "password"].map(|name| directory.path().join(name).display().to_string());
    let create = || {
        run(&["secret", &files[0], &files[1]]).expect(0, &[]);
        files.each_ref().map(|file| fs::read_to_string(file).unwrap())
    };
    let first = create();
    assert!(first[0].len() == 65 && first[0] != first[1], "{first:?}");
    assert_eq!(create(), first);
    assert_eq!(fs::metadata(&files[0]).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(directory.path().read_dir().unwrap().count(), 2);
}
