//! `PONTOON`: cluster administration commands, such as membership changes and backups.
//!
//! Permissions are per subcommand: `+pontoon|members` doesn't allow `PONTOON REMOVE`.

use bytes::Bytes;
use pontoon_admin::{Archiver, ServerStatus, to_reply};
use pontoon_kv::{ArchiveRecord, Change, Index, NodeId, SplitStep, registry::*};
use pontoon_replica::{Input, NotExecuted, Outage, identify};
use pontoon_resp::{Address, Reply, cluster::Slot};

use super::{
    Action, Reject,
    connection::database,
    dispatch::{change, later, report},
    mismatch,
    table::{Handler, ServerCommand, command, container, help},
    words::{bulk, integer},
};
use crate::{
    client::{
        reply,
        service::Service,
        state::{ConnectionState, Exit, Freshness, LogStart},
    },
    diagnosis::status,
};

const OPERATES: Class = class(&[ADMIN, NOSCRIPT]);
const SHOWS: Class = class(&[LOADING, STALE, FAST]);

/// `PONTOON STATUS`. Tools such as `pontoon up` poll it, so `MONITOR` and `SLOWLOG` omit it.
pub(crate) const STATUS: Spec = Spec::of_server("pontoon|status", 2, SHOWS);

/// `PONTOON MEET`, the only admin command that a rejoining shard accepts.
pub(crate) const MEET: Spec = Spec::of_server("pontoon|meet", -3, OPERATES);

pub(super) const COMMANDS: &[ServerCommand] = &[container("pontoon", PONTOON).summary(
    "Administers the cluster: PONTOON ARCHIVED | BACKUP | COMPARE | DISMISS | DOCTOR | FORGET-ARCHIVE | \
     HEALTH | ID | LOG | MEET | MEMBERS | PIN | READY | REMOVE | RESET-CLOCK | SHARDS | SLOW | SPLIT | \
     STATUS | TRANSFER | TRUST | UPGRADE",
)];

const PONTOON: &[ServerCommand] = &[
    command("pontoon|archived", -4, OPERATES.and(WRITE), Handler::Action(archived))
        .takes("<stored entry> <restorable entry> <its time> <time of a gap> | BY <JSON>")
        .summary("Records archive progress, or announces an archiver (used by pontoon archive)"),
    command("pontoon|backup", -2, OPERATES, Handler::Action(backup))
        .takes("[STALE]")
        .audited()
        .summary("Sends a backup of all data and closes the connection: use pontoon backup"),
    command("pontoon|compare", -2, OPERATES, Handler::Action(mismatch::compare))
        .takes("[<entry> LIST|SHOW <store key>]")
        .summary("Starts a comparison of the servers' data, or reads from it: use pontoon mismatch"),
    command("pontoon|dismiss", 2, OPERATES.and(WRITE), Handler::Action(mismatch::dismiss))
        .audited()
        .summary("Ends a mismatch without changing any data: use pontoon mismatch"),
    command("pontoon|doctor", 2, SHOWS, Handler::Action(doctor))
        .summary("Returns the problems of the last 15 minutes as JSON: use pontoon doctor"),
    command("pontoon|forget-archive", 2, OPERATES.and(WRITE), Handler::Action(forget_archive))
        .audited()
        .summary("Stops retaining log entries for the archiver and reporting its lag"),
    command("pontoon|health", -2, SHOWS, Handler::Action(health))
        .takes("[JSON]")
        .summary("Reports the cluster's health and how many failures it can tolerate"),
    command("pontoon|id", 2, SHOWS.and(NO_AUTH), Handler::Reply(id))
        .summary("Returns the cluster id, the server id, and the slot range and generation of its shard"),
    command("pontoon|log", -2, OPERATES, Handler::Action(log))
        .takes("[<last entry that the client has>]")
        .audited()
        .summary("Sends committed log entries until the connection ends: use pontoon archive"),
    ServerCommand::new(MEET, Handler::Reply(meet))
        .takes("<peer-address> [<peer-address> ...]")
        .audited()
        .summary("Tells a restored shard where servers of the other shards are"),
    command("pontoon|members", 2, SHOWS, Handler::Reply(members))
        .summary("Lists each member's id, role, client address and peer address"),
    command("pontoon|pin", 4, OPERATES.and(WRITE), Handler::Action(pin))
        .takes("<database> <slot>|NONE")
        .audited()
        .summary("Keeps all keys of a database in the shard of one slot: use pontoon pin"),
    command("pontoon|ready", 2, SHOWS, Handler::All(ready, concatenate))
        .summary("Lists the addresses of the servers that are ready for clients"),
    command("pontoon|remove", 3, OPERATES.and(WRITE), Handler::Action(remove))
        .takes("<id>")
        .audited()
        .summary("Removes a server from the cluster"),
    command("pontoon|reset-clock", 2, OPERATES.and(WRITE), Handler::Action(reset_clock))
        .audited()
        .summary("Resets the cluster clock to match the servers' clocks"),
    command("pontoon|shards", 2, SHOWS.and(NO_AUTH), Handler::Reply(shards))
        .summary("Returns this server's shard, the first slot and the addresses of each shard, and the pins"),
    command("pontoon|slow", 2, OPERATES, Handler::Action(slow))
        .summary("Returns the slow requests of all servers and their causes as JSON: use pontoon slow"),
    command("pontoon|split", -3, OPERATES.and(WRITE), Handler::Action(split))
        .takes("<slot> [CHECK]|CANCEL")
        .audited()
        .summary("Starts moving this slot and all higher ones to a new shard: use pontoon split"),
    ServerCommand::new(STATUS, Handler::Reply(server_status))
        .summary("Returns this server's role and progress, and the members, as JSON: use pontoon status"),
    command("pontoon|transfer", -2, OPERATES, Handler::Reply(transfer))
        .takes("[id]")
        .audited()
        .summary("Hands leadership over to another server"),
    command("pontoon|trust", 3, OPERATES.and(WRITE), Handler::Action(mismatch::trust))
        .takes("<id>")
        .audited()
        .summary("Declares one server's data correct during a mismatch: use pontoon mismatch"),
    command("pontoon|upgrade", 2, OPERATES.and(WRITE), Handler::Action(upgrade))
        .audited()
        .summary("Enables the commands and formats of a new version, once all servers have it"),
    help("pontoon|help"),
];

/// Schedules a backup, which is streamed after the replies to all earlier requests.
fn backup(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    state.check_direct("connect to a server")?;
    let freshness = match &words[2..] {
        [] if service.core.is_superseded() => {
            return Err(Reject::Other(
                "ERR not executed: a later recovery or restore has superseded this server, so its data is \
                 outdated; use the new servers, or add --accept-loss"
                    .into(),
            ));
        }
        [] => Freshness::Current,
        [option] if option.eq_ignore_ascii_case(b"stale") => Freshness::Stale,
        _ => return Err(Reject::Syntax),
    };
    state.exit = Some(Exit::Backup(freshness));
    Ok(Action::Replies(Vec::new()))
}

/// Schedules a log stream, which starts after the replies to all earlier requests.
fn log(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    state.check_direct("connect to a server")?;
    if service.core.is_superseded() {
        let reason = NotExecuted::OutOfService(Outage::Superseded);
        return Ok(Action::Reply(pontoon_connection::reply::refusal(&reason, true)));
    }
    let start = match &words[2..] {
        [] => LogStart::Now,
        [index] => LogStart::After(Index(integer(index)?)),
        _ => return Err(Reject::Syntax),
    };
    state.exit = Some(Exit::Log(start));
    Ok(Action::Replies(Vec::new()))
}

/// Both forms share one permission, so that no archiver can run without being listed.
fn archived(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    const JSON_BYTES_MAX: usize = 1 << 10;
    match &words[2..] {
        [by, json] if by.eq_ignore_ascii_case(b"by") && json.len() <= JSON_BYTES_MAX => {
            let archiver: Archiver = serde_json::from_slice(json).map_err(|_| Reject::Syntax)?;
            service.core.metrics().archivers.insert(archiver.name.clone(), archiver);
            Ok(Action::Reply(Reply::Ok))
        }
        [stored, restorable, restorable_unix_ms, gap_unix_ms] => {
            Ok(report(Change::RecordArchive(ArchiveRecord {
                stored: Index(integer(stored)?),
                restorable: Index(integer(restorable)?),
                restorable_unix_ms: integer(restorable_unix_ms)?,
                gap_unix_ms: integer(gap_unix_ms)?,
            })))
        }
        _ => Err(Reject::Syntax),
    }
}

fn forget_archive(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    Ok(change(Change::ForgetArchive, state))
}

fn doctor(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    let service = state.service.clone();
    let user = state.user.clone().ok_or(Reject::NoAuth)?;
    Ok(later(async move { to_reply(&service.diagnose(&user).await) }))
}

fn slow(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    let service = state.service.clone();
    let user = state.user.clone().ok_or(Reject::NoAuth)?;
    Ok(later(async move { to_reply(&service.slow_requests(&user).await) }))
}

fn health(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    let wants_json = match &words[2..] {
        [] => false,
        [option] if option.eq_ignore_ascii_case(b"json") => true,
        _ => return Err(Reject::Syntax),
    };
    let diagnostics = service.diagnostics.clone();
    Ok(later(async move {
        match diagnostics.health().await {
            health if wants_json => to_reply(&health),
            health if health.leader.is_none() => reply::error(format_args!("NOTREADY {health}")),
            health => bulk(health.to_string()),
        }
    }))
}

fn server_status(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let status = status::of_server(&service.core, &service.settings);
    Ok(to_reply(&ServerStatus { proxies: service.proxies(), is_proxied: state.proxy.is_some(), ..status }))
}

/// Identifies the server. No login is required, so that a client can check the identity before it
/// sends a password.
fn id(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    state.is_standalone = true;
    let outage = service.core.notices().borrow().outage;
    Ok(identify(&service.core.members(), service.settings.node, outage).to_reply())
}

/// Lists the members for client libraries, which may have no JSON parser.
fn members(_: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let rows = status::members(&service.core).into_iter().map(|member| {
        let id = Reply::Integer(member.id.cast_signed());
        Reply::Array(vec![id, bulk(member.role.to_string()), bulk(member.client), bulk(member.peer)])
    });
    Ok(Reply::Array(rows.collect()))
}

/// Returns this server's view of the shard map.
///
/// The command requires a login but no ACL permission. A missing permission would go unnoticed
/// until a split locked the user out, and `MOVED` reveals these addresses to every user anyway.
fn shards(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    if !state.is_authenticated() {
        return Err(Reject::NoAuth);
    }
    let topology = service.topology();
    let leader = service.core.status().replica.leader;
    let mut own: Vec<_> = topology.members.iter().filter(|(_, member)| member.takes_clients()).collect();
    own.sort_by_key(|(node, _)| (Some(*node) != leader, *node != service.settings.node));
    Ok(topology.shards(own.iter().map(|(_, member)| member.addresses.client.clone()).collect()).to_reply())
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
            "ERR not executed: specify at most {ADDRESSES_MAX} peer addresses, each as host:port"
        ))
    })?;
    submit(Input::Meet(addresses), service)
}

fn pin(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Action, Reject> {
    let slot = match words[3].eq_ignore_ascii_case(b"none") {
        true => None,
        false => Some(Slot::new(integer::<u64>(&words[3])?).ok_or(Reject::Syntax)?),
    };
    Ok(change(Change::Pin { database: database(&words[2])?, slot }, state))
}

/// Begins, checks or cancels a split. The reply doesn't wait for the split's end.
fn split(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    let slot = || -> Result<Slot, Reject> { Slot::new(integer::<u64>(&words[2])?).ok_or(Reject::Syntax) };
    let servers = service.core.status().replica.membership.voters.len() as u8;
    let step = match &words[2..] {
        [word] if word.eq_ignore_ascii_case(b"cancel") => SplitStep::Abort(
            service.core.members().split.as_ref().map(|split| split.number).unwrap_or_default(),
        ),
        [_] => SplitStep::Begin { at: slot()?, servers },
        [_, word] if word.eq_ignore_ascii_case(b"check") => SplitStep::Check { at: slot()?, servers },
        _ => return Err(Reject::Syntax),
    };
    Ok(change(Change::Split(step), state))
}

/// Returns a list containing this server's client address, or an empty list if it isn't ready.
fn ready(_: &[Bytes], _: Option<&mut ConnectionState>, service: &Service) -> Result<Reply, Reject> {
    let status = service.core.status();
    let members = service.core.members();
    let is_ready = !status.is_draining && service.core.notices().borrow().outage.is_none();
    let own = members.get(service.settings.node).filter(|own| is_ready && own.takes_clients());
    let address = own.map(|own| own.addresses.client.clone());
    Ok(Reply::Array(address.into_iter().map(bulk).collect()))
}

fn concatenate(answers: Vec<Reply>) -> Reply {
    let list = |answer| if let Reply::Array(list) = answer { list } else { Vec::new() };
    Reply::Array(answers.into_iter().flat_map(list).collect())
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
            "ERR server {to} can't become leader: it isn't a voter (see PONTOON MEMBERS)"
        )));
    }
    let members = service.core.members();
    if let Some(to) = to
        && members.is_suspect(to)
        && replica.leader.is_some_and(|leader| !members.is_suspect(leader))
    {
        return Err(Reject::Other(format!(
            "ERR not executed: server {to}'s data has diverged; if it's correct, run `pontoon mismatch --trust {to}`"
        )));
    }
    if replica.leader.is_none() {
        return Err(Reject::Other(
            "NOTREADY not executed: there is currently no leader; try again, or run `pontoon status`"
                .to_string(),
        ));
    }
    submit(Input::Transfer(to), service)
}

fn submit(input: Input, service: &Service) -> Result<Reply, Reject> {
    let submitted = service.core.try_submit(input.into());
    submitted
        .map_err(|_| Reject::Other("NOTREADY not executed: this server is busy; try again".to_string()))?;
    Ok(Reply::Ok)
}
