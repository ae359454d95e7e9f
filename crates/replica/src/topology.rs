//! Tells clients which server they have reached, and where the other shards are.

use std::{collections::BTreeMap, sync::Arc};

use pontoon_kv::{
    Generation, Members, NodeId, Shard, ShardServer,
    mutants::{Mutant, planted},
};
use pontoon_resp::{
    Identity, Standing,
    cluster::{ShardId, ShardMap, Shards, Slot},
};

use crate::Outage;

/// The master to report for each other shard that has responded: its leader if known, otherwise a
/// running server.
pub type Masters = Arc<BTreeMap<ShardId, NodeId>>;

/// The other shards, as one server knows them.
#[derive(Debug, Clone, Default)]
pub struct Topology {
    /// The replicated records of this shard's members and of the other shards.
    pub members: Arc<Members>,
    /// Each shard's master, as learned from gossip.
    pub masters: Masters,
}

/// Returns the reply to `PONTOON ID` for the member `node`.
pub fn identify(members: &Members, node: NodeId, outage: Option<Outage>) -> Identity {
    Identity {
        cluster: members.cluster.id.map(|id| id.to_string()),
        member: node.0,
        slots: members.slots,
        generation: shown(members.generation()),
        standing: match () {
            () if outage == Some(Outage::Superseded) => Standing::Superseded,
            () if members.metadata.is_rejoining => Standing::Rejoining,
            () if members.is_reserved(node) => Standing::Reserved,
            () => Standing::Serving,
        },
    }
}

fn shown(generation: Generation) -> u64 {
    if planted(Mutant::GenerationsHidden) { 0 } else { generation.0 }
}

impl Topology {
    /// Returns the reply to `PONTOON SHARDS`, given the client addresses of this shard.
    pub fn shards(&self, own_servers: Vec<String>) -> Shards {
        let own = self.members.slots.shard();
        let mut map = ShardMap::default();
        map.insert(own, own_servers);
        for shard in self.members.shards() {
            map.insert(shard.id, self.servers(shard).iter().map(|it| it.addresses.client.clone()).collect());
            map.raise_generation(shard.id, shown(shard.generation));
        }
        map.set_pins(self.members.pins);
        Shards { own, map }
    }

    /// Returns the other shards in slot order, each with its servers. The master comes first.
    pub fn others(&self) -> impl Iterator<Item = (ShardId, Vec<&ShardServer>)> {
        self.members.shards().map(|shard| (shard.id, self.servers(shard)))
    }

    /// Returns the servers of the shard that owns a slot, master first. The list is empty if this
    /// shard owns the slot or the owner's servers are unknown.
    pub fn owners(&self, slot: Slot) -> Vec<&ShardServer> {
        if self.members.slots.contains(slot) {
            return Vec::new();
        }
        let owner = self.members.shards().rfind(|shard| shard.id.0 <= slot);
        owner.map(|shard| self.servers(shard)).unwrap_or_default()
    }

    /// Returns the `host:port` to put in a `MOVED` redirect for a slot that this shard refused, or
    /// `None` if the owner's servers are unknown, as after a restore.
    pub fn address_of(&self, slot: Slot) -> Option<&str> {
        // A read may see a split's `Commit` a moment before these records do.
        if let Some(split) = self.members.split.as_ref().filter(|_| self.members.slots.contains(slot)) {
            return Some(&self.members.get(*split.servers.first()?)?.addresses.client);
        }
        self.owners(slot).first().map(|server| server.addresses.client.as_str())
    }

    fn servers<'a>(&self, shard: &'a Shard) -> Vec<&'a ShardServer> {
        let master = self.masters.get(&shard.id);
        let mut servers: Vec<_> = shard.servers.iter().collect();
        servers.sort_by_key(|server| Some(&server.node) != master);
        servers
    }
}
