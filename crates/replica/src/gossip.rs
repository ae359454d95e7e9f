//! The message that servers exchange outside of Raft: with other shards, and during a split.
//!
//! Gossip describes its sender's applied state. That state only moves forward, and each reader
//! asks only what stays true. So gossip may be lost, late or repeated.

use bytes::Bytes;
use pontoon_kv::{ClusterId, Index, MetadataVersion, NodeId, Shard, Slot};

/// A server's view of its own shard and of the others.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Gossip {
    /// `None`: the sender has no state yet, and the gossip means nothing.
    pub cluster: Option<ClusterId>,
    /// The sender's id in its shard.
    pub from: NodeId,
    /// The sender's shard. Its `index` is the last entry that the sender has applied.
    pub shard: Shard,
    /// The leader of the sender's shard. `None`: the sender knows none.
    pub leader: Option<NodeId>,
    /// The `Cut` after which the sender's shard waits for the decision of a split.
    pub cut: Option<Index>,
    pub readiness: Readiness,
    pub metadata: MetadataGossip,
    /// The sender's records of all other shards.
    pub others: Vec<Shard>,
}

/// A new server's progress in a split.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Readiness {
    /// The sender is no new server, or isn't ready for the next step.
    #[default]
    None,
    /// The sender reaches all other new servers.
    Connected,
    /// The sender keeps its state at this `Cut` until it hears the decision, even after a crash.
    Stopped(Index),
}

/// The [cluster metadata](pontoon_kv::Cluster metadata) of the sender's shard.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MetadataGossip {
    pub version: MetadataVersion,
    /// The end of the shard's range. A child that splits off later has at least this version.
    pub last_slot: Slot,
    pub is_rejoining: bool,
    pub transfer: Transfer,
}

/// A request for a copy of the cluster metadata, or that copy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Transfer {
    #[default]
    None,
    /// The answer should have a copy, if that's newer.
    Wanted,
    /// The records of the reported version.
    Copy(Bytes),
}
