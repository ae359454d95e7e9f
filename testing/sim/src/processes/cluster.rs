//! Real processes as a [`Cluster`] under test.

use std::{
    ops::Range,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use pontoon_resp::Reply;

use super::{
    Processes,
    connection::{ask, raft_info},
    memory,
};
use crate::{
    check::{Violation, ensure},
    cluster::{ClientId, Cluster, MemoryLoad, Server, wait_until},
    command::words,
    counts::Counts,
    history::{Op, Outcome},
    linearizability::{Action, Operation},
    time::SECOND,
    workload::Workload,
};

/// Interval between checks of a condition.
const LOOK: Duration = Duration::from_millis(20);

impl Processes {
    /// A number in `INFO raft`. `None` if the server doesn't answer.
    fn figure(&self, server: Server, name: &str) -> Option<u64> {
        raft_info(self.servers[server].port).ok()?.get(name)?.parse().ok()
    }
}

impl Cluster for Processes {
    fn servers(&self) -> Range<Server> {
        0..self.servers.len()
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }

    fn run_for(&mut self, time_us: u64) -> Result<(), Violation> {
        let end = Instant::now() + Duration::from_micros(time_us);
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            thread::sleep(left.min(LOOK));
            self.check()?;
        }
        Ok(())
    }

    /// Returns when a request ends, or after `LOOK`.
    fn step(&mut self) -> Result<(), Violation> {
        self.clients.await_end(LOOK);
        if Instant::now() < self.next_look {
            return Ok(());
        }
        self.next_look = Instant::now() + LOOK;
        self.check()
    }

    fn add_clerk(&mut self, workload: Option<Workload>) -> ClientId {
        let runtime = self.runtime.as_ref().expect("it ends with the cluster");
        self.clients.add_clerk(runtime, workload)
    }

    fn set_servers(&mut self, clerk: ClientId, servers: &[Server]) {
        self.clients.set_servers(clerk, servers);
    }

    fn stop_clients(&mut self) {
        self.clients.stop();
    }

    fn call(&mut self, clerk: ClientId, key: &Bytes, action: Action) -> Op {
        self.clients.call(self.runtime(), clerk, key, action)
    }

    fn ask(&mut self, server: Server, command: &str) -> Op {
        self.clients.ask(self.runtime(), self.servers[server].port, words(command))
    }

    fn outcome(&self, op: Op) -> Option<Outcome> {
        self.clients.history().outcome(op).cloned()
    }

    fn in_flight(&self) -> usize {
        self.clients.history().in_flight()
    }

    fn operations(&self) -> Vec<Operation> {
        self.clients.history().operations()
    }

    fn partition(&mut self, group: &[Server]) {
        self.links.partition(group);
    }

    fn mute(&mut self, server: Server) {
        self.links.mute(server);
    }

    fn connect(&mut self) {
        self.links.connect();
    }

    fn crash(&mut self, server: Server) {
        self.links.count("crashes");
        self.servers[server].kill();
    }

    fn stop(&mut self, server: Server) -> Result<(), Violation> {
        let Some(mut process) = self.servers[server].release() else { return Ok(()) };
        let has_ended = |_: &mut Processes| process.try_wait().is_ok_and(|status| status.is_some());
        let stopped = wait_until(self, 10 * SECOND, has_ended)?;
        ensure!(stopped, "a server stops when asked to", "server {server} doesn't");
        Ok(())
    }

    fn start(&mut self, server: Server) {
        self.servers[server].start().expect("the binary started before");
    }

    fn heal(&mut self) {
        self.links.connect();
        self.servers().for_each(|server| self.start(server));
    }

    fn members(&mut self) -> Result<Vec<Server>, Violation> {
        Ok(self.servers().collect())
    }

    fn leader(&mut self) -> Option<Server> {
        let leads = |server: &Server| {
            let info = raft_info(self.servers[*server].port).ok()?;
            (info.get("raft_role")? == "leader").then(|| info.get("raft_term")?.parse::<u64>().ok())?
        };
        let leaders = self.servers().filter_map(|server| Some((leads(&server)?, server)));
        leaders.max().map(|(_, server)| server)
    }

    fn log_bytes(&mut self, server: Server) -> u64 {
        self.figure(server, "raft_log_bytes").unwrap_or(u64::MAX)
    }

    fn trimmed_index(&mut self, server: Server) -> u64 {
        self.figure(server, "raft_trimmed_index").unwrap_or_default()
    }

    /// Reads the size from the servers' logs.
    fn snapshot_bytes(&self) -> Option<u64> {
        self.servers.iter().find_map(|server| {
            let log = server.log();
            let line = log.lines().rfind(|line| line.contains("snapshot sent"))?;
            line.split(' ').find_map(|word| word.strip_prefix("bytes=")?.parse().ok())
        })
    }

    /// Compares the servers' `DEBUG DIGEST`: the applied index and a hash of the state.
    fn come_to_rest(&mut self, servers: &[Server]) -> Result<(), Violation> {
        let mut digests = Vec::new();
        let equal = wait_until(self, 10 * SECOND, |cluster| {
            let digest = |server: &Server| ask(cluster.servers[*server].port, &["DEBUG", "DIGEST"]).ok();
            digests = servers.iter().map(digest).collect();
            let is_digest = matches!(digests[0], Some(Reply::Status(_) | Reply::Bytes(_)));
            is_digest && digests.iter().all(|digest| *digest == digests[0])
        })?;
        ensure!(equal, "all states are equal", "{digests:?}");
        Ok(())
    }

    fn memory_passes(&self) -> u64 {
        memory::PASSES
    }

    fn check_memory(&mut self, limit: u64, load: MemoryLoad<'_>) -> Result<(), Violation> {
        memory::check(self, limit, load)
    }

    fn many_clients(&mut self, count: u64, command: &str) -> Result<(), Violation> {
        memory::many_clients(self, count, &words(command))
    }

    fn counts(&self) -> Counts {
        let mut counts = self.links.counts();
        counts.add("requests", self.clients.history().ended() as u64);
        counts
    }
}
