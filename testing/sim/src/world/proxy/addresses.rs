//! The addresses that the proxy connects to: aliases, dead addresses, full servers, and a second
//! cluster.

use bytes::{Bytes, BytesMut};
use pontoon_connection::{
    protocol::{ApplyState, Condition, Control, Notice, Role, Status},
    proxy::check_cluster,
};
use pontoon_kv::{ClusterId, MemberPurpose, NodeId};
use pontoon_replica::{Outage, Topology, identify};
use pontoon_resp::{Identity, Parsed, Protocol, Reply, RequestLimits, RequestParser, encode};

use super::{ConnectionId, Event, ProxyEvent, World};
use crate::{
    check::Violation,
    cluster::{Cluster, Server},
    time::{MS, SECOND},
    trace::trace,
    world::shards::shards_in,
};

/// A name that always resolves to a member, like a Kubernetes service. Without it, all addresses
/// that the proxy knows could be outdated at the end of a run.
const SERVICE: &str = "service:7001";

/// A name with this prefix resolves to the address that follows the prefix.
const ALIAS: &str = "alias-";

/// Addresses with this prefix drop all packets.
const DEAD: &str = "dead-";

/// A fault between the proxy and an address. The servers don't notice it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressFault {
    /// All packets get lost.
    Drops,
    /// The server refuses new connections.
    Full,
    /// A server of another cluster has the address.
    TakenOver,
}

/// The other end of a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Listener {
    Member(Server),
    OtherCluster,
    Full,
    Refusing,
    Dropping,
}

impl AddressFault {
    pub(super) const ALL: [AddressFault; 3] =
        [AddressFault::Drops, AddressFault::Full, AddressFault::TakenOver];
}

/// The reply to `PONTOON ID`, `SHARDS` or `MEMBERS`.
pub(in crate::world) fn describe(
    subcommand: &[u8],
    topology: &Topology,
    node: NodeId,
    outage: Option<Outage>,
) -> Reply {
    let members = &topology.members;
    match subcommand {
        b"ID" => identify(members, node, outage).to_reply(),
        b"SHARDS" => shards_in(topology).to_reply(),
        _ => {
            let rows = members.iter().map(|(node, member)| {
                let role = match member.purpose {
                    MemberPurpose::Voter => Reply::Nil,
                    MemberPurpose::Split { .. } => Reply::Bytes("for-split".into()),
                    MemberPurpose::Standby => Reply::Bytes("standby".into()),
                };
                let address = Reply::Bytes(member.addresses.client.clone().into());
                Reply::Array(vec![Reply::Integer(node.0.cast_signed()), role, address])
            });
            Reply::Array(rows.collect())
        }
    }
}

impl World {
    /// A server's client address.
    pub fn address_of(&self, server: Server) -> String {
        self.nodes[server].addresses.client.clone()
    }

    /// Returns this many addresses that drop all packets.
    pub fn dead_addresses(count: u64) -> impl Iterator<Item = String> {
        (0..count).map(|number| format!("{DEAD}{number}:7001"))
    }

    /// Injects a fault at an address, for a duration in microseconds.
    pub fn break_address(&mut self, address: String, fault: AddressFault, duration_us: u64) {
        trace!(self, "{address} has the fault {fault:?} for {duration_us} µs");
        let until = self.now + duration_us;
        let wires = self.proxy().wires.iter().filter(|(_, wire)| wire.address == address);
        for id in wires.map(|(id, _)| *id).collect::<Vec<_>>() {
            // The new owner of an address resets the connections of the old one.
            if fault == AddressFault::TakenOver {
                self.schedule(0, Event::Proxy(ProxyEvent::Replies(id, None)));
            }
        }
        self.proxy().faults.insert(address, (fault, until));
    }

    /// Draws some of the initial members, partly by aliases, and some dead addresses.
    pub(super) fn draw_given_servers(&mut self) -> Vec<String> {
        let mut given: Vec<String> = World::dead_addresses(*self.rng.pick(&[0, 0, 1, 4])).collect();
        for server in self.servers().collect::<Vec<_>>() {
            let address = self.address_of(server);
            given.extend(self.rng.pick(&[None, Some(format!("{ALIAS}{address}")), Some(address)]).clone());
        }
        given.push(SERVICE.to_string());
        given
    }

    pub(super) fn inject_address_fault(&mut self) {
        if self.applications.are_stopped {
            return;
        }
        // Before the first answers, nothing tells the two clusters apart.
        if let Some(route) = self.proxy().router.server().map(|server| server.address.clone()) {
            let other = *self.rng.pick(&self.known_to_clients);
            let address = if self.rng.chance(0.5) { route } else { self.address_of(other) };
            let (fault, duration_us) =
                (*self.rng.pick(&AddressFault::ALL), self.rng.within((50 * MS, 6 * SECOND)));
            self.break_address(address, fault, duration_us);
        }
        let pause = self.rng.below(3 * SECOND);
        self.schedule(pause, Event::Proxy(ProxyEvent::Fault));
    }

    pub(super) fn fault_of(&self, address: &str) -> Option<(AddressFault, u64)> {
        self.proxy.as_ref()?.faults.get(address).copied().filter(|(_, until)| self.now < *until)
    }

    pub(super) fn resolve(&self, name: &str) -> String {
        match name {
            SERVICE => self.address_of(self.known_to_clients[0]),
            _ => name.trim_start_matches(ALIAS).to_string(),
        }
    }

    pub(super) fn listener(&self, address: &str) -> Listener {
        let server =
            self.servers().filter(|server| self.is_up(*server) && self.address_of(*server) == address).last();
        match (self.fault_of(address).map(|(fault, _)| fault), server) {
            _ if address.starts_with(DEAD) => Listener::Dropping,
            (Some(AddressFault::Drops), _) => Listener::Dropping,
            (Some(AddressFault::TakenOver), _) => Listener::OtherCluster,
            (Some(AddressFault::Full), Some(_)) => Listener::Full,
            (None, Some(server)) => Listener::Member(server),
            (_, None) => Listener::Refusing,
        }
    }

    /// Answers like the healthy leader of another cluster, which would acknowledge any write.
    pub(super) fn serve_other_cluster(&mut self, id: ConnectionId, mut requests: BytesMut) {
        let cluster = Some("00000000000057a6".parse().expect("it's an id"));
        let (mut parser, mut replies) = (RequestParser::new(RequestLimits::default()), BytesMut::new());
        self.counts.add("requests to another cluster", 1);
        while let Some(Parsed::Request(words)) = parser.parse(&mut requests).expect("requests are RESP") {
            let reply = match Control::parse(&words) {
                Some(Control::Begin(pinned, ..)) if let Err(error) = check_cluster(&pinned, cluster) => {
                    // The rest restores the connection's state.
                    requests.clear();
                    Reply::Error(error.into())
                }
                Some(Control::Ping { .. }) => {
                    Notice::Status(Status {
                        role: Role::Leader,
                        condition: Condition::Healthy,
                        apply_state: ApplyState::Current,
                        connections: 1,
                        connections_max: 100,
                    })
                    .encode(&mut replies);
                    Reply::Array([300_000, 256, 16_383].map(Reply::Integer).into())
                }
                None if words[..] == ["PONTOON", "ID"] => {
                    let cluster = cluster.map(|id: ClusterId| id.to_string());
                    Identity { cluster, member: 1, ..Identity::default() }.to_reply()
                }
                _ => {
                    let details = format!("another cluster gets {words:?}");
                    return self.record(Err(Violation::new("a write is in the right cluster", details)));
                }
            };
            encode(&reply, Protocol::Resp2, &mut replies);
        }
        self.reply_to_proxy(id, Some(Bytes::from(replies)));
    }
}
