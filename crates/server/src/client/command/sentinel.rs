//! `SENTINEL`: Redis Sentinel emulation, which reports the leader as the master.
//!
//! Every server acts as a Sentinel on its client port. Although any server accepts writes, clients
//! expect all Sentinels to agree on one master and to publish a message when it changes.

use std::sync::Arc;

use bytes::Bytes;
use pontoon_connection::notify::SWITCH_MASTER;
use pontoon_kv::{Member, NodeId, registry::*};
use pontoon_resp::{Address, Reply};

use super::{
    Reject,
    table::{Handler, ServerCommand, command, container, help},
    words::bulk,
};
use crate::client::{service::Service, state::ConnectionState};

/// The name that most applications give to their master. They can also use the cluster's name.
const USUAL_NAME: &str = "mymaster";

pub(super) const COMMANDS: &[ServerCommand] =
    &[container("sentinel", SUBCOMMANDS).summary("Reports the leader to Redis Sentinel clients")];

const FLAGS: Class = class(&[LOADING, STALE, FAST]).of(Categories::CONNECTION);

const SUBCOMMANDS: &[ServerCommand] = &[
    command("sentinel|get-master-addr-by-name", 3, FLAGS, Handler::Reply(master_address))
        .takes("<name>")
        .summary("Returns the leader's address"),
    help("sentinel|help"),
    command("sentinel|master", 3, FLAGS, Handler::Reply(master))
        .takes("<name>")
        .summary("Describes the leader"),
    command("sentinel|masters", 2, FLAGS, Handler::Reply(masters)).summary("Describes the leader"),
    command("sentinel|replicas", 3, FLAGS, Handler::Reply(replicas))
        .takes("<name>")
        .summary("Returns an empty list, because every server accepts writes"),
    command("sentinel|sentinels", 3, FLAGS, Handler::Reply(sentinels))
        .takes("<name>")
        .summary("Describes the other servers"),
    command("sentinel|slaves", 3, FLAGS, Handler::Reply(replicas))
        .takes("<name>")
        .summary("Returns an empty list, because every server accepts writes"),
];

fn master_address(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let leader = check_name(&words[2], service).ok().and_then(|()| leader(service));
    Ok(leader.map_or(Reply::NullArray, |(_, leader)| {
        let Address { host, port } = address(&leader);
        Reply::Array(vec![bulk(host.to_string()), bulk(port.to_string())])
    }))
}

fn master(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    check_name(&words[2], service)?;
    let name = String::from_utf8_lossy(&words[2]);
    leader(service).map(|(_, leader)| describe_master(&name, &leader, service)).ok_or_else(unknown)
}

fn masters(_: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let Some((_, leader)) = leader(service) else { return Ok(Reply::Array(Vec::new())) };
    let masters = names(service).map(|name| describe_master(name, &leader, service));
    Ok(Reply::Array(masters.collect()))
}

fn replicas(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    check_name(&words[2], service)?;
    Ok(Reply::Array(Vec::new()))
}

fn sentinels(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    check_name(&words[2], service)?;
    let members = service.core.members();
    let is_other =
        |(node, member): &(NodeId, &Member)| *node != service.settings.node && member.takes_clients();
    let others = members.iter().filter(is_other);
    let describe =
        |(node, member): (NodeId, &Member)| Reply::Map(fields(&format!("server-{node}"), member, "sentinel"));
    Ok(Reply::Array(others.map(describe).collect()))
}

/// All names that clients can use for the master: the cluster's name, and [`USUAL_NAME`].
fn names(service: &Service) -> impl Iterator<Item = &str> {
    let cluster = &service.settings.cluster.name;
    [cluster, USUAL_NAME].into_iter().take(if cluster == USUAL_NAME { 1 } else { 2 })
}

fn check_name(name: &[u8], service: &Service) -> Result<(), Reject> {
    names(service).any(|known| known.as_bytes() == name).then_some(()).ok_or_else(unknown)
}

fn unknown() -> Reject {
    Reject::Other("ERR No such master with that name".to_string())
}

/// The current leader, if this server knows the leader's id and client address.
fn leader(service: &Service) -> Option<(NodeId, Member)> {
    let leader = service.core.status().replica.leader.filter(|_| !service.core.is_superseded())?;
    let member = service.core.members().get(leader)?.clone();
    (!member.addresses.client.is_empty()).then_some((leader, member))
}

/// The host and the port at which clients reach a server.
fn address(member: &Member) -> Address<'_> {
    Address::parse(&member.addresses.client).unwrap_or_default()
}

/// Describes the leader, in the fields that client libraries read.
fn describe_master(name: &str, leader: &Member, service: &Service) -> Reply {
    let members = service.core.members();
    let servers = members.iter().filter(|(node, _)| !members.is_reserved(*node)).count();
    let numbers = [
        ("config-epoch", service.core.status().replica.term.0),
        ("num-slaves", 0),
        ("num-other-sentinels", servers as u64 - 1),
        ("quorum", servers as u64 / 2 + 1),
    ];
    let numbers = numbers.map(|(field, number)| (bulk(field), bulk(number.to_string())));
    Reply::Map(fields(name, leader, "master").into_iter().chain(numbers).collect())
}

fn fields(name: &str, member: &Member, role: &str) -> Vec<(Reply, Reply)> {
    let Address { host, port } = address(member);
    let run_id = format!("{:040x}", member.directory.0);
    let fields = [
        ("name", name),
        ("ip", host),
        ("port", &port.to_string()),
        ("runid", &run_id),
        ("flags", role),
        ("role-reported", role),
    ];
    fields.map(|(field, value)| (bulk(field), bulk(value.to_string()))).to_vec()
}

/// Publishes each change of the leader to this server's subscribers, as Sentinels do.
pub(crate) async fn announce_leaders(service: Arc<Service>) {
    let mut known: Option<(NodeId, Member)> = None;
    loop {
        service.core.leader_news().notified().await;
        let Some(new) = leader(&service) else { continue };
        if let Some(old) = known.replace(new.clone()).filter(|old| old.0 != new.0) {
            let [from, to] = [&old.1, &new.1].map(address);
            for name in names(&service) {
                let text = format!("{name} {} {} {} {}", from.host, from.port, to.host, to.port);
                service.core.subscribers().deliver_foreign(SWITCH_MASTER.as_bytes(), text.as_bytes());
            }
        }
    }
}
