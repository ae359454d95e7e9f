//! `CLIENT ID` assignment for a proxy's clients.
//!
//! The proxy assigns the ids itself, so that they are valid on every server and shard. The id of a
//! client's first link wouldn't work, because a server reuses ids after a restart. Ids count up
//! from one of 2^51 random starting points, which makes collisions between proxies extremely
//! unlikely.

use std::collections::BTreeMap;

use pontoon_connection::protocol::{CLIENT_NUMBER_BITS, PROXY_CLIENT_IDS};

use crate::sessions::RelayId;

#[derive(Debug)]
pub(crate) struct ClientIds {
    first: u64,
    /// The server of each client's latest link.
    members: BTreeMap<u64, u64>,
}

impl ClientIds {
    pub(super) fn new(seed: u64) -> ClientIds {
        let starts = (PROXY_CLIENT_IDS.end - PROXY_CLIENT_IDS.start) / 2;
        ClientIds { first: PROXY_CLIENT_IDS.start + seed % starts, members: BTreeMap::new() }
    }

    pub(crate) fn of(&self, relay: RelayId) -> u64 {
        self.first + relay.0
    }

    pub(crate) fn on_link(&mut self, relay: RelayId, member: u64) {
        self.members.insert(self.of(relay), member);
    }

    pub(crate) fn on_end(&mut self, relay: RelayId) {
        self.members.remove(&self.of(relay));
    }

    /// Returns the server that hosts a client, which may be direct or one of this proxy's own.
    pub(crate) fn member_of(&self, id: u64) -> Option<u64> {
        match PROXY_CLIENT_IDS.contains(&id) {
            true => self.members.get(&id).copied(),
            false => Some(id >> CLIENT_NUMBER_BITS),
        }
    }
}
