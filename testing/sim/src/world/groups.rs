//! Raft groups. A run begins with one, and each split that reaches its cut adds another.
//!
//! Node ids, indexes and terms repeat between a parent and its child. So each group has its own
//! checks, and its own table from node ids to servers.

use std::{collections::BTreeMap, sync::Arc};

use pontoon_kv::{Index, Members, NodeId};

use super::World;
use crate::{
    check::Checks,
    cluster::{Cluster, Server},
};

/// Index of a group, from 0.
pub(crate) type GroupNumber = usize;

#[derive(Debug)]
pub(super) struct Group {
    /// The server of each id that the group has ever given out.
    pub(super) servers: BTreeMap<NodeId, Server>,
    /// The newest member records.
    pub(super) members: Arc<Members>,
    /// The last entry that was applied to `members`.
    pub(super) members_index: Index,
    pub(super) lost_disk_at: Option<u64>,
    pub(super) checks: Checks,
}

impl Group {
    pub(super) fn new(founders: Vec<NodeId>) -> Group {
        Group {
            servers: founders.iter().copied().zip(0..).collect(),
            members: Arc::default(),
            members_index: Index(0),
            lost_disk_at: None,
            checks: Checks::new(founders),
        }
    }

    /// The servers that have a member record.
    pub(super) fn recorded(&self) -> impl Iterator<Item = Server> {
        self.members.iter().map(|(node, _)| self.servers[&node])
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

    pub(super) fn checks_of(&mut self, server: Server) -> &mut Checks {
        &mut self.groups[self.nodes[server].group].checks
    }

    /// The server that has this id in the group of another server.
    pub(super) fn peer_of(&self, server: Server, node: NodeId) -> Server {
        self.group_of(server).servers[&node]
    }

    /// The leader of the latest term, as far as any server of the group knows.
    pub(super) fn leader_of(&self, group: GroupNumber) -> Option<Server> {
        let own = self.servers().filter(|server| self.nodes[*server].group == group);
        let statuses = own.filter_map(|server| self.status(server));
        let latest = statuses.filter(|status| status.leader.is_some()).max_by_key(|status| status.term)?;
        latest.leader.map(|leader| self.groups[group].servers[&leader])
    }
}
