//! `CLIENT`: inspects and manages the current connection and connections on all servers.

use std::{collections::BTreeSet, sync::Arc, task::Context, time::Duration};

use bytes::Bytes;
use pontoon_connection::{Progress, Task};
use pontoon_kv::{Command, NodeId, registry::*};
use pontoon_replica::Request;
use pontoon_resp::{Protocol, Reply};
use tokio::time::Instant;

use super::{
    Action, Reject,
    table::{Handler, ServerCommand, command, container, help},
    tracking,
    words::{integer, text},
};
use crate::client::{
    clients::ClientInfo,
    moving::Endpoint,
    service::Service,
    state::{ConnectionState, Exit, Replies},
};

pub(super) const COMMANDS: &[ServerCommand] =
    &[container("client", SUBCOMMANDS).summary("Inspects and manages connections")];

const OWN: Class = class(&[NOSCRIPT, LOADING, STALE]).of(Categories::CONNECTION);
const ALL: Class = OWN.and(ADMIN).and(NO_DATABASE);

pub(super) const SUBCOMMANDS: &[ServerCommand] = &[
    command("client|caching", 3, OWN, Handler::Action(tracking::caching))
        .takes("YES|NO")
        .summary("Chooses whether the keys of the next request are tracked, with OPTIN or OPTOUT"),
    command("client|getname", 2, OWN, Handler::Reply(get_name)).summary("Returns the name of the connection"),
    command("client|getredir", 2, OWN, Handler::Reply(tracking::redirection))
        .summary("Returns the id of the client that gets the invalidations"),
    help("client|help"),
    command("client|id", 2, OWN, Handler::Reply(id)).summary("Returns the id of the connection"),
    command("client|info", 2, OWN, Handler::Reply(info)).summary("Describes the connection"),
    command("client|kill", -3, ALL, Handler::AllPatiently(kill, add_killed))
        .audited()
        .takes("<ip:port> | [ID id] [TYPE type] [USER name] [ADDR ip:port] [LADDR ip:port] [MAXAGE seconds] [SKIPME YES|NO]")
        .summary("Closes connections"),
    command("client|list", -2, ALL, Handler::All(list, join))
        .takes("[TYPE type] [ID id...]")
        .summary("Describes the connections of all servers"),
    command("client|maint_notifications", -3, OWN, Handler::Reply(maintenance_notifications))
        .takes("ON|OFF [moving-endpoint-type <type>]")
        .summary("Enables MOVING pushes, which redirect the client before a shutdown"),
    command("client|no-evict", 3, ALL, Handler::Reply(switch))
        .takes("ON|OFF")
        .summary("No effect: any connection may be closed if clients use too much memory"),
    command("client|no-touch", 3, OWN, Handler::Reply(switch))
        .takes("ON|OFF")
        .summary("No effect: key access isn't tracked"),
    command("client|reply", 3, OWN, Handler::Reply(reply))
        .takes("ON|OFF|SKIP")
        .summary("Chooses whether requests get replies"),
    command("client|setinfo", 4, OWN, Handler::Slow(set_info, greet))
        .takes("LIB-NAME|LIB-VER <value>")
        .summary("Sets the client library's name or version"),
    command("client|setname", 3, OWN, Handler::Reply(set_name))
        .takes("<name>")
        .summary("Sets the connection name"),
    command("client|tracking", -3, OWN, Handler::Slow(tracking::switch_queued, tracking::switch))
        .takes("ON|OFF [REDIRECT id] [BCAST] [PREFIX prefix]... [OPTIN] [OPTOUT] [NOLOOP]")
        .summary("Controls invalidation messages for client-side caching"),
    command("client|trackinginfo", 2, OWN, Handler::Reply(tracking::info))
        .summary("Returns the options of CLIENT TRACKING"),
    command("client|unblock", -3, ALL, Handler::AllPatiently(unblock, |_, replies, _| any(replies)))
        .takes("<id> [TIMEOUT|ERROR]")
        .summary("Unblocks a client that is waiting in a blocking command"),
    command("client|unpause", 2, ALL, Handler::Reply(unpause))
        .summary("No effect: clients are never paused"),
];

/// Maximum length of a name. Names stay in memory for as long as the connection is open.
const NAME_BYTES_MAX: usize = 1024;

fn id(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    Ok(Reply::Integer(state.client.id().cast_signed()))
}

fn info(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    state.publish(Instant::now(), state.input_bytes);
    Ok(lines([&*state.client]))
}

fn list(words: &[Bytes], state: Option<&mut ConnectionState>, service: &Service) -> Result<Reply, Reject> {
    if let Some(state) = state {
        state.publish(Instant::now(), state.input_bytes);
    }
    let clients = service.clients.list();
    let clients = clients.iter().map(|client| &**client);
    match &words[2..] {
        [] => Ok(lines(clients)),
        [option, kind] if text(option) == "type" => {
            let kind = subscribers(kind)?;
            Ok(lines(clients.filter(|client| Some(client.is_subscriber()) == kind)))
        }
        [option, ids @ ..] if text(option) == "id" && !ids.is_empty() => {
            let ids: Result<BTreeSet<u64>, Reject> =
                ids.iter().map(|id| client_id(id, "Invalid client ID")).collect();
            let ids = ids?;
            Ok(lines(clients.filter(|client| ids.contains(&client.id()))))
        }
        _ => Err(Reject::Syntax),
    }
}

fn lines<'a>(clients: impl IntoIterator<Item = &'a ClientInfo>) -> Reply {
    let text: String = clients.into_iter().map(ClientInfo::line).collect();
    Reply::Verbatim(text.into())
}

/// Joins the client lists of all servers.
fn join(replies: Vec<Reply>) -> Reply {
    let texts = replies.into_iter().filter_map(|reply| match reply {
        Reply::Verbatim(text) => Some(text),
        _ => None,
    });
    Reply::Verbatim(texts.collect::<Vec<_>>().concat().into())
}

fn client_id(text: &[u8], error: &str) -> Result<u64, Reject> {
    integer(text).ok().filter(|id| *id > 0).ok_or_else(|| Reject::Other(format!("ERR {error}")))
}

/// Whether clients of this type are subscribers. `None`: no client has this type.
fn subscribers(kind: &[u8]) -> Result<Option<bool>, Reject> {
    match &*text(kind) {
        "normal" => Ok(Some(false)),
        "pubsub" => Ok(Some(true)),
        "master" | "slave" | "replica" => Ok(None),
        _ => Err(Reject::Other(format!("ERR Unknown client type '{}'", String::from_utf8_lossy(kind)))),
    }
}

fn kill(words: &[Bytes], state: Option<&mut ConnectionState>, service: &Service) -> Result<Reply, Reject> {
    if let [address] = &words[2..] {
        let is_meant = |client: &ClientInfo| client.address.to_string().as_bytes() == address;
        return Ok(match kill_all(is_meant, state, service) {
            0 => Reply::Error("ERR No such client".into()),
            _ => Reply::Ok,
        });
    }
    let (pairs, rest) = words[2..].as_chunks();
    let mut id = None;
    let mut address = None;
    let mut local_address = None;
    let mut kind = None;
    let mut user = None;
    let mut skips_caller = true;
    let mut age_min = Duration::ZERO;
    for [option, value] in pairs {
        match &*text(option) {
            "id" => id = Some(client_id(value, "client-id should be greater than 0")?),
            "type" => kind = Some(subscribers(value)?),
            // Another member must answer, even if it hasn't learned of a new user yet.
            "user" if state.is_some() && service.users().get(value).is_none() => {
                return Err(Reject::Other(format!("ERR No such user '{}'", String::from_utf8_lossy(value))));
            }
            "user" => user = Some(value),
            "addr" => address = Some(value),
            "laddr" => local_address = Some(value),
            "maxage" => age_min = age(value)?,
            "skipme" => skips_caller = yes(value)?,
            _ => return Err(Reject::Syntax),
        }
    }
    if !rest.is_empty() {
        return Err(Reject::Syntax);
    }
    let own_id = state.as_ref().map(|state| state.client.id());
    let is_meant = |client: &ClientInfo| {
        kind.is_none_or(|kind| Some(client.is_subscriber()) == kind)
            && user.is_none_or(|user| client.labels().user == user)
            && id.is_none_or(|id| id == client.id())
            && address.is_none_or(|address| client.address.to_string().as_bytes() == address)
            && local_address.is_none_or(|address| client.local_address.to_string().as_bytes() == address)
            && client.connected.elapsed() >= age_min
            && !(skips_caller && Some(client.id()) == own_id)
    };
    Ok(Reply::Integer(kill_all(is_meant, state, service)))
}

fn age(seconds: &[u8]) -> Result<Duration, Reject> {
    match integer::<i64>(seconds) {
        Ok(seconds @ 1..) => Ok(Duration::from_secs(seconds.cast_unsigned())),
        Ok(_) => Err(Reject::Other("ERR maxage should be greater than 0".to_string())),
        Err(_) => Err(Reject::Other("ERR maxage is not an integer or out of range".to_string())),
    }
}

/// Closes the connections that `is_meant` selects. The caller's own connection closes after the
/// reply.
fn kill_all(
    is_meant: impl Fn(&ClientInfo) -> bool,
    mut state: Option<&mut ConnectionState>,
    service: &Service,
) -> i64 {
    let mut killed = 0;
    for client in service.clients.list().iter().filter(|client| is_meant(client)) {
        killed += 1;
        match &mut state {
            Some(state) if state.client.number == client.number => state.exit = Some(Exit::Quit),
            _ => service.clients.kill(client),
        }
    }
    killed
}

/// Adds up the numbers of closed connections. `CLIENT KILL ip:port` succeeds if any server had that
/// client.
///
/// A count would hide that a missing server may still have matching clients. It's unambiguous only
/// for a single client, and an error would break those who close their own while a server is down.
fn add_killed(words: &[Bytes], replies: Vec<Reply>, missing: &[NodeId]) -> Reply {
    let is_selective = |option: &Bytes| matches!(&*text(option), "id" | "addr");
    let names_client = words.len() == 3 || words[2..].iter().step_by(2).any(is_selective);
    if !names_client && !missing.is_empty() {
        let ids: Vec<_> = missing.iter().map(|node| node.0).collect();
        let error = format!(
            "INCOMPLETE executed, but not confirmed by {}: {} connections were closed. A stopped server has \
             no clients; otherwise, retry outside a transaction once `pontoon status` shows it as \
             available, or revoke the user's permissions",
            pontoon_admin::name_all("server", &ids),
            sum(&replies)
        );
        return Reply::Error(error.into());
    }
    match replies.iter().find(|reply| **reply == Reply::Ok) {
        Some(ok) => ok.clone(),
        None if matches!(replies[0], Reply::Error(_)) => replies.into_iter().next().expect("there is one"),
        None => add(replies),
    }
}

fn add(replies: Vec<Reply>) -> Reply {
    Reply::Integer(sum(&replies))
}

fn sum(replies: &[Reply]) -> i64 {
    replies.iter().map(|reply| if let Reply::Integer(number) = reply { *number } else { 0 }).sum()
}

pub(super) fn yes(word: &[u8]) -> Result<bool, Reject> {
    match &*text(word) {
        "yes" => Ok(true),
        "no" => Ok(false),
        _ => Err(Reject::Syntax),
    }
}

pub(super) fn on(word: &[u8]) -> Result<bool, Reject> {
    match &*text(word) {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err(Reject::Syntax),
    }
}

fn switch(words: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    on(&words[2]).map(|_| Reply::Ok)
}

fn maintenance_notifications(
    words: &[Bytes],
    state: &mut ConnectionState,
    service: &Service,
) -> Result<Reply, Reject> {
    let endpoint = match &words[3..] {
        [] => Endpoint::Any,
        [option, kind] if text(option) == "moving-endpoint-type" => match &*text(kind) {
            "internal-ip" | "external-ip" => Endpoint::Any,
            // redis-py asks for a name whenever it has connected to one. Only TLS needs a name.
            "internal-fqdn" | "external-fqdn" if service.tls.is_none() => Endpoint::Any,
            "internal-fqdn" | "external-fqdn" => Endpoint::Name,
            "none" => Endpoint::None,
            _ => return Err(Reject::Syntax),
        },
        _ => return Err(Reject::Syntax),
    };
    let refuse = |reason: &str| Err(Reject::Other(format!("ERR not executed: {reason}")));
    match on(&words[2])? {
        false => state.maintenance = None,
        // The proxy moves its client itself. After a push, the client would bypass the proxy.
        true if state.proxy.is_some() => {}
        true if !service.settings.moves_clients => return refuse("this server was started with --no-moving"),
        true if state.protocol == Protocol::Resp2 => return refuse("pushes need RESP3: send HELLO 3 first"),
        true => state.want_maintenance_notifications(endpoint),
    }
    Ok(Reply::Ok)
}

fn reply(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    let replies = match &*text(&words[2]) {
        "on" => Replies::On,
        "off" => Replies::Off,
        "skip" if state.replies == Replies::Off => Replies::Off,
        "skip" => Replies::SkipNext,
        _ => return Err(Reject::Syntax),
    };
    state.check_direct("send it outside of the transaction")?;
    state.replies = replies;
    Ok(Reply::Ok)
}

fn get_name(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    let name = state.client.labels().name.clone();
    Ok(if name.is_empty() { Reply::Nil } else { Reply::Bytes(name) })
}

fn set_name(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    rename(&words[2], state).map(|()| Reply::Ok)
}

pub(super) fn rename(name: &Bytes, state: &ConnectionState) -> Result<(), Reject> {
    state.client.labels().name = plain(name, "Client names")?;
    Ok(())
}

/// Handles `CLIENT SETINFO`, which most libraries send on connect.
///
/// A library that reconnects after a timeout is about to retry its write. So while abandoned
/// requests are in flight, the reply is delayed until the cluster serves or refuses a read. `HELLO`
/// and `AUTH` aren't delayed, because operators need them during an outage.
fn greet(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    let reply = set_info(words, state, service)?;
    if state.proxy.is_some() {
        return Ok(Action::Reply(reply));
    }
    // The thread of the old connection may not have noticed yet that it's closed.
    let mut threads: Vec<_> =
        service.core.reactors().iter().map(|thread| Box::pin(thread.catch_up())).collect();
    Ok(Action::Task(Task::new(move |state: &mut ConnectionState, wakeup| {
        if wakeup.answer.is_some() {
            return Progress::Replies(vec![reply.clone()]);
        }
        let mut context = Context::from_waker(wakeup.waker);
        let was_catching_up = !threads.is_empty();
        threads.retain_mut(|thread| thread.as_mut().poll(&mut context).is_pending());
        if !was_catching_up || !threads.is_empty() {
            Progress::Wait(None)
        } else if Arc::strong_count(&state.service.abandoned) > 1 {
            Progress::Submit(Request::Plain(Command::barrier()))
        } else {
            Progress::Replies(vec![reply.clone()])
        }
    })))
}

fn set_info(words: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    match &*text(&words[2]) {
        "lib-name" => state.client.labels().library = plain(&words[3], "lib-name")?,
        "lib-ver" => state.client.labels().library_version = plain(&words[3], "lib-ver")?,
        other => return Err(Reject::Other(format!("ERR Unrecognized option '{other}'"))),
    }
    Ok(Reply::Ok)
}

/// Checks a name, and returns a copy. A slice would keep the whole request in memory.
fn plain(value: &Bytes, what: &str) -> Result<Bytes, Reject> {
    if value.len() > NAME_BYTES_MAX {
        return Err(Reject::Other(format!("ERR {what} cannot be longer than {NAME_BYTES_MAX} bytes.")));
    }
    if !value.iter().all(u8::is_ascii_graphic) {
        return Err(Reject::Other(format!(
            "ERR {what} cannot contain spaces, newlines or special characters."
        )));
    }
    Ok(Bytes::copy_from_slice(value))
}

fn unblock(words: &[Bytes], _: Option<&mut ConnectionState>, service: &Service) -> Result<Reply, Reject> {
    let id = integer::<i64>(&words[2])?;
    let reply = match &words[3..] {
        [] => Reply::NullArray,
        [how] if text(how) == "timeout" => Reply::NullArray,
        [how] if text(how) == "error" => Reply::Error("UNBLOCKED client unblocked via CLIENT UNBLOCK".into()),
        _ => {
            let text = "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR";
            return Err(Reject::Other(text.to_string()));
        }
    };
    let clients = service.clients.list();
    // A link that the proxy has abandoned may still be blocked under the same id.
    let links = clients.iter().filter(|client| client.id().cast_signed() == id);
    Ok(any(links.map(|link| Reply::Integer(link.unblock(reply.clone()).into())).collect()))
}

fn any(replies: Vec<Reply>) -> Reply {
    Reply::Integer(replies.contains(&Reply::Integer(1)).into())
}

fn unpause(_: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    Ok(Reply::Ok)
}
