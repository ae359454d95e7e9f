//! Shards as the servers know them: their gossip to one another, and their maps for clients.

use bytes::Bytes;
use pontoon_kv::{Reader, Refusal, layout::USER_KEY_PREFIX_BYTES};
use pontoon_replica::{Answer, Gossip, Input, NotExecuted, Recipient, Topology};
use pontoon_resp::{
    Reply,
    cluster::{Moved, ShardId, Shards},
};

use super::{Event, World, groups::Group, label};
use crate::{
    check::{Violation, check_cluster_ids, ensure},
    cluster::{Cluster, Server},
    deadline::wait_while_progressing,
    time::SECOND,
    trace::trace,
};

/// Time limit for all servers to know all shards after the faults, in microseconds.
const MAPS_AGREE_WITHIN_US: u64 = 30 * SECOND;

/// Time after the faults at which an operator looks for shards that have lost each other.
pub(super) const MEET_AFTER_US: u64 = 5 * SECOND;

/// First byte of a head record's store key (`docs/internals/formats.md`).
const HEAD: u8 = 2;

/// Length of a head record's store key before the user's key.
const HEAD_PREFIX_BYTES: usize = 8;

/// Gossip in flight.
#[derive(Debug)]
pub(crate) struct SentGossip {
    from: Server,
    to: Server,
    gossip: Box<Gossip>,
    is_answer: bool,
}

impl World {
    /// The shard of a server that is up. `None` means that the server has no state yet.
    pub(super) fn shard_of(&self, server: Server) -> Option<ShardId> {
        let members = &self.nodes[server].running().members;
        (!members.is_empty()).then(|| members.slots.shard())
    }

    /// Whether a running server accepts Raft messages from a server in this shard.
    pub(super) fn hears(&self, server: Server, shard: Option<ShardId>) -> bool {
        self.shard_of(server).zip(shard).is_none_or(|(own, other)| own == other)
    }

    /// Sends gossip to the servers that have the recipients' peer addresses now.
    pub(super) fn send_gossip(&mut self, from: Server, recipients: &[Recipient], gossip: &Gossip) {
        for recipient in recipients {
            let address = match recipient {
                Recipient::Member(node) => {
                    self.nodes[from].running().routes.get(node).map(|route| &route.peer)
                }
                Recipient::Address(address) => Some(address),
            };
            let listens = |to: &Server| self.is_up(*to) && Some(&self.nodes[*to].addresses.peer) == address;
            if let Some(to) = self.servers().rfind(listens) {
                self.send_gossip_to(from, to, gossip, false);
            }
        }
    }

    fn send_gossip_to(&mut self, from: Server, to: Server, gossip: &Gossip, is_answer: bool) {
        for at in self.network.arrivals(self.now, from, to) {
            self.queue
                .push(at, Event::Gossip(SentGossip { from, to, gossip: gossip.clone().into(), is_answer }));
        }
    }

    pub(super) fn on_gossip(&mut self, sent: SentGossip) {
        if let Some(held) = &mut self.nodes[sent.to].paused {
            return held.push(Event::Gossip(sent));
        }
        let SentGossip { from, to, gossip, is_answer } = sent;
        let Some(process) = &self.nodes[to].process else { return };
        let Gossip { shard, cut, readiness, .. } = &*gossip;
        let (id, index) = (shard.id, shard.index);
        trace!(
            self,
            "n{} gets gossip from n{}: shard {id} at {index}, cut {cut:?}, {readiness:?}",
            label(to),
            label(from)
        );
        if !is_answer {
            self.send_gossip_to(to, from, &process.replica.answer_to(&gossip), true);
        }
        self.input(to, Input::Gossip(gossip));
    }

    /// Checks that a server names no leader while it moves from a parent shard into the child.
    pub(super) fn check_gossip(&mut self, Gossip { shard, leader, .. }: &Gossip) {
        if shard.index.0 > 0 && shard.index == shard.origin.cut {
            self.counts.add("gossip between parent and child", 1);
            if let Some(leader) = leader {
                let details = format!("shard {} names server {leader}", shard.id);
                self.record(Err(Violation::new("a child doesn't inherit a leader", details)));
            }
        }
    }

    /// Runs `pontoon meet`, but only if nothing else can help: two sets of shards have moved all
    /// their servers before either had stored a new address of the other.
    pub(super) fn meet_if_lost(&mut self) {
        let reaches = |from: &Group, to: &Group| {
            let addresses: Vec<_> = to.members.iter().map(|(_, member)| &member.addresses.peer).collect();
            let mut known =
                from.members.shard(to.slots.shard()).into_iter().flat_map(|record| &record.servers);
            known.any(|server| addresses.contains(&&server.addresses.peer))
        };
        let (mut linked, mut lost) = (vec![&self.groups[0]], self.groups[1..].iter().collect::<Vec<_>>());
        while let Some(at) =
            lost.iter().position(|one| linked.iter().any(|other| reaches(one, other) || reaches(other, one)))
        {
            linked.push(lost.swap_remove(at));
        }
        if lost.is_empty() {
            return;
        }
        trace!(self, "an operator lets the shards meet");
        self.counts.add("meetings of shards", 1);
        let servers: Vec<Server> = (0..self.groups.len()).flat_map(|group| self.running(group)).collect();
        let addresses: Vec<_> =
            servers.iter().map(|server| self.nodes[*server].addresses.peer.clone()).collect();
        servers.into_iter().for_each(|server| self.input(server, Input::Meet(addresses.clone())));
    }

    /// Turns the refusal of an unowned slot into the error that a client gets.
    pub(super) fn redirect(&mut self, server: Server, answer: Answer) -> Answer {
        let Answer::NotExecuted(NotExecuted::Refused(Refusal::Moved(slot))) = answer else { return answer };
        self.counts.add("redirects", 1);
        let address =
            self.nodes[server].running().topology().address_of(slot).unwrap_or_default().to_string();
        Answer::Reply(Reply::Error(Moved { slot, address }.to_string().into()))
    }

    /// Checks the shards after the cluster has come to rest.
    ///
    /// # Errors
    ///
    /// A shard has a different cluster id, or a server has an outdated map or a key of another
    /// shard.
    pub fn check_shards(&mut self, members: &[Server]) -> Result<(), Violation> {
        check_cluster_ids(&self.groups.iter().map(|group| group.members.cluster.id).collect::<Vec<_>>())?;
        for server in members {
            let unowned = self.unowned_keys(*server);
            ensure!(unowned.is_empty(), "no unowned key stays", "n{} has {unowned:?}", label(*server));
        }
        self.check_metadata(members)?;
        let outdated =
            |world: &World| members.iter().copied().find(|server| !world.knows_all_shards(*server));
        wait_while_progressing(self, MAPS_AGREE_WITHIN_US, |world| outdated(world).is_none())?;
        outdated(self).map_or(Ok(()), |server| {
            let details =
                format!("n{} has {:?}", label(server), shards_in(&self.nodes[server].running().topology()));
            Err(Violation::new("all servers learn the map", details))
        })
    }

    fn unowned_keys(&self, server: Server) -> Vec<Bytes> {
        let (slots, mut keys) = (self.group_of(server).slots, Vec::new());
        let visit = &mut |store_key: Bytes, _| {
            let key = store_key.slice(HEAD_PREFIX_BYTES..);
            // A long key ends with a digest here. `verify` checks those keys.
            if key.len() <= USER_KEY_PREFIX_BYTES && !slots.contains(self.pins().slot_of(store_key[1], &key))
            {
                keys.push(key);
            }
            true
        };
        self.state(server).scan(&[HEAD], &[HEAD + 1], visit).expect("a store in memory is readable");
        keys
    }

    fn knows_all_shards(&self, server: Server) -> bool {
        let known = &self.nodes[server].running().members;
        let mut others = self.groups.iter().filter(|group| group.slots != known.slots);
        others.all(|group| {
            let servers = group.members.own_shard(group.members_index).servers;
            known.shard(group.slots.shard()).is_some_and(|record| record.servers == servers)
        })
    }
}

/// The reply to `PONTOON SHARDS`.
pub(super) fn shards_in(topology: &Topology) -> Shards {
    let members = topology.members.iter().filter(|(_, member)| member.may_vote());
    topology.shards(members.map(|(_, member)| member.addresses.client.clone()).collect())
}
