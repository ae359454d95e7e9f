//! `CLUSTER`: Redis Cluster emulation, enabled by the `cluster-mode` setting.
//!
//! Only a shard's leader is reported as a master, because clients sum key counts over all masters.
//! The other members appear as replicas but accept writes too, so a leader change needs no
//! redirects. Replies come from memory and cover all slots even during an election, because clients
//! give up if the slot map has a gap.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_kv::{DirectoryId, Member, Members, NodeId, ShardServer, registry::*};
use pontoon_resp::{
    Address, Reply,
    cluster::{ShardId, ShardMap, Slot, SlotRange},
};

use super::{
    Reject,
    slots::needs_one_shard,
    table::{Handler, ServerCommand, command, container, help},
    words::{bulk, verbatim},
};
use crate::client::{service::Service, state::ConnectionState};

const MODE: Class = class(&[LOADING, STALE, FAST]).of(Categories::CONNECTION);
const SHOWS: Class = class(&[LOADING, STALE]);

pub(super) const COMMANDS: &[ServerCommand] = &[
    command("asking", 1, class(&[FAST]).of(Categories::CONNECTION), Handler::Reply(accept))
        .summary("No effect: servers never send ASK"),
    container("cluster", SUBCOMMANDS).summary("Describes the servers to Redis Cluster clients"),
    command("readonly", 1, MODE, Handler::Reply(accept)).summary("No effect: every server accepts reads"),
    command("readwrite", 1, MODE, Handler::Reply(accept)).summary("No effect: every server accepts writes"),
];

const SUBCOMMANDS: &[ServerCommand] = &[
    help("cluster|help"),
    command("cluster|info", 2, SHOWS, Handler::Reply(info)).summary("Describes the state of the cluster"),
    command("cluster|keyslot", 3, SHOWS, Handler::Reply(slot))
        .takes("<key>")
        .summary("Returns the slot of a key"),
    command("cluster|myid", 2, SHOWS, Handler::Reply(own_id)).summary("Returns the id of this server"),
    command("cluster|nodes", 2, SHOWS, Handler::Reply(nodes)).summary("Describes the servers, one per line"),
    command("cluster|shards", 2, SHOWS, Handler::Reply(shards)).summary("Describes the shards"),
    command("cluster|slots", 2, SHOWS, Handler::Reply(slots))
        .summary("Returns the servers for each slot range"),
];

/// A shard, as clients of Redis Cluster know it.
struct Shard {
    slots: SlotRange,
    /// The master, and then its replicas.
    nodes: Vec<Node>,
}

/// A server, as clients of Redis Cluster know it.
struct Node {
    /// 40 hexadecimal digits.
    id: String,
    host: String,
    port: i64,
    is_own: bool,
}

impl Node {
    fn new(node: NodeId, directory: DirectoryId, address: &str, is_own: bool) -> Node {
        // The directory's id tells apart servers of different shards and clusters.
        let id = format!("{:032x}{:08x}", directory.0, node.0 as u32);
        let Address { host, port } = Address::parse(address).unwrap_or_default();
        Node { id, host: host.to_string(), port: port.into(), is_own }
    }
}

/// Returns the shards whose servers are known, in the order of their slots.
fn all_shards(state: &ConnectionState, service: &Service) -> Result<Vec<Shard>, Reject> {
    check_mode(state)?;
    let topology = service.topology();
    let describe =
        |server: &ShardServer| Node::new(server.node, server.directory, &server.addresses.client, false);
    let others = topology.others().map(|(id, servers)| (id, servers.into_iter().map(describe).collect()));
    let mut nodes: BTreeMap<ShardId, Vec<Node>> = others.collect();
    nodes.insert(topology.members.slots.shard(), own_nodes(&topology.members, state, service));
    let mut map = ShardMap::default();
    nodes.keys().for_each(|id| map.insert(*id, Vec::new()));
    let known = nodes.into_iter().filter(|(_, nodes)| !nodes.is_empty());
    Ok(known.map(|(id, nodes)| Shard { slots: map.slots(id), nodes }).collect())
}

/// Returns the shard map for a cluster client. Such a client hashes keys to slots itself, so it
/// would be redirected forever in a pinned database.
fn map_for_client(state: &ConnectionState, service: &Service) -> Result<Vec<Shard>, Reject> {
    let shards = all_shards(state, service)?;
    let database = state.database;
    if service.core.pins().get(database.number()).is_some() {
        let error = format!(
            "ERR database {database} is pinned to one shard, so a cluster client can't use it: connect a plain \
             client to `pontoon proxy`, or select a database that isn't pinned"
        );
        needs_one_shard(state.command, state.database, &state.service, &error)?;
    }
    service.cluster_clients.add(state.origin());
    Ok(shards)
}

/// Returns the master of this server's shard, and then its replicas.
fn own_nodes(members: &Members, state: &ConnectionState, service: &Service) -> Vec<Node> {
    let replica = service.core.status().replica;
    let own = service.settings.node;
    let is_listed = |(node, member): &(NodeId, &Member)| match *node == own {
        true => !member.addresses.client.is_empty(),
        // A suspect may refuse the reads that clients send to replicas.
        false if members.is_suspect(*node) && Some(*node) != replica.leader => false,
        false => member.takes_clients() && replica.membership.nodes().any(|known| known == *node),
    };
    let describe = |(node, member): (NodeId, &Member)| {
        (node, Node::new(node, member.directory, &member.addresses.client, node == own))
    };
    let mut nodes: Vec<_> = members.iter().filter(is_listed).map(describe).collect();
    if nodes.iter().all(|(node, _)| *node != own) {
        // The cluster doesn't know this server's address yet.
        let directory = members.get(own).map(|member| member.directory).unwrap_or_default();
        nodes.push((own, Node::new(own, directory, &state.client.local_address.to_string(), true)));
    }
    // Without a leader, this server is the only one known to be running.
    let is_out = service.core.notices().borrow().outage.is_some();
    nodes.sort_by_key(|(node, _)| (is_out && *node == own, Some(*node) != replica.leader, *node != own));
    nodes.into_iter().map(|(_, node)| node).collect()
}

fn check_mode(state: &ConnectionState) -> Result<(), Reject> {
    // Libraries look for Redis's text.
    let disabled = || Reject::Other("ERR This instance has cluster support disabled".to_string());
    state.sees_cluster().then_some(()).ok_or_else(disabled)
}

fn accept(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    check_mode(state).map(|()| Reply::Ok)
}

fn slot(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    check_mode(state).map(|()| Reply::Integer(Slot::of(&words[2]).number().into()))
}

fn own_id(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let own = all_shards(state, service)?.into_iter().flat_map(|shard| shard.nodes).find(|node| node.is_own);
    Ok(bulk(own.expect("a server lists itself").id))
}

fn info(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let shards = all_shards(state, service)?;
    let nodes: usize = shards.iter().map(|shard| shard.nodes.len()).sum();
    let slots: u16 =
        shards.iter().map(|Shard { slots, .. }| slots.last.number() - slots.first.number() + 1).sum();
    let size = shards.len();
    let health = if service.core.notices().borrow().outage.is_some() { "fail" } else { "ok" };
    let epoch = service.core.status().replica.term;
    Ok(verbatim(format!(
        "cluster_state:{health}\r\ncluster_slots_assigned:{slots}\r\ncluster_slots_ok:{slots}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{nodes}\r\ncluster_size:{size}\r\n\
         cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\n"
    )))
}

fn slots(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let describe = |Node { id, host, port, .. }| {
        Reply::Array(vec![bulk(host), Reply::Integer(port), bulk(id), Reply::Map(Vec::new())])
    };
    let range = |Shard { slots, nodes }| {
        Reply::Array(bounds(slots).into_iter().chain(nodes.into_iter().map(describe)).collect())
    };
    Ok(Reply::Array(map_for_client(state, service)?.into_iter().map(range).collect()))
}

fn bounds(slots: SlotRange) -> Vec<Reply> {
    [slots.first, slots.last].map(|slot| Reply::Integer(slot.number().into())).to_vec()
}

fn nodes(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let epoch = service.core.status().replica.term;
    let mut text = String::new();
    for Shard { slots, nodes } in map_for_client(state, service)? {
        for (at, Node { id, host, port, is_own }) in nodes.iter().enumerate() {
            let own = if *is_own { "myself," } else { "" };
            // The port after `@` would be that of Redis's cluster bus.
            text += &match at {
                0 => format!("{id} {host}:{port}@0 {own}master - 0 0 {epoch} connected {slots}\n"),
                _ => format!("{id} {host}:{port}@0 {own}slave {} 0 0 {epoch} connected\n", nodes[0].id),
            };
        }
    }
    Ok(verbatim(text))
}

fn shards(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let applied = service.core.status().replica.applied.0.cast_signed();
    let describe = |(at, Node { id, host, port, .. }): (usize, Node)| {
        let mut fields = vec![(bulk("id"), bulk(id)), (bulk("port"), Reply::Integer(port))];
        // A server has one client port with and without TLS.
        fields.extend(service.tls.as_ref().map(|_| (bulk("tls-port"), Reply::Integer(port))));
        fields.extend([
            (bulk("ip"), bulk(host.clone())),
            (bulk("endpoint"), bulk(host)),
            (bulk("role"), bulk(if at == 0 { "master" } else { "replica" })),
            (bulk("replication-offset"), Reply::Integer(applied)),
            (bulk("health"), bulk("online")),
        ]);
        Reply::Map(fields)
    };
    let shard = |Shard { slots, nodes }| {
        let nodes = nodes.into_iter().enumerate().map(describe).collect();
        Reply::Map(vec![(bulk("slots"), Reply::Array(bounds(slots))), (bulk("nodes"), Reply::Array(nodes))])
    };
    Ok(Reply::Array(map_for_client(state, service)?.into_iter().map(shard).collect()))
}
