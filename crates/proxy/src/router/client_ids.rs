//! `CLIENT ID` assignment for a proxy's clients, and the `REDIRECT`s that refer to those ids.
//!
//! The proxy assigns the ids itself, so that they are valid on every server and shard. The id of a
//! client's first link wouldn't work, because a server reuses ids after a restart. Ids count up
//! from one of 2^51 random starting points, which makes collisions between proxies extremely
//! unlikely.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use pontoon_connection::protocol::{CLIENT_NUMBER_BITS, PROXY_CLIENT_IDS};

use super::RouteId;
use crate::sessions::RelayId;

#[derive(Debug)]
pub(crate) struct ClientIds {
    first: u64,
    /// Each client's latest link.
    links: BTreeMap<RelayId, LinkLocation>,
    /// The clients to which other clients of this proxy have redirected their invalidations.
    targets: BTreeMap<RelayId, Target>,
    pub(super) woken: Vec<RelayId>,
}

/// Identifies a link, and the server that it leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LinkLocation {
    pub(crate) id: u64,
    pub(crate) route: RouteId,
    pub(crate) member: u64,
}

#[derive(Debug, Default)]
struct Target {
    sources: BTreeSet<RelayId>,
    /// Whether the target's latest link has been lost, or isn't restored yet.
    is_down: bool,
    must_flush: bool,
}

impl ClientIds {
    pub(super) fn new(seed: u64) -> ClientIds {
        let starts = (PROXY_CLIENT_IDS.end - PROXY_CLIENT_IDS.start) / 2;
        ClientIds {
            first: PROXY_CLIENT_IDS.start + seed % starts,
            links: BTreeMap::new(),
            targets: BTreeMap::new(),
            woken: Vec::new(),
        }
    }

    pub(crate) fn of(&self, relay: RelayId) -> u64 {
        self.first + relay.0
    }

    /// Finds one of this proxy's current clients.
    pub(crate) fn relay_of(&self, id: u64) -> Option<RelayId> {
        Some(RelayId(id.checked_sub(self.first)?)).filter(|relay| self.links.contains_key(relay))
    }

    pub(crate) fn on_link(&mut self, relay: RelayId, link: LinkLocation) {
        self.links.insert(relay, link);
        self.set_down(relay, true);
    }

    pub(crate) fn on_end(&mut self, relay: RelayId) {
        self.links.remove(&relay);
        if let Some(target) = self.targets.remove(&relay) {
            self.woken.extend(target.sources);
        }
    }

    pub(crate) fn add_source(&mut self, source: RelayId, target: RelayId) {
        self.targets.entry(target).or_default().sources.insert(source);
        self.woken.push(target);
    }

    /// The target stays registered, because its application may open another source at any time.
    pub(crate) fn remove_source(&mut self, source: RelayId, target: RelayId) {
        if let Some(target) = self.targets.get_mut(&target) {
            target.sources.remove(&source);
        }
    }

    #[inline]
    pub(crate) fn is_target(&self, relay: RelayId) -> bool {
        !self.targets.is_empty() && self.targets.contains_key(&relay)
    }

    pub(crate) fn set_down(&mut self, target: RelayId, is_down: bool) {
        if let Some(target) = self.targets.get_mut(&target)
            && mem::replace(&mut target.is_down, is_down) != is_down
        {
            self.woken.extend(&target.sources);
        }
    }

    /// Returns the link on which a target is receiving invalidations, if it has one.
    pub(crate) fn link_of(&self, target: RelayId) -> Option<LinkLocation> {
        if self.targets.get(&target)?.is_down { None } else { self.links.get(&target).copied() }
    }

    /// Asks a target to tell its application to empty the cache.
    pub(crate) fn flush(&mut self, relay: RelayId) {
        if let Some(target) = self.targets.get_mut(&relay) {
            target.must_flush = true;
            self.woken.push(relay);
        }
    }

    pub(crate) fn take_flush(&mut self, target: RelayId) -> bool {
        self.targets.get_mut(&target).is_some_and(|target| mem::take(&mut target.must_flush))
    }

    /// Returns the server that hosts a client, which may be direct or one of this proxy's own.
    pub(crate) fn member_of(&self, id: u64) -> Option<u64> {
        match PROXY_CLIENT_IDS.contains(&id) {
            true => self.relay_of(id).map(|relay| self.links[&relay].member),
            false => Some(id >> CLIENT_NUMBER_BITS),
        }
    }
}
