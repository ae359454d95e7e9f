//! The network. Messages between servers may be lost, duplicated, late and out of order. Requests
//! and replies of clients are delayed and lost as in the lab suite.

use std::collections::BTreeSet;

use pontoon_swarm::Rng;

use super::Setup;
use crate::{cluster::Server, time::MS};

/// Maximum request delay on an unreliable network, in milliseconds, as in the original lab suite
/// (labrpc).
pub(crate) const UNRELIABLE_DELAY_MS: u64 = 27;

/// Probability that a request or a reply is lost on an unreliable network (labrpc).
pub(crate) const UNRELIABLE_LOSS: f64 = 0.1;

/// Quality of the links between servers.
#[derive(Debug, Clone, Copy)]
pub struct Links {
    pub delay_us: (u64, u64),
    /// Probability that a message is lost.
    pub drop: f64,
    /// Probability that a message arrives twice.
    pub duplicate: f64,
    /// Probability that a message is late by up to `late_us`.
    pub late: f64,
    /// Maximum additional delay of a late message, in microseconds.
    pub late_us: u64,
    /// Whether the messages of each link keep their order.
    pub ordered: bool,
}

impl Links {
    /// A quiet local network.
    pub const GOOD: Links =
        Links { delay_us: (50, 400), drop: 0.0, duplicate: 0.0, late: 0.0, late_us: 0, ordered: true };
}

#[derive(Debug)]
pub(crate) struct Network {
    rng: Rng,
    pub(crate) links: Links,
    pub(crate) unreliable: bool,
    /// The links whose senders have noticed a broken connection, and haven't reconnected yet.
    pub(crate) broken: BTreeSet<(Server, Server)>,
    late_requests: f64,
    up: Vec<Vec<bool>>,
    /// Additional delay of each link, in microseconds.
    slower_us: Vec<Vec<u64>>,
    last_arrival: Vec<Vec<u64>>,
}

/// Delivery of a client's request.
pub(crate) enum Delivery {
    /// The request arrives.
    Arrives { after: u64 },
    /// The client's connection breaks. The request may still arrive, much later.
    Fails { after: u64, arrives_after: Option<u64> },
}

impl Network {
    pub(crate) fn new(rng: Rng, setup: &Setup) -> Network {
        let servers = setup.servers;
        Network {
            rng,
            links: setup.links,
            unreliable: setup.unreliable,
            broken: BTreeSet::new(),
            late_requests: setup.late_requests,
            up: vec![vec![true; servers]; servers],
            slower_us: vec![vec![0; servers]; servers],
            last_arrival: vec![vec![0; servers]; servers],
        }
    }

    pub(crate) fn add_server(&mut self) {
        fn add<T: Clone>(links: &mut Vec<Vec<T>>, new: T) {
            links.iter_mut().for_each(|from| from.push(new.clone()));
            links.push(vec![new; links.len() + 1]);
        }
        add(&mut self.up, true);
        add(&mut self.slower_us, 0);
        add(&mut self.last_arrival, 0);
    }

    pub(crate) fn is_up(&self, from: Server, to: Server) -> bool {
        self.up[from][to]
    }

    pub(crate) fn set(&mut self, from: Server, to: Server, up: bool) {
        self.up[from][to] = up;
    }

    pub(crate) fn slow(&mut self, from: Server, to: Server, by_us: u64) {
        self.slower_us[from][to] = by_us;
    }

    pub(crate) fn connect_all(&mut self) {
        self.up.iter_mut().flatten().for_each(|up| *up = true);
    }

    /// Times at which a message arrives: none, one or two.
    pub(crate) fn arrivals(&mut self, now: u64, from: Server, to: Server) -> Vec<u64> {
        if !self.up[from][to] || self.rng.chance(self.links.drop) {
            return Vec::new();
        }
        let copies = if self.rng.chance(self.links.duplicate) { 2 } else { 1 };
        (0..copies).map(|_| self.arrival(now, from, to)).collect()
    }

    fn arrival(&mut self, now: u64, from: Server, to: Server) -> u64 {
        let mut at = now + self.slower_us[from][to] + self.rng.within(self.links.delay_us);
        if self.rng.chance(self.links.late) {
            at += self.rng.below(self.links.late_us + 1);
        }
        if self.links.ordered {
            at = at.max(self.last_arrival[from][to]);
            self.last_arrival[from][to] = at;
        }
        at
    }

    pub(crate) fn request(&mut self) -> Delivery {
        if !self.unreliable {
            return Delivery::Arrives { after: self.rng.below(200) };
        }
        let after = self.rng.below(UNRELIABLE_DELAY_MS) * MS;
        if !self.rng.chance(UNRELIABLE_LOSS) {
            return Delivery::Arrives { after };
        }
        let is_late = self.rng.chance(self.late_requests);
        Delivery::Fails { after, arrives_after: is_late.then(|| after + self.rng.below(5_000 * MS)) }
    }

    /// Draws the delay of a reply, and whether it arrives.
    pub(crate) fn reply(&mut self) -> (u64, bool) {
        (self.rng.below(200), !(self.unreliable && self.rng.chance(UNRELIABLE_LOSS)))
    }

    /// Draws the time until a client notices that its server is down (labrpc).
    pub(crate) fn failure_after(&mut self) -> u64 {
        self.rng.below(100) * MS
    }
}
