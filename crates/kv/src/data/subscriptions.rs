//! Per-channel and per-pattern subscriber counts, as reported by the servers.
//!
//! The counts are replicated so that `PUBLISH` returns the same reply on every replica. Each server
//! has one table per [`Topic`], stored as a collection so that the reaper can free it
//! incrementally. Counts are held under a lease that every report renews, which makes it
//! unnecessary to detect dead or removed servers.

use bytes::Bytes;

use super::{
    collection::{Collection, Kind},
    observer::Audience,
    overlay::Overlay,
};
use crate::{
    ClusterTime, DecodeError, NodeId, Reader, StoreError,
    codec::{Decoder, Encoding, put_list, put_varint},
    store::layout::{SUBSCRIBING_SERVERS, SUBSCRIPTIONS, SYSTEM, corrupt, system_key},
};

/// How long a server's subscribers are counted after its last report, in milliseconds. A server
/// that can't report for this long has usually disconnected its clients.
pub const SUBSCRIPTION_LEASE_MS: u64 = 6_000;

/// Kind of a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// A channel subscription (`SUBSCRIBE`).
    Channel,
    /// A pattern subscription (`PSUBSCRIBE`).
    Pattern,
    /// A shard channel subscription (`SSUBSCRIBE`).
    ShardChannel,
}

impl Topic {
    /// All kinds, in the order of their numbers.
    pub const ALL: [Topic; 3] = [Topic::Channel, Topic::Pattern, Topic::ShardChannel];
}

impl From<Audience> for Topic {
    fn from(audience: Audience) -> Topic {
        match audience {
            Audience::Channel => Topic::Channel,
            Audience::ShardChannel => Topic::ShardChannel,
        }
    }
}

/// A server whose clients have subscriptions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SubscribingServer {
    pub(crate) node: NodeId,
    /// Distinguishes the server's current process from earlier ones, whose reports may arrive late.
    pub(crate) process: u64,
    pub(crate) lease_end: ClusterTime,
}

/// All servers that have tables of counts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct SubscribingServers(pub(crate) Vec<SubscribingServer>);

impl SubscribingServers {
    pub(crate) fn load(reader: &dyn Reader) -> Result<SubscribingServers, StoreError> {
        let Some(record) = reader.get(&[SYSTEM, SUBSCRIBING_SERVERS])? else { return Ok(Self::default()) };
        Self::decode(record).map_err(|error| corrupt("the list of servers with subscribers", error))
    }

    pub(crate) fn save(&self, state: &mut Overlay<'_>) {
        state.put(system_key(SUBSCRIBING_SERVERS, b""), (!self.0.is_empty()).then(|| self.encode()));
    }

    /// Removes a server and its tables. The list must be saved afterward.
    pub(crate) fn remove(&mut self, node: NodeId, state: &mut Overlay<'_>) -> Result<(), StoreError> {
        self.0.retain(|server| server.node != node);
        for topic in Topic::ALL {
            let Some(table) = load_counts(state, node, topic)? else { continue };
            if let Some((id, pages)) = table.pages.owned() {
                state.discard_pages(id, pages);
            }
            state.put(counts_key(node, topic), None);
        }
        Ok(())
    }

    /// Removes all servers and their tables.
    pub(crate) fn clear(state: &mut Overlay<'_>) -> Result<(), StoreError> {
        let mut servers = SubscribingServers::load(state)?;
        while let Some(server) = servers.0.pop() {
            servers.remove(server.node, state)?;
            servers.save(state);
        }
        Ok(())
    }
}

/// Loads a server's table, which maps names to decimal counts. `None`: the table is empty.
pub(crate) fn load_counts(
    reader: &dyn Reader,
    node: NodeId,
    topic: Topic,
) -> Result<Option<Collection>, StoreError> {
    let read = |record| Collection::read(Kind::Hash, &mut Decoder::new(record));
    let table = reader.get(&counts_key(node, topic))?.map(read).transpose();
    table.map_err(|error| corrupt("a table of subscriptions", error))
}

pub(crate) fn counts_key(node: NodeId, topic: Topic) -> Bytes {
    system_key(SUBSCRIPTIONS, &[&node.0.to_be_bytes()[..], &[topic as u8]].concat())
}

impl Encoding for SubscribingServers {
    const NAME: &'static str = "list of servers with subscribers";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_list(out, &self.0, |out, server| {
            [server.node.0, server.process, server.lease_end.0].into_iter().for_each(|n| put_varint(out, n));
        });
    }

    fn read(from: &mut Decoder) -> Result<SubscribingServers, DecodeError> {
        let servers = from.list(3, |from| {
            let node = NodeId(from.varint()?);
            let process = from.varint()?;
            Ok(SubscribingServer { node, process, lease_end: ClusterTime(from.varint()?) })
        });
        servers.map(SubscribingServers)
    }
}
