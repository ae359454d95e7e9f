//! Clusters under test: the interface that simulated clusters and real processes share.

use std::ops::Range;

use bytes::Bytes;
use pontoon_kv::Reply;

use crate::{
    check::{Violation, ensure},
    counts::Counts,
    deadline::{Backlog, wait_while_progressing},
    history::{Op, Outcome},
    linearizability::{Action, Operation},
    time::SECOND,
    workload::Workload,
};

/// Index of a server, from 0.
pub type Server = usize;

/// Index of a client, from 0.
pub type ClientId = usize;

/// A cluster under test.
///
/// Times are in microseconds, and virtual in the simulator. A method that lets time pass returns an
/// error if a property was violated in the meantime.
pub trait Cluster {
    fn servers(&self) -> Range<Server>;

    /// Time since the start.
    fn now(&self) -> u64;

    fn run_for(&mut self, time_us: u64) -> Result<(), Violation>;

    /// Lets a little time pass, for callers that wait for a condition.
    fn step(&mut self) -> Result<(), Violation>;

    /// Adds a Clerk. If it gets a workload, it sends requests until [`Cluster::stop_clients`].
    fn add_clerk(&mut self, workload: Option<Workload>) -> ClientId;

    fn set_servers(&mut self, clerk: ClientId, servers: &[Server]);

    /// Ends all workloads. Requests in flight continue.
    fn stop_clients(&mut self);

    fn call(&mut self, clerk: ClientId, key: &Bytes, action: Action) -> Op;

    /// Sends a command, such as `INCRBY counter 1`, to one server without a session. The checkers
    /// ignore this request.
    fn ask(&mut self, server: Server, command: &str) -> Op;

    fn outcome(&self, op: Op) -> Option<Outcome>;

    fn in_flight(&self) -> usize;

    /// The work whose decline counts as [progress](crate::deadline).
    fn backlog(&self) -> Backlog {
        Backlog { requests: self.in_flight() as u64, ..Backlog::default() }
    }

    fn operations(&self) -> Vec<Operation>;

    /// Cuts all links between this group and the other servers. Restores all other links.
    fn partition(&mut self, group: &[Server]);

    /// Cuts the links from this server to the others. This server still receives messages.
    fn mute(&mut self, server: Server);

    fn connect(&mut self);

    /// Kills a server.
    fn crash(&mut self, server: Server);

    /// Asks a server to stop, and waits until it has stopped.
    fn stop(&mut self, server: Server) -> Result<(), Violation>;

    /// Starts a server unless it's already running.
    fn start(&mut self, server: Server);

    /// Ends all faults: every link works, and every server with a healthy disk is running.
    fn heal(&mut self);

    /// Waits until no server is about to join or to leave. Returns the members.
    fn members(&mut self) -> Result<Vec<Server>, Violation>;

    /// Returns the prefix that sends a command to a spread database, and a key of a server's shard
    /// that begins with this name.
    fn key_of(&self, _server: Server, name: &str) -> (&'static str, String) {
        ("", name.to_string())
    }

    fn leader(&mut self) -> Option<Server>;

    fn log_bytes(&mut self, server: Server) -> u64;

    /// Index of the last entry that was trimmed from a server's log, or 0.
    fn trimmed_index(&mut self, server: Server) -> u64;

    /// Size of the last snapshot that a server sent, if any.
    fn snapshot_bytes(&self) -> Option<u64>;

    /// Waits until the states of these servers are equal, and no work is left.
    fn come_to_rest(&mut self, servers: &[Server]) -> Result<(), Violation>;

    /// Number of times that [`Cluster::check_memory`] runs a load between its two measurements. A
    /// caller divides its total number of requests by this number.
    fn memory_passes(&self) -> u64;

    /// Runs a load once or several times, and checks that no server's memory grows by more than
    /// `limit` bytes.
    fn check_memory(&mut self, limit: u64, load: MemoryLoad<'_>) -> Result<(), Violation>;

    /// Sends a command through this many clients, some of them at the same time. If the command is
    /// a write, their sessions stay open.
    fn many_clients(&mut self, count: u64, command: &str) -> Result<(), Violation>;

    fn counts(&self) -> Counts;
}

pub type MemoryLoad<'a> = &'a mut dyn FnMut(&mut dyn Cluster) -> Result<(), Violation>;

/// Waits until a condition holds, but no longer than `limit_us`. Returns whether it holds.
pub fn wait_until<C: Cluster + ?Sized>(
    cluster: &mut C,
    limit_us: u64,
    mut holds: impl FnMut(&mut C) -> bool,
) -> Result<bool, Violation> {
    let end = cluster.now() + limit_us;
    while !holds(cluster) {
        if cluster.now() >= end {
            return Ok(false);
        }
        cluster.step()?;
    }
    Ok(true)
}

pub fn await_leader(cluster: &mut dyn Cluster) -> Result<Server, Violation> {
    let mut leader = None;
    wait_until(cluster, 20 * SECOND, |cluster| {
        leader = cluster.leader();
        leader.is_some()
    })?;
    leader.ok_or_else(|| Violation::new("a cluster has a leader", "there is none".to_string()))
}

/// Waits for the reply to a request, for up to a minute without progress.
pub fn reply(cluster: &mut dyn Cluster, op: Op) -> Result<Reply, Violation> {
    wait_while_progressing(cluster, 60 * SECOND, |cluster| cluster.outcome(op).is_some())?;
    match cluster.outcome(op) {
        Some(Outcome::Reply(reply)) => Ok(reply),
        outcome => Err(Violation::new("a request gets a reply", format!("request {op}: {outcome:?}"))),
    }
}

/// Sends a command to one server without a session, and waits for its outcome.
pub fn outcome(cluster: &mut dyn Cluster, server: Server, command: &str) -> Result<Outcome, Violation> {
    let op = cluster.ask(server, command);
    wait_until(cluster, 60 * SECOND, |cluster| cluster.outcome(op).is_some())?;
    let no_outcome = || Violation::new("a request ends", format!("{command} on server {server} doesn't"));
    cluster.outcome(op).ok_or_else(no_outcome)
}

pub fn put(cluster: &mut dyn Cluster, clerk: ClientId, key: &str, value: &str) -> Result<(), Violation> {
    let op = cluster.call(clerk, &text(key), Action::Put(text(value)));
    reply(cluster, op).map(drop)
}

/// Has a clerk read a value, and compares it with the expected one.
pub fn expect(cluster: &mut dyn Cluster, clerk: ClientId, key: &str, value: &str) -> Result<(), Violation> {
    let op = cluster.call(clerk, &text(key), Action::Get);
    let reply = reply(cluster, op)?;
    ensure!(reply == Reply::Bytes(text(value)), "a read is as expected", "{key}: {reply:?}, not {value:?}");
    Ok(())
}

pub(crate) fn text(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
