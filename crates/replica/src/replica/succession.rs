//! Takes this member out of service for good once a later recovery or restore has replaced its
//! shard, and ignores the servers that others have replaced.
//!
//! A superseded member keeps taking part in Raft, so that its data can still be backed up.

use pontoon_kv::{
    Generation, Shard,
    mutants::{Mutant, planted},
};

use super::Replica;
use crate::{Gossip, Outage, requests::GiveUp};

impl Replica {
    pub(super) fn on_superseded(&mut self) {
        if !self.is_superseded {
            self.is_superseded = true;
            self.give_up(GiveUp::OutOfService(Outage::Superseded));
            self.gossip_to_members(|_| true);
        }
    }

    /// Keeps telling the other members, which may be unable to reach the successor themselves.
    pub(super) fn remind_members(&mut self) {
        if self.now.is_multiple_of(self.config.member_check_ticks.max(1)) {
            self.gossip_to_members(|member| !member.leaving);
        }
    }

    /// Whether another shard has accepted a successor, or a fellow member has found one.
    pub(super) fn reveals_successor(&self, gossip: &Gossip) -> bool {
        let id = self.members.slots.shard();
        let generation = self.members.generation();
        // The address tells the member from a clone of its disk.
        let is_member = || {
            let sender = gossip.shard.servers.iter().find(|server| server.node == gossip.from);
            sender.zip(self.members.get(gossip.from)).is_some_and(|(sender, member)| {
                sender.directory == member.directory && sender.addresses == member.addresses
            })
        };
        gossip.others.iter().any(|shard| shard.id == id && shard.generation > generation)
            || gossip.is_superseded && gossip.shard.id == id && is_member()
    }

    /// Whether the sender has been replaced, even if it doesn't know that yet.
    pub(super) fn is_from_predecessor(&self, gossip: &Gossip) -> bool {
        let Shard { id, generation, .. } = gossip.shard;
        let latest = match self.members.shard(id) {
            Some(record) => record.generation,
            // Below this level, a member may run a version that sends no generation.
            None if id == self.members.slots.shard()
                && self.members.limits.level.rules().records_generations =>
            {
                self.members.generation()
            }
            None => Generation(0),
        };
        (gossip.is_superseded || generation < latest) && !planted(Mutant::GossipGoesBack)
    }
}
