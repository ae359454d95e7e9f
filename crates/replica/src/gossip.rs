//! The messages that servers exchange outside Raft, both between shards and during a split.
//!
//! Gossip describes its sender's applied state. That state only moves forward, and receivers only
//! draw conclusions that remain true, so gossip can safely be lost, delayed or duplicated.

use bytes::Bytes;
use pontoon_kv::{ClusterId, FeatureLevel, Index, MetadataVersion, NodeId, Shard, Slot};

/// A server's view of its own shard and of the others.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Gossip {
    /// The sender's cluster id. `None` means that it has no state yet, and the gossip is ignored.
    pub cluster: Option<ClusterId>,
    /// The sender's id in its shard.
    pub from: NodeId,
    /// The sender's shard. Its `index` is the last entry that the sender has applied.
    pub shard: Shard,
    /// The leader of the sender's shard, if known.
    pub leader: Option<NodeId>,
    /// The `Cut` entry of a split that the sender's shard has yet to commit or abort, if any.
    pub cut: Option<Index>,
    /// The sender's progress as a new server in a split.
    pub readiness: Readiness,
    /// The state of the cluster metadata in the sender's shard.
    pub metadata: MetadataGossip,
    /// The sender's records of all other shards.
    pub others: Vec<Shard>,
    /// Whether the sender knows that a later generation has replaced its shard.
    pub is_superseded: bool,
}

impl Gossip {
    /// Returns the gossip without the fields that a feature level lacks, for a receiver that
    /// supports no higher level.
    pub fn at_level(self, level: FeatureLevel) -> Gossip {
        Gossip {
            shard: self.shard.at_level(level),
            others: self.others.into_iter().map(|shard| shard.at_level(level)).collect(),
            is_superseded: self.is_superseded && level.rules().records_generations,
            ..self
        }
    }
}

/// A new server's progress in a split.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Readiness {
    /// The sender isn't a new server, or isn't ready for the next step.
    #[default]
    None,
    /// The sender can reach all other new servers.
    Connected,
    /// The sender keeps its state at this `Cut` until it hears the decision, even after a crash.
    Stopped(Index),
}

/// The state of the [cluster metadata](pontoon_kv::Metadata) in the sender's shard.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MetadataGossip {
    /// The version that the sender has applied.
    pub version: MetadataVersion,
    /// The end of the shard's range. A child that splits off later has at least this version.
    pub last_slot: Slot,
    /// Whether the shard was restored, and may still have outdated cluster metadata.
    pub is_rejoining: bool,
    /// An optional request for, or copy of, the metadata itself.
    pub transfer: Transfer,
}

/// A request for the cluster metadata, or the copy sent in response.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Transfer {
    /// No copy is requested or included.
    #[default]
    None,
    /// The receiver should respond with a copy if its version is newer.
    Wanted,
    /// The encoded metadata records, at the reported version.
    Copy(Bytes),
}
