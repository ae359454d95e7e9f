//! The proxy's connections to servers, with their delays.

use bytes::{Bytes, BytesMut};

use super::{AddressFault, Listener, Owner, Proxy, ProxyEvent, Wire};
use crate::{
    time::{MS, SECOND},
    trace::trace,
    world::{
        Channel, Event, Host, Links, World,
        connections::{ConnectionId, Peer},
        gray_faults::Path,
        tcp::StreamId,
    },
};

impl World {
    pub(super) fn wire_of(&mut self, owner: Owner) -> Option<ConnectionId> {
        self.proxy().wires.iter().find(|(_, wire)| wire.owner == owner).map(|(id, _)| *id)
    }

    /// Opens and closes wires to match a machine's links, and sends each link's requests.
    pub(super) fn follow_links(
        &mut self,
        is_own: impl Fn(&Owner) -> bool,
        links: Vec<(Owner, String, BytesMut)>,
    ) {
        let old: Vec<Owner> = self.proxy().wires.values().map(|wire| wire.owner).filter(is_own).collect();
        for owner in old.iter().filter(|old| links.iter().all(|(owner, ..)| owner != *old)) {
            self.leave_wire(*owner);
        }
        for (owner, address, requests) in links {
            if !old.contains(&owner) {
                self.open_wire(&address, owner);
            }
            if !requests.is_empty() {
                self.send_on_wire(owner, requests);
            }
        }
    }

    /// Returns whether the connection is accepted.
    pub(super) fn open_wire(&mut self, address: &str, owner: Owner) -> bool {
        let listener = self.listener(address);
        let id = match listener {
            Listener::Member(server) => self.connect_to(server, Peer::Proxy),
            _ => self.connections.new_id(),
        };
        trace!(self, "connection {id} is that of {owner:?}, to {listener:?} at {address}");
        self.proxy()
            .wires
            .insert(id, Wire { owner, address: address.to_string(), listener, arrivals: [0; 2] });
        if let (Owner::Relay(..) | Owner::Pipeline(_), Listener::Member(_)) = (owner, listener) {
            self.open_stream(id, address, listener);
        }
        if listener == Listener::Full {
            self.counts.add("connections to full servers", 1);
            self.reply_to_proxy(id, Some("-ERR max number of clients reached\r\n".into()));
        }
        if matches!(listener, Listener::Full | Listener::Refusing) {
            let at = self.arrival(id, 1);
            self.queue.push(at, Event::Proxy(ProxyEvent::Replies(id, None)));
        }
        !matches!(listener, Listener::Dropping | Listener::Refusing)
    }

    pub(super) fn send_on_wire(&mut self, owner: Owner, bytes: BytesMut) {
        let Some(id) = self.wire_of(owner) else { return };
        match self.proxy().wires[&id].listener {
            Listener::Member(_) => {
                let at = self.arrival(id, 0);
                self.transmit_on_wire(id, at, ProxyEvent::Requests(id, Some(bytes.freeze())));
            }
            Listener::OtherCluster => self.serve_other_cluster(id, bytes),
            Listener::Dropping | Listener::Refusing | Listener::Full => {}
        }
    }

    pub(super) fn leave_wire(&mut self, owner: Owner) {
        if let Some(id) = self.wire_of(owner) {
            let at = self.arrival(id, 0) + *self.rng.pick(&[0, 100 * MS, 3 * SECOND]);
            self.transmit_on_wire(id, at, ProxyEvent::Requests(id, None));
            self.proxy().wires.remove(&id);
        }
    }

    /// Sends requests or replies. Without a gray fault, they arrive `at` this time.
    pub(super) fn transmit_on_wire(&mut self, id: ConnectionId, at: u64, event: ProxyEvent) {
        if let Some(transport) = self.connections.transports.of_link(id) {
            return self.write_stream(transport, event);
        }
        let listener = self.proxy.as_ref().and_then(|proxy| proxy.wires.get(&id)).map(|wire| wire.listener);
        let (from, to, bytes) = match (listener, &event) {
            (Some(Listener::Member(server)), ProxyEvent::Requests(_, bytes)) => {
                (Host::Proxy, Host::Server(server), bytes)
            }
            (Some(Listener::Member(server)), ProxyEvent::Replies(_, bytes)) => {
                (Host::Server(server), Host::Proxy, bytes)
            }
            _ => return self.queue.push(at, Event::Proxy(event)),
        };
        let stream = StreamId { path: Path { from, to, channel: Channel::Proxy }, connection: Some(id) };
        self.transmit(stream, bytes.as_ref().map_or(0, Bytes::len), at, Event::Proxy(event));
    }

    /// Draws the arrival of the next bytes in one direction of a connection.
    pub(super) fn arrival(&mut self, id: ConnectionId, direction: usize) -> u64 {
        let longest = if self.setup.steady_proxy_links {
            Links::GOOD.delay_us.1
        } else if self.rng.chance(0.002) {
            2 * SECOND
        } else {
            *self.rng.pick(&[MS, MS, 10 * MS])
        };
        let mut at = self.now + self.rng.below(longest);
        let Some(Proxy { wires, faults, distances_us, .. }) = &mut self.proxy else { return at };
        let Some(wire) = wires.get_mut(&id) else { return at };
        at += distances_us.get(&wire.address).unwrap_or(&0);
        // TCP retransmits lost packets.
        if let Some((AddressFault::Drops, until)) = faults.get(&wire.address) {
            at = at.max(*until);
        }
        wire.arrivals[direction] = at.max(wire.arrivals[direction] + 1);
        wire.arrivals[direction]
    }
}
