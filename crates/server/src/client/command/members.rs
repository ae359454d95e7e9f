//! `PONTOON`: the commands about the whole cluster, such as its members and backups.
//!
//! Each subcommand has its own rights: `+pontoon|members` doesn't allow `PONTOON REMOVE`.

use bytes::Bytes;
use pontoon_kv::{ArchiveRecord, Change, ClusterId, ConfState, Index, NodeId, SplitStep, registry::*};
use pontoon_replica::Input;
use pontoon_resp::{
    Address, Reply,
    cluster::{Shards, Slot},
};

use super::{
    Action, Reject,
    dispatch::{change, later, report},
    table::{Handler, ServerCommand, command, container, help},
    words::{bulk, integer},
};
use crate::{
    client::{
        reply,
        service::Service,
        state::{ConnectionState, Exit, Freshness, LogStart},
        survey,
    },
    diagnosis::cluster_health::{ClusterHealth, Electorate},
};

const OPERATES: Class = class(&[ADMIN, NOSCRIPT]);
const SHOWS: Class = class(&[LOADING, STALE, FAST]);

pub(super) const COMMANDS: &[ServerCommand] = &[container("pontoon", PONTOON).summary(
    "Operates the cluster: PONTOON ARCHIVED | BACKUP | DOCTOR | FORGET-ARCHIVE | HEALTH | ID | LOG | MEET | MEMBERS | READY | REMOVE | RESET-CLOCK | SHARDS | SLOW | SPLIT | TRANSFER | UPGRADE",
)];

const PONTOON: &[ServerCommand] = &[
    command("pontoon|archived", 6, OPERATES.and(WRITE), Handler::Action(archived))
        .takes("<stored entry> <restorable entry> <its time> <time of a gap>")
        .summary("Records the progress of the archive: pontoon archive sends this"),
    command("pontoon|backup", -2, OPERATES, Handler::Action(backup))
        .takes("[STALE]")
        .audited()
        .summary("Sends a backup of all data and closes the connection: use pontoon backup"),
    command("pontoon|doctor", 2, SHOWS, Handler::Reply(doctor))
        .summary("Returns the problems of the last 15 minutes as JSON: use pontoon doctor"),
    command("pontoon|forget-archive", 2, OPERATES.and(WRITE), Handler::Action(forget_archive))
        .audited()
        .summary("Stops keeping log entries for the archiver, and reporting its lag"),
    command("pontoon|health", 2, SHOWS, Handler::All(health, describe_health))
        .summary("Tells whether all servers work, and how many failures the cluster survives"),
    command("pontoon|id", 2, SHOWS.and(NO_AUTH), Handler::Reply(id))
        .summary("Returns the id of the cluster, that of this server, and its first and last slot"),
    command("pontoon|log", -2, OPERATES, Handler::Action(log))
        .takes("[<last entry that the client has>]")
        .audited()
        .summary("Sends committed log entries until the connection ends: use pontoon archive"),
    command("pontoon|meet", -3, OPERATES, Handler::Reply(meet))
        .takes("<peer-address> [<peer-address> ...]")
        .audited()
        .summary("Tells a restored shard where servers of the other shards are"),
    command("pontoon|members", 2, SHOWS, Handler::Reply(members))
        .summary("Lists the servers of the cluster: id, role, address for clients, address for members"),
    command("pontoon|ready", 2, SHOWS, Handler::All(ready, concatenate))
        .summary("Lists the addresses of the servers that serve clients now, and aren't about to stop"),
    command("pontoon|remove", 3, OPERATES.and(WRITE), Handler::Action(remove))
        .takes("<id>")
        .audited()
        .summary("Removes a server from the cluster"),
    command("pontoon|reset-clock", 2, OPERATES.and(WRITE), Handler::Action(reset_clock))
        .audited()
        .summary("Sets the cluster's time back to that of the servers' clocks"),
    command("pontoon|shards", 2, SHOWS, Handler::Reply(shards))
        .summary("Returns this server's shard, and the first slot and the addresses of each shard"),
    command("pontoon|slow", 2, OPERATES, Handler::Action(slow))
        .summary("Returns the slow requests of all servers and their causes as JSON: use pontoon slow"),
    command("pontoon|split", 3, OPERATES.and(WRITE), Handler::Action(split))
        .takes("<slot>|CANCEL")
        .audited()
        .summary("Begins to give the slots from this one on to a new shard: use pontoon split"),
    command("pontoon|transfer", -2, OPERATES, Handler::Reply(transfer))
        .takes("[id]")
        .audited()
        .summary("Hands leadership over to another server"),
    command("pontoon|upgrade", 2, OPERATES.and(WRITE), Handler::Action(upgrade))
        .audited()
        .summary("Enables the commands and formats of a new version, once all servers have it"),
    help("pontoon|help"),
];

/// The connection sends the backup after the replies to all earlier requests.
fn backup(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    state.check_direct("connect to a server")?;
    let freshness = match &words[2..] {
        [] => Freshness::Current,
        [option] if option.eq_ignore_ascii_case(b"stale") => Freshness::Stale,
        _ => return Err(Reject::Syntax),
    };
    state.exit = Some(Exit::Backup(freshness));
    Ok(Action::Replies(Vec::new()))
}

/// The connection sends the entries after the replies to all earlier requests.
fn log(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    state.check_direct("connect to a server")?;
    let start = match &words[2..] {
        [] => LogStart::Now,
        [index] => LogStart::After(Index(integer(index)?)),
        _ => return Err(Reject::Syntax),
    };
    state.exit = Some(Exit::Log(start));
    Ok(Action::Replies(Vec::new()))
}

fn archived(words: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    let record = ArchiveRecord {
        stored: Index(integer(&words[2])?),
        restorable: Index(integer(&words[3])?),
        restorable_unix_ms: integer(&words[4])?,
        gap_unix_ms: integer(&words[5])?,
    };
    Ok(report(Change::RecordArchive(record)))
}

fn forget_archive(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(change(Change::ForgetArchive, state))
}

fn doctor(_: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let frames = service.history.frames();
    let problems = survey::problems(service, &frames);
    let seconds = frames.first().map_or(0, |first| first.at.elapsed().as_secs());
    let report =
        serde_json::json!({ "server": service.settings.node.0, "seconds": seconds, "problems": problems });
    Ok(survey::encode(&report))
}

fn slow(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    let (service, user) = (state.service.clone(), state.user.clone().ok_or(Reject::NoAuth)?);
    Ok(later(async move { survey::encode(&survey::slow_requests(&service, &user).await) }))
}

/// Returns the cluster's health, or the voters if this server isn't the leader.
fn health(_: &[Bytes], _: Option<&mut ConnectionState>, service: &Service) -> Result<Reply, Reject> {
    let voters = || Electorate::of(service.settings.node, &service.core.status().replica).to_answer();
    Ok(ClusterHealth::now(&service.core, &service.history).map_or_else(voters, |health| health.to_answer()))
}

fn describe_health(answers: Vec<Reply>) -> Reply {
    let missing = Electorate::describe_missing(&answers).map(|text| format!(": {text}")).unwrap_or_default();
    match ClusterHealth::find(&answers) {
        Some((_, sentence)) => bulk(sentence),
        None => reply::error(format_args!("NOREPLICAS unhealthy: no leader answers{missing}")),
    }
}

/// Returns the cluster's id, or null until this server has applied it, the server's own id, and the
/// first and the last slot of its shard. It needs no login, so that a client can check a server
/// before it sends a password.
fn id(_: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    // In this order, a server that has just moved can't name its old shard with the id.
    let (for_clients, members) = (service.cluster_id(), service.core.members());
    let text = |id: Option<ClusterId>| id.map_or(Reply::Nil, |id| bulk(id.to_string()));
    let [first, last] =
        [members.slots.first, members.slots.last].map(|slot| Reply::Integer(slot.number().into()));
    let mut ids = vec![text(for_clients), Reply::Integer(service.settings.node.0.cast_signed()), first, last];
    if for_clients != members.cluster.id {
        // The server waits for a split. Tools that only watch it still need the id.
        ids.push(text(members.cluster.id));
    }
    Ok(Reply::Array(ids))
}

/// Lists the members, as of the entries that this server has applied.
fn members(_: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let membership = service.core.status().replica.membership;
    let members = service.core.members();
    let rows = members.iter().map(|(node, member)| {
        let role = match () {
            () if member.leaving => "leaving",
            () if member.for_split.is_some() => "for-split",
            () => role(&membership, node),
        };
        Reply::Array(vec![
            Reply::Integer(node.0.cast_signed()),
            bulk(role),
            bulk(member.addresses.client.clone()),
            bulk(member.addresses.peer.clone()),
        ])
    });
    Ok(Reply::Array(rows.collect()))
}

/// Returns the map of the shards, as far as this server knows it.
fn shards(_: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let (directory, leader) = (service.directory(), service.core.status().replica.leader);
    let mut shards = Shards { own: directory.members.slots.shard(), ..Shards::default() };
    let mut own: Vec<_> = directory.members.iter().filter(|(_, member)| member.takes_clients()).collect();
    own.sort_by_key(|(node, _)| (Some(*node) != leader, *node != service.settings.node));
    shards.map.insert(shards.own, own.iter().map(|(_, member)| member.addresses.client.clone()).collect());
    for (shard, servers) in directory.others() {
        shards.map.insert(shard, servers.iter().map(|server| server.addresses.client.clone()).collect());
    }
    Ok(shards.to_reply())
}

fn meet(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    /// Each address costs a task and a connection for some seconds.
    const ADDRESSES_MAX: usize = 1024;
    let address = |word: &Bytes| {
        let text = str::from_utf8(word).ok()?;
        Address::parse(text).map(|_| text.to_string())
    };
    let addresses: Option<Vec<String>> = words[2..].iter().map(address).collect();
    let addresses = addresses.filter(|addresses| addresses.len() <= ADDRESSES_MAX).ok_or_else(|| {
        Reject::Other(format!(
            "ERR not executed: name up to {ADDRESSES_MAX} peer addresses, each as host:port"
        ))
    })?;
    submit(Input::Meet(addresses), service)
}

/// Begins or cancels a split. The reply doesn't wait for the split's end.
fn split(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    let step = match words[2].eq_ignore_ascii_case(b"cancel") {
        true => SplitStep::Abort(
            service.core.members().split.as_ref().map(|split| split.number).unwrap_or_default(),
        ),
        false => {
            let at = Slot::new(integer::<u64>(&words[2])?).ok_or(Reject::Syntax)?;
            SplitStep::Begin { at, servers: service.core.status().replica.membership.voters.len() as u8 }
        }
    };
    Ok(change(Change::Split(step), state))
}

/// Returns a list with this server's address for clients, or an empty one if they shouldn't use it.
fn ready(_: &[Bytes], _: Option<&mut ConnectionState>, service: &Service) -> Result<Reply, Reject> {
    let (status, members) = (service.core.status(), service.core.members());
    let is_ready = !status.is_draining && service.core.notices().borrow().outage.is_none();
    let own = members.get(service.settings.node).filter(|own| is_ready && own.takes_clients());
    let address = own.map(|own| own.addresses.client.clone());
    Ok(Reply::Array(address.into_iter().map(bulk).collect()))
}

fn concatenate(answers: Vec<Reply>) -> Reply {
    let list = |answer| if let Reply::Array(list) = answer { list } else { Vec::new() };
    Reply::Array(answers.into_iter().flat_map(list).collect())
}

pub(crate) fn role(membership: &ConfState, node: NodeId) -> &'static str {
    // In a joint configuration, a majority of the old voters must agree, too. So a new voter is
    // shown as joining until that configuration ends.
    let voted = !membership.is_joint() || membership.voters_outgoing.contains(&node);
    match () {
        () if membership.voters.contains(&node) && voted => "voter",
        () if membership.learners.contains(&node) => "learner",
        () if membership.voters_outgoing.contains(&node) => "leaving",
        () => "joining",
    }
}

fn remove(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(change(Change::Remove { node: NodeId(integer(&words[2])?) }, state))
}

fn reset_clock(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(change(Change::ResetClock, state))
}

/// Raises the feature level by one.
fn upgrade(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    let level = service.core.members().limits.level.next();
    Ok(change(Change::RaiseLevel { level }, state))
}

/// Hands leadership over to the server with the given id. Without an id, a follower takes over the
/// leadership itself, and a leader hands it to the voter with the longest log.
fn transfer(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let replica = service.core.status().replica;
    let own = service.settings.node;
    let to = match words.get(2) {
        Some(id) => Some(NodeId(integer(id)?)),
        None => Some(own).filter(|own| replica.leader != Some(*own)),
    };
    if let Some(to) = to.filter(|to| !replica.membership.voters.contains(to)) {
        return Err(Reject::Other(format!(
            "ERR server {to} can't lead: it isn't a voter (see PONTOON MEMBERS)"
        )));
    }
    if replica.leader.is_none() {
        return Err(Reject::Other(
            "NOREPLICAS not done: there is no leader now; try again, or run `pontoon status`".to_string(),
        ));
    }
    submit(Input::Transfer(to), service)
}

fn submit(input: Input, service: &Service) -> Result<Reply, Reject> {
    let submitted = service.core.try_submit(input.into());
    submitted.map_err(|_| Reject::Other("TRYAGAIN not done: this server is busy; try again".to_string()))?;
    Ok(Reply::Ok)
}
