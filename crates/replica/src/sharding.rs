//! The state that a member builds from [gossip](crate::gossip) about other shards and splits.

use pontoon_kv::{Index, Members, Shard, Term};
use pontoon_resp::cluster::ShardId;

use crate::{
    Config, Gossip, Masters, Ticket,
    gossiper::Gossiper,
    metadata::{Adoption, ShardWaiters, Step},
    requests::{Answers, GiveUp},
    split::Coordinator,
};

/// This member's view of the other shards, and of the shard being split off from its own.
///
/// - Nothing here is durable or replicated. After a restart, gossip rebuilds the view.
/// - Only gossip from this shard reaches `coordinator`, and only gossip from other shards reaches
///   `adoption` and `waiters`.
/// - A waiter is answered as soon as the gossip that confirms its last shard arrives.
#[derive(Default)]
pub(crate) struct Sharding {
    gossiper: Gossiper,
    adoption: Adoption,
    waiters: ShardWaiters,
    coordinator: Coordinator,
}

impl Sharding {
    /// Processes gossip from a server in this cluster. If `wants_metadata` is set, returns the next
    /// step toward adopting the sender's cluster metadata.
    pub(crate) fn on_gossip(
        &mut self,
        gossip: &Gossip,
        members: &Members,
        wants_metadata: bool,
        now: u64,
        answers: &mut Answers,
    ) -> Option<Step> {
        if gossip.shard.id == members.slots.shard() {
            self.coordinator.on_gossip(gossip, now);
            return None;
        }
        self.waiters.on_gossip(gossip);
        self.waiters.answer(GiveUp::TimedOut { now }, members, answers);
        if wants_metadata { self.adoption.on_gossip(gossip, members) } else { None }
    }

    /// Updates the topology from gossip, and returns the shard records that should be proposed.
    pub(crate) fn learn_topology(&mut self, gossip: &Gossip, members: &Members) -> Vec<Shard> {
        self.gossiper.on_gossip(gossip, members)
    }

    pub(crate) fn masters(&self) -> &Masters {
        self.gossiper.masters()
    }

    /// Starts gossiping with peer addresses that the operator supplied.
    pub(crate) fn meet(&mut self, addresses: Vec<String>) {
        self.gossiper.meet(addresses);
    }

    /// Returns the peer addresses to gossip with at this tick.
    pub(crate) fn due_addresses(&mut self, members: &Members, config: &Config, now: u64) -> Vec<String> {
        self.gossiper.due(members, config, now)
    }

    /// Holds a request until every shard has confirmed the current cluster metadata.
    pub(crate) fn await_shards(&mut self, ticket: Ticket, members: &Members, deadline: u64) {
        self.waiters.push(ticket, members.metadata.version, deadline);
    }

    /// Returns the shards whose confirmation a request is still waiting for.
    pub(crate) fn unconfirmed(&self, members: &Members) -> Vec<ShardId> {
        self.waiters.missing(members)
    }

    /// Returns the number of requests that are waiting for other shards.
    pub(crate) fn waiting(&self) -> usize {
        self.waiters.len()
    }

    /// Answers the requests that can't wait any longer.
    pub(crate) fn give_up(&mut self, why: GiveUp, members: &Members, answers: &mut Answers) {
        self.waiters.answer(why, members, answers);
    }

    pub(crate) fn coordinator(&self) -> &Coordinator {
        &self.coordinator
    }

    pub(crate) fn on_members(&mut self, members: &Members, now: u64) {
        self.coordinator.follow(members.split.as_ref(), now);
    }

    pub(crate) fn on_split_tick(&mut self, log_end: Index, commit: Index, config: &Config) {
        self.coordinator.on_tick(log_end, commit, config);
    }

    pub(crate) fn on_split_step_proposed(&mut self, term: Term) {
        self.coordinator.on_proposed(term);
    }
}
