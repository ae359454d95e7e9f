//! `COMMAND`: descriptions of the commands that exist at the cluster's feature level.

use std::iter::{once, repeat};

use bytes::Bytes;
use pontoon_kv::{
    Command, Database, FeatureLevel, Levels,
    glob::matches,
    registry::{self, *},
};
use pontoon_resp::Reply;

use super::{
    Reject, modules, session,
    table::{Handler, SERVER_COMMANDS, ServerCommand, command, find_server_command, help},
    words::{bulk, text},
};
use crate::client::{service::Service, state::ConnectionState};

const FLAGS: Class = class(&[LOADING, STALE]).of(Categories::CONNECTION);

pub(super) const COMMANDS: &[ServerCommand] =
    &[command("command", -1, FLAGS, Handler::Subcommands(SUBCOMMANDS)).summary("Describes the commands")];

const SUBCOMMANDS: &[ServerCommand] = &[
    command("command|count", 2, FLAGS, Handler::Reply(count)).summary("Returns the number of commands"),
    command("command|docs", -2, FLAGS, Handler::Reply(docs))
        .takes("[<command>...]")
        .summary("Returns documentation for commands"),
    command("command|getkeys", -3, FLAGS, Handler::Reply(get_keys))
        .takes("<command> [<argument>...]")
        .summary("Returns the keys among the arguments"),
    command("command|getkeysandflags", -3, FLAGS, Handler::Reply(get_keys_and_flags))
        .takes("<command> [<argument>...]")
        .summary("Returns the keys among the arguments, and what the command does with each"),
    help("command|help"),
    command("command|info", -2, FLAGS, Handler::Reply(info))
        .takes("[<command>...]")
        .summary("Describes commands for client libraries"),
    command("command|list", -2, FLAGS, Handler::Reply(list))
        .takes("[FILTERBY MODULE <name> | ACLCAT <category> | PATTERN <pattern>]")
        .summary("Returns the names of all commands"),
];

/// Reply to `COMMAND` without a subcommand.
pub(super) fn all(level: FeatureLevel) -> Reply {
    Reply::Array(specs(level).map(describe).collect())
}

/// Returns the command names in a request. Limits their number, because the reply describes each
/// command, which takes much more memory than a name.
fn names(words: &[Bytes]) -> Result<&[Bytes], Reject> {
    const NAMES_MAX: usize = 1000;
    let names = &words[2..];
    match names.len() {
        0..=NAMES_MAX => Ok(names),
        _ => Err(Reject::Other(format!("ERR not executed: request at most {NAMES_MAX} commands at a time"))),
    }
}

fn info(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let describe = |name: &Bytes| find(name, service.level()).map_or(Reply::Nil, describe);
    Ok(match names(words)? {
        [] => all(service.level()),
        names => Reply::Array(names.iter().map(describe).collect()),
    })
}

fn docs(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    Ok(Reply::Map(match names(words)? {
        [] => specs(service.level()).map(document).collect(),
        names => names.iter().filter_map(|name| find(name, service.level())).map(document).collect(),
    }))
}

fn count(_: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    Ok(Reply::Integer(specs(service.level()).count() as i64))
}

fn list(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let level = service.level();
    let [_, _, filter, kind, value] = words else {
        return if words.len() == 2 { Ok(names_if(level, |_| true)) } else { Err(Reject::Syntax) };
    };
    if text(filter) != "filterby" {
        return Err(Reject::Syntax);
    }
    let value = text(value);
    match &*text(kind) {
        "module" => {
            let module = modules::at_level(level).find(|module| module.name.eq_ignore_ascii_case(&value));
            Ok(names_if(level, |spec| module.is_some_and(|module| spec.is_in(module.commands))))
        }
        "aclcat" => {
            let category = Categories::find(value.as_bytes()).unwrap_or(Categories::empty());
            Ok(names_if(level, |spec| spec.is_in(category)))
        }
        "pattern" => Ok(names_if(level, |spec| matches(value.as_bytes(), spec.name.as_bytes()))),
        _ => Err(Reject::Syntax),
    }
}

/// Names of the commands and subcommands that a filter accepts.
pub(super) fn names_if(level: FeatureLevel, is_wanted: impl Fn(&Spec) -> bool) -> Reply {
    let all = specs(level).flat_map(|spec| [spec].into_iter().chain(subcommands(spec)));
    Reply::Array(all.filter(|spec| is_wanted(spec)).map(|spec| bulk(spec.name)).collect())
}

/// Returns the spec of every command and subcommand that a server of this version can execute.
pub fn command_specs() -> impl Iterator<Item = &'static Spec> {
    specs(Levels::KNOWN.highest).flat_map(|spec| once(spec).chain(subcommands(spec)))
}

pub(super) fn subcommands(spec: &'static Spec) -> impl Iterator<Item = &'static Spec> {
    let of_server =
        find_server_command(spec.name.as_bytes()).into_iter().flat_map(ServerCommand::subcommands);
    spec.subcommands().iter().chain(of_server.map(ServerCommand::spec))
}

fn specs(level: FeatureLevel) -> impl Iterator<Item = &'static Spec> {
    let on_data = registry::specs().filter(move |spec| level.includes(spec.since));
    on_data.chain(SERVER_COMMANDS.into_iter().flatten().map(|command| &command.spec))
}

/// Finds a command, or a subcommand by a name such as `config|get`.
pub(super) fn find(name: &[u8], level: FeatureLevel) -> Option<&'static Spec> {
    let command = name.split(|byte| *byte == b'|').next()?;
    let on_data = registry::find(command).filter(|spec| level.includes(spec.since));
    let spec = on_data.or_else(|| find_server_command(command).map(ServerCommand::spec))?;
    [spec].into_iter().chain(subcommands(spec)).find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

fn get_keys(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    Ok(Reply::Array(
        keys(&words[2..], service.level())?.into_iter().map(|(key, _)| Reply::Bytes(key)).collect(),
    ))
}

fn get_keys_and_flags(words: &[Bytes], _: &mut ConnectionState, service: &Service) -> Result<Reply, Reject> {
    let describe =
        |(key, flags): (Bytes, KeyFlags)| Reply::Array(vec![Reply::Bytes(key), set_of(flags.names())]);
    Ok(Reply::Array(keys(&words[2..], service.level())?.into_iter().map(describe).collect()))
}

/// Returns the keys that a request names, with their flags.
fn keys(words: &[Bytes], level: FeatureLevel) -> Result<Vec<(Bytes, KeyFlags)>, Reject> {
    let refuse = |text: &str| Err(Reject::Other(format!("ERR {text}")));
    let name = &words[0];
    let args = &words[1..];
    let found = find(name, level).and_then(|spec| match args.first() {
        Some(own) if subcommands(spec).next().is_some() => find(&[&name[..], b"|", own].concat(), level),
        _ => Some(spec),
    });
    let Some(spec) = found.filter(|_| !name.contains(&b'|')) else {
        return refuse("Invalid command specified");
    };
    if spec.key_specs().iter().all(|key_spec| key_spec.flags == KeyFlags::NOT_KEY) {
        return refuse("The command has no key arguments");
    }
    if spec.check_arity(args.len()).is_err() {
        return refuse("Invalid number of arguments specified for command");
    }
    // A command of a server, such as `WATCH`, has no parts.
    let command = Command::parse(Database::default(), session::unwrapped(spec, words));
    let parts: Vec<_> = match &command {
        Ok(command) => command.parts().iter().map(|part| (part.spec(), part.args())).collect(),
        Err(_) => vec![(spec, args)],
    };
    let mut keys = Vec::new();
    for (spec, args) in &parts {
        let [first, others] = spec.key_flags(args);
        keys.extend(spec.named_keys(args).cloned().zip(once(first).chain(repeat(others))));
    }
    if keys.is_empty() && !parts.iter().any(|(spec, _)| spec.has(RUNS_SCRIPT)) {
        return refuse("Invalid arguments specified for command");
    }
    Ok(keys)
}

/// Describes a command in the ten fields of Redis.
fn describe(spec: &'static Spec) -> Reply {
    let key_specs = spec.key_specs();
    let (first, last, step) = match (spec.keys, key_specs.first()) {
        (Keys::Range { first, last, step }, _) => (first, last, step),
        (_, Some(&KeySpec { start: KeyStart::At(at), extent: KeyExtent::Range { .. }, .. })) => (at, at, 1),
        _ => (0, 0, 0),
    };
    Reply::Array(vec![
        bulk(spec.name),
        Reply::Integer(spec.arity.into()),
        set_of(spec.flag_names()),
        Reply::Integer(first.into()),
        Reply::Integer(last.into()),
        Reply::Integer(step.into()),
        set_of(spec.categories().names().map(|name| format!("@{name}"))),
        Reply::Set(spec.request_policy().tips().into_iter().map(bulk).collect()),
        Reply::Set(key_specs.into_iter().map(describe_keys).collect()),
        Reply::Array(subcommands(spec).map(describe).collect()),
    ])
}

fn describe_keys(KeySpec { flags, start, extent }: KeySpec) -> Reply {
    let map = |fields: Vec<(&'static str, Reply)>| {
        Reply::Map(fields.into_iter().map(|(name, value)| (bulk(name), value)).collect())
    };
    let typed = |kind: &'static str, fields| map(vec![("type", bulk(kind)), ("spec", map(fields))]);
    let number = |name: &'static str, number: i32| (name, Reply::Integer(number.into()));
    let range = |last, step, limit| {
        typed("range", vec![number("lastkey", last), number("keystep", step), number("limit", limit)])
    };
    let start = match start {
        KeyStart::At(at) => typed("index", vec![number("index", at)]),
        KeyStart::After(word, from) => {
            typed("keyword", vec![("keyword", bulk(word)), number("startfrom", from)])
        }
        KeyStart::Unknown => typed("unknown", Vec::new()),
    };
    let extent = match extent {
        KeyExtent::Range { last, step } => range(last, step, 0),
        KeyExtent::Half => range(-1, 1, 2),
        KeyExtent::Counted { step } => {
            typed("keynum", vec![number("keynumidx", 0), number("firstkey", 1), number("keystep", step)])
        }
        KeyExtent::Unknown => typed("unknown", Vec::new()),
    };
    map(vec![("flags", set_of(flags.names())), ("begin_search", start), ("find_keys", extent)])
}

fn set_of(names: impl Iterator<Item = String>) -> Reply {
    Reply::Set(names.map(|name| Reply::Status(name.into())).collect())
}

fn document(spec: &'static Spec) -> (Reply, Reply) {
    let since = spec.since.rules().release;
    let fields = [("summary", spec.summary.into()), ("since", since.into()), ("group", spec.group())];
    (bulk(spec.name), Reply::Map(fields.into_iter().map(|(name, text)| (bulk(name), bulk(text))).collect()))
}
