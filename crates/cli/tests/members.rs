//! Servers join and leave a running cluster.

use std::process::Command;

use pontoon_resp::{Reply, encode_request};
use pontoon_watchdog::Watchdog;
use tokio::task::block_in_place;

use crate::support;
use crate::support::tokens;
use crate::support::{Cluster, SingleServer, eventually, free_port};

fn remove(cluster: &Cluster, member: usize, at: usize) {
    pontoon(cluster, &["remove", &member.to_string(), "--yes"], at);
}

/// Runs a command of `pontoon` at this server.
fn pontoon(cluster: &Cluster, args: &[&str], at: usize) {
    let servers = format!("127.0.0.1:{}", cluster.port(at));
    let output = Command::new(env!("CARGO_BIN_EXE_pontoon"))
        .args(args)
        .args(["--timeout", "1m", "--servers", &servers])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}\n{}", String::from_utf8_lossy(&output.stderr), cluster.logs());
}

/// Kills the leader, and starts it again.
fn restart_leader(cluster: &mut Cluster) {
    let leader = cluster.await_leader();
    cluster.kill(leader);
    cluster.restart(leader);
    cluster.await_caught_up(leader);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_is_lost_while_a_cluster_grows_and_shrinks() {
    let mut cluster = Cluster::start_some(1, 5, &[]);
    let load = tokens::append_tokens(&cluster.addresses(), 8, 4);
    load.await_progress(50).await;
    block_in_place(|| {
        cluster.join(2);
        cluster.join(3);
        cluster.await_voters(1, &[1, 2, 3]);
        restart_leader(&mut cluster);
        cluster.join(4);
        cluster.join(5);
        cluster.await_voters(1, &[1, 2, 3, 4, 5]);
        restart_leader(&mut cluster);
    });
    load.await_progress(50).await;
    block_in_place(|| {
        for _ in 0..2 {
            let leader = cluster.await_leader();
            let member = cluster.figure(leader, "raft_node_id").expect("the leader runs");
            let other = cluster.ids().into_iter().find(|id| cluster.runs(*id) && *id != leader);
            remove(&cluster, member as usize, other.expect("others run"));
            cluster.kill(leader);
            cluster.watchdog.reset();
            restart_leader(&mut cluster);
        }
        let first = cluster.ids().into_iter().find(|id| cluster.runs(*id)).expect("three are left");
        assert_eq!(cluster.members(first).map(|members| members.len()), Some(3));
    });
    load.await_progress(50).await;
    load.stop_and_check(&tokens::clerk(cluster.addresses())).await;
    block_in_place(|| cluster.assert_states_equal());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clerk_outlives_the_server_that_it_was_given() {
    let mut cluster = Cluster::start_some(1, 3, &[]);
    block_in_place(|| {
        cluster.join(2);
        cluster.join(3);
        cluster.await_voters(1, &[1, 2, 3]);
    });
    let clerk = tokens::clerk(vec![format!("127.0.0.1:{}", cluster.port(1))]);
    assert_eq!(clerk.append("key", "a").await, Ok(1));
    block_in_place(|| {
        remove(&cluster, 1, 2);
        let refusal = || match cluster.connect(1).try_call(&["SET", "other", "value"])? {
            Reply::Error(text) => text.starts_with("READONLY").then_some(()),
            _ => None,
        };
        eventually(refusal).expect("the removed server refuses its clients at once");
        cluster.kill(1);
    });
    assert_eq!(clerk.append("key", "b").await, Ok(2));
}

#[test]
fn clients_that_wait_at_a_removed_server_are_disconnected() {
    let cluster = Cluster::start(3, &[]);
    let [mut worker, mut subscriber] = [cluster.connect(3), cluster.connect(3)];
    subscriber.call(&["SUBSCRIBE", "news"]);
    let mut request = bytes::BytesMut::new();
    encode_request(&["BLPOP", "jobs", "0"], &mut request);
    worker.send(&request).unwrap();
    let waits = || match cluster.connect(3).call(&["INFO", "clients"]) {
        Reply::Bytes(text) => String::from_utf8_lossy(&text).contains("blocked_clients:1").then_some(()),
        other => panic!("no text: {other:?}"),
    };
    eventually(waits).expect("the worker waits");
    remove(&cluster, 3, 1);
    assert_eq!((worker.receive(), subscriber.receive()), (None, None));
}

#[test]
fn a_server_that_lost_its_disk_takes_a_new_place() {
    let mut cluster = Cluster::start(3, &[]);
    await_announcements(&cluster);
    cluster.connect(1).call(&["SET", "key", "value"]);
    cluster.kill(3);
    cluster.delete_data(3);
    cluster.join(3);
    cluster.await_voters(1, &[1, 2, 4]);
    cluster.kill(2);
    assert_eq!(cluster.connect(3).call(&["GET", "key"]), support::bulk("value"));
    assert!(!cluster.log(3).contains("also member"), "it has dialed itself\n{}", cluster.log(3));
}

#[test]
fn servers_find_each_other_after_all_have_moved() {
    let mut cluster = Cluster::start_some(2, 3, &[]);
    cluster.join(3);
    cluster.await_voters(1, &[1, 2, 3]);
    cluster.connect(1).call(&["SET", "key", "value"]);
    cluster.ids().into_iter().for_each(|id| cluster.kill(id));
    cluster.ids().into_iter().for_each(|id| cluster.relocate(id));
    cluster.ids().into_iter().for_each(|id| cluster.restart(id));
    await_announcements(&cluster);
    assert_eq!(cluster.connect(3).call(&["GET", "key"]), support::bulk("value"));
}

#[test]
fn a_founder_that_lost_its_disk_is_told_to_join() {
    let mut cluster = Cluster::start(3, &[]);
    await_announcements(&cluster);
    cluster.kill(3);
    cluster.delete_data(3);
    cluster.restart(3);
    assert_eq!(cluster.await_end(3).code(), Some(1));
    let log = cluster.log(3);
    assert!(log.lines().last().unwrap().contains("move this one away and start it with --join"), "{log}");
}

#[test]
fn two_founders_that_lost_their_disks_begin_no_second_cluster() {
    let mut cluster = Cluster::start(3, &[]);
    await_announcements(&cluster);
    assert_eq!(cluster.connect(1).call(&["SET", "key", "value"]), Reply::Ok);
    // Server 1 is away, so nobody refuses the empty folders.
    cluster.ids().into_iter().for_each(|id| cluster.kill(id));
    for id in [2, 3] {
        cluster.delete_data(id);
        cluster.restart(id);
    }
    let reply = eventually(|| cluster.connect(2).try_call(&["GET", "key"])).expect("the server answers");
    assert!(matches!(&reply, Reply::Error(text) if text.starts_with("NOREPLICAS")), "{reply:?}");
    cluster.restart(1);
    assert_eq!([2, 3].map(|id| cluster.await_end(id).code()), [Some(1); 2]);
    assert_eq!(cluster.try_end(1), None);
}

#[test]
fn rolling_restarts_replace_the_secret() {
    let mut cluster = Cluster::start(3, &[]);
    let file = cluster.folder.path().join("secret");
    for secrets in ["0123456789abcdef\nfedcba9876543210", "fedcba9876543210"] {
        std::fs::write(&file, secrets).unwrap();
        for id in 1..=3 {
            cluster.terminate(id);
            cluster.restart(id);
            cluster.await_caught_up(id);
            assert_eq!(cluster.connect(id).call(&["SET", "key", secrets]), Reply::Ok);
        }
    }
}

/// As after the return of a virtual machine to an earlier state.
#[test]
fn an_old_copy_of_a_data_folder_is_refused() {
    let mut cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(1);
    connection.call(&["SET", "key", "old"]);
    cluster.terminate(3);
    let (data, copy) = (cluster.folder.path().join("data-3"), cluster.folder.path().join("copy"));
    assert!(Command::new("cp").arg("-r").args([&data, &copy]).status().unwrap().success());
    cluster.restart(3);
    cluster.await_caught_up(3);
    connection.call(&["SET", "key", "new"]);
    cluster.await_caught_up(3);
    cluster.terminate(3);
    cluster.delete_data(3);
    std::fs::rename(&copy, &data).unwrap();
    for other in [1, 2] {
        cluster.terminate(other);
        cluster.restart(other);
    }
    cluster.restart(3);
    let advice = "its data folder is an old copy. Delete the folder, and start the server with --join";
    eventually(|| cluster.log(3).contains(advice).then_some(()))
        .unwrap_or_else(|| panic!("it isn't refused\n{}", cluster.logs()));
    assert_eq!(cluster.figure(3, "raft_leader"), None, "it takes no part in the cluster");
}

#[test]
fn a_cluster_on_a_network_begins_with_init() {
    let (folder, _watchdog) = (tempfile::tempdir().unwrap(), Watchdog::start());
    let data = folder.path().join("data");
    let run = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pontoon"));
        command.args(args).args(["--data", data.to_str().unwrap()]).output().unwrap()
    };
    let secret = folder.path().join("secret").display().to_string();
    std::fs::write(&secret, "0123456789abcdef").unwrap();
    let refused = run(&["serve", "--secret-file", &secret, "--peer-listen", "0.0.0.0:8001"]);
    let refused = String::from_utf8(refused.stderr).unwrap();
    assert!(refused.contains("`pontoon init --data ") && refused.contains("`--join HOST:8001`"), "{refused}");

    assert!(run(&["init", "--cluster-name", "orders"]).status.success());
    assert!(!run(&["init"]).status.success(), "the folder has a cluster");
    let refused = run(&[
        "serve",
        "--secret-file",
        &secret,
        "--listen",
        "127.0.0.1:0",
        "--peer-listen",
        &format!("0.0.0.0:{}", free_port()),
    ]);
    assert!(String::from_utf8(refused.stderr).unwrap().contains("set --advertise"));
    let server = SingleServer::start(&data, &["--secret-file", &secret]);
    assert_eq!(server.call(&["SET", "k", "v"]), Reply::Ok);
}

#[test]
fn any_server_can_hand_leadership_to_any_other_one() {
    let cluster = Cluster::start(3, &[]);
    let leader = cluster.await_leader();
    let [asked, next] = [1, 2].map(|distance| (leader + distance - 1) % 3 + 1);
    let leads = || {
        let leads = cluster.figure(next, "raft_leader") == Some(next as u64);
        // The server asked may not know the leader yet, and a transfer ends after a while.
        if !leads {
            cluster.connect(asked).call(&["PONTOON", "TRANSFER", &next.to_string()]);
        }
        leads.then_some(())
    };
    eventually(leads).unwrap_or_else(|| panic!("server {next} doesn't lead\n{}", cluster.logs()));
}

#[test]
fn a_removal_names_the_server_for_which_it_waits() {
    let mut cluster = Cluster::start(3, &[]);
    await_announcements(&cluster);
    cluster.kill(3);
    let at = cluster.addresses().join(",");
    let pontoon = |args: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_pontoon")).args(args).args(["--servers", &at]).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    eventually(|| pontoon(&["status"]).contains("no answer from server 3").then_some(()))
        .expect("it's noticed");
    let reason = "the removal of server 2 waits for server 3: start it, or remove it, too\n";
    let said = pontoon(&["remove", "2", "--yes", "--timeout", "5s"]);
    assert!(said.contains(reason) && pontoon(&["status"]).contains(reason), "{said}\n{}", cluster.logs());
    cluster.restart(3);
    cluster.await_voters(1, &[1, 3]);
}

#[test]
fn status_names_the_server_that_must_return() {
    let mut cluster = Cluster::start(3, &[]);
    await_announcements(&cluster);
    cluster.kill(2);
    remove(&cluster, 2, 1);
    cluster.kill(3);
    let status = || {
        let mut status = Command::new(env!("CARGO_BIN_EXE_pontoon"));
        String::from_utf8(
            status.args(["status", "--servers", &cluster.addresses()[0]]).output().unwrap().stdout,
        )
        .unwrap()
    };
    eventually(|| status().contains("no leader answers: server 3 must return").then_some(()))
        .unwrap_or_else(|| panic!("{}", status()));
}

#[test]
fn status_shows_all_members_and_marks_a_removed_server() {
    let cluster = Cluster::start(3, &[]);
    await_announcements(&cluster);
    let addresses = cluster.addresses();
    let await_row = |asked: &str, server: &str, word: &str| {
        let has_row = || {
            let mut status = Command::new(env!("CARGO_BIN_EXE_pontoon"));
            let table = status.args(["status", "--servers", asked]).output().unwrap().stdout;
            let is_row = |line: &str| line.starts_with(server) && line.contains(word);
            String::from_utf8(table).unwrap().lines().any(is_row).then_some(())
        };
        eventually(has_row).unwrap_or_else(|| panic!("no row of {server} has {word:?}"));
    };
    await_row(&addresses[0], &addresses[2], env!("CARGO_PKG_VERSION"));
    remove(&cluster, 3, 1);
    await_row(&addresses.join(","), &addresses[2], "removed");
}

#[test]
fn a_transfer_to_a_dead_server_says_why_it_fails() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.await_leader();
    let dead = leader % 3 + 1;
    cluster.kill(dead);
    let explains = || {
        let mut transfer = Command::new(env!("CARGO_BIN_EXE_pontoon"));
        transfer.args(["transfer", &dead.to_string(), "--timeout", "2s"]);
        let error = transfer.args(["--servers", &cluster.addresses()[leader - 1]]).output().unwrap().stderr;
        String::from_utf8(error).unwrap().contains("only a server that runs").then_some(())
    };
    eventually(explains).expect("the error names the reason");
}

/// Waits until the member records have the folders and addresses of all founders. That takes about
/// a second.
fn await_announcements(cluster: &Cluster) {
    let mut connection = cluster.connect(1);
    let mut announced = || {
        let members = format!("{:?}", connection.call(&["PONTOON", "MEMBERS"]));
        let is_known = |address: &String| members.contains(address);
        cluster.addresses().iter().all(is_known).then_some(())
    };
    eventually(&mut announced).expect("all servers are known");
}

#[test]
fn a_cluster_is_healthy_only_once_its_new_servers_vote() {
    let mut cluster = Cluster::start_some(1, 3, &[]);
    cluster.join(2);
    cluster.join(3);
    eventually(|| cluster.members(1).filter(|members| members.len() == 3)).expect("both servers join");
    pontoon(&cluster, &["wait"], 1);
    assert_eq!(cluster.members(1), Some((1..=3).map(|id| (id, "voter".to_string())).collect()));
}
