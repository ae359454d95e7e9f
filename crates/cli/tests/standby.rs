//! A standby, from its first start to its promotion. `testing/system/test_standby.py` adds latency.

use std::{fs, thread};

use pontoon_resp::Reply;

use crate::support::{Cluster, bulk, http_get, run};

/// Starts a server that must refuse these flags with this advice.
#[track_caller]
fn assert_refused(cluster: &mut Cluster, id: usize, flags: &[&str], advice: &str) {
    cluster.spawn(id, flags);
    assert!(!cluster.await_end(id).success());
    let log = cluster.log(id);
    assert!(log.lines().last().unwrap().contains(advice), "{log}");
}

#[test]
fn a_standby_stays_out_of_the_way_until_it_is_promoted() {
    let mut cluster = Cluster::start_some(1, 2, &[]);
    let contact = format!("127.0.0.1:{}", cluster.peer_port(1));
    let flags = ["--join", &contact, "--standby"];
    assert_refused(&mut cluster, 2, &["--standby"], "works only with --join");
    assert_refused(
        &mut cluster,
        2,
        &[&flags[..], &["--for-split"]].concat(),
        "remove --standby or --for-split",
    );
    cluster.spawn(2, &flags);
    assert_eq!(cluster.connect(1).call(&["SET", "key", "value"]), Reply::Ok);
    cluster.await_caught_up(2);
    cluster.wait_until("status shows no lag", || cluster.run(&["status"]).stdout.contains("server 2  none"));
    let metrics = http_get(cluster.admin_port(1), "/metrics").1;
    assert!(metrics.contains("pontoon_standby_lag_seconds{member=\"2\"}"), "{metrics}");

    assert_eq!(cluster.members(1).unwrap()[1], (2, "standby".to_string()));
    for request in [&["PONTOON", "SHARDS"][..], &["PONTOON", "READY"], &["SENTINEL", "SENTINELS", "mymaster"]]
    {
        let reply = cluster.connect(1).call(request);
        let is_listed = format!("{reply:?}").contains(&format!("{}\"", cluster.port(2)));
        assert!(matches!(reply, Reply::Array(_)) && !is_listed, "{reply:?}");
    }
    let mut remote = cluster.connect(2);
    let Reply::Integer(id) = remote.ask("CLIENT ID") else { panic!("no id") };
    let kill = format!("CLIENT KILL ID {id}");
    cluster.wait_until("its client is killed", || cluster.connect(1).ask(&kill) == Reply::Integer(1));
    assert_eq!(remote.receive(), None);
    cluster.run(&["transfer-leader", "2"]).expect(1, &["isn't a voter"]);
    cluster.run(&["remove-server", "1", "--yes"]).expect(1, &["the last member that can vote"]);

    cluster.kill(2);
    assert_refused(&mut cluster, 2, &flags[..2], "server 2 is a standby");
    cluster.wait_until("the doctor warns", || cluster.run(&["doctor"]).stdout.contains("Standby 2 is not"));
    cluster.run(&["wait"]).expect(0, &["healthy: ", "standby 2 is not responding"]);
    let voter = format!("127.0.0.1:{}", cluster.port(1));
    let drain =
        thread::spawn(move || run(&["drain", "--all", "--yes", "--timeout", "60s", "--servers", &voter]));
    assert!(cluster.await_end(1).success());
    cluster.restart(1);
    drain.join().unwrap().expect(0, &["server 1 has stopped", "skipped standby 2 at "]);

    let [old, new] = [cluster.path("old"), cluster.data(2)].map(|path| path.display().to_string());
    fs::rename(&new, &old).unwrap();
    let recover = || run(&["recover", &old, "--data", &new, "--accept-loss"]);
    recover().expect(1, &["voters are still running"]);
    cluster.kill(1);
    assert_refused(&mut cluster, 1, &flags, "didn't join as a standby");
    recover().expect(0, &[]);
    assert_refused(&mut cluster, 2, &flags, "remove --standby and --join");
    // Without the secret, the old server can't authenticate its successor.
    let old_secret = fs::read(cluster.path("secret")).unwrap();
    fs::write(cluster.path("secret"), "fedcba9876543210").unwrap();
    cluster.spawn(2, &[]);
    cluster.await_leader();
    assert_eq!(cluster.connect(2).call(&["GET", "key"]), bulk("value"));

    let warns = |cluster: &Cluster| cluster.run_at(2, &["doctor", "--json"]).stdout.contains("old-cluster");
    assert!(!warns(&cluster));
    fs::write(cluster.path("secret"), old_secret).unwrap();
    cluster.restart(1);
    cluster.wait_until("the doctor reports that the old cluster is back", || warns(&cluster));
}

#[test]
fn a_standby_takes_a_voters_address_only_after_its_removal() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.run(&["wait"]).expect(0, &[]);
    cluster.kill(3);
    fs::remove_dir_all(cluster.data(3)).unwrap();
    let contact = format!("127.0.0.1:{}", cluster.peer_port(1));
    cluster.spawn(3, &["--join", &contact, "--standby"]);
    cluster
        .wait_until("the standby is refused", || cluster.log(3).contains("`pontoon remove-server 3` first"));
    assert_eq!(cluster.members(1).unwrap()[2..], [(3, "voter".to_string())]);

    run(&["remove-server", "3", "--yes", "--servers", &format!("127.0.0.1:{}", cluster.port(1))])
        .expect(0, &[]);
    cluster.wait_until("the standby joins", || {
        cluster.members(1).unwrap().contains(&(4, "standby".to_string()))
    });
}
