//! Shard discovery.
//!
//! A client has one pool per shard, and all pools start from the same configured servers. A
//! **foreign** server belongs to another shard or is waiting for a split. The pool fetches the
//! shard map from it to find its own servers and then disconnects, coming back only if it has no
//! usable server.
//!
//! A pool doesn't request the map until something suggests a split.

use pontoon_resp::{
    Reply,
    cluster::{ShardId, Shards, SlotRange},
};

use super::{
    Event, Pool,
    identity::SUPERSEDED,
    members::INTERVAL,
    server::{RequestKind, ServerState},
};
use crate::{
    ClerkOptions,
    machine::{ConnectionId, Output, WireRequest},
    options::is_address,
};

impl<T: Copy + PartialEq> Pool<T> {
    /// Creates an unconnected pool for another shard of the same cluster.
    pub fn for_shard(&self, shard: ShardId) -> Pool<T> {
        let options =
            ClerkOptions { cluster_id: self.cluster_id().map(String::from), ..self.options.clone() };
        Pool { shard, now: self.now, ..Pool::new(options, self.seed) }
    }

    /// The shard whose servers the pool uses.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Makes the next [`maintain`](Pool::maintain) request the shard map, unless a request is
    /// already in flight. The answer arrives as [`Event::Shards`] and may predate this call.
    pub fn ask_for_shards(&mut self) {
        self.ask_for_shards_at = Some(self.now);
    }

    /// Adds the addresses that a shard map lists for this pool's shard.
    ///
    /// The addresses are added even if the pool has a usable server, because that server may have
    /// been removed without knowing it, in which case its member list never changes.
    pub fn learn(&mut self, shards: &Shards) {
        self.raise_generation(shards.map.generation(self.shard));
        if shards.own != self.shard {
            self.witness.servers = shards.map.servers(self.shard).to_vec();
        }
        let knows_members = self.members().is_some();
        let names = shards.map.servers(self.shard).iter().filter(|name| is_address(name));
        self.list(names.cloned().collect(), shards.own == self.shard && !knows_members);
    }

    /// Handles a new connection to a server of the pinned cluster, whose shard has these slots.
    /// `None` means that the server is a standby, or is waiting for a split.
    pub(super) fn on_slots(&mut self, connection: ConnectionId, slots: Option<SlotRange>) {
        let at = self.position(connection).expect("a server has just answered");
        let server = &mut self.servers[at];
        let generation = server.endpoint.generation;
        let is_foreign = slots.map(SlotRange::shard) != Some(self.shard);
        let is_known = match is_foreign {
            true => generation == 0,
            // Below feature level 5, a map has no generations.
            false => generation <= self.generation || self.witness.servers.contains(&server.endpoint.name),
        };
        if !is_known && self.witness.is_serving {
            server.is_foreign |= is_foreign;
            return self.disconnect(at, "the server's recovery is unknown to the other shards".to_string());
        }
        if is_foreign {
            server.is_foreign = true;
            server.state =
                ServerState::Foreign { connection, timeout_at: self.now + self.options.connect_timeout };
            return self.outputs.push(Output::Send { connection, request: WireRequest::Shards });
        }
        if generation < self.generation {
            return self.disconnect(at, SUPERSEDED.to_string());
        }
        self.raise_generation(generation);
        let at = self.position(connection).expect("only ready connections were given up");
        self.servers[at].on_verified(connection, self.now);
        self.members.ask_again(self.now);
        if slots != Some(SlotRange::ALL) {
            self.ask_for_shards_at.get_or_insert(self.now);
        }
    }

    pub(super) fn send_shards_request(&mut self) {
        if self.ask_for_shards_at.is_none_or(|at| at > self.now) {
            return;
        }
        let Some((connection, _)) = self.usable().next() else { return };
        let at = self.position(connection).expect("a usable connection has a server");
        if self.servers[at].pending_kinds().all(|kind| kind != RequestKind::Shards) {
            self.transmit(connection, RequestKind::Shards, WireRequest::Shards);
        }
    }

    pub(super) fn on_shards(&mut self, reply: Reply) {
        let shards = parse(reply);
        let is_single = shards.as_ref().is_ok_and(|shards| shards.map.shards().len() == 1);
        self.ask_for_shards_at = (!is_single).then(|| self.now + INTERVAL);
        self.events.push_back(Event::Shards(shards));
    }

    pub(super) fn on_foreign_shards(&mut self, at: usize, reply: Reply) {
        self.events.push_back(Event::Shards(parse(reply)));
        self.disconnect(at, "the server belongs to another shard, or is a standby".to_string());
    }
}

fn parse(reply: Reply) -> Result<Shards, String> {
    match reply {
        Reply::Error(error) => Err(error.into_owned()),
        reply => {
            Shards::from_reply(&reply).ok_or_else(|| "ERR the reply to PONTOON SHARDS is malformed".into())
        }
    }
}
