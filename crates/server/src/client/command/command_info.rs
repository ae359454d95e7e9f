//! `COMMAND`: descriptions of all commands, from their specs.

use bytes::Bytes;
use pontoon_kv::{
    Command, Database,
    glob::matches,
    registry::{self, *},
};
use pontoon_wire::resp::Value;

use super::{
    Handler, Reject, SERVER_COMMANDS, ServerCommand, bulk, command, find_server_command, help, session, text,
};
use crate::client::{service::Service, state::ConnectionState};

const FLAGS: Class = class(&[LOADING, STALE]).of(Categories::CONNECTION);

pub(super) const COMMANDS: &[ServerCommand] =
    &[command("command", -1, FLAGS, Handler::Subcommands(SUBCOMMANDS)).summary("Describes the commands")];

const SUBCOMMANDS: &[ServerCommand] = &[
    command("command|count", 2, FLAGS, Handler::Value(count)).summary("Returns the number of commands"),
    command("command|docs", -2, FLAGS, Handler::Value(docs))
        .takes("[<command>...]")
        .summary("Describes commands in words"),
    command("command|getkeys", -3, FLAGS, Handler::Value(get_keys))
        .takes("<command> [<argument>...]")
        .summary("Returns the keys among the arguments"),
    help("command|help"),
    command("command|info", -2, FLAGS, Handler::Value(info))
        .takes("[<command>...]")
        .summary("Describes commands for client libraries"),
    command("command|list", -2, FLAGS, Handler::Value(list))
        .takes("[FILTERBY MODULE <name> | ACLCAT <category> | PATTERN <pattern>]")
        .summary("Returns the names of all commands"),
];

/// Version of Pontoon that introduced all commands so far.
const SINCE: &str = "0.1.0";

/// Reply to `COMMAND` without a subcommand.
pub(super) fn all() -> Value {
    Value::Array(specs().map(describe).collect())
}

/// Returns the command names in a request. Limits their number, because the reply describes each
/// command, which takes much more memory than a name.
fn names(words: &[Bytes]) -> Result<&[Bytes], Reject> {
    const NAMES_MAX: usize = 1000;
    let names = &words[2..];
    match names.len() {
        0..=NAMES_MAX => Ok(names),
        _ => Err(Reject::Other(format!("ERR not executed: ask for up to {NAMES_MAX} commands at once"))),
    }
}

fn info(words: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Value, Reject> {
    let describe = |name: &Bytes| find(name).map_or(Value::Null, describe);
    Ok(match names(words)? {
        [] => all(),
        names => Value::Array(names.iter().map(describe).collect()),
    })
}

fn docs(words: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Value, Reject> {
    Ok(Value::Map(match names(words)? {
        [] => specs().map(document).collect(),
        names => names.iter().filter_map(|name| find(name)).map(document).collect(),
    }))
}

fn count(_: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Value, Reject> {
    Ok(Value::Integer(specs().count() as i64))
}

fn list(words: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Value, Reject> {
    let [_, _, filter, kind, value] = words else {
        return if words.len() == 2 { Ok(names_if(|_| true)) } else { Err(Reject::Syntax) };
    };
    if text(filter) != "filterby" {
        return Err(Reject::Syntax);
    }
    let value = text(value);
    match &*text(kind) {
        "module" => Ok(Value::Array(Vec::new())),
        "aclcat" => {
            let category = Categories::find(value.as_bytes()).unwrap_or(Categories::empty());
            Ok(names_if(|spec| spec.is_in(category)))
        }
        "pattern" => Ok(names_if(|spec| matches(value.as_bytes(), spec.name.as_bytes()))),
        _ => Err(Reject::Syntax),
    }
}

/// Names of the commands and subcommands that a filter accepts.
pub(super) fn names_if(is_wanted: impl Fn(&Spec) -> bool) -> Value {
    let all = specs().flat_map(|spec| [spec].into_iter().chain(subcommands(spec)));
    Value::Array(all.filter(|spec| is_wanted(spec)).map(|spec| bulk(spec.name)).collect())
}

pub(super) fn subcommands(spec: &'static Spec) -> impl Iterator<Item = &'static Spec> {
    let of_server =
        find_server_command(spec.name.as_bytes()).into_iter().flat_map(ServerCommand::subcommands);
    spec.subcommands().iter().chain(of_server.map(ServerCommand::spec))
}

fn specs() -> impl Iterator<Item = &'static Spec> {
    registry::specs().chain(SERVER_COMMANDS.into_iter().flatten().map(|command| &command.spec))
}

/// Finds a command, or a subcommand by a name such as `config|get`.
pub(super) fn find(name: &[u8]) -> Option<&'static Spec> {
    let command = name.split(|byte| *byte == b'|').next()?;
    let spec = registry::find(command).or_else(|| find_server_command(command).map(ServerCommand::spec))?;
    [spec].into_iter().chain(subcommands(spec)).find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

fn get_keys(words: &[Bytes], _: &mut ConnectionState, _: &Service) -> Result<Value, Reject> {
    let words = &words[2..];
    let spec = find(&words[0]).ok_or_else(|| Reject::Other("ERR Invalid command specified".to_string()))?;
    if spec.check_arity(words.len() - 1).is_err() {
        let text = "ERR Invalid number of arguments specified for command";
        return Err(Reject::Other(text.to_string()));
    }
    let command = Command::parse(Database::default(), session::unwrapped(spec, words));
    let parts = command.iter().flat_map(Command::parts);
    let keys = parts.flat_map(|part| part.spec().named_keys(part.args()));
    let keys: Vec<_> = keys.cloned().map(Value::Bulk).collect();
    if keys.is_empty() && !spec.has(RUNS_SCRIPT) {
        let text = match spec.has(MOVABLEKEYS) {
            true => "ERR Invalid arguments specified for command",
            false => "ERR The command has no key arguments",
        };
        return Err(Reject::Other(text.to_string()));
    }
    Ok(Value::Array(keys))
}

/// Describes a command in the ten fields of Redis 7. Tips and key specifications are empty.
fn describe(spec: &'static Spec) -> Value {
    let (first, last, step) = match spec.keys {
        Keys::Range { first, last, step } => (first, last, step),
        Keys::FirstAndCounted => (1, 1, 1),
        Keys::Counted(_) | Keys::CountedPairs | Keys::Streams | Keys::Any | Keys::AnyAndNamed(_) => (0, 0, 0),
    };
    let names = |names: &mut dyn Iterator<Item = String>| {
        Value::Set(names.map(|name| Value::Simple(name.into())).collect())
    };
    Value::Array(vec![
        bulk(spec.name),
        Value::Integer(spec.arity.into()),
        names(&mut spec.flag_names()),
        Value::Integer(first.into()),
        Value::Integer(last.into()),
        Value::Integer(step.into()),
        names(&mut spec.categories().names().map(|name| format!("@{name}"))),
        Value::Array(Vec::new()),
        Value::Array(Vec::new()),
        Value::Array(subcommands(spec).map(describe).collect()),
    ])
}

fn document(spec: &'static Spec) -> (Value, Value) {
    let fields = [("summary", spec.summary.into()), ("since", SINCE.into()), ("group", spec.group())];
    (bulk(spec.name), Value::Map(fields.into_iter().map(|(name, text)| (bulk(name), bulk(text))).collect()))
}
