//! Reads while writes go on.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use pontoon_resp::Reply;

use crate::support::{Cluster, Connection, text};

/// More keys than a short read may look at.
const KEYS: usize = 3_000;
const ROUNDS: u64 = 60;

/// Each write gives all keys the number of its round. Every fourth one empties the database first.
#[test]
fn no_read_sees_half_of_a_write() {
    let cluster = Cluster::start(1, &["--store-bytes", "1MiB", "--request-timeout", "1m"]);
    cluster.await_leader();
    let script = "if ARGV[1] % 4 == 0 then redis.call('FLUSHDB') end \
        for key = 0, ARGV[2] - 1 do redis.call('SET', key, ARGV[1]) end";
    let mut writer = cluster.connect(1);
    let mut write = |round: u64| writer.call(&["EVAL", script, "0", &round.to_string(), &KEYS.to_string()]);
    assert_eq!(write(0), Reply::Nil);
    let has_ended = AtomicBool::new(false);
    let replies: Vec<Reply> = thread::scope(|scope| {
        for read in [short_read as fn(&mut Connection) -> Vec<u64>, long_read, pipeline] {
            let (mut client, has_ended) = (cluster.connect(1), &has_ended);
            scope.spawn(move || {
                let mut newest = 0;
                while !has_ended.load(Ordering::Relaxed) {
                    for round in read(&mut client) {
                        assert!(round >= newest, "round {round} comes after {newest}");
                        newest = round;
                    }
                }
            });
        }
        let replies = (1..=ROUNDS).map(write).collect();
        has_ended.store(true, Ordering::Relaxed);
        replies
    });
    assert!(replies.iter().all(|reply| *reply == Reply::Nil), "{replies:?}");
}

fn short_read(client: &mut Connection) -> Vec<u64> {
    mget(client, 100)
}

fn long_read(client: &mut Connection) -> Vec<u64> {
    mget(client, 1)
}

/// Reads of single keys, which the core loop answers if their records are in memory.
fn pipeline(client: &mut Connection) -> Vec<u64> {
    let requests: Vec<String> = (0..KEYS).step_by(10).map(|key| format!("GET {key}\r\n")).collect();
    client.send(requests.concat().as_bytes()).unwrap();
    requests.iter().map(|_| round_of(&client.receive().unwrap())).collect()
}

fn mget(client: &mut Connection, step: usize) -> Vec<u64> {
    let keys = (0..KEYS).step_by(step).map(|key| key.to_string());
    let reply = client.try_call(&["MGET".to_owned()].into_iter().chain(keys).collect::<Vec<_>>());
    let Some(Reply::Array(values)) = reply else { panic!("{reply:?}") };
    let mut rounds: Vec<u64> = values.iter().map(round_of).collect();
    rounds.dedup();
    assert_eq!(rounds.len(), 1, "one reply has the rounds {rounds:?}");
    rounds
}

fn round_of(value: &Reply) -> u64 {
    text(value).parse().unwrap()
}
