//! Gives each proxied client its own address, so that `CLIENT KILL ADDR` spares its neighbors.
//!
//! The address is the proxy's IP address with a made-up port. Because that command reaches all
//! servers, each has its own block of ports, below the range from which Linux picks real ones. A
//! server without a block or a free port uses the stream's id as an IPv6 zone instead, as in
//! `[::ffff:10.0.0.5%17]:41822`, which is unique too, but which some tools can't parse.

use std::{
    collections::{BTreeMap, VecDeque},
    net::{IpAddr, SocketAddr, SocketAddrV6},
    sync::Arc,
};

use parking_lot::Mutex;
use pontoon_kv::{Members, NodeId};
use pontoon_resp::cluster::ShardId;

const BLOCKS: u64 = 7;
const BLOCK_PORTS: u16 = 4096;

/// The free ports for each IP address that has streams, least recently used first.
#[derive(Debug, Default)]
pub(crate) struct StreamAddresses(Mutex<BTreeMap<IpAddr, VecDeque<u16>>>);

/// A stream's address, which is reserved until this value is dropped.
pub(super) struct StreamAddress {
    pub(super) address: SocketAddr,
    pool: Option<Arc<StreamAddresses>>,
}

/// Returns the first port of a server's block, unless an older member has the same block. Ids
/// aren't unique across shards, so only the first shard has blocks.
pub(super) fn block_of(own: NodeId, members: &Members) -> Option<u16> {
    let is_taken = members.iter().any(|(other, _)| other < own && other.0 % BLOCKS == own.0 % BLOCKS);
    (members.slots.shard() == ShardId::default() && !is_taken)
        .then_some((1 + own.0 % BLOCKS) as u16 * BLOCK_PORTS)
}

impl StreamAddresses {
    pub(super) fn reserve(
        self: &Arc<Self>,
        transport: SocketAddr,
        stream: u64,
        block: Option<u16>,
    ) -> StreamAddress {
        let ip = transport.ip();
        let port = block.and_then(|first| {
            // Starting at the stream's id keeps successive lone clients from sharing a port.
            let ports = (0..BLOCK_PORTS).map(|at| first + at.wrapping_add(stream as u16) % BLOCK_PORTS);
            self.0.lock().entry(ip).or_insert_with(|| ports.collect()).pop_front()
        });
        let zoned = |ip| SocketAddrV6::new(ip, transport.port(), 0, stream as u32).into();
        let address = match (port, ip) {
            (Some(port), _) => SocketAddr::new(ip, port),
            (None, IpAddr::V4(ip)) => zoned(ip.to_ipv6_mapped()),
            (None, IpAddr::V6(ip)) => zoned(ip),
        };
        StreamAddress { address, pool: port.is_some().then(|| self.clone()) }
    }
}

impl Drop for StreamAddress {
    fn drop(&mut self) {
        let Some(pool) = &self.pool else { return };
        let mut all = pool.0.lock();
        let free = all.get_mut(&self.address.ip()).expect("a pool outlives its reservations");
        free.push_back(self.address.port());
        if free.len() == usize::from(BLOCK_PORTS) {
            all.remove(&self.address.ip());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn addresses_stay_unique_when_the_ports_run_out() {
        let (pool, transport) = (Arc::<StreamAddresses>::default(), "10.0.0.5:41822".parse().unwrap());
        let reserved: Vec<_> = (1..=5000).map(|stream| pool.reserve(transport, stream, Some(4096))).collect();
        let addresses: HashSet<_> = reserved.iter().map(|one| one.address).collect();
        assert_eq!((addresses.len(), addresses.iter().filter(|one| one.is_ipv4()).count()), (5000, 4096));
        drop(reserved);
        assert!(pool.0.lock().is_empty());
    }
}
