//! Propagates [cluster metadata](pontoon_kv::Metadata) between shards, and tracks which shards have
//! confirmed a change.

use std::collections::BTreeMap;

use pontoon_kv::{Change, Members, MetadataVersion, Reply, Slot};
use pontoon_resp::cluster::ShardId;

use crate::{Answer, Gossip, Ticket, Transfer, requests::GiveUp};

/// The requests that wait until all shards have a change.
#[derive(Debug, Default)]
pub(crate) struct ShardWaiters(Vec<Waiter>);

#[derive(Debug)]
struct Waiter {
    ticket: Ticket,
    deadline: u64,
    version: MetadataVersion,
    confirmed: Coverage,
}

/// A leader's progress in getting the newest cluster metadata.
#[derive(Debug, Default)]
pub(crate) struct Adoption {
    /// The highest version that this member has requested outside the regular gossip schedule.
    asked_for: MetadataVersion,
    /// The shards that are rejoining like this one, and have nothing newer.
    rejoining: Coverage,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Send gossip to the sender, so that it responds with a copy.
    Ask,
    Propose(Change),
}

/// A set of shards with the last slot of each. Tracking ids alone would miss a child that has just
/// split off.
#[derive(Debug, Default)]
struct Coverage(BTreeMap<ShardId, Slot>);

impl ShardWaiters {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn push(&mut self, ticket: Ticket, version: MetadataVersion, deadline: u64) {
        self.0.push(Waiter { ticket, deadline, version, confirmed: Coverage::default() });
    }

    /// Returns the shards that the newest request is waiting for. Older requests wait for a subset.
    pub(crate) fn missing(&self, members: &Members) -> Vec<ShardId> {
        self.0.last().map(|waiter| waiter.confirmed.missing(members)).unwrap_or_default()
    }

    pub(crate) fn on_gossip(&mut self, gossip: &Gossip) {
        for waiter in self.0.iter_mut().filter(|waiter| waiter.version <= gossip.metadata.version) {
            waiter.confirmed.add(gossip);
        }
    }

    /// Answers the requests that every shard has confirmed, or that can't wait any longer.
    pub(crate) fn answer(&mut self, why: GiveUp, members: &Members, answers: &mut Vec<(Ticket, Answer)>) {
        self.0.retain(|waiter| {
            let missing = waiter.confirmed.missing(members);
            let ends = missing.is_empty() || why.ends(waiter.deadline);
            if ends {
                let missing = missing.iter().map(|shard| Reply::Integer(shard.0.number().into()));
                answers.push((waiter.ticket, Answer::Reply(Reply::Array(missing.collect()))));
            }
            !ends
        });
    }
}

impl Adoption {
    /// Returns the next step after another shard's gossip.
    pub(crate) fn on_gossip(&mut self, gossip: &Gossip, members: &Members) -> Option<Step> {
        let version = gossip.metadata.version;
        match &gossip.metadata.transfer {
            _ if version <= members.metadata.version => {
                self.may_rejoin(gossip, members).then_some(Step::Propose(Change::Rejoin))
            }
            Transfer::Copy(copy) => Some(Step::Propose(Change::Adopt { version, copy: copy.clone() })),
            _ if version <= self.asked_for => None,
            _ => {
                self.asked_for = version;
                Some(Step::Ask)
            }
        }
    }

    /// Whether gossip with no newer cluster metadata proves that this restored shard has every
    /// acknowledged change. Any other shard has all such changes, unless it was also restored.
    fn may_rejoin(&mut self, gossip: &Gossip, members: &Members) -> bool {
        // A server that lags may lack changes. If it has applied a record of this shard's new
        // servers, its state is from after the restore.
        let records = gossip.others.iter().filter(|shard| shard.id == members.slots.shard());
        let is_current = records.flat_map(|shard| &shard.servers).any(|server| {
            members.get(server.node).is_some_and(|member| member.directory == server.directory)
        });
        if !members.metadata.is_rejoining || !is_current {
            return false;
        }
        self.rejoining.add(gossip);
        !gossip.metadata.is_rejoining || self.rejoining.missing(members).is_empty()
    }
}

impl Coverage {
    fn add(&mut self, gossip: &Gossip) {
        self.0.entry(gossip.shard.id).or_insert(gossip.metadata.last_slot);
    }

    /// Returns the shards that own slots covered neither by this set nor by the local shard.
    fn missing(&self, members: &Members) -> Vec<ShardId> {
        let own = members.slots.shard();
        let mut missing = Vec::new();
        let mut next = Some(ShardId::default());
        while let Some(shard) = next {
            let last = if shard == own { Some(&members.slots.last) } else { self.0.get(&shard) };
            next = match last {
                Some(last) => shard.0.max(*last).next().map(ShardId),
                None => {
                    missing.push(shard);
                    members.shards().map(|other| other.id).chain([own]).filter(|id| *id > shard).min()
                }
            };
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::{Addresses, Applied, DirectoryId, Machine, MemStore, NodeId, Shard, ShardServer};
    use pontoon_resp::cluster::SlotRange;

    use super::*;

    /// Shard 0 with the lower half of the slots, version 5, and server 4.
    fn owner() -> Members {
        let machine = Machine::open(MemStore::new(), Applied::initial([NodeId(4)])).unwrap();
        let mut members = Members::clone(machine.members());
        members.slots = "0-8191".parse().unwrap();
        members.metadata.version = MetadataVersion(5);
        members
    }

    fn gossip(slots: &str, version: u64) -> Gossip {
        let slots = slots.parse::<SlotRange>().unwrap();
        let mut gossip = Gossip::default();
        gossip.shard.id = slots.shard();
        gossip.metadata.last_slot = slots.last;
        gossip.metadata.version = MetadataVersion(version);
        gossip
    }

    #[test]
    fn a_change_waits_for_a_child_missing_from_the_map() {
        let mut waiters = ShardWaiters::default();
        waiters.push(Ticket(1), MetadataVersion(5), 100);
        for (slots, version, missing) in
            [("8192-16383", 4, Some(8192)), ("8192-9999", 5, Some(10_000)), ("10000-16383", 6, None)]
        {
            waiters.on_gossip(&gossip(slots, version));
            assert_eq!(waiters.missing(&owner()).first().map(|shard| shard.0.number()), missing);
        }
    }

    #[test]
    fn only_a_current_witness_lets_a_restored_shard_serve() {
        let mut members = owner();
        members.metadata.is_rejoining = true;
        let rejoins = |adoption: &mut Adoption, slots, version, directory, is_rejoining| {
            let server = ShardServer {
                node: NodeId(4),
                directory: DirectoryId(directory),
                addresses: Addresses::default(),
            };
            let mut gossip = gossip(slots, version);
            gossip.others = vec![Shard { servers: vec![server], ..Shard::default() }];
            gossip.metadata.is_rejoining = is_rejoining;
            adoption.on_gossip(&gossip, &members) == Some(Step::Propose(Change::Rejoin))
        };
        assert!(rejoins(&mut Adoption::default(), "8192-9999", 5, 0, false));
        let adoption = &mut Adoption::default();
        assert!(!rejoins(adoption, "8192-9999", 5, 7, false), "it knows only the lost server");
        assert!(!rejoins(adoption, "8192-9999", 6, 0, false), "it has a newer version");
        assert!(!rejoins(adoption, "8192-9999", 5, 0, true), "it was restored, too");
        assert!(rejoins(adoption, "10000-16383", 3, 0, true), "all were restored");
    }
}
