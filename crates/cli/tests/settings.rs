//! Restarts with different cluster settings.

use pontoon_resp::Reply;

use crate::support::{Cluster, bulk, eventually, free_port};

const KIB: usize = 1 << 10;

/// Waits until this limit is in force on all servers.
fn await_value_bytes_max(cluster: &Cluster, bytes: usize) {
    let expected = Reply::Array(vec![bulk("value-bytes-max"), bulk(&bytes.to_string())]);
    for id in cluster.ids() {
        let mut connection = cluster.connect(id);
        let in_force = || connection.call(&["CONFIG", "GET", "value-bytes-max"]) == expected;
        cluster.wait_until(&format!("server {id} has the limit"), in_force);
    }
}

/// Appends to a key. Repeats the request until it's executed.
fn append(cluster: &Cluster, id: usize, value: &str) -> Reply {
    let mut connection = cluster.connect(id);
    let executed = || match connection.call(&["APPEND", "k", value]) {
        Reply::Error(why) if why.starts_with("NOREPLICAS") => None,
        reply => Some(reply),
    };
    eventually(executed).unwrap_or_else(|| panic!("server {id} executes nothing\n{}", cluster.logs()))
}

fn assert_length(cluster: &Cluster, bytes: usize) {
    for id in cluster.ids() {
        assert_eq!(cluster.connect(id).call(&["STRLEN", "k"]), Reply::Integer(bytes as i64), "server {id}");
    }
    cluster.assert_states_equal();
}

/// Servers used to replay their logs under the new limit, which truncated acknowledged values.
#[test]
fn a_lower_limit_leaves_existing_values_unchanged() {
    let mut cluster = Cluster::start(3, &["--tick-ms", "10", "--value-bytes-max", "1MiB"]);
    await_value_bytes_max(&cluster, 1 << 20);
    let value = "x".repeat(100 * KIB);
    for count in 1..=5 {
        assert_eq!(append(&cluster, 1, &value), Reply::Integer((count * value.len()) as i64));
    }

    pontoon(&cluster, &["config", "value-bytes-max", "200KiB"]);
    cluster.kill_all();
    cluster.set_flags(&["--tick-ms", "10", "--value-bytes-max", "200KiB"]);
    cluster.restart_all();
    await_value_bytes_max(&cluster, 200 * KIB);
    assert_length(&cluster, 5 * value.len());
    let refused = append(&cluster, 1, "x");
    assert!(matches!(&refused, Reply::Error(why) if why.contains("value-bytes-max")), "{refused:?}");
}

/// A changed member list used to start a second cluster alongside the old one.
#[test]
fn a_server_with_data_refuses_a_different_member_list() {
    for flags in [&[][..], &["--store-bytes", "256KiB"]] {
        let mut cluster = Cluster::start(1, flags);
        let mut connection = cluster.connect(1);
        let value = "x".repeat(4 * KIB);
        for key in 0..20 {
            assert_eq!(connection.call(&["SET", &key.to_string(), &value]), Reply::Ok);
        }
        if !flags.is_empty() {
            let mut flushed = || {
                assert_eq!(connection.call(&["SET", "more", &value]), Reply::Ok);
                cluster.figure(1, "raft_state_bytes").filter(|bytes| *bytes > 0)
            };
            eventually(&mut flushed).expect("the state is flushed");
        }
        cluster.kill(1);
        let port = cluster.peer_port(1);
        cluster.restart_among(1, vec![(1, port), (2, free_port()), (3, free_port())]);
        assert_eq!(cluster.await_end(1).code(), Some(1));
        let message =
            "set --cluster to the initial members, or omit it. To add a server, start it with --join";
        assert!(cluster.log(1).contains(message), "{}", cluster.log(1));

        // A different port stands in for a different machine.
        cluster.restart_among(1, vec![(1, free_port())]);
        cluster.await_leader();
        assert_eq!(cluster.connect(1).call(&["GET", "19"]), bulk(&value));
    }
}

/// Runs a `pontoon` subcommand against all servers, and returns its output.
fn pontoon(cluster: &Cluster, args: &[&str]) -> String {
    cluster.run(&[args, &["--timeout", "1m"]].concat()).expect(0, &[]).stdout.clone()
}

/// Each new leader used to propose its flags again, which undid the operator's change.
#[test]
fn a_setting_survives_leader_changes_and_restarts() {
    let mut cluster = Cluster::start(3, &["--value-bytes-max", "8MiB", "--session-ttl", "30d"]);
    await_value_bytes_max(&cluster, 8 << 20);
    assert_eq!(pontoon(&cluster, &["config", "value-bytes-max", "4KiB"]), "value-bytes-max = 4KiB\n");
    // A write follows the first proposal of a new leader, and a read on each server follows that.
    let assert_unchanged = |cluster: &Cluster| {
        pontoon(cluster, &["wait"]);
        pontoon(cluster, &["put", "k", "x"]);
        assert_length(cluster, 1);
        let settings = pontoon(cluster, &["config"]);
        assert!(
            settings.contains("value-bytes-max = 4KiB\n") && settings.contains("session-ttl = 30d\n"),
            "{settings}"
        );
    };
    pontoon(&cluster, &["wait"]);
    pontoon(&cluster, &["transfer-leader"]);
    assert_unchanged(&cluster);

    cluster.kill_all();
    cluster.set_flags(&["--value-bytes-max", "9MiB", "--session-ttl", "30d"]);
    cluster.restart_all();
    assert_unchanged(&cluster);
    for id in cluster.ids() {
        cluster.await_log(id, "run `pontoon config value-bytes-max 9MiB`");
        assert!(!cluster.log(id).contains("--session-ttl"), "{}", cluster.log(id));
    }
}
