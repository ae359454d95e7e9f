//! Shard records: this shard's view of the other shards in the cluster.
//!
//! Shards are never removed. A record's server list may be stale, which only costs a redirect.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_resp::cluster::{ShardId, Slot};

use crate::{
    Addresses, ClusterTime, DecodeError, DirectoryId, FeatureLevel, Generation, Index, NodeId, Reader,
    StoreError,
    codec::{Decoder, Encoding, put_list, put_varint},
    data::overlay::Overlay,
    store::{
        layout::{SHARD, SYSTEM, corrupt, system_key},
        try_scan,
    },
};

/// The record of a shard.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Shard {
    /// The shard's id, which is its first slot.
    pub id: ShardId,
    /// Where the shard split off from its parent.
    pub origin: Origin,
    /// The index in the shard's own log as of which `servers` was current.
    pub index: Index,
    /// The servers that clients may use, by id. Empty after a restore.
    pub servers: Vec<ShardServer>,
    /// The generation that `index` and `servers` belong to.
    pub generation: Generation,
}

/// The place where a shard's log branches off its parent's. All zero for shard 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Origin {
    /// The last entry that both logs have.
    pub cut: Index,
    /// The parent's clock when it gave up the slots. No key that had expired by then comes back.
    pub clock: ClusterTime,
}

/// A server in a [`Shard`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardServer {
    /// The server's id within its shard.
    pub node: NodeId,
    /// The server's data directory.
    pub directory: DirectoryId,
    /// Where the server can be reached.
    pub addresses: Addresses,
}

/// All shard records. A shard's own record holds only its origin, and shard 0 has no own record.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ShardRecords(BTreeMap<ShardId, Shard>);

impl Shard {
    /// Returns a key by which a newer record of a shard sorts after an older one.
    ///
    /// A recovery skips log indexes, so the index alone ranks it above the servers that it has
    /// replaced. But a second recovery may start from older data than the first.
    pub fn rank(&self) -> (Generation, Index) {
        (self.generation, self.index)
    }

    /// Returns the record without the fields that a feature level lacks.
    pub fn at_level(self, level: FeatureLevel) -> Shard {
        if level.rules().records_generations { self } else { Shard { generation: Generation(0), ..self } }
    }
}

impl ShardRecords {
    pub(super) fn load(reader: &dyn Reader) -> Result<ShardRecords, StoreError> {
        let mut records = BTreeMap::new();
        try_scan(reader, &[SYSTEM, SHARD], &[SYSTEM, SHARD + 1], |_, record| {
            let shard = Shard::decode(record).map_err(|error| corrupt("a shard record", error))?;
            records.insert(shard.id, shard);
            Ok(())
        })?;
        Ok(ShardRecords(records))
    }

    pub(super) fn get(&self, id: ShardId) -> Option<&Shard> {
        self.0.get(&id)
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &Shard> {
        self.0.values()
    }

    pub(super) fn put(&mut self, shard: Shard, state: &mut Overlay<'_>) {
        state.put(shard_key(shard.id), Some(shard.encode()));
        self.0.insert(shard.id, shard);
    }

    /// Keeps only the names, origins and generations, because a restored cluster has new servers.
    pub(super) fn forget_servers(&mut self, state: &mut Overlay<'_>) {
        for Shard { id, origin, generation, .. } in std::mem::take(&mut self.0).into_values() {
            self.put(Shard { id, origin, generation, ..Shard::default() }, state);
        }
    }
}

fn shard_key(id: ShardId) -> Bytes {
    system_key(SHARD, &id.0.number().to_be_bytes())
}

impl Encoding for Shard {
    const NAME: &'static str = "shard record";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        self.id.0.write(out);
        put_varint(out, self.origin.cut.0);
        put_varint(out, self.origin.clock.0);
        put_varint(out, self.index.0);
        put_list(out, &self.servers, |out, server| {
            put_varint(out, server.node.0);
            server.directory.write(out);
            server.addresses.write(out);
        });
        if self.generation > Generation(0) {
            put_varint(out, self.generation.0);
        }
    }

    fn read(from: &mut Decoder) -> Result<Shard, DecodeError> {
        let shard = Shard::read_without_generation(from)?;
        if from.remaining() == 0 { Ok(shard) } else { shard.read_generation(from) }
    }
}

impl Shard {
    pub(super) fn read_generation(self, from: &mut Decoder) -> Result<Shard, DecodeError> {
        match from.varint()? {
            0 => Err(DecodeError::Invalid("generation 0 must be omitted")),
            generation => Ok(Shard { generation: Generation(generation), ..self }),
        }
    }

    pub(super) fn read_without_generation(from: &mut Decoder) -> Result<Shard, DecodeError> {
        const SERVER_BYTES_MIN: usize = 1 + 16 + 2;
        Ok(Shard {
            id: ShardId(Slot::read(from)?),
            origin: Origin { cut: Index(from.varint()?), clock: ClusterTime(from.varint()?) },
            index: Index(from.varint()?),
            servers: from.list(SERVER_BYTES_MIN, |from| {
                let node = NodeId(from.varint()?);
                Ok(ShardServer {
                    node,
                    directory: DirectoryId::read(from)?,
                    addresses: Addresses::read(from)?,
                })
            })?,
            generation: Generation(0),
        })
    }
}
