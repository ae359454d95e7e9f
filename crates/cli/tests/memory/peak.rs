//! A server's peak memory under the heaviest known requests.

use std::thread;

use pontoon_kv::Limits;
use pontoon_resp::Reply;
use pontoon_swarm::short_or_long;

use super::{MIB, call, check_peak, memory_mib, peak_mib, pipeline, replay, start, take_turn, words};
use crate::support::{Cluster, FULL_SIZE_LOG, proxy::Proxy, wait_until};

/// Number and size of the values in a reply of 20 MiB, to a command of about 200 bytes.
const VALUES: usize = 20;
const VALUE_BYTES: usize = 1 << 20;
/// The replies total 400 MiB.
const COMMANDS: u64 = 20;

/// Limit for a server that executes these commands from its log, in MiB. An idle server needs about
/// 100.
const MEMORY_MIB_MAX: u64 = 250;

#[test]
fn catching_up_with_large_replies_takes_bounded_memory() {
    let _turn = take_turn();
    let mut cluster = Cluster::start(3, &[FULL_SIZE_LOG]);
    let leader = cluster.await_leader();
    let follower = leader % 3 + 1;
    let mut client = cluster.connect(leader);
    let (keys, value) = ((0..VALUES).map(|key| format!("k{key}")), "x".repeat(VALUE_BYTES));
    let keys: Vec<String> = keys.collect();
    for key in &keys {
        client.call(&["SET", key, &value]);
    }
    let written = cluster.figure(leader, "raft_commit_index").unwrap();
    cluster.await_applied(follower, written);

    cluster.pause(follower);
    let count = (VALUES + 1).to_string();
    let mut command = vec!["BATCH", "2", &count, "MGET"];
    command.extend(keys.iter().map(String::as_str));
    command.extend(["3", "SET", "t", "x"]);
    for _ in 0..COMMANDS {
        client.call(&command);
    }
    let committed = cluster.figure(leader, "raft_commit_index").unwrap();
    cluster.resume(follower);
    cluster.await_applied(follower, committed);
    let peak = peak_mib(&cluster, follower);
    assert!(peak < MEMORY_MIB_MAX, "the follower needed {peak} MiB to catch up");

    cluster.kill_all();
    cluster.restart_all();
    for id in cluster.ids() {
        cluster.await_applied(id, committed);
        let peak = peak_mib(&cluster, id);
        assert!(peak < MEMORY_MIB_MAX, "server {id} needed {peak} MiB to start");
    }
}

#[test]
fn log_entries_read_at_startup_are_released_from_memory() {
    const LOG_MIB: u64 = 200;
    let mut cluster = Cluster::start(1, &["--snapshot-log-bytes=1GiB"]);
    let (mut client, value) = (cluster.connect(1), "x".repeat(MIB));
    for _ in 0..LOG_MIB {
        assert_eq!(client.call(&["SET", "missing", &value, "XX"]), Reply::Nil);
    }
    replay(&mut cluster);
    assert!(peak_mib(&cluster, 1) > LOG_MIB);
    wait_until("the memory is released", || memory_mib(&cluster, 1, "VmRSS:") < LOG_MIB * 2 / 3);
}

/// Each of these scripts holds up to 450 MiB, and a server used to hold up to four of them at once.
#[test]
fn a_server_never_holds_two_large_writes() {
    let _turn = take_turn();
    let mut cluster = start(&Limits::DEFAULT);
    let bits = "for\ti=1,27\tdo\tredis.call('SETBIT',ARGV[1]..i,134217727,1)end";
    let keys = "local\tv=('v'):rep(4090)for\ti=1,70000\tdo\tredis.call('SET',ARGV[1]..i,v,'EX',1000)end";
    let requests = [(bits, 'a'), (bits, 'b'), (keys, 'c'), (bits, 'd')];
    let requests = requests.map(|(script, tag)| words(&format!("EVAL {script} 0 {tag}")));
    let mut client = cluster.connect(1);
    assert_eq!(call(&mut client, requests[0].clone()), Reply::Nil);
    // Later writes find the caches full, and a compaction may be running.
    let peak_max = check_peak(&cluster, &Limits::DEFAULT) + 150;
    let check = |cluster: &Cluster| {
        let peak = check_peak(cluster, &Limits::DEFAULT);
        assert!(peak <= peak_max, "the server has needed {peak} MiB, not up to {peak_max}");
    };
    assert_eq!(pipeline(&mut client, &requests[1..]), vec![Reply::Nil; 3]);
    check(&cluster);
    replay(&mut cluster);
    check(&cluster);
    assert_eq!(cluster.connect(1).call(&["DBSIZE"]), Reply::Integer(3 * 27 + 70_000));
}

/// The write draws the reads into the log, where their replies would take 512 MiB at once.
#[test]
fn large_reads_before_a_write_stay_within_the_connections_memory() {
    const READS: usize = 32;
    let _turn = take_turn();
    let cluster = start(&Limits::DEFAULT);
    let proxy = Proxy::start(&cluster, &["--memory-bytes", "256MiB", "--request-timeout", "100s"]);
    let value = Reply::Bytes(vec![b'v'; 16 * MIB].into());
    let requests = [vec![words("GET k"); READS], vec![words("DEL k")]].concat();
    for mut client in [cluster.connect(1), proxy.connect()] {
        // Small values first, so that the connection expects small replies.
        assert_eq!(pipeline(&mut client, &vec![words("GET k"); 200]), vec![Reply::Nil; 200]);
        assert_eq!(call(&mut client, words(&format!("SET k {}", "v".repeat(16 * MIB)))), Reply::Ok);
        let mut replies = client.replies_to(&requests);
        assert!(replies.by_ref().take(READS).all(|reply| reply == value));
        assert_eq!(replies.next(), Some(Reply::Integer(1)));
        let peak = peak_mib(&cluster, 1);
        assert!(peak < 384, "the server has needed {peak} MiB");
    }
}

/// The replies total several times the server's memory bound. A reader that gets no CPU time for a
/// second looks like a client that doesn't read.
#[test]
fn large_replies_wait_for_clients_that_read() {
    let _alone = pontoon_watchdog::run_alone();
    let limits = Limits { write_memory_max: 64 << 20, ..Limits::DEFAULT };
    let cluster = start(&limits);
    let value = Reply::Bytes(vec![b'v'; 16 * MIB].into());
    assert_eq!(call(&mut cluster.connect(1), words(&format!("SET k {}", "v".repeat(16 * MIB)))), Reply::Ok);
    let mut lazy: Vec<_> = (0..12).map(|_| cluster.connect(1)).collect();
    lazy.iter_mut().for_each(|client| client.send(b"GET k\r\n").unwrap());
    thread::scope(|scope| {
        for request in ["GET k", "GETEX k PERSIST"].repeat(24) {
            let (mut client, value) = (cluster.connect(1), &value);
            scope.spawn(move || {
                assert!(
                    pipeline(&mut client, &vec![words(request); short_or_long(2, 3)])
                        .iter()
                        .all(|reply| reply == value)
                )
            });
        }
    });
    check_peak(&cluster, &limits);
    assert!(lazy.iter_mut().any(|client| client.receive().is_none()), "clients that don't read make room");
}
