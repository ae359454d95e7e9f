//! Raft groups. A run begins with one, and each committed split or recovery adds another.
//!
//! Node ids, indexes and terms repeat between a parent and its child. So each group has its own
//! checks, and its own table from node ids to servers.

use std::{collections::BTreeMap, sync::Arc};

use pontoon_kv::{Index, Members, NodeId, SplitStep};
use pontoon_resp::cluster::{ShardId, Slot, SlotRange};

use super::{Synced, World, node::Node};
use crate::{
    check::{Checks, Violation, check_bootstrap, check_new_server, check_ranges, ensure},
    cluster::{Cluster, Server},
    trace::trace,
};

/// Index of a group, from 0.
pub(crate) type GroupNumber = usize;

#[derive(Debug)]
pub(super) struct Group {
    pub(super) slots: SlotRange,
    pub(super) initial_members: Vec<NodeId>,
    /// The last entry that the group's log shares with its parent's. 0 in the first group.
    pub(super) cut: Index,
    /// The server of each id that the group has ever given out.
    pub(super) servers: BTreeMap<NodeId, Server>,
    /// The newest member records. Empty until a server has applied the group's first entry.
    pub(super) members: Arc<Members>,
    /// The last entry that was applied to `members`.
    pub(super) members_index: Index,
    pub(super) lost_disk_at: Option<u64>,
    /// Whether the group is a later generation of another one.
    pub(super) is_recovered: bool,
    pub(super) checks: Checks,
}

impl Group {
    pub(super) fn new(initial_members: Vec<NodeId>) -> Group {
        Group {
            slots: SlotRange::ALL,
            initial_members: initial_members.clone(),
            cut: Index(0),
            servers: initial_members.iter().copied().zip(0..).collect(),
            members: Arc::default(),
            members_index: Index(0),
            lost_disk_at: None,
            is_recovered: false,
            checks: Checks::new(initial_members),
        }
    }

    /// The servers that have a member record.
    pub(super) fn recorded(&self) -> impl Iterator<Item = Server> {
        self.members.iter().map(|(node, _)| self.servers[&node])
    }

    /// The new servers of the split in progress.
    pub(super) fn new_servers(&self) -> Vec<Server> {
        self.members.split.iter().flat_map(|split| &split.servers).map(|node| self.servers[node]).collect()
    }
}

impl World {
    /// A server's id in its group.
    pub fn node_id(&self, server: Server) -> NodeId {
        self.nodes[server].id
    }

    pub(super) fn group_of(&self, server: Server) -> &Group {
        &self.groups[self.nodes[server].group]
    }

    /// The checks of the log on a server's disk.
    pub(super) fn checks_of(&mut self, server: Server) -> &mut Checks {
        &mut self.groups[self.nodes[server].disk.group].checks
    }

    /// The server that has this id in the log of another server.
    pub(super) fn peer_of(&self, server: Server, node: NodeId) -> Server {
        self.groups[self.nodes[server].disk.group].servers[&node]
    }

    /// The leader of the latest term, as far as any server of the group knows.
    pub(super) fn leader_of(&self, group: GroupNumber) -> Option<Server> {
        let own = self.servers().filter(|server| self.nodes[*server].disk.group == group);
        let statuses = own.filter_map(|server| self.status(server));
        let latest = statuses.filter(|status| status.leader.is_some()).max_by_key(|status| status.term)?;
        self.groups[group].servers.get(&latest.leader?).copied()
    }

    /// Partitions servers by group.
    pub(crate) fn by_group(&self, servers: &[Server]) -> Vec<Vec<Server>> {
        let mut groups: BTreeMap<GroupNumber, Vec<Server>> = BTreeMap::new();
        servers.iter().for_each(|server| groups.entry(self.nodes[*server].group).or_default().push(*server));
        groups.into_values().collect()
    }

    /// A member of the shard that owns a key.
    pub(super) fn server_for(&self, key: &str) -> Server {
        let owner =
            self.groups.iter().find(|group| group.slots.contains(self.pins().slot_of(0, key.as_bytes())));
        owner.and_then(|group| group.recorded().next()).expect("each slot has an owner with members")
    }

    /// Records the member records that a server in a group has after the entry `index`.
    pub(super) fn on_members(
        &mut self,
        number: GroupNumber,
        index: Index,
        members: &Arc<Members>,
    ) -> Result<(), Violation> {
        let group = &mut self.groups[number];
        let (own, known) = (members.slots, group.slots);
        let is_right = members.is_empty() || own.shard() == known.shard();
        ensure!(is_right, "a server knows its shard", "it has {own} and the log of {known}, at {index}");
        if index <= group.members_index {
            return Ok(());
        }
        let before = std::mem::replace(&mut group.members, members.clone());
        group.members_index = index;
        group.slots = own;
        // An id is never used twice in a group, so the table keeps those of former members.
        for (id, _) in members.iter() {
            group.servers.entry(id).or_insert_with(|| {
                self.nodes.push(Node::new(&self.setup, number, id, self.rng.fork()));
                self.network.add_server();
                self.nodes.len() - 1
            });
        }
        if own != known {
            self.add_child(number, known.last)?;
        } else if before.cut().is_some() && members.cut() != before.cut() {
            self.counts.add("splits aborted after the cut", 1);
        }
        if members.cut().is_some() && members.cut() != before.cut() {
            self.aim_at_split(number, self.groups[number].new_servers());
        }
        self.tell_clients();
        check_ranges(
            self.groups.iter().filter(|group| !group.is_recovered).map(|group| group.slots).collect(),
        )
    }

    /// Creates the group of the split that a parent has just committed.
    fn add_child(&mut self, number: GroupNumber, last: Slot) -> Result<(), Violation> {
        let parent = &self.groups[number];
        let first = Slot::new(parent.slots.last.number() + 1);
        // Without a record, the slot range check fails.
        let Some(record) = first.and_then(|first| parent.members.shard(ShardId(first))) else {
            return Ok(());
        };
        let (id, origin) = (record.id, record.origin);
        let initial_members: Vec<NodeId> = record.servers.iter().map(|server| server.node).collect();
        let child = Group {
            slots: SlotRange { first: id.0, last },
            cut: origin.cut,
            servers: initial_members.iter().map(|node| (*node, parent.servers[node])).collect(),
            members: Arc::default(),
            members_index: origin.cut,
            lost_disk_at: parent.lost_disk_at,
            is_recovered: false,
            checks: parent.checks.for_child(origin.cut, initial_members.clone()),
            initial_members,
        };
        let servers: Vec<Server> = child.servers.values().copied().collect();
        trace!(self, "group {number} has split off group {}, with {}", self.groups.len(), child.slots);
        self.counts.add(if number == 0 { "splits of the first shard" } else { "splits of a child" }, 1);
        let pin = self.pins().get(0);
        if pin.is_some_and(|pin| child.slots.contains(pin)) {
            self.counts.add("moves of a pinned database", 1);
        }
        self.history.set_pin(pin);
        self.history.on_clock(id, origin.clock.0);
        for server in &servers {
            check_new_server(&self.nodes[*server].disk, origin.cut)?;
        }
        servers.iter().for_each(|server| self.nodes[*server].group = self.groups.len());
        self.groups.push(child);
        self.aim_at_split(number, servers);
        Ok(())
    }

    /// Checks the writes that have become durable on a server's disk.
    pub(super) fn on_durable(&mut self, server: Server, durable: &[Synced]) -> Result<(), Violation> {
        for synced in durable {
            let Node { group, disk, .. } = &mut self.nodes[server];
            if let Some(first) = synced.persist.entries.first()
                && let Some(SplitStep::Bootstrap(_)) = first.split_step()
            {
                check_bootstrap(first.index, (*group != disk.group).then(|| self.groups[*group].cut))?;
                disk.group = *group;
            }
            self.checks_of(server).on_durable(synced)?;
        }
        Ok(())
    }
}
