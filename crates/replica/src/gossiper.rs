//! Keeps a shard's records of the other shards current.
//!
//! Each server regularly exchanges [gossip](crate::gossip) with one server of each other shard.
//! If gossip differs from the records, the server proposes a new record.
//!
//! - A record is only ever replaced with a newer one, by [rank](Shard::rank). The servers from
//!   before a recovery therefore can't take their shard back.
//! - A secondhand record is accepted if the shard is unknown or silent, or has a new generation.
//!   This lets shards find each other even after all their servers have moved.

use std::{collections::BTreeMap, sync::Arc};

use pontoon_kv::{
    Members, Shard,
    mutants::{Mutant, planted},
};
use pontoon_resp::cluster::ShardId;

use crate::{Config, Gossip, Masters};

/// A shard counts as silent after this many consecutive requests without a response that names a
/// leader.
const SILENT_QUESTIONS: u64 = 10;

/// Number of times that the addresses of an [`Input::Meet`](crate::Input::Meet) are asked.
const MEET_ROUNDS: u32 = 20;

#[derive(Debug, Default)]
pub(crate) struct Gossiper {
    contacts: BTreeMap<ShardId, Contact>,
    masters: Masters,
    /// Addresses supplied by the operator, and the number of attempts left.
    seeds: (Vec<String>, u32),
}

#[derive(Debug, Default)]
struct Contact {
    /// The tick at which the next request is due.
    due_at: u64,
    /// Requests sent since the last response that named a leader.
    unanswered: u64,
    /// How many times this member has moved on to the shard's next server.
    turns: u64,
}

impl Gossiper {
    pub(crate) fn masters(&self) -> &Masters {
        &self.masters
    }

    pub(crate) fn meet(&mut self, addresses: Vec<String>) {
        self.seeds = (addresses, MEET_ROUNDS);
    }

    /// Returns the peer addresses to contact at this tick. At most one known shard is contacted per
    /// tick, which bounds the load however many shards there are.
    pub(crate) fn due(&mut self, members: &Members, config: &Config, now: u64) -> Vec<String> {
        let period = (config.member_check_ticks / 2).max(1);
        let mut addresses = Vec::new();
        if now.is_multiple_of(period) && self.seeds.1 > 0 {
            self.seeds.1 -= 1;
            addresses.clone_from(&self.seeds.0);
        }
        // A standby may know its leader and still be hours behind, so it would spread old records.
        if members.is_standby(config.node) {
            return addresses;
        }
        let due_at = |shard: &&Shard| self.contacts.get(&shard.id).map_or(0, |contact| contact.due_at);
        if let Some(shard) = members.shards().min_by_key(due_at).filter(|shard| due_at(shard) <= now) {
            let contact = self.contacts.entry(shard.id).or_default();
            contact.due_at = now + period;
            contact.turns += u64::from(contact.unanswered > 0);
            contact.unanswered += 1;
            let at = (config.node.0 + contact.turns).checked_rem(shard.servers.len() as u64);
            addresses.extend(at.map(|at| shard.servers[at as usize].addresses.peer.clone()));
        }
        addresses
    }

    /// Returns the records that this shard should store after this gossip.
    pub(crate) fn on_gossip(&mut self, gossip: &Gossip, members: &Members) -> Vec<Shard> {
        let Gossip { shard: own, others, .. } = gossip.clone().at_level(members.limits.level);
        let is_other = |shard: &Shard| !members.slots.contains(shard.id.0);
        let differs = |shard: &Shard| {
            let old = members.shard(shard.id);
            old.is_none_or(|old| old.servers != shard.servers || old.generation != shard.generation)
        };
        let mut records = Vec::new();
        if is_other(&own) {
            self.on_answer(gossip);
            // A server may report an index just before it reports the members as of that index.
            let is_current = members.shard(own.id).is_none_or(|old| old.rank() <= own.rank());
            if differs(&own) && (is_current || gossip.leader.is_some() && planted(Mutant::GossipGoesBack)) {
                records.push(own);
            }
        }
        let is_silent = |old: &Shard| {
            old.servers.is_empty()
                || self.contacts.get(&old.id).is_some_and(|contact| contact.unanswered >= SILENT_QUESTIONS)
        };
        let is_news = |shard: &Shard| {
            let old = members.shard(shard.id);
            old.is_none_or(|old| {
                old.generation < shard.generation || old.rank() < shard.rank() && is_silent(old)
            })
        };
        // A name without servers may come from a wrong `--slots`, and no shard is ever forgotten.
        let counts =
            |shard: &Shard| !shard.servers.is_empty() && is_other(shard) && differs(shard) && is_news(shard);
        records.extend(others.into_iter().filter(counts));
        records
    }

    fn on_answer(&mut self, Gossip { shard, leader, from, .. }: &Gossip) {
        // A server that waits for a split isn't listed.
        if shard.servers.iter().all(|server| server.node != *from) {
            return;
        }
        let contact = self.contacts.entry(shard.id).or_default();
        let master = match leader {
            Some(leader) => {
                contact.unanswered = 0;
                *leader
            }
            // The sender may be cut off, while another server has just named the leader.
            None if contact.unanswered == 0 => return,
            // A new shard's first server is about to lead, and stands in until then. node-redis
            // would fail its requests to another one when it learns of the leader.
            None if contact.unanswered == 1 && !self.masters.contains_key(&shard.id) => return,
            None => *from,
        };
        if self.masters.get(&shard.id) != Some(&master) {
            Arc::make_mut(&mut self.masters).insert(shard.id, master);
        }
    }
}
