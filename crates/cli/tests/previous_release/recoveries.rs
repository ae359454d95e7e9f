//! Shards that the previous release has recovered.

use std::process::Command;

use pontoon_resp::{Reply, cluster::Shards};

use super::{NEW, old};
use crate::{
    shard_operations::word_after,
    support::{Cluster, Ended, bulk},
};

fn tool(cluster: &Cluster, program: &str, line: &str) -> Ended {
    cluster.watchdog.reset();
    Ended::of(Command::new(program).args(line.split(' ')).current_dir(cluster.directory.path()))
}

fn recover(cluster: &mut Cluster, program: &str, from: usize, to: usize, flags: &str) {
    let line = format!("recover data-{from} --data data-{to} --accept-loss --slots 8192-16383{flags}");
    tool(cluster, program, &line).expect(0, &[]);
    cluster.spawn(to, &[]);
    drop(cluster.connect(to));
}

fn meet(cluster: &Cluster, program: &str, id: usize) -> Ended {
    tool(
        cluster,
        program,
        &format!("meet --timeout 1m --servers {},{}", cluster.address(id), cluster.address(1)),
    )
}

fn restart_with(cluster: &mut Cluster, program: &str) {
    cluster.set_program(program);
    for id in cluster.running() {
        cluster.terminate(id);
        cluster.spawn(id, &[]);
        drop(cluster.connect(id));
    }
}

/// Recovers the upper shard twice in a row, and then from its original data, which gives it a lower
/// log index than the other shard has on record. Server 5 has that last recovery.
fn recover_with_a_lower_index() -> Cluster {
    let mut cluster = Cluster::stopped(1, 7, &[]);
    cluster.skip_final_comparison("several generations are running");
    cluster.set_program(&old());
    cluster.restart(1);
    cluster.await_leader();
    cluster.split(1, 8192, &[2]);
    assert_eq!(cluster.connect(2).ask("SET a kept"), Reply::Ok);
    cluster.kill(2);
    for (from, to) in [(2, 3), (3, 4)] {
        recover(&mut cluster, &old(), from, to, "");
        meet(&cluster, &old(), to).expect(0, &[]);
        cluster.kill(to);
    }
    recover(&mut cluster, &old(), 2, 5, "");
    cluster
}

#[test]
#[ignore = "testing/upgrade runs it with the previous release"]
fn a_shard_that_the_previous_release_has_recovered_upgrades_like_any_other() {
    let mut cluster = recover_with_a_lower_index();
    meet(&cluster, &old(), 5).expect(0, &[]);
    restart_with(&mut cluster, NEW);
    cluster.run_at(1, &["upgrade"]).expect(0, &[]);
    cluster.spawn(6, &["--join", &format!("127.0.0.1:{}", cluster.peer_port(5)), "--shard", "8192"]);
    cluster.wait_until("the other shard learns of a new server", || {
        let map = Shards::from_reply(&cluster.connect(1).ask("PONTOON SHARDS")).unwrap().map;
        map.servers("8192".parse().unwrap()).contains(&cluster.address(6))
    });
    cluster.run_at(1, &["get", "a"]).expect(0, &["kept"]);
}

#[test]
#[ignore = "testing/upgrade runs it with the previous release"]
fn meet_leads_an_unfinished_recovery_through_the_upgrade() {
    let mut cluster = recover_with_a_lower_index();
    restart_with(&mut cluster, NEW);
    let rank = word_after(meet(&cluster, NEW, 5).expect(1, &["nothing was done"]), "--supersede");
    cluster.kill(5);
    recover(&mut cluster, NEW, 2, 6, &format!(" --supersede {rank}"));
    meet(&cluster, NEW, 6).expect(0, &[]);
    assert_eq!(cluster.connect(6).ask("GET a"), bulk("kept"));

    cluster.run_at(1, &["upgrade"]).expect(0, &[]);
    cluster.spawn(4, &[]);
    cluster.await_log(4, "superseded");
}
