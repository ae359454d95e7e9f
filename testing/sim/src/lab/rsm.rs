//! The rows of the replicated state machine (package `rsm`, since 2025): a counter on three
//! servers.
//!
//! The original submits each operation to the leader, and expects an error from a deposed one. Here
//! any server accepts a request. If there is no majority, the server holds the request until it
//! times out.

use pontoon_kv::Reply;

use super::{Run, check_log_size, restart_all};
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, await_leader, outcome, text, wait_until},
    history::{Op, Outcome},
    time::{MS, SECOND},
};

/// Time limit for an operation and its retries, in microseconds.
const SUBMIT_US: u64 = 10 * SECOND;

/// Time limit for all servers to have the expected value, in microseconds.
const AGREE_US: u64 = 24 * SECOND;

pub(super) fn basic(cluster: &mut dyn Cluster, _: &Run) -> Result<(), Violation> {
    count(cluster, 1, 10)
}

pub(super) fn concurrent(cluster: &mut dyn Cluster, _: &Run) -> Result<(), Violation> {
    let leader = await_leader(cluster)?;
    let ops: Vec<Op> = (0..50).map(|_| cluster.ask(leader, "INCRBY counter 1")).collect();
    all_end(cluster, &ops, SUBMIT_US)?;
    let replies = integers(cluster, &ops);
    ensure!(replies.iter().copied().eq(1..=50), "each increment has its own reply", "{replies:?}");
    agree_on(cluster, &[0, 1, 2], 50)
}

pub(super) fn leader_failure(cluster: &mut dyn Cluster, _: &Run) -> Result<(), Violation> {
    count(cluster, 1, 1)?;
    let leader = await_leader(cluster)?;
    cluster.partition(&[leader]);
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    increment_to(cluster, &others, 2)?;
    agree_on(cluster, &others, 2)?;
    cluster.connect();
    agree_on(cluster, &[0, 1, 2], 2)
}

/// Decrements wait at a leader that is cut off. They end within a second after the partition heals,
/// and each takes effect once.
pub(super) fn leader_partition(cluster: &mut dyn Cluster, _: &Run) -> Result<(), Violation> {
    count(cluster, 1, 1)?;
    let leader = await_leader(cluster)?;
    let start = cluster.now();
    cluster.partition(&[leader]);
    let ops: Vec<Op> = (0..100).map(|_| cluster.ask(leader, "INCRBY counter -1")).collect();
    cluster.run_for(10 * MS)?;
    increment_to(cluster, &[(leader + 1) % 3, (leader + 2) % 3], 2)?;
    cluster.run_for(SECOND)?;
    let ended = ops.iter().filter(|op| cluster.outcome(**op).is_some()).count();
    ensure!(ended == 0, "no progress in the minority", "{ended} requests ended");
    cluster.connect();
    all_end(cluster, &ops, SECOND)?;

    let replies = integers(cluster, &ops);
    let is_distinct = replies.windows(2).all(|pair| pair[0] < pair[1]) && replies.last() <= Some(&1);
    ensure!(is_distinct, "each decrement takes effect once", "{replies:?}");
    // Only a request timeout, which takes at least 4 s less a tick, leaves outcomes unknown.
    let is_complete = replies.len() == 100 || cluster.now() > start + 3_950 * MS;
    ensure!(is_complete, "every decrement has a reply", "only {} do", replies.len());
    let counter = outcome(cluster, leader, "INCRBY counter 0")?;
    let Outcome::Reply(Reply::Integer(value)) = counter else {
        return Err(Violation::new("the counter is readable", format!("{counter:?}")));
    };
    let is_true = (-98..=2 - replies.len() as i64).contains(&value);
    ensure!(is_true, "every reply is true", "the counter is {value} after {} decrements", replies.len());
    agree_on(cluster, &[0, 1, 2], value)
}

pub(super) fn restart_replay(cluster: &mut dyn Cluster, _: &Run) -> Result<(), Violation> {
    count(cluster, 1, 100)?;
    restart_all(cluster)?;
    count(cluster, 101, 101)
}

/// Requests complete even though their servers stop.
pub(super) fn shutdown(cluster: &mut dyn Cluster, _: &Run) -> Result<(), Violation> {
    let ops = null_operations(cluster)?;
    cluster.servers().try_for_each(|server| cluster.stop(server))?;
    all_end(cluster, &ops, SUBMIT_US + SECOND)
}

pub(super) fn restart_submit(cluster: &mut dyn Cluster, run: &Run) -> Result<(), Violation> {
    restart_replay(cluster, run)?;
    let ops = null_operations(cluster)?;
    restart_all(cluster)?;
    all_end(cluster, &ops, SUBMIT_US + SECOND)?;
    count(cluster, 102, 102)
}

pub(super) fn snapshot(cluster: &mut dyn Cluster, run: &Run) -> Result<(), Violation> {
    count(cluster, 1, 100)?;
    check_log_size(cluster, &run.row)?;
    for server in cluster.servers() {
        ensure!(cluster.trimmed_index(server) > 0, "the log is trimmed", "that of server {server} isn't");
    }
    restart_all(cluster)?;
    count(cluster, 101, 101)
}

/// Increments the counter to each value from `first` to `last`. Waits until all servers have the
/// last value.
fn count(cluster: &mut dyn Cluster, first: i64, last: i64) -> Result<(), Violation> {
    (first..=last).try_for_each(|value| increment_to(cluster, &[0, 1, 2], value))?;
    agree_on(cluster, &[0, 1, 2], last)
}

/// Increments the counter to `value` through one of these servers. Repeats only requests that
/// weren't executed.
fn increment_to(cluster: &mut dyn Cluster, servers: &[Server], value: i64) -> Result<(), Violation> {
    let end = cluster.now() + SUBMIT_US;
    for server in servers.iter().cycle() {
        match outcome(cluster, *server, "INCRBY counter 1")? {
            Outcome::NotExecuted if cluster.now() < end => cluster.run_for(50 * MS)?,
            outcome => {
                let expected = Outcome::Reply(Reply::Integer(value));
                ensure!(outcome == expected, "an increment has its reply", "{outcome:?}, not {value}");
                break;
            }
        }
    }
    Ok(())
}

/// Starts 100 no-op operations.
fn null_operations(cluster: &mut dyn Cluster) -> Result<Vec<Op>, Violation> {
    let leader = await_leader(cluster)?;
    let ops = (0..100).map(|_| cluster.ask(leader, "INCRBY null 0")).collect();
    cluster.run_for(20 * MS)?;
    Ok(ops)
}

fn all_end(cluster: &mut dyn Cluster, ops: &[Op], limit_us: u64) -> Result<(), Violation> {
    let pending = |cluster: &mut dyn Cluster| ops.iter().filter(|op| cluster.outcome(**op).is_none()).count();
    let ended = wait_until(cluster, limit_us, |cluster| pending(cluster) == 0)?;
    ensure!(ended, "blocked requests end", "{} of {} don't", pending(cluster), ops.len());
    Ok(())
}

/// The integers among the replies, in ascending order.
fn integers(cluster: &mut dyn Cluster, ops: &[Op]) -> Vec<i64> {
    let integer = |op: &Op| match cluster.outcome(*op) {
        Some(Outcome::Reply(Reply::Integer(value))) => Some(value),
        _ => None,
    };
    let mut integers: Vec<i64> = ops.iter().filter_map(integer).collect();
    integers.sort_unstable();
    integers
}

fn agree_on(cluster: &mut dyn Cluster, servers: &[Server], value: i64) -> Result<(), Violation> {
    let end = cluster.now() + AGREE_US;
    let expected = Outcome::Reply(Reply::Bytes(text(&value.to_string())));
    for server in servers {
        loop {
            let outcome = outcome(cluster, *server, "GET counter")?;
            if outcome == expected {
                break;
            }
            ensure!(cluster.now() < end, "servers agree", "server {server}: {outcome:?}, not {value}");
            cluster.run_for(20 * MS)?;
        }
    }
    Ok(())
}
