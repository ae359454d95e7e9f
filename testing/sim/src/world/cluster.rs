//! A simulated cluster as a [`Cluster`] under test.

use std::{iter, ops::Range};

use bytes::Bytes;
use pontoon_kv::{state_hash, verify};
use pontoon_resp::cluster::Slot;

use super::{Event, Links, World, label, shards::MEET_AFTER_US, splits::SplitEvent};
use crate::{
    check::{Leftovers, Violation, ensure},
    cluster::{ClientId, Cluster, MemoryLoad, Server, wait_until},
    command::request,
    counts::Counts,
    deadline::{Backlog, wait_while_progressing},
    history::{Op, Outcome},
    linearizability::{Action, Operation},
    time::{MS, SECOND},
    trace::trace,
    workload::Workload,
};

/// Time limit for a cluster to come to rest, in microseconds. A server keeps a pinned view for ten
/// seconds after a follower no longer needs it.
const REST_WITHIN_US: u64 = 15 * SECOND;

impl Cluster for World {
    fn servers(&self) -> Range<Server> {
        0..self.nodes.len()
    }

    fn now(&self) -> u64 {
        self.now
    }

    fn run_for(&mut self, time_us: u64) -> Result<(), Violation> {
        self.run_until(self.now + time_us)
    }

    fn step(&mut self) -> Result<(), Violation> {
        self.run_for(MS)
    }

    fn add_clerk(&mut self, workload: Option<Workload>) -> ClientId {
        self.add_clerk_with(workload, 120 * SECOND)
    }

    fn set_servers(&mut self, clerk: ClientId, servers: &[Server]) {
        self.clients[clerk].client.set_servers(self.now, servers.to_vec());
        self.perform_effects(clerk);
    }

    fn stop_clients(&mut self) {
        self.clients.iter_mut().for_each(|client| client.workload = None);
        self.applications.are_stopped = true;
        self.operator = None;
    }

    fn call(&mut self, clerk: ClientId, key: &Bytes, action: Action) -> Op {
        let words = request(key, &action);
        let op = self.history.call(clerk as u64, key.clone(), action);
        self.start_request(clerk, op, words);
        op
    }

    fn ask(&mut self, server: Server, command: &str) -> Op {
        self.ask_directly(server, command)
    }

    fn outcome(&self, op: Op) -> Option<Outcome> {
        self.history.outcome(op).cloned()
    }

    fn in_flight(&self) -> usize {
        self.history.in_flight()
    }

    fn backlog(&self) -> Backlog {
        let mut backlog =
            Backlog { requests: self.in_flight() as u64, proxy_bytes: self.proxy_bytes(), entries: 0 };
        for group in &self.groups {
            let members: Vec<_> = group.recorded().filter_map(|server| self.status(server)).collect();
            let last = members.iter().map(|status| status.last.0).max().unwrap_or_default();
            for status in members {
                backlog.requests += status.waiting;
                backlog.entries += last.saturating_sub(status.applied.0);
            }
        }
        backlog
    }

    fn operations(&self) -> Vec<Operation> {
        self.history.operations()
    }

    fn partition(&mut self, group: &[Server]) {
        trace!(self, "partition {group:?}");
        for from in self.servers() {
            for to in self.servers() {
                self.network.set(from, to, group.contains(&from) == group.contains(&to));
            }
        }
    }

    fn mute(&mut self, server: Server) {
        trace!(self, "n{} is mute", label(server));
        self.servers().for_each(|to| self.network.set(server, to, false));
    }

    fn connect(&mut self) {
        trace!(self, "all links are up");
        self.network.connect_all();
    }

    fn crash(&mut self, server: Server) {
        self.kill(server);
    }

    fn stop(&mut self, server: Server) -> Result<(), Violation> {
        self.terminate(server, false);
        let stopped = wait_until(self, 10 * SECOND, |world| !world.is_up(server))?;
        ensure!(stopped, "a server stops when asked to", "server {server} doesn't");
        Ok(())
    }

    fn start(&mut self, server: Server) {
        self.boot(server);
    }

    fn heal(&mut self) {
        trace!(self, "everything heals");
        self.setup.scheduling_us_max = MS;
        self.network.connect_all();
        self.network.links = Links::GOOD;
        self.network.unreliable = false;
        self.repair_disks();
        self.end_faults();
        if self.shards() > 1 {
            self.schedule(MEET_AFTER_US, Event::Split(SplitEvent::Meet));
        }
    }

    fn members(&mut self) -> Result<Vec<Server>, Violation> {
        if self.setup.upgrades {
            self.finish_upgrade()?;
        }
        self.await_members()
    }

    fn key_of(&self, server: Server, name: &str) -> (&'static str, String) {
        let slots = self.group_of(server).slots;
        let mut keys = iter::once(name.to_string()).chain((0..).map(|number| format!("{name}-{number}")));
        let key = keys.find(|key| slots.contains(Slot::of(key.as_bytes()))).expect("each slot has keys");
        (if self.pins().get(0).is_some() { "@2 " } else { "" }, key)
    }

    fn leader(&mut self) -> Option<Server> {
        self.leader_of(0)
    }

    fn log_bytes(&mut self, server: Server) -> u64 {
        self.nodes[server].disk.log.bytes()
    }

    fn trimmed_index(&mut self, server: Server) -> u64 {
        self.nodes[server].disk.log.trimmed.0.0
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        self.snapshot_bytes
    }

    fn come_to_rest(&mut self, servers: &[Server]) -> Result<(), Violation> {
        self.by_group(servers).iter().try_for_each(|servers| self.await_equal_states(servers))
    }

    fn memory_passes(&self) -> u64 {
        1
    }

    /// The simulator counts the bytes that a server may keep: its state and the entries in memory.
    fn check_memory(&mut self, limit: u64, load: MemoryLoad<'_>) -> Result<(), Violation> {
        let most = |world: &World| world.servers().map(|server| world.memory_bytes(server)).max();
        let before = most(self);
        load(self)?;
        self.run_for(SECOND)?;
        let growth = most(self).unwrap_or_default().saturating_sub(before.unwrap_or_default());
        ensure!(growth <= limit, "memory is bounded", "{growth} bytes more, and the limit is {limit}");
        Ok(())
    }

    fn many_clients(&mut self, count: u64, command: &str) -> Result<(), Violation> {
        const TOGETHER: u64 = 250;
        for _ in 0..count / TOGETHER {
            let ops: Vec<Op> = (0..TOGETHER)
                .map(|_| {
                    let clerk = self.add_clerk(None);
                    self.submit(clerk, command)
                })
                .collect();
            ops.into_iter().try_for_each(|op| crate::cluster::reply(self, op).map(drop))?;
        }
        Ok(())
    }

    fn counts(&self) -> Counts {
        let mut counts = self.counts.clone();
        counts.add("requests", self.history.ended() as u64);
        counts.add("terms with a leader", self.groups.iter().map(|group| group.checks.elections()).sum());
        for copies in self.groups.iter().map(|group| &group.checks.bounded_copies) {
            counts.add("logged writes", copies.writes());
            counts.add("logged copies of writes", copies.copies());
        }
        counts
    }
}

impl World {
    /// Waits until the servers of one group are at rest, and checks their states.
    fn await_equal_states(&mut self, servers: &[Server]) -> Result<(), Violation> {
        let is_at_rest = |world: &mut World| {
            servers.iter().all(|server| {
                world.is_up(*server)
                    && world.state(*server).index() == world.state(servers[0]).index()
                    && world.leftovers(*server) == Leftovers::default()
                    && !world.nodes[*server].running().machine.has_work()
            })
        };
        let rests = wait_while_progressing(self, REST_WITHIN_US, is_at_rest)?;
        let left = servers.iter().map(|server| (self.status(*server), self.leftovers(*server)));
        ensure!(rests, "a cluster comes to rest", "{:?}", left.collect::<Vec<_>>());
        let mut hashes = Vec::new();
        for server in servers {
            let state = self.state(*server);
            let result = verify(state);
            ensure!(result.is_ok(), "a state is consistent", "server {server}: {result:?}");
            hashes.push(state_hash(state).expect("a store in memory is readable"));
        }
        ensure!(hashes.iter().all(|hash| *hash == hashes[0]), "all states are equal", "{hashes:x?}");
        Ok(())
    }
}
