//! Commands about the connection.

use bytes::Bytes;
use pontoon_kv::{Database, acl::DEFAULT_USER, registry::*};
use pontoon_wire::resp::{Protocol, Value};

use super::{
    Action, Deferred, Handler, Reject, ServerCommand, bulk, client::rename, command, copies,
    info::REDIS_VERSION, integer, pubsub::is_subscriber, text,
};
use crate::client::{reply, service::Service, state::ConnectionState};

const FIRST_STEPS: Class =
    class(&[NOSCRIPT, LOADING, STALE, FAST, NO_AUTH, ALLOW_BUSY]).of(Categories::CONNECTION);
const ANYTIME: Class = FIRST_STEPS.and(NOT_QUEUED).and(FOR_SUBSCRIBERS);

pub(super) const COMMANDS: &[ServerCommand] = &[
    command("auth", -2, FIRST_STEPS, Handler::Action(auth)).summary("Authenticates the connection"),
    ServerCommand::new(ECHO, Handler::Value(echo)),
    command("hello", -1, FIRST_STEPS, Handler::Action(hello))
        .summary("Chooses RESP2 or RESP3: HELLO [protover [AUTH user password] [SETNAME name]]"),
    ServerCommand::new(PING, Handler::Value(ping)),
    command("quit", -1, ANYTIME, Handler::Value(quit))
        .summary("Closes the connection after the pending replies"),
    command("reset", 1, ANYTIME, Handler::Value(reset)).summary("Resets the connection to its first state"),
    ServerCommand::new(SELECT, Handler::Value(select)),
];

fn ping(arguments: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Value, Reject> {
    match arguments {
        // A RESP2 client with subscriptions expects the reply in the form of a message.
        [_, message @ ..]
            if message.len() < 2 && is_subscriber(state) && state.protocol == Protocol::Resp2 =>
        {
            let message = message.first().cloned().unwrap_or_default();
            Ok(Value::Array(vec![bulk("pong"), Value::Bulk(message)]))
        }
        [_] => Ok(Value::Simple("PONG".into())),
        [_, message] => Ok(Value::Bulk(message.clone())),
        _ => Err(Reject::Arity("ping")),
    }
}

fn echo(arguments: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Value, Reject> {
    Ok(Value::Bulk(arguments[1].clone()))
}

fn quit(_: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Value, Reject> {
    state.leaving = true;
    Ok(Value::OK)
}

fn reset(_: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Value, Reject> {
    state.reset(service);
    Ok(Value::Simple("RESET".into()))
}

fn select(arguments: &[Bytes], state: &mut ConnectionState, _: &Service) -> Result<Value, Reject> {
    state.database = database(&arguments[1])?;
    Ok(Value::OK)
}

pub(super) fn database(word: &[u8]) -> Result<Database, Reject> {
    let database = u8::try_from(integer::<i64>(word)?).ok().and_then(Database::new);
    database.ok_or_else(|| Reject::Other("ERR DB index is out of range".to_string()))
}

fn auth(arguments: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
    let (name, password): (&[u8], &[u8]) = match arguments {
        [_, _] if service.users().default_user().is_open() => {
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
    Ok(match state.authenticate(name, password, service) {
        true => Action::Reply(Value::OK),
        false => refuse(arguments, name),
    })
}

fn refuse(words: &[Bytes], name: &[u8]) -> Action {
    Action::Deferred(Deferred::RefusedLogin { words: copies(words), name: Bytes::copy_from_slice(name) })
}

/// Tries a refused login again, because this server may have learned of a new user meanwhile.
pub(crate) fn retry_login(words: &[Bytes], state: &mut ConnectionState, service: &Service) -> Value {
    let log_in = if words[0].eq_ignore_ascii_case(b"hello") { hello } else { auth };
    match log_in(words, state, service) {
        Ok(Action::Reply(reply)) => reply,
        Ok(Action::Deferred(Deferred::RefusedLogin { name, .. })) => {
            service.access_log.on_refused_login(&words[0], &name, state);
            reply::error("WRONGPASS invalid username-password pair or user is disabled.")
        }
        Ok(_) => unreachable!("a login has no other results"),
        Err(reject) => reply::error(reject),
    }
}

/// Handles `HELLO`. An error may leave the client authenticated, but changes nothing else.
fn hello(arguments: &[Bytes], state: &mut ConnectionState, service: &Service) -> Result<Action, Reject> {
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
    let mut name = None;
    while let [option, rest @ ..] = options {
        options = match (text(option).as_str(), rest) {
            ("auth", [name, password, rest @ ..]) => {
                if !state.authenticate(name, password, service) {
                    return Ok(refuse(arguments, name));
                }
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
    Ok(Action::Reply(greeting(state)))
}

fn greeting(state: &ConnectionState) -> Value {
    let version = match state.protocol {
        Protocol::Resp2 => 2,
        Protocol::Resp3 => 3,
    };
    Value::Map(vec![
        (bulk("server"), bulk("pontoon")),
        (bulk("version"), bulk(REDIS_VERSION)),
        (bulk("proto"), Value::Integer(version)),
        (bulk("id"), Value::Integer(state.client.id.cast_signed())),
        (bulk("mode"), bulk("standalone")),
        // Every server takes writes.
        (bulk("role"), bulk("master")),
        (bulk("modules"), Value::Array(Vec::new())),
    ])
}
