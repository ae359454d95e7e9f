//! The memory of real servers.
//!
//! The original lab suite measures the live heap after a garbage collection. Here, only the
//! resident memory (`VmRSS`) is known, and an allocator may keep freed memory. So the load runs in
//! several passes, and memory that is never freed grows with each pass. The check records each
//! server's maximum in the first passes. The check succeeds if, after one of the later passes, no
//! server exceeds its maximum by more than the limit.

use std::fs;

use bytes::Bytes;
use pontoon_resp::Reply;

use super::{
    Processes,
    connection::{Connection, ask},
};
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, MemoryLoad},
};

/// Number of passes of the load before the measurement.
const PASSES_BEFORE: u64 = 3;
/// Number of passes of the load whose memory growth is measured.
pub(super) const PASSES: u64 = 4;
/// Maximum number of additional passes that give the allocator time to return memory.
const PASSES_MORE: u64 = 12;

/// Memory that a server may keep under its settings: the store's 512 KiB, and the tables and free
/// blocks around them.
const KEPT_BYTES: u64 = (1 << 20) + 5 * (64 << 10);

/// Memory allowed for each open session, in addition to the 200 bytes that the original lab allows.
/// A server of the original lab keeps one number and one reply for a client. A session also has a
/// window, an entry in the expiry queue, and room for four replies. These are in two ordered maps,
/// whose nodes are about half full.
const SESSION_BYTES: u64 = 300;

/// Number of sessions on one connection.
const TOGETHER: u64 = 200;

pub(super) fn check(cluster: &mut Processes, limit: u64, load: MemoryLoad<'_>) -> Result<(), Violation> {
    let mut highest = vec![0; cluster.servers.len()];
    for _ in 0..PASSES_BEFORE {
        load(cluster)?;
        highest = resident(cluster)?.into_iter().zip(highest).map(|(now, before)| now.max(before)).collect();
    }
    let sessions = cluster.sessions;
    for _ in 0..PASSES {
        load(cluster)?;
    }
    let limit = limit + KEPT_BYTES + SESSION_BYTES * (cluster.sessions - sessions);
    let growth = |cluster: &Processes| -> Result<u64, Violation> {
        let growth =
            resident(cluster)?.into_iter().zip(&highest).map(|(now, before)| now.saturating_sub(*before));
        Ok(growth.max().unwrap_or_default())
    };
    let mut least = growth(cluster)?;
    for _ in 0..PASSES_MORE {
        if least <= limit {
            break;
        }
        load(cluster)?;
        least = least.min(growth(cluster)?);
    }
    ensure!(least <= limit, "memory is bounded", "{least} bytes more, and the limit is {limit}");
    Ok(())
}

fn resident(cluster: &Processes) -> Result<Vec<u64>, Violation> {
    let resident = |server: &super::Process| {
        let status = fs::read_to_string(format!("/proc/{}/status", server.id()?)).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        Some(line.trim().strip_suffix(" kB")?.trim().parse::<u64>().ok()? << 10)
    };
    let all: Option<Vec<u64>> = cluster.servers.iter().map(resident).collect();
    all.ok_or_else(|| Violation::new("no server ends by itself", "one is gone".to_string()))
}

/// Sends a write in many sessions that stay open, or a read on many connections.
pub(super) fn many_clients(cluster: &mut Processes, count: u64, words: &[Bytes]) -> Result<(), Violation> {
    let port = |number: u64| cluster.servers[number as usize % cluster.servers.len()].port;
    let result = if words[0] == "GET" {
        (0..count).try_for_each(|number| ask(port(number), words).map(drop))
    } else {
        let ports = (0..count.div_ceil(TOGETHER))
            .map(|number| (port(number), TOGETHER.min(count - number * TOGETHER)));
        ports.into_iter().try_for_each(|(port, sessions)| write_in_sessions(port, sessions, words))
    };
    if words[0] != "GET" {
        cluster.sessions += count;
    }
    cluster.step()?;
    result.map_err(|error| Violation::new("a request gets a reply", error.to_string()))
}

fn write_in_sessions(port: u16, sessions: u64, words: &[Bytes]) -> std::io::Result<()> {
    let mut connection = Connection::open(port)?;
    (0..sessions).try_for_each(|_| connection.send(&["SESSION", "OPEN"]))?;
    let ids = (0..sessions).map(|_| match connection.receive()? {
        Reply::Bytes(id) => Ok(id),
        other => Err(std::io::Error::other(format!("{other:?} is no session"))),
    });
    for id in ids.collect::<Result<Vec<_>, _>>()? {
        let number = Bytes::from_static(b"1");
        let once = [Bytes::from_static(b"ONCE"), id, number.clone(), number];
        connection.send(&[&once[..], words].concat())?;
    }
    for _ in 0..sessions {
        if let Reply::Error(reason) = connection.receive()? {
            return Err(std::io::Error::other(reason.into_owned()));
        }
    }
    Ok(())
}
