//! A client's work that spans several shards: [`gather`] combines their replies to one request, and
//! context changes are replayed on each link.

mod gather;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use bytes::Bytes;
use pontoon_resp::cluster::ShardId;

use self::gather::{Gather, Parts};

/// The state that coordinates a client's lanes.
///
/// Invariants:
///
/// - While `gather` is set, no other request is in flight.
/// - The reorder buffer's size includes the replies in `gather` and `parts`.
#[derive(Debug)]
pub(super) struct MultiShard {
    /// The shards that have lanes.
    shards: BTreeSet<ShardId>,
    /// Set while a request visits all shards.
    gather: Option<Box<Gather>>,
    /// The commands that are split by slots, by their positions.
    parts: BTreeMap<u64, Parts>,
    /// The requests that have changed the context on one link, and not yet on the others.
    unshared: Vec<Vec<Bytes>>,
}

impl MultiShard {
    pub(super) fn new() -> MultiShard {
        MultiShard {
            shards: BTreeSet::from([ShardId::default()]),
            gather: None,
            parts: BTreeMap::new(),
            unshared: Vec::new(),
        }
    }

    /// Records that the client has a lane for this shard.
    pub(super) fn add_lane(&mut self, shard: ShardId) {
        self.shards.insert(shard);
    }

    pub(super) fn has_lane(&self, shard: ShardId) -> bool {
        self.shards.contains(&shard)
    }

    pub(super) fn lane_count(&self) -> usize {
        self.shards.len()
    }

    /// Records a request that has changed the context, so that the other links can follow.
    pub(super) fn share(&mut self, request: Vec<Bytes>) {
        self.unshared.push(request);
    }

    pub(super) fn take_unshared(&mut self) -> Vec<Vec<Bytes>> {
        mem::take(&mut self.unshared)
    }
}
