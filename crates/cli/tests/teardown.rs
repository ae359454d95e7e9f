//! The fixtures fail a test whose processes crash or diverge, even if its clients notice nothing.

use nix::{
    sys::{
        signal::{Signal, kill},
        wait::{Id, WaitPidFlag, waitid},
    },
    unistd::Pid,
};
use pontoon_resp::Reply;

use crate::support::{Cluster, binary_with_changed_error, proxy::Proxy};

/// Sends a fatal signal to a follower, and checks that the cluster still works without it.
fn lose_follower(signal: Signal) -> (Cluster, usize) {
    let cluster = Cluster::start(3, &[]);
    cluster.assert_states_equal();
    let leader = cluster.await_leader();
    let follower = leader % 3 + 1;
    kill(cluster.pid(follower), signal).unwrap();
    await_exit(cluster.pid(follower));
    assert_eq!(cluster.connect(leader).ask("SET key value"), Reply::Ok);
    (cluster, follower)
}

/// Waits for a child to exit, but leaves its status for the fixture to find.
fn await_exit(pid: Pid) {
    waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT).unwrap();
}

#[test]
#[should_panic(expected = "crashed with signal: 6 (SIGABRT)")]
fn an_aborted_follower_fails_the_test() {
    lose_follower(Signal::SIGABRT);
}

#[test]
#[should_panic(expected = "exited unexpectedly")]
fn a_follower_that_exits_fails_the_test() {
    lose_follower(Signal::SIGTERM);
}

#[test]
#[should_panic(expected = "ended unexpectedly with signal: 9")]
fn a_planned_kill_does_not_hide_an_earlier_death() {
    let (mut cluster, follower) = lose_follower(Signal::SIGKILL);
    cluster.kill(follower);
}

#[test]
#[should_panic(expected = "crashed with signal: 6 (SIGABRT)")]
fn an_aborted_proxy_fails_the_test() {
    let cluster = Cluster::start(1, &[]);
    let proxy = Proxy::start(&cluster, &[]);
    proxy.process.signal(Signal::SIGABRT);
    await_exit(proxy.process.pid());
}

#[test]
#[should_panic(expected = "states differ")]
fn diverged_replicas_fail_the_test() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::stopped(2, 2, &[]);
    cluster.restart(1);
    cluster.set_program(&binary_with_changed_error(directory.path()));
    cluster.restart(2);
    let script =
        "redis.call('SET', 'key', 1) return redis.call('SET', 'key', redis.pcall('LLEN', 'key').err)";
    assert_eq!(cluster.connect(cluster.await_leader()).call(&["EVAL", script, "0"]), Reply::Ok);
}
