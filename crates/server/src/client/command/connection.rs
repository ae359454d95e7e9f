//! Connection commands: `AUTH`, `HELLO`, `PING`, `SELECT` and the like.

use std::time::Duration;

use bytes::Bytes;
use pontoon_connection::{Progress, Task, copies};
use pontoon_kv::{Command, Database, REDIS_VERSION, acl::DEFAULT_USER, registry::*};
use pontoon_replica::{Answer, Request};
use pontoon_resp::{Protocol, Reply, cluster::SlotRange};
use tokio::time::{Instant, sleep};

use super::{
    Action, Reject,
    client::rename,
    modules,
    pubsub::{is_changing, is_subscriber},
    table::{Handler, ServerCommand, command},
    words::{bulk, integer, text},
};
use crate::client::{
    reply,
    service::Service,
    state::{ConnectionState, Exit},
};

/// Pause before a refused login is tried again.
const WRONG_PASSWORD_PAUSE: Duration = Duration::from_millis(500);

const FIRST_STEPS: Class =
    class(&[NOSCRIPT, LOADING, STALE, FAST, NO_AUTH, ALLOW_BUSY]).of(Categories::CONNECTION);
const ANYTIME: Class = FIRST_STEPS.and(NOT_QUEUED).and(FOR_SUBSCRIBERS);

pub(super) const COMMANDS: &[ServerCommand] = &[
    command("auth", -2, FIRST_STEPS, Handler::Action(auth))
        .takes("[<user>] <password>")
        .summary("Authenticates the connection"),
    ServerCommand::new(ECHO, Handler::Reply(echo)),
    command("hello", -1, FIRST_STEPS, Handler::Action(hello))
        .takes("[2|3 [AUTH <user> <password>] [SETNAME <name>]]")
        .summary("Chooses RESP2 or RESP3"),
    ServerCommand::new(PING, Handler::Slow(ping, ping_in_turn)),
    command("quit", -1, ANYTIME, Handler::Reply(quit))
        .summary("Closes the connection after the pending replies"),
    command("reset", 1, ANYTIME, Handler::Reply(reset)).summary("Resets the connection to its initial state"),
    ServerCommand::new(SELECT, Handler::Reply(select)),
];

fn ping(arguments: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    match arguments {
        // A RESP2 client with subscriptions expects the reply in the form of a message.
        [_, message @ ..]
            if message.len() < 2 && is_subscriber(state) && state.protocol == Protocol::Resp2 =>
        {
            let message = message.first().cloned().unwrap_or_default();
            Ok(Reply::Array(vec![bulk("pong"), Reply::Bytes(message)]))
        }
        [_] => Ok(Reply::Status("PONG".into())),
        [_, message] => Ok(Reply::Bytes(message.clone())),
        _ => Err(Reject::Arity("ping")),
    }
}

/// Handles `PING`, whose reply depends on whether the pending subscription changes succeed.
fn ping_in_turn(
    arguments: &[Bytes],
    state: &mut ConnectionState,
    service: &Service,
) -> Result<Action, Reject> {
    let reply = ping(arguments, state, service)?;
    if !is_changing(state) {
        return Ok(Action::Reply(reply));
    }
    let arguments = copies(arguments);
    let bytes = reply.bytes() as usize;
    let task = Task::in_turn(move |state: &mut ConnectionState, _| {
        let service = state.service.clone();
        Progress::Replies(vec![ping(&arguments, state, &service).unwrap_or_else(reply::error)])
    });
    Ok(Action::Task(task.with_bytes(bytes)))
}

fn echo(arguments: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    Ok(Reply::Bytes(arguments[1].clone()))
}

fn quit(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    state.exit = Some(Exit::Quit);
    Ok(Reply::Ok)
}

fn reset(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    state.reset();
    Ok(Reply::Status("RESET".into()))
}

fn select(arguments: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Reply, Reject> {
    state.database = database(&arguments[1])?;
    Ok(Reply::Ok)
}

pub(super) fn database(word: &[u8]) -> Result<Database, Reject> {
    let database = u8::try_from(integer::<i64>(word)?).ok().and_then(Database::new);
    database.ok_or_else(|| Reject::Other("ERR DB index is out of range".to_string()))
}

fn auth(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    log_in(try_auth, words, state, service)
}

fn hello(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    log_in(try_hello, words, state, service)
}

/// Tries a login. After a wrong name or password, tries again after a pause, which slows down
/// attackers, and lets this server learn of a new user.
fn log_in(
    attempt: fn(&[Bytes], &mut ConnectionState, &Service) -> Result<Reply, Reject>,
    words: &[Bytes],
    state: &mut ConnectionState,
    service: &Service,
) -> Result<Action, Reject> {
    let words = match attempt(words, state, service) {
        Err(Reject::WrongPassword(_)) => copies(words),
        Ok(reply) if must_confirm(state, service) => return Ok(confirm_login(reply)),
        result => return result.map(Action::Reply),
    };
    let again = move |state: &mut ConnectionState, ()| {
        let service = state.service.clone();
        let result = attempt(&words, state, &service);
        if let Err(Reject::WrongPassword(name)) = &result {
            service.access_log.on_refused_login(&words[0], name, state);
        }
        result.unwrap_or_else(reply::error)
    };
    Ok(Action::Task(Task::after(async { sleep(WRONG_PASSWORD_PAUSE).await }, again)))
}

/// Whether a proxy link's login needs explicit confirmation. Normally the next request confirms it,
/// but in a sharded cluster all requests may go to other shards.
fn must_confirm(state: &ConnectionState, service: &Service) -> bool {
    state.proxy.is_some()
        && state.has_unconfirmed_password()
        && service.core.members().slots != SlotRange::ALL
}

/// Delays the reply until a read has confirmed the login. After that, removing the password no
/// longer closes the connection.
fn confirm_login(reply: Reply) -> Action {
    let read = Request::Plain(Command::barrier());
    Action::Task(Task::after_answer(read, |state: &mut ConnectionState, answer| match answer {
        Answer::Reply(_) => {
            state.on_executed(Instant::now());
            Progress::Replies(vec![reply])
        }
        failure => Progress::Answer(failure),
    }))
}

fn try_auth(arguments: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let (name, password): (&[u8], &[u8]) = match arguments {
        [_, password]
            if service.users().default_user().is_open() && !service.is_parent(DEFAULT_USER, password) =>
        {
            return Err(Reject::Other(
                "ERR AUTH <password> called without any password configured for the default user. \
                 Are you sure your configuration is correct?"
                    .to_string(),
            ));
        }
        [_, password] => (DEFAULT_USER, password),
        [_, name, password] => (name, password),
        _ => return Err(Reject::Syntax),
    };
    match state.authenticate(name, password, service) {
        true => Ok(Reply::Ok),
        false => Err(Reject::WrongPassword(Bytes::copy_from_slice(name))),
    }
}

/// Handles `HELLO`. An error may leave the client authenticated, but changes nothing else.
fn try_hello(arguments: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let protocol = match arguments.get(1).map(|version| integer::<i64>(version)) {
        None => state.protocol,
        Some(Ok(2)) => Protocol::Resp2,
        Some(Ok(3)) => Protocol::Resp3,
        Some(Ok(_)) => return Err(Reject::Other("NOPROTO unsupported protocol version".to_string())),
        Some(Err(_)) => {
            return Err(Reject::Other("ERR Protocol version is not an integer or out of range".to_string()));
        }
    };
    let mut options = arguments.get(2..).unwrap_or_default();
    let mut login = None;
    let mut name = None;
    while let [option, rest @ ..] = options {
        options = match (text(option).as_str(), rest) {
            ("auth", [user, password, rest @ ..]) => {
                login = Some((user, password));
                rest
            }
            ("setname", [given, rest @ ..]) => {
                name = Some(given);
                rest
            }
            _ => {
                let shown = String::from_utf8_lossy(&option[..option.len().min(128)]);
                return Err(Reject::Other(format!("ERR Syntax error in HELLO option '{shown}'")));
            }
        };
    }
    if let Some((user, password)) = login
        && !state.authenticate(user, password, service)
    {
        return Err(Reject::WrongPassword(user.clone()));
    }
    if !state.is_authenticated() {
        return Err(Reject::Other(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> \
             option can be used to authenticate the client and select the RESP protocol version at the same time"
                .to_string(),
        ));
    }
    if let Some(name) = name {
        rename(name, state)?;
    }
    state.protocol = protocol;
    Ok(greeting(state))
}

fn greeting(state: &ConnectionState) -> Reply {
    let version = match state.protocol {
        Protocol::Resp2 => 2,
        Protocol::Resp3 => 3,
    };
    Reply::Map(vec![
        // redis-py and Jedis refuse to cache the keys of a server with another name.
        (bulk("server"), bulk("redis")),
        (bulk("version"), bulk(REDIS_VERSION)),
        (bulk("proto"), Reply::Integer(version)),
        (bulk("id"), Reply::Integer(state.client.id().cast_signed())),
        (bulk("mode"), bulk(state.mode())),
        // Every server takes writes.
        (bulk("role"), bulk("master")),
        (bulk("modules"), modules::list(state.service.level())),
    ])
}
