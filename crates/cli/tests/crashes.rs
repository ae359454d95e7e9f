//! SIGKILL: no acknowledged write is lost, and no write is executed twice.

use pontoon_clerk::Clerk;
use pontoon_resp::Reply;
use tokio::task::block_in_place;

use crate::support::{Cluster, eventually, tables, tokens, wait_until};

fn clerk(cluster: &Cluster) -> Clerk {
    tokens::clerk(cluster.addresses())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_is_lost_when_leaders_are_killed_under_load() {
    let mut cluster = Cluster::start(3, &[]);
    let load = tokens::append_tokens(&cluster.addresses(), 8, 4);
    for _ in 0..5 {
        load.await_progress(20).await;
        let leader = block_in_place(|| cluster.await_leader());
        cluster.kill(leader);
        load.await_progress(20).await;
        cluster.restart(leader);
        block_in_place(|| cluster.await_caught_up(leader));
        load.await_progress(500).await;
    }
    load.stop_and_check(&clerk(&cluster)).await;
    block_in_place(|| cluster.assert_states_equal());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_is_lost_when_all_servers_are_killed_under_load() {
    let mut cluster = Cluster::start(3, &[]);
    for _ in 0..2 {
        let load = tokens::append_tokens(&cluster.addresses(), 8, 4);
        load.await_progress(200).await;
        cluster.kill_all();
        cluster.restart_all();
        load.await_progress(50).await;
        load.stop_and_check(&clerk(&cluster)).await;
        let leftover = clerk(&cluster);
        for key in 0..4 {
            leftover.delete(format!("tokens-{key}")).await.unwrap();
        }
    }
    block_in_place(|| cluster.assert_states_equal());
}

#[test]
fn only_a_crash_leaves_entries_to_replay() {
    let mut cluster = Cluster::start(1, &[]);
    let write = |cluster: &Cluster| {
        let mut client = cluster.connect(1);
        for batch in 0..200 {
            let set = |key| vec!["SET".into(), format!("{batch}:{key}").into(), "value".into()];
            assert!(
                client.pipeline(&Vec::from_iter((0..100).map(set))).iter().all(|reply| *reply == Reply::Ok)
            );
        }
    };
    let replayed = |cluster: &mut Cluster| {
        cluster.restart(1);
        cluster.await_leader();
        assert_eq!(cluster.connect(1).ask("DBSIZE"), Reply::Integer(20_000));
        let log = cluster.log(1);
        log.rsplit_once(" replay=").unwrap().1.split(' ').next().unwrap().parse::<u64>().unwrap()
    };
    write(&cluster);
    cluster.kill(1);
    assert!(replayed(&mut cluster) > 10);
    write(&cluster);
    assert!(cluster.terminate(1).0.success());
    assert!(replayed(&mut cluster) <= 10, "{}", cluster.log(1));
}

/// After a crash, a server replays all work since the last flush.
#[test]
fn the_state_is_flushed_after_a_few_seconds_of_work() {
    let cluster = Cluster::start(1, &[]);
    let (mut client, data) = (cluster.connect(1), cluster.data(1));
    let script = "for i = 1, 5e6 do end return redis.call('INCR', KEYS[1])";
    let work = || {
        assert!(matches!(client.call(&["EVAL", script, "1", "n"]), Reply::Integer(_)));
        !tables(&data).is_empty()
    };
    wait_until("the state is flushed", work);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_caught_up_by_snapshot_completes_a_majority() {
    let mut cluster = Cluster::start(3, &["--snapshot-log-bytes", "65536"]);
    let clerk = clerk(&cluster);
    clerk.put("first", "1").await.unwrap();
    let leader = block_in_place(|| cluster.await_leader());
    let down = leader % 3 + 1;
    cluster.kill(down);
    let missed = block_in_place(|| cluster.figure(leader, "raft_last_index")).unwrap();
    for n in 0..400 {
        clerk.put(format!("key-{}", n % 50), vec![b'x'; 1024]).await.unwrap();
    }
    clerk.append("first", "2").await.unwrap();
    block_in_place(|| {
        let trimmed = || (cluster.figure(leader, "raft_trimmed_index")? > missed).then_some(());
        eventually(trimmed).expect("the log is truncated although a server is down");
    });
    cluster.restart(down);
    block_in_place(|| {
        cluster.await_log(down, "snapshot installed");
        cluster.await_caught_up(down);
    });
    // Without the former leader, this server is needed for a majority.
    cluster.kill(leader);
    clerk.append("first", "3").await.unwrap();
    assert_eq!(clerk.get("first").await.unwrap().as_deref(), Some(&b"123"[..]));
    assert_eq!(clerk.get("key-7").await.unwrap().map(|value| value.len()), Some(1024));
    cluster.restart(leader);
    block_in_place(|| cluster.assert_states_equal());
}
