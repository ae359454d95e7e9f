//! Recoveries and restores of a shard, and how its old servers find their successor.
//!
//! Each recovery adds a [`Group`] with the same slots as its predecessor. The checks at the end of
//! other runs assume one group per shard, so only [`crate::recovery`] uses these operations.

use std::sync::Arc;

use bytes::Bytes;
use pontoon_kv::{
    Applied, CallId, Command, DirectoryId, Entry, Generation, Guard, Index, Machine, MemStore, MemberPurpose,
    Members, NodeId, Outcome, Proposal, Proposals, RecoveryTime, Seq, SessionKind,
};
use pontoon_replica::{Input, Outage};
use pontoon_wire::handshake::Place;

use super::{
    World,
    clocks::EPOCH_MS,
    groups::{Group, GroupNumber},
    label,
    members::Joiner,
    node::Node,
};
use crate::{
    check::Checks,
    cluster::{Cluster, Server},
    time::MS,
    trace::trace,
};

impl World {
    /// The servers of a group that haven't lost their disks.
    pub(crate) fn servers_of(&self, group: GroupNumber) -> Vec<Server> {
        self.living(group)
    }

    /// The newest member records of a group.
    pub(crate) fn records_of(&self, group: GroupNumber) -> &Members {
        &self.groups[group].members
    }

    /// Whether a server has ever gone out of service for a successor.
    pub(crate) fn is_superseded(&self, server: Server) -> bool {
        self.nodes[server].is_superseded
    }

    /// Whether a server's disk has a state of its shard.
    pub(crate) fn has_data(&self, server: Server) -> bool {
        let machine = Machine::open(self.data_of_survivor(server), Applied::default());
        machine.expect("the disk is intact").members().cluster.id.is_some()
    }

    /// Returns a stopped server's state with its whole log applied, as `pontoon recover` does.
    pub(crate) fn data_of_survivor(&self, server: Server) -> MemStore {
        let disk = &self.nodes[server].disk;
        let applied = disk.applied();
        let mut machine = Machine::open(disk.state.clone(), applied.clone()).expect("the disk is intact");
        let without_membership = |entry: &Entry| match entry.membership() {
            Some(_) => Entry { data: Bytes::new(), ..entry.clone() },
            None => entry.clone(),
        };
        if disk.log.term_at(applied.index) == Some(applied.term) {
            let entries = disk.log.entries.iter().filter(|entry| entry.index > applied.index);
            machine.apply(&entries.map(without_membership).collect::<Vec<_>>()).expect("the disk is intact");
        }
        machine.store().clone()
    }

    /// Starts a successor of the group `old` from `data`, with `marker` applied to tell the copies
    /// apart. It takes the machine of the server `replaced`, or else a new one. Returns its group.
    pub(crate) fn recover(
        &mut self,
        old: GroupNumber,
        data: MemStore,
        marker: Command,
        replaced: Option<Server>,
    ) -> GroupNumber {
        let mut machine = Machine::open(data, Applied::default()).expect("the data is intact");
        execute(&mut machine, marker);
        let now_ms = EPOCH_MS + self.now / MS;
        let age_ms = now_ms.saturating_sub(machine.applied().clock.0);
        // After a skip as with `--supersede`, a recovery from older data starts at a lower index.
        let skips = !self.groups[old].is_recovered && self.rng.chance(0.8);
        let reached = Index(if skips { 1 << 36 } else { 0 });
        let time = RecoveryTime { age_ms, generation: Generation(now_ms), reached };
        let Group { slots, members, .. } = &self.groups[old];
        let slots = *slots;
        let cluster = members.cluster.id.expect("the cluster has split");
        let id = machine.rejoin_cluster(cluster, slots, members.pins, time).expect("the data is intact");

        let group = self.groups.len();
        let server = self.nodes.len();
        let mut node = Node::new(&self.setup, group, id, self.rng.fork());
        node.directory = DirectoryId(self.rng.next().into());
        node.disk.state = machine.store().clone();
        node.addresses = match replaced {
            Some(replaced) => {
                self.nodes[replaced].is_lost = true;
                self.nodes[replaced].addresses.clone()
            }
            None => self.new_machine(),
        };
        self.nodes.push(node);
        self.network.add_server();
        self.groups.push(Group {
            slots,
            initial_members: vec![id],
            cut: Index(0),
            servers: [(id, server)].into(),
            members: Arc::default(),
            members_index: Index(0),
            lost_disk_at: None,
            is_recovered: true,
            checks: Checks::new(vec![id]),
        });
        trace!(self, "n{} starts generation {now_ms} of {slots}, as group {group}", label(server));
        self.boot(server);
        group
    }

    /// Introduces the running servers of two groups, as `pontoon meet` does.
    pub(crate) fn meet(&mut self, one: GroupNumber, other: GroupNumber) {
        for (from, to) in [(one, other), (other, one)] {
            let servers = self.running(to).into_iter();
            let addresses: Vec<_> = servers.map(|server| self.nodes[server].addresses.peer.clone()).collect();
            for server in self.running(from) {
                self.input(server, Input::Meet(addresses.clone()));
            }
        }
    }

    /// Starts a voter for a group, on a new machine.
    pub(crate) fn add_voter(&mut self, group: GroupNumber) {
        let addresses = self.new_machine();
        self.begin_join(Joiner { group, addresses, purpose: MemberPurpose::Voter });
    }

    /// Has a server ask at its members' addresses, as `server::peer::successors` does.
    pub(super) fn look_for_successor(&mut self, server: Server) {
        if !self.groups.last().is_some_and(|group| group.is_recovered) {
            return;
        }
        let own = &self.nodes[server].running().members;
        let is_successor = |other: Server| {
            let address = &self.nodes[other].addresses;
            self.is_running(other)
                && self.network.is_up(server, other)
                && self.network.is_up(other, server)
                && own.iter().any(|(_, member)| !member.leaving && member.addresses == *address)
                && Place::of(&self.nodes[other].running().members)
                    .supersedes(Place::of(own), Generation(u64::MAX))
                    == Some(true)
        };
        if !self.nodes[server].is_superseded && self.servers().any(is_successor) {
            self.counts.add("successors at a member's address", 1);
            self.input(server, Input::Superseded);
        }
    }

    /// Records a server's new outage on its disk, and in what it tells the Clerks.
    pub(super) fn note_standing(&mut self, server: Server) {
        let node = &mut self.nodes[server];
        let outage = node.running().replica.outage();
        node.is_superseded |= outage == Some(Outage::Superseded);
        let identity = pontoon_replica::identify(&node.running().members, node.id, outage);
        self.listeners.set_identity(server, identity);
    }
}

/// Applies a write outside any cluster.
fn execute(machine: &mut Machine<MemStore>, command: Command) {
    let mut apply = |proposal| {
        let Applied { index, term, clock, .. } = *machine.applied();
        let entry = Entry { index: Index(index.0 + 1), term, clock, data: Proposals::encode(&[proposal]) };
        machine.apply(&[entry]).expect("the data is intact").remove(0).1
    };
    let call = CallId { node: NodeId(u64::MAX), nonce: 1 };
    let Outcome::Opened(session) = apply(Proposal::Open { call, kind: SessionKind::Server, random: 1 })
    else {
        panic!("a server gets no session")
    };
    let seq = Seq(1);
    let guard = Guard::None;
    apply(Proposal::Server {
        session,
        seq,
        ack: seq,
        attempt: 0,
        guard,
        step_limit: None,
        write_id: None,
        command,
    });
}
