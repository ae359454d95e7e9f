//! Gives each proxied client its own address, so that `CLIENT KILL ADDR` spares its neighbors.
//!
//! The address is the proxy's IP address with a made-up port. Because that command reaches all
//! servers, each has its own ports, below the range from which Linux picks real ones: its id
//! selects a block, and its shard's slots select a part of that block. A server without a free port
//! uses the stream's id as an IPv6 zone instead, as in `[::ffff:10.0.0.5%17]:41822`, which is
//! unique too, but which some tools can't parse.

use std::{
    collections::{BTreeMap, VecDeque},
    net::{IpAddr, SocketAddr, SocketAddrV6},
    ops::Range,
    sync::Arc,
};

use parking_lot::Mutex;
use pontoon_kv::{Members, NodeId};
use pontoon_resp::cluster::SlotRange;

const BLOCKS: u64 = 7;
const BLOCK_PORTS: u16 = 4096;
const SLOTS_PER_PORT: u16 = 4;

/// The number of free ports that take turns, so that a late `CLIENT KILL` misses the next client.
const SPARE_PORTS: u16 = 256;

/// The ports of each IP address that has streams.
#[derive(Debug, Default)]
pub(crate) struct StreamAddresses(Mutex<BTreeMap<IpAddr, Pool>>);

/// Grows from the server's lowest port only as needed, because a split gives the highest ones to
/// the new shard.
#[derive(Debug, Default)]
struct Pool {
    /// Least recently used first.
    free: VecDeque<u16>,
    /// The port after the highest one that has been added to `free`.
    end: u16,
    reserved: usize,
}

/// A stream's address, which is reserved until this value is dropped.
pub(super) struct StreamAddress {
    pub(super) address: SocketAddr,
    pool: Option<Arc<StreamAddresses>>,
}

/// Returns a server's ports. It has none if an older member has the same block.
pub(super) fn ports_of(own: NodeId, members: &Members) -> Range<u16> {
    let is_taken = members.iter().any(|(other, _)| other < own && other.0 % BLOCKS == own.0 % BLOCKS);
    if is_taken { 0..0 } else { share(own, members.slots) }
}

fn share(server: NodeId, slots: SlotRange) -> Range<u16> {
    let port = |slot: u16| (1 + server.0 % BLOCKS) as u16 * BLOCK_PORTS + slot / SLOTS_PER_PORT;
    port(slots.first.number())..port(slots.last.number() + 1)
}

impl Pool {
    fn take(&mut self, ports: &Range<u16>, stream: u64) -> Option<u16> {
        self.end = self.end.max(ports.start);
        while self.free.len() < SPARE_PORTS.into() && self.end < ports.end {
            self.free.push_back(self.end);
            self.end += 1;
        }
        if self.reserved == 0 {
            // The pool is new. Successive lone clients shouldn't all get its first port.
            self.free.rotate_left(stream as usize % self.free.len());
        }
        let port = std::iter::from_fn(|| self.free.pop_front()).find(|port| ports.contains(port))?;
        self.reserved += 1;
        Some(port)
    }
}

impl StreamAddresses {
    pub(super) fn reserve(
        self: &Arc<Self>,
        transport: SocketAddr,
        stream: u64,
        ports: Range<u16>,
    ) -> StreamAddress {
        let ip = transport.ip();
        let port =
            if ports.is_empty() { None } else { self.0.lock().entry(ip).or_default().take(&ports, stream) };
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
        let pool = all.get_mut(&self.address.ip()).expect("a pool outlives its reservations");
        pool.free.push_back(self.address.port());
        pool.reserved -= 1;
        if pool.reserved == 0 {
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
        let pool = Arc::<StreamAddresses>::default();
        let transport = "10.0.0.5:41822".parse().unwrap();
        let reserved: Vec<_> = (1..=5000).map(|stream| pool.reserve(transport, stream, 4096..8192)).collect();
        let addresses: HashSet<_> = reserved.iter().map(|one| one.address).collect();
        assert_eq!((addresses.len(), addresses.iter().filter(|one| one.is_ipv4()).count()), (5000, 4096));
        drop(reserved);
        assert!(pool.0.lock().is_empty());
    }

    #[test]
    fn addresses_stay_unique_and_ordinary_through_a_split() {
        let [old, new] = [(); 2].map(|()| Arc::<StreamAddresses>::default());
        let reserve = |pool: &Arc<StreamAddresses>, slots: &str, count| {
            let transport = "10.0.0.5:41822".parse().unwrap();
            let ports = share(NodeId(6), slots.parse().unwrap());
            Vec::from_iter((0..count).map(|stream| pool.reserve(transport, stream, ports.clone())))
        };
        let before = reserve(&old, "0-16383", 1000);
        drop(reserve(&old, "0-16383", 3000));
        let all = [before, reserve(&old, "0-8191", 1048), reserve(&new, "8192-16383", 2048)];
        let addresses = all.iter().flatten().map(|one| one.address).filter(SocketAddr::is_ipv4);
        assert_eq!(addresses.collect::<HashSet<_>>().len(), 4096);
    }
}
