//! The rows of `kvraft` that aren't a `GenericTest`.

use pontoon_kv::Reply;

use super::{Run, check_log_size};
use crate::{
    check::{Violation, ensure},
    cluster::{ClientId, Cluster, Server, await_leader, expect, put, reply, text, wait_until},
    history::Outcome,
    linearizability::Action,
    time::{MS, SECOND},
    workload::Workload,
};

/// Time limit for an election, in microseconds.
const ELECTION_US: u64 = SECOND;

/// Maximum size of a snapshot with one key and one client's session.
const SNAPSHOT_BYTES_MAX: u64 = 500;

/// 1,000 appends, one at a time. On average, each takes at most a third of a heartbeat interval of
/// 100 ms.
pub(super) fn speed(cluster: &mut dyn Cluster, run: &Run) -> Result<(), Violation> {
    let clerk = cluster.add_clerk(None);
    let first = cluster.call(clerk, &text("x"), Action::Get);
    reply(cluster, first)?;
    let start = cluster.now();
    for number in 0..1_000 {
        let op = cluster.call(clerk, &text("x"), Action::Append(text(&format!("x 0 {number} y;"))));
        reply(cluster, op)?;
    }
    let took = cluster.now() - start;
    ensure!(took <= 1_000 * 100 * MS / 3, "speed", "1000 appends took {} ms", took / MS);
    check_log_size(cluster, &run.row)
}

/// Five clients append to one key, 50 times in total.
pub(super) fn unreliable_one_key(cluster: &mut dyn Cluster, _: &Run) -> Result<(), Violation> {
    for _ in 0..5 {
        cluster.add_clerk(Some(Workload::appends("k")));
    }
    let requests = |cluster: &mut dyn Cluster| cluster.counts().get("requests");
    let done = wait_until(cluster, 60 * SECOND, |cluster| requests(cluster) >= 50)?;
    ensure!(done, "appends end", "only {} did", requests(cluster));
    Ok(())
}

/// A partition: no progress in the minority, progress in the majority, completion after healing.
pub(super) fn one_partition(cluster: &mut dyn Cluster, _: &Run) -> Result<(), Violation> {
    let [everywhere, a, b, c, d] = [0; 5].map(|_| cluster.add_clerk(None));
    put(cluster, everywhere, "1", "13")?;
    // Clerks open their sessions at their first write.
    for clerk in [a, b, c, d] {
        put(cluster, clerk, "0", &clerk.to_string())?;
    }
    let all: Vec<Server> = cluster.servers().collect();
    let leader = await_leader(cluster)?;
    let follower = (leader + 1) % all.len();
    let minority = [leader, follower];
    let majority: Vec<Server> = all.iter().copied().filter(|server| !minority.contains(server)).collect();
    cluster.partition(&minority);
    cluster.set_servers(a, &majority);
    cluster.set_servers(b, &minority);
    cluster.set_servers(c, &[leader]);
    cluster.set_servers(d, &[follower]);
    put(cluster, a, "1", "14")?;
    expect(cluster, a, "1", "14")?;

    let stalled_put = cluster.call(b, &text("1"), Action::Put(text("15")));
    let stalled_gets = [c, d].map(|clerk| cluster.call(clerk, &text("1"), Action::Get));
    cluster.run_for(SECOND)?;
    let outcomes = [stalled_put, stalled_gets[0], stalled_gets[1]].map(|op| cluster.outcome(op));
    ensure!(outcomes == [None, None, None], "no progress in the minority", "{outcomes:?}");
    expect(cluster, a, "1", "14")?;
    put(cluster, a, "1", "16")?;
    expect(cluster, a, "1", "16")?;

    cluster.connect();
    for clerk in [b, c, d] {
        cluster.set_servers(clerk, &all);
    }
    let ended = wait_until(cluster, ELECTION_US + 3 * SECOND, |cluster| cluster.in_flight() == 0)?;
    ensure!(ended, "completion after healing", "a stalled request hasn't ended");
    for read in stalled_gets.map(|op| cluster.outcome(op)) {
        let is_value = |value| read == Some(Outcome::Reply(Reply::Bytes(text(value))));
        ensure!(is_value("15") || is_value("16"), "a stalled read isn't stale", "{read:?}");
    }
    expect(cluster, everywhere, "1", "15")
}

/// A server that was cut off catches up from a snapshot, because the majority has trimmed its log.
pub(super) fn snapshot_rpc(cluster: &mut dyn Cluster, run: &Run) -> Result<(), Violation> {
    let clerk = cluster.add_clerk(None);
    put(cluster, clerk, "a", "A")?;
    expect(cluster, clerk, "a", "A")?;
    cluster.partition(&[2]);
    let majority = clerk_of(cluster, &[0, 1]);
    for number in 0..50 {
        put(cluster, majority, &number.to_string(), &number.to_string())?;
    }
    cluster.run_for(ELECTION_US)?;
    put(cluster, majority, "b", "B")?;
    check_log_size(cluster, &run.row)?;

    cluster.partition(&[1]);
    let majority = clerk_of(cluster, &[0, 2]);
    put(cluster, majority, "c", "C")?;
    put(cluster, majority, "d", "D")?;
    for (key, value) in [("a", "A"), ("b", "B"), ("1", "1"), ("49", "49")] {
        expect(cluster, majority, key, value)?;
    }

    cluster.connect();
    put(cluster, clerk, "e", "E")?;
    for (key, value) in [("c", "C"), ("e", "E"), ("1", "1")] {
        expect(cluster, clerk, key, value)?;
    }
    ensure!(cluster.snapshot_bytes().is_some(), "a lagging server gets a snapshot", "there was none");
    Ok(())
}

/// 800 operations on one key leave a small snapshot, without a record for each request.
pub(super) fn snapshot_size(cluster: &mut dyn Cluster, run: &Run) -> Result<(), Violation> {
    let clerk = cluster.add_clerk(None);
    flip(cluster, clerk, 200)?;
    check_log_size(cluster, &run.row)?;
    // Servers build a snapshot only when one of them needs it.
    let leader = await_leader(cluster)?;
    cluster.partition(&[(leader + 1) % 3]);
    flip(cluster, clerk, 50)?;
    cluster.run_for(2 * SECOND)?;
    flip(cluster, clerk, 5)?;
    cluster.connect();
    wait_until(cluster, 10 * SECOND, |cluster| cluster.snapshot_bytes().is_some())?;
    let bytes = cluster.snapshot_bytes();
    let is_small = bytes.is_some_and(|bytes| bytes <= SNAPSHOT_BYTES_MAX);
    ensure!(is_small, "a snapshot is small", "its size is {bytes:?}");
    Ok(())
}

fn clerk_of(cluster: &mut dyn Cluster, servers: &[Server]) -> ClientId {
    let clerk = cluster.add_clerk(None);
    cluster.set_servers(clerk, servers);
    clerk
}

fn flip(cluster: &mut dyn Cluster, clerk: ClientId, times: u64) -> Result<(), Violation> {
    for value in ["0", "1"].iter().cycle().take(2 * times as usize) {
        put(cluster, clerk, "x", value)?;
        expect(cluster, clerk, "x", value)?;
    }
    Ok(())
}
