//! Real servers with minimal memory: peak usage, and requests at the limits.

#![cfg(target_os = "linux")]

mod limits;
mod peak;
mod swarm;
mod warning;

use std::{
    fs,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use pontoon_kv::Limits;
use pontoon_resp::Reply;
use pontoon_swarm::Words;

use crate::support::{Cluster, Connection, FULL_SIZE_LOG};

const MIB: usize = 1 << 20;
/// Client timeout. The heaviest requests take half a minute, because their data exceeds the cache.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(100);
/// Timeout for the last of six such requests that are sent at once.
const BURST_TIMEOUT: Duration = REQUEST_TIMEOUT.saturating_mul(6);

/// Serializes the tests, because each takes a gigabyte and all available CPU time.
fn take_turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Changes a setting, so that earlier failures don't keep the next write from reaching a limit.
fn end_throttling(client: &mut Connection) {
    for sessions_max in [Limits::DEFAULT.sessions_max - 1, Limits::DEFAULT.sessions_max] {
        assert_eq!(client.call(&["CONFIG", "SET", "sessions-max", &sessions_max.to_string()]), Reply::Ok);
    }
}

/// Starts one server with minimal memory and a timeout long enough for slow requests.
fn start(limits: &Limits) -> Cluster {
    let steps = format!("--write-steps-max={}", limits.write_steps_max);
    let memory = format!("--write-memory-max={}", limits.write_memory_max);
    let timeout = format!("--request-timeout={}s", BURST_TIMEOUT.as_secs());
    let cluster = Cluster::start(
        1,
        &["--memory-bytes=256MiB", "--store-bytes=128MiB", FULL_SIZE_LOG, &timeout, &steps, &memory],
    );
    assert_eq!(cluster.connect(1).call(&["DEL", "k"]), Reply::Integer(0));
    cluster
}

/// A server's peak memory since startup, in MiB, excluding the binary's file-backed pages.
fn peak_mib(cluster: &Cluster, id: usize) -> u64 {
    memory_mib(cluster, id, "VmHWM:")
}

/// A field of a server's status in `/proc`, in MiB, excluding the binary's file-backed pages.
fn memory_mib(cluster: &Cluster, id: usize, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.pid(id))).unwrap();
    let kib = |name| {
        let text = status.lines().find_map(|line| line.strip_prefix(name)).expect("the server runs");
        text.trim().trim_end_matches(" kB").parse::<u64>().unwrap()
    };
    (kib(field) - kib("RssFile:")) / 1024
}

/// Checks the peak memory of a server from [`start`], and returns it. The bound uses three terms of
/// the formula in `docs/operations/memory.md`. The others are for full queues and a long log.
fn check_peak(cluster: &Cluster, limits: &Limits) -> u64 {
    let bytes = limits.write_memory_max * 3 / 2 + 16 * u64::from(limits.value_bytes_max);
    let (peak, peak_max) = (peak_mib(cluster, 1), 256 + (bytes >> 20));
    assert!(peak <= peak_max, "the server has needed {peak} MiB, not up to {peak_max}");
    peak
}

/// Kills a server from [`start`], and waits until it has replayed its log.
fn replay(cluster: &mut Cluster) {
    let committed = cluster.figure(1, "raft_commit_index").unwrap();
    cluster.kill(1);
    cluster.restart(1);
    // The log can hold any number of slow writes, so the time limit applies to each of them.
    let mut applied = 0;
    while applied < committed {
        cluster.await_applied(1, applied + 1);
        applied = cluster.figure(1, "raft_applied_index").unwrap();
        cluster.watchdog.reset();
    }
}

/// Splits a line into words. Tabs aren't separators.
fn words(line: &str) -> Words {
    line.split(' ').map(|word| Bytes::from(word.to_owned())).collect()
}

/// Pipelines requests and returns their replies.
fn pipeline(client: &mut Connection, requests: &[Words]) -> Vec<Reply> {
    client.set_timeout(REQUEST_TIMEOUT);
    client.pipeline(requests)
}

fn call(client: &mut Connection, request: Words) -> Reply {
    pipeline(client, &[request]).remove(0)
}
