//! Sends and receives [gossip](crate::gossip).

use pontoon_kv::{Change, Member, Members, Shard};
use pontoon_resp::cluster::ShardId;

use super::Replica;
use crate::{
    Gossip, MetadataGossip, Ticket, Topology, Transfer,
    io::{Output, Recipient},
    metadata::Step,
    split::NewServer,
};

/// Interval between reminders to shards that haven't confirmed a cluster metadata change.
const REMINDER_TICKS: u64 = 8;

impl Replica {
    /// Returns the response to another server's [`Output::Gossip`]. It includes a copy of the
    /// cluster metadata if the sender asked for one and has an older version.
    pub fn answer_to(&self, question: &Gossip) -> Box<Gossip> {
        let mut answer = self.gossip();
        if question.metadata.transfer == Transfer::Wanted
            && question.metadata.version < answer.metadata.version
            && let Some(copy) = &self.members.metadata.copy
        {
            answer.metadata.transfer = Transfer::Copy(copy.clone());
        }
        answer
    }

    /// This member's view of its own shard and of the others.
    pub fn gossip(&self) -> Box<Gossip> {
        Box::new(Gossip {
            cluster: self.members.cluster.id,
            from: self.config.node,
            shard: self.members.own_shard(self.applied),
            // Between the two groups, raft-rs still has the parent's leader.
            leader: self.leader().filter(|_| !self.new_server.has_left()),
            cut: self.members.cut(),
            readiness: self.readiness(),
            metadata: MetadataGossip {
                version: self.members.metadata.version,
                last_slot: self.members.slots.last,
                is_rejoining: self.members.metadata.is_rejoining,
                transfer: if self.wants_metadata() { Transfer::Wanted } else { Transfer::None },
            },
            others: self.members.shards().cloned().collect(),
            is_superseded: self.is_superseded,
        })
    }

    /// The other shards and their masters.
    pub fn topology(&self) -> Topology {
        Topology { members: self.members.clone(), masters: self.sharding.masters().clone() }
    }

    pub(super) fn on_gossip(&mut self, gossip: &Gossip) {
        if gossip.cluster.is_none() || gossip.cluster != self.members.cluster.id {
            return;
        }
        if self.reveals_successor(gossip) {
            self.on_superseded();
        }
        if self.is_superseded || self.is_from_predecessor(gossip) {
            return;
        }
        let wants_metadata = self.wants_metadata();
        let step =
            self.sharding.on_gossip(gossip, &self.members, wants_metadata, self.now, &mut self.answers);
        if let Some(step) = step {
            self.adopt_metadata(step, gossip);
        }
        if let Some(split) = NewServer::split_of(self.config.node, &self.members) {
            let parent = self.members.slots.shard();
            if let Some(decision) = self.new_server.on_gossip(gossip, parent, split, self.now) {
                self.on_decision(decision);
            }
            // The parent's other members keep its records current.
            return;
        }
        for shard in self.sharding.learn_topology(gossip, &self.members) {
            self.propose_record(shard);
        }
    }

    /// Whether this member is ready to propose newer cluster metadata. Copies are large, so only
    /// the leader proposes them, one at a time.
    fn wants_metadata(&self) -> bool {
        self.leads()
            && self.members.adopts_metadata()
            && !self.requests.has_change(|change| matches!(change, Change::Adopt { .. }))
    }

    fn adopt_metadata(&mut self, step: Step, gossip: &Gossip) {
        match step {
            Step::Propose(change) => self.requests.propose_change(change),
            Step::Ask => {
                let sender = gossip.shard.servers.iter().filter(|server| server.node == gossip.from);
                self.send_gossip(
                    sender.map(|server| Recipient::Address(server.addresses.peer.clone())).collect(),
                );
            }
        }
    }

    pub(super) fn await_shards(&mut self, ticket: Ticket, patience_ms: u64) {
        let ticks = self.config.request_timeout_ticks.min(patience_ms / self.config.tick_ms.max(1));
        self.sharding.await_shards(ticket, &self.members, self.now + ticks);
        self.gossip_to_shards(&self.sharding.unconfirmed(&self.members));
    }

    /// Confirms newly adopted cluster metadata to shard 0 immediately, because a client may be
    /// waiting there.
    pub(super) fn confirm_metadata(&mut self, before: &Members) {
        if self.leads() && before.metadata.version != self.members.metadata.version {
            self.gossip_to_shards(&[ShardId::OWNER]);
        }
    }

    fn gossip_to_shards(&mut self, shards: &[ShardId]) {
        let servers = shards.iter().filter_map(|id| self.members.shard(*id)).flat_map(|shard| &shard.servers);
        self.send_gossip(servers.map(|server| Recipient::Address(server.addresses.peer.clone())).collect());
    }

    /// Proposes a shard's record, in place of an older proposal that has no outcome yet.
    fn propose_record(&mut self, shard: Shard) {
        if self.leader().is_some() && !self.requests.is_stopping() {
            self.requests
                .withdraw_changes(|older| matches!(older, Change::RecordShard(old) if old.id == shard.id));
            self.requests.propose_change(Change::RecordShard(Box::new(shard)));
        }
    }

    pub(super) fn gossip_if_due(&mut self) {
        if self.is_superseded {
            return self.remind_members();
        }
        let addresses = self.sharding.due_addresses(&self.members, &self.config, self.now);
        self.send_gossip(addresses.into_iter().map(Recipient::Address).collect());
        if self.now.is_multiple_of(REMINDER_TICKS) {
            self.gossip_to_shards(&self.sharding.unconfirmed(&self.members));
        }
        // A stopped server needs the decision even if all members that it knows are gone.
        if self.leads() && self.now.is_multiple_of(self.config.member_check_ticks.max(1)) {
            self.gossip_to_members(|member| member.purpose.is_split());
        }
    }

    /// Tells the child's servers about a split's `Commit` immediately, because clients are waiting
    /// for them.
    pub(super) fn greet_child(&mut self, before: &Members) {
        if before.split.is_some() && before.slots.last != self.members.slots.last {
            self.gossip_to_members(|member| member.purpose.is_split());
        }
    }

    pub(super) fn gossip_to_members(&mut self, is_chosen: impl Fn(&Member) -> bool) {
        let others =
            self.members.iter().filter(|(node, member)| *node != self.config.node && is_chosen(member));
        self.send_gossip(others.map(|(node, _)| Recipient::Member(node)).collect());
    }

    fn send_gossip(&mut self, to: Vec<Recipient>) {
        if !to.is_empty() {
            self.outputs.push(Output::Gossip { to, gossip: self.gossip() });
        }
    }
}
