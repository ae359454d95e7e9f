//! `CLUSTER`: with the setting `cluster-mode`, the servers are a Redis Cluster with one shard.
//!
//! The leader is the shard's only master, because clients add up the keys of all masters. The other
//! members are its replicas. All of them still take every command, so no client is ever redirected.
//! The replies come from memory and cover all slots, even in an election: a client that finds a gap
//! gives up.

use bytes::Bytes;
use pontoon_kv::{Member, NodeId, registry::*};
use pontoon_resp::{Reply, cluster::Slot};

use super::{
    Reject,
    sentinel::host_and_port,
    table::{Handler, ServerCommand, command, container, help},
    words::{bulk, verbatim},
};
use crate::client::{service::Service, state::ConnectionState};

const LAST_SLOT: i64 = 16_383;

const MODE: Class = class(&[LOADING, STALE, FAST]).of(Categories::CONNECTION);
const SHOWS: Class = class(&[LOADING, STALE]);

pub(super) const COMMANDS: &[ServerCommand] = &[
    command("asking", 1, class(&[FAST]).of(Categories::CONNECTION), Handler::Reply(accept))
        .summary("Changes nothing: no slot ever moves"),
    container("cluster", SUBCOMMANDS).summary("Describes the servers to clients of Redis Cluster"),
    command("readonly", 1, MODE, Handler::Reply(accept)).summary("Changes nothing: every server takes reads"),
    command("readwrite", 1, MODE, Handler::Reply(accept))
        .summary("Changes nothing: every server takes writes"),
];

const SUBCOMMANDS: &[ServerCommand] = &[
    help("cluster|help"),
    command("cluster|info", 2, SHOWS, Handler::Reply(info)).summary("Describes the state of the cluster"),
    command("cluster|keyslot", 3, SHOWS, Handler::Reply(slot))
        .takes("<key>")
        .summary("Returns the slot of a key"),
    command("cluster|myid", 2, SHOWS, Handler::Reply(own_id)).summary("Returns the id of this server"),
    command("cluster|nodes", 2, SHOWS, Handler::Reply(nodes))
        .summary("Describes the servers, one on each line"),
    command("cluster|shards", 2, SHOWS, Handler::Reply(shards)).summary("Describes the only shard"),
    command("cluster|slots", 2, SHOWS, Handler::Reply(slots))
        .summary("Returns the servers that have all slots"),
];

/// A server, as clients of Redis Cluster know it.
struct Node {
    /// 40 hexadecimal digits.
    id: String,
    host: String,
    port: i64,
    is_own: bool,
}

impl Node {
    fn new(node: NodeId, member: Option<&Member>, address: &str, own: NodeId) -> Node {
        // The folder's id tells apart servers of different clusters.
        let id = format!("{:032x}{:08x}", member.map_or(0, |member| member.folder.0), node.0 as u32);
        let (host, port) = host_and_port(address);
        Node { id, host: host.to_string(), port: port.parse().unwrap_or(0), is_own: node == own }
    }
}

/// Returns the master, and then its replicas.
fn shard(state: &ConnectionState, service: &Service) -> Result<Vec<Node>, Reject> {
    check_mode(service)?;
    let (replica, members, own) =
        (service.core.status().replica, service.core.members(), service.settings.node);
    let is_listed = |(node, member): &(NodeId, &Member)| {
        let takes_part = !member.leaving && replica.membership.nodes().any(|known| known == *node);
        !member.addresses.client.is_empty() && (takes_part || *node == own)
    };
    let describe = |(node, member): (NodeId, &Member)| {
        (node, Node::new(node, Some(member), &member.addresses.client, own))
    };
    let mut nodes: Vec<_> = members.iter().filter(is_listed).map(describe).collect();
    if nodes.iter().all(|(node, _)| *node != own) {
        // The cluster doesn't know this server's address yet.
        nodes.push((own, Node::new(own, members.get(own), &state.client.local_address.to_string(), own)));
    }
    // Without a leader, this server is the only one that certainly runs.
    let is_out = service.core.notices().borrow().outage.is_some();
    nodes.sort_by_key(|(node, _)| (is_out && *node == own, Some(*node) != replica.leader, *node != own));
    Ok(nodes.into_iter().map(|(_, node)| node).collect())
}

fn check_mode(service: &Service) -> Result<(), Reject> {
    // Libraries look for Redis's text.
    let disabled = || Reject::Other("ERR This instance has cluster support disabled".to_string());
    service.is_cluster_mode().then_some(()).ok_or_else(disabled)
}

fn accept(_: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    check_mode(service).map(|()| Reply::Ok)
}

fn slot(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    check_mode(service).map(|()| Reply::Integer(Slot::of(&words[2]).number().into()))
}

fn own_id(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let own = shard(state, service)?.into_iter().find(|node| node.is_own);
    Ok(bulk(own.expect("a server lists itself").id))
}

fn info(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let (nodes, slots) = (shard(state, service)?.len(), LAST_SLOT + 1);
    let health = if service.core.notices().borrow().outage.is_some() { "fail" } else { "ok" };
    let epoch = service.core.status().replica.term;
    Ok(verbatim(format!(
        "cluster_state:{health}\r\ncluster_slots_assigned:{slots}\r\ncluster_slots_ok:{slots}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{nodes}\r\ncluster_size:1\r\n\
         cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\n"
    )))
}

fn slots(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let describe = |Node { id, host, port, .. }| {
        Reply::Array(vec![bulk(host), Reply::Integer(port), bulk(id), Reply::Map(Vec::new())])
    };
    let nodes = shard(state, service)?.into_iter().map(describe);
    let range = [0, LAST_SLOT].map(Reply::Integer).into_iter().chain(nodes);
    Ok(Reply::Array(vec![Reply::Array(range.collect())]))
}

fn nodes(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let (nodes, epoch) = (shard(state, service)?, service.core.status().replica.term);
    let line = |(at, Node { id, host, port, is_own }): (usize, &Node)| {
        let own = if *is_own { "myself," } else { "" };
        // The port after `@` would be that of Redis's cluster bus.
        match at {
            0 => format!("{id} {host}:{port}@0 {own}master - 0 0 {epoch} connected 0-{LAST_SLOT}\n"),
            _ => format!("{id} {host}:{port}@0 {own}slave {} 0 0 {epoch} connected\n", nodes[0].id),
        }
    };
    Ok(verbatim(nodes.iter().enumerate().map(line).collect::<String>()))
}

fn shards(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let applied = service.core.status().replica.applied.0.cast_signed();
    let describe = |(at, Node { id, host, port, .. }): (usize, Node)| {
        let mut fields = vec![(bulk("id"), bulk(id)), (bulk("port"), Reply::Integer(port))];
        // A server has one port for clients with and without TLS.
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
    let nodes = shard(state, service)?.into_iter().enumerate().map(describe).collect();
    let slots = [0, LAST_SLOT].map(Reply::Integer).to_vec();
    let shard = vec![(bulk("slots"), Reply::Array(slots)), (bulk("nodes"), Reply::Array(nodes))];
    Ok(Reply::Array(vec![Reply::Map(shard)]))
}
