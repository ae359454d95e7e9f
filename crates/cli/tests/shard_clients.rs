//! Subscribers, the Clerk and `pontoon bench` with several shards of real processes.

use pontoon_clerk::{Clerk, ClerkError};
use pontoon_resp::Reply;

use crate::support::{
    Cluster, Connection, array, bulk,
    tokens::{append_tokens, clerk},
};

/// Starts servers 1 and 2 as shards 0 and 8192, out of this many servers in total.
fn two_shards(total: usize) -> Cluster {
    let mut cluster = Cluster::start_some(1, total, &["--cluster-mode", "strict"]);
    cluster.split(1, 8192, &[2]);
    cluster
}

fn subscribe(cluster: &Cluster, id: usize) -> Connection {
    let mut subscriber = cluster.connect(id);
    let confirmation = Reply::Array(vec![bulk("subscribe"), bulk("news"), Reply::Integer(1)]);
    assert_eq!(subscriber.ask("SUBSCRIBE news"), confirmation);
    subscriber
}

fn publish(cluster: &Cluster, id: usize, text: &str) {
    let reply = cluster.connect(id).call(&["PUBLISH", "news", text]);
    assert!(matches!(reply, Reply::Integer(_)), "{reply:?}");
}

#[track_caller]
fn expect(subscriber: &mut Connection, text: &str) {
    assert_eq!(subscriber.receive(), Some(array(&["message", "news", text])));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_arrives_once_despite_splits_and_crashes() {
    let mut cluster = two_shards(5);
    publish(&cluster, 2, "too early");
    let [mut first, mut second] = [1, 2].map(|id| subscribe(&cluster, id));
    for id in [1, 2] {
        publish(&cluster, id, &format!("from {id}"));
        expect(&mut first, &format!("from {id}"));
        expect(&mut second, &format!("from {id}"));
    }

    // Server 1 learns of the third shard only after that shard's first message.
    cluster.start_for_split(2, &[3]);
    cluster.pause(1);
    assert_eq!(cluster.connect(2).ask("PONTOON SPLIT 12288"), Reply::Ok);
    cluster.wait_until("the third shard exists", || cluster.shard_of(3) == Some(12_288));
    publish(&cluster, 3, "from 3");
    cluster.resume(1);
    expect(&mut first, "from 3");
    expect(&mut second, "from 3");

    let contact = format!("127.0.0.1:{}", cluster.peer_port(3));
    for id in [4, 5] {
        cluster.spawn(id, &["--join", &contact]);
    }
    cluster.wait_until("the third shard has three voters", || {
        cluster
            .members(3)
            .is_some_and(|members| members.iter().filter(|(_, role)| role == "voter").count() == 3)
    });
    for id in [1, 2] {
        cluster.wait_until("the other shards know these servers", || {
            let map = format!("{:?}", cluster.connect(id).ask("PONTOON SHARDS"));
            [4, 5].iter().all(|new| map.contains(&cluster.address(*new)))
        });
    }
    let third = clerk(vec![cluster.address(4)]).shards().await.unwrap().remove(2);
    cluster.pause(1);
    cluster.kill(3);
    third.call(&["PUBLISH", "news", "from the backlog"]).await.unwrap();
    cluster.resume(1);
    expect(&mut first, "from the backlog");
    expect(&mut second, "from the backlog");
    publish(&cluster, 1, "last");
    expect(&mut first, "last");
    expect(&mut second, "last");
}

#[test]
fn a_subscriber_that_misses_a_message_is_disconnected() {
    let mut cluster = two_shards(2);
    let mut subscriber = subscribe(&cluster, 1);
    cluster.pause(1);
    cluster.kill(2);
    cluster.restart(2);
    cluster.wait_until("server 2 is back", || cluster.shard_of(2).is_some());
    publish(&cluster, 2, &"more than the backlog takes ".repeat(300_000));
    cluster.resume(1);
    assert!(subscriber.is_closed());
    let mut subscriber = subscribe(&cluster, 1);
    publish(&cluster, 2, "again");
    expect(&mut subscriber, "again");
}

#[test]
fn a_dead_shard_does_not_block_a_subscription() {
    let mut cluster = two_shards(2);
    cluster.kill(2);
    let mut subscriber = subscribe(&cluster, 1);
    publish(&cluster, 1, "alone");
    expect(&mut subscriber, "alone");

    // This message is older than the shard's feed.
    cluster.pause(1);
    cluster.restart(2);
    cluster.wait_until("server 2 is back", || cluster.shard_of(2).is_some());
    publish(&cluster, 2, "missed");
    cluster.resume(1);
    assert!(subscriber.is_closed());
}

async fn count_keys(clerk: &Clerk) -> Vec<Reply> {
    let mut counts = Vec::new();
    for shard in clerk.shards().await.unwrap() {
        counts.push(shard.call(&["DBSIZE"]).await.unwrap());
    }
    counts
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clerk_never_mistakes_one_shard_for_the_whole_cluster() {
    let mut cluster = Cluster::start_some(1, 2, &["--cluster-mode", "yes"]);
    let clerk = clerk(vec![cluster.address(1)]);
    for key in ["a", "b", "c"] {
        clerk.put(key, key).await.unwrap();
    }
    assert_eq!(clerk.call(&["DBSIZE"]).await, Ok(Reply::Integer(3)));
    cluster.split(1, 8192, &[2]);
    for refused in [
        clerk.call(&["DBSIZE"]).await.unwrap_err(),
        clerk.call(&["FLUSHALL"]).await.unwrap_err(),
        clerk.transaction(&[&["FLUSHDB"]]).await.unwrap_err(),
    ] {
        assert!(matches!(&refused, ClerkError::Rejected(why) if why.contains("Clerk::shards")), "{refused}");
    }
    let script = "return redis.call('GET', 'a')";
    assert_eq!(clerk.call(&["EVAL", script, "0"]).await, Ok(bulk("a")), "MOVED corrects the guess");
    cluster.wait_until("the unowned keys are gone", || {
        [1, 2].map(|id| cluster.connect(id).ask("DBSIZE")) == [2, 1].map(Reply::Integer)
    });
    assert_eq!(count_keys(&clerk).await, [2, 1].map(Reply::Integer));
}

#[tokio::test(flavor = "multi_thread")]
async fn clerks_follow_a_seed_server_into_its_new_shard() {
    let mut cluster = Cluster::start_some(1, 2, &["--cluster-mode", "strict"]);
    cluster.start_for_split(1, &[2]);
    let load = append_tokens(&[cluster.address(2)], 4, 8);
    load.await_progress(50).await;
    cluster.run_at(1, &["split", "--shard", "0", "--accept-reordering"]).expect(0, &[]);
    load.await_progress(100).await;
    load.stop_and_check(&clerk(vec![cluster.address(2)])).await;
}

#[test]
fn bench_sends_each_shard_its_own_keys() {
    let cluster = two_shards(2);
    let command =
        ["bench", "--cluster", "--op", "zadd", "--load", "--keys", "50", "--seconds", "1", "--json"];
    let report: serde_json::Value =
        serde_json::from_str(&cluster.run_at(2, &command).expect(0, &[]).stdout).unwrap();
    assert_eq!(report["errors"], serde_json::json!({}));
    let count =
        |id| if let Reply::Array(keys) = cluster.connect(id).ask("KEYS key:*") { keys.len() } else { 0 };
    assert_eq!(count(1) + count(2), 50);
}
