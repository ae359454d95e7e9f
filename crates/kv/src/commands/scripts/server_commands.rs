//! Server commands that scripts can call. Every replica runs the script, so the replies are limited
//! to information that is identical on all servers.

use std::fmt::Write;

use bytes::Bytes;
use pontoon_lua::{REDIS_VERSION, Value, sha1_hex};

use crate::{
    Call, CommandError, Database, Failure,
    commands::keys::parse_database,
    exec::spec::*,
    redis::argv::{Word, integer},
    store::layout::MEMBER,
};

/// A command and its function. The function may change the database of the script's next commands.
pub(super) type ServerCommand = (Spec, fn(&[Bytes], &mut Call, &mut Database) -> Result<Value, Failure>);

static COMMANDS: [ServerCommand; 6] = [
    (ECHO, |args, _, _| Ok(Value::Bytes(args[0].clone()))),
    (INFO, |args, call, database| info(args, call, *database)),
    (PING, |args, _, _| match args {
        [] => Ok(Value::Status("PONG".into())),
        [text] => Ok(Value::Bytes(text.clone())),
        _ => Err(PING.arity_error().into()),
    }),
    (SELECT, |args, _, database| {
        *database = parse_database(&args[0])?;
        Ok(Value::Status("OK".into()))
    }),
    (WAIT, |args, _, _| wait(args)),
    (WAITAOF, |args, _, _| Ok(Value::Array(vec![wait(args)?; 2]))),
];

/// Sections of `INFO` whose fields all depend on the server or the moment.
const SECTIONS_OF_ONE_SERVER: [&str; 8] =
    ["clients", "stats", "cpu", "commandstats", "errorstats", "latencystats", "raft", "keyspace"];

pub(super) fn find(name: &[u8]) -> Option<&'static ServerCommand> {
    COMMANDS.iter().find(|(spec, _)| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

/// Derives the `run_id` of `INFO` from the member records, ordered by id.
///
/// Applications watch this field to detect that a server may have lost writes. A Pontoon restart
/// never loses writes. A restore or a recovery can, and both replace the members.
pub(crate) fn run_id(members: &[Bytes]) -> String {
    sha1_hex(&members.concat())
}

fn info(args: &[Bytes], call: &mut Call, database: Database) -> Result<Value, Failure> {
    let names: Vec<Word> = args.iter().map(|name| Word::new(name)).collect();
    let is_named = |section: &str| names.iter().any(|name| name.eq_ignore_ascii_case(section));
    if let Some(section) = SECTIONS_OF_ONE_SERVER.into_iter().find(|section| is_named(section)) {
        let text =
            format!("ERR INFO {section} is not allowed in scripts, because it differs between servers");
        return Err(CommandError::from(text).into());
    }
    let members = call.system_records(MEMBER)?;
    let (mode, cluster) = match call.is_cluster_mode() && !call.is_proxied() {
        true => ("cluster", "cluster_enabled:1"),
        false => ("standalone", "cluster_enabled:0"),
    };
    let server = format!("redis_version:{REDIS_VERSION}\r\nredis_mode:{mode}\r\nrun_id:{}", run_id(&members));
    let quota = call.limits().quotas.of(database);
    let memory = format!("maxmemory:{}\r\nmaxmemory_policy:{}", quota.bytes_max, quota.policy.redis_name());
    let sections = [
        ("Server", &*server),
        ("Memory", &*memory),
        ("Persistence", "loading:0\r\naof_enabled:1"),
        ("Replication", "role:master\r\nconnected_slaves:0"),
        ("Cluster", cluster),
    ];
    let wants_all = names.is_empty() || ["all", "everything", "default"].into_iter().any(is_named);
    let mut text = String::new();
    for (title, fields) in sections.into_iter().filter(|(title, _)| wants_all || is_named(title)) {
        let gap = if text.is_empty() { "" } else { "\r\n" };
        write!(text, "{gap}# {title}\r\n{fields}\r\n").expect("a string takes all");
    }
    Ok(Value::Verbatim(*b"txt", text.into()))
}

/// Replies at once, as Redis does. No other server has the script's writes before it has ended.
fn wait(args: &[Bytes]) -> Result<Value, Failure> {
    args.iter().try_for_each(|number| integer(number).map(drop))?;
    Ok(Value::Integer(0))
}
