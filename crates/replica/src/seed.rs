//! Values derived from [`Config::seed`], the replica's only source of randomness.

use pontoon_kv::{CallId, NodeId};

use crate::Config;

/// Issues this process's [`CallId`]s.
///
/// - Nonces are consecutive and wrap around. They start after a value derived from the seed, so
///   they are very unlikely to collide with the nonces of an earlier process.
pub(crate) struct CallIds {
    node: NodeId,
    seed: u64,
    /// The most recently issued nonce.
    nonce: u64,
}

impl CallIds {
    pub(crate) fn new(config: &Config) -> CallIds {
        CallIds { node: config.node, seed: config.seed, nonce: mix(config.seed) }
    }

    pub(crate) fn issue(&mut self) -> CallId {
        self.nonce = self.nonce.wrapping_add(1);
        CallId { node: self.node, nonce: self.nonce }
    }

    /// Whether this process issued the id, as opposed to an earlier process on the same server.
    /// The earlier process's sessions must stay open, because clients may still be using them.
    pub(crate) fn has_issued(&self, call: CallId) -> bool {
        let first = mix(self.seed);
        call.node == self.node && call.nonce.wrapping_sub(first) <= self.nonce.wrapping_sub(first)
    }

    /// Returns random bits for an id. The seed is secret, so clients can't guess them.
    pub(crate) fn random(&self, call: CallId) -> u64 {
        mix(self.seed ^ mix(call.nonce))
    }
}

/// Spreads a seed over all bits (the finalizer of splitmix64).
pub(crate) fn mix(seed: u64) -> u64 {
    let mut z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
