//! The `CLIENT ID`s of a proxy's clients.
//!
//! The proxy chooses them, so that they hold on every server and in every shard. The id of a
//! client's first link wouldn't do: its server gives it to another client after a restart. Ids
//! count up from a random one of 2^51, so those of two proxies practically never meet.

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

    /// The server of a direct client, or of one of this proxy.
    pub(crate) fn member_of(&self, id: u64) -> Option<u64> {
        match PROXY_CLIENT_IDS.contains(&id) {
            true => self.members.get(&id).copied(),
            false => Some(id >> CLIENT_NUMBER_BITS),
        }
    }
}
