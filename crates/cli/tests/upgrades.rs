//! Servers with different versions work together. `--as-next-release` simulates a future binary
//! that supports one more feature level and one more peer protocol version.

use std::{fs, path::PathBuf};

use pontoon_kv::{Levels, Revisions};
use pontoon_resp::Reply;
use pontoon_wire::handshake::Build;
use tokio::task::block_in_place;

use crate::support::{Cluster, Ended, bulk, run, tokens, wait_until};

const LEVEL: u32 = Levels::KNOWN.highest.0;
const NEW: &[&str] = &["--as-next-release"];
const OLD: &[&str] = &[];

/// Restarts these servers one by one with another version.
fn install(cluster: &mut Cluster, version: &[&str], servers: &[usize]) {
    cluster.set_flags(version);
    for id in servers {
        cluster.terminate(*id);
        cluster.restart(*id);
        cluster.await_caught_up(*id);
    }
}

/// The file that records a build with these revisions as the last to use server 1's directory.
fn mark(cluster: &Cluster, revisions: &Revisions) -> PathBuf {
    cluster.data(1).join(format!("log/revision-{revisions}"))
}

/// Returns the revisions of another development build of the same version.
fn revised(mut revisions: Revisions) -> Revisions {
    *revisions.0.last_mut().unwrap() += 1;
    revisions
}

/// Runs a `pontoon` subcommand against the three initial members.
fn at_initial_members(cluster: &Cluster, command: &str) -> Ended {
    run(&[command, "--servers", &cluster.addresses()[..3].join(",")])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_is_lost_during_an_upgrade_or_a_rollback() {
    let mut cluster = Cluster::start_some(3, 4, OLD);
    let load = tokens::append_tokens(&cluster.addresses()[..3], 8, 4);
    load.await_progress(50).await;
    for version in [NEW, OLD, NEW] {
        block_in_place(|| install(&mut cluster, version, &[1, 2, 3]));
        load.await_progress(50).await;
    }
    block_in_place(|| {
        let is_due = || at_initial_members(&cluster, "status").text().contains("`pontoon upgrade`");
        wait_until("the status reminds of the upgrade", is_due);
        at_initial_members(&cluster, "upgrade").expect(0, &[&format!("feature level {}", LEVEL + 1)]);
    });
    load.await_progress(50).await;
    load.stop_and_check(&tokens::clerk(cluster.addresses()[..3].to_vec())).await;
    block_in_place(|| {
        cluster.assert_states_equal();
        cluster.set_flags(OLD);
        cluster.terminate(2);
        cluster.restart(2);
        cluster.join(4);
        for id in [2, 4] {
            assert!(!cluster.await_end(id).success());
            let log = cluster.log(id);
            let refusal =
                format!("feature level {}, but this binary supports only levels 1 to {LEVEL}", LEVEL + 1);
            assert!(log.contains(&refusal), "{log}");
        }
    });
}

#[test]
fn an_outdated_or_dead_server_prevents_the_upgrade() {
    let mut cluster = Cluster::start(3, OLD);
    for id in 1..=3 {
        let created = cluster.connect(id).ask(&format!("FT.CREATE index{id} SCHEMA a TAG"));
        assert_eq!(created, Reply::Ok, "a new cluster needs no upgrade");
    }
    install(&mut cluster, NEW, &[1, 2]);
    let names_it =
        || at_initial_members(&cluster, "status").text().contains("start the new version on server 3");
    wait_until("the status names the old server", names_it);
    let refused = at_initial_members(&cluster, "upgrade");
    assert!(refused.code != 0 && refused.text().contains("start it on server 3"), "{refused:?}");

    install(&mut cluster, NEW, &[3]);
    let is_due = || at_initial_members(&cluster, "status").text().contains("`pontoon upgrade`");
    wait_until("all servers have announced the new version", is_due);
    cluster.kill(3);
    at_initial_members(&cluster, "upgrade").expect(1, &["server 3 didn't respond"]);
    assert_eq!(cluster.figure(1, "raft_feature_level"), Some(LEVEL.into()));
}

#[test]
fn only_the_current_levels_revision_binds_a_directory() {
    let (old, new) = (Revisions::known(), Build::next_release().revisions);
    let mut cluster = Cluster::start(1, OLD);
    assert_eq!(cluster.connect(1).ask("SET key value"), Reply::Ok);
    let stop_as = |cluster: &mut Cluster, own: &Revisions, other: &Revisions| {
        cluster.kill(1);
        fs::rename(mark(cluster, own), mark(cluster, other)).unwrap();
    };
    let expect_tools = |cluster: &Cluster, code, parts: &[&str]| {
        for tool in ["verify", "inspect"] {
            run(&[tool, cluster.data(1).to_str().unwrap()]).expect(code, parts);
        }
    };
    let expect_refusal = |cluster: &mut Cluster, level: u32| {
        cluster.restart(1);
        assert_eq!(cluster.await_end(1).code(), Some(1));
        let refusal = format!("development build, and replaying its log at feature level {level}");
        assert!(cluster.log(1).contains(&refusal), "{}", cluster.log(1));
    };

    let other = revised(old.clone());
    stop_as(&mut cluster, &old, &other);
    expect_tools(&cluster, 1, &["development build"]);
    for version in [OLD, NEW] {
        cluster.set_flags(version);
        expect_refusal(&mut cluster, LEVEL);
    }

    // Until the upgrade is final, every build of the next release is interchangeable with this one.
    let mut last = other;
    let other = revised(new.clone());
    for (version, own) in [(OLD, &old), (NEW, &new)] {
        fs::rename(mark(&cluster, &last), mark(&cluster, &other)).unwrap();
        expect_tools(&cluster, 0, &[]);
        cluster.set_flags(version);
        cluster.restart(1);
        cluster.await_leader();
        assert_eq!(cluster.connect(1).ask("GET key"), bulk("value"));
        assert!(!mark(&cluster, &other).exists());
        cluster.terminate(1);
        last = own.clone();
    }

    cluster.restart(1);
    cluster
        .wait_until("the upgrade is due", || cluster.run(&["status"]).text().contains("`pontoon upgrade`"));
    cluster.run(&["upgrade"]).expect(0, &[]);
    stop_as(&mut cluster, &new, &other);
    expect_refusal(&mut cluster, LEVEL + 1);
}

#[test]
fn every_shard_is_checked_before_any_is_upgraded() {
    let mut cluster = Cluster::start_some(1, 2, OLD);
    cluster.split(1, 8192, &[2]);
    let levels = |cluster: &Cluster| [1, 2].map(|id| cluster.figure(id, "raft_feature_level").unwrap());
    let install = |cluster: &mut Cluster, id| {
        cluster.terminate(id);
        cluster.set_flags(NEW);
        cluster.restart(id);
        cluster.run(&["wait", "--timeout", "1m"]).expect(0, &[]);
    };
    install(&mut cluster, 1);
    cluster.run(&["upgrade"]).expect(1, &["nothing was changed", "8192", "start it on server"]);
    assert_eq!(levels(&cluster), [u64::from(LEVEL); 2]);

    // An interrupted run has raised only the first shard.
    install(&mut cluster, 2);
    cluster.wait_until("shard 0 is upgraded", || cluster.connect(1).ask("PONTOON UPGRADE") == Reply::Ok);
    for _ in 0..2 {
        cluster.run(&["upgrade", "--timeout", "1m"]).expect(0, &[&format!("feature level {}", LEVEL + 1)]);
        assert_eq!(levels(&cluster), [u64::from(LEVEL + 1); 2]);
    }
}

#[test]
fn an_upgrade_waits_for_the_servers_announcements() {
    let mut cluster = Cluster::start(1, OLD);
    assert_eq!(cluster.connect(1).ask("SET key value"), Reply::Ok);
    install(&mut cluster, NEW, &[1]);
    cluster.run(&["upgrade", "--timeout", "1m"]).expect(0, &[&format!("feature level {}", LEVEL + 1)]);
    assert_eq!(cluster.figure(1, "raft_feature_level"), Some((LEVEL + 1).into()));
}
