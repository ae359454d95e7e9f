//! `IMPORT` replays another server's data, applying each operation exactly once and in order.
//!
//! The source decides when a key expires, and the importer always lags behind it. If the cluster
//! used its own clock, a lease that the source has extended could expire before the extension
//! arrives. While an import is open, expiry is therefore suspended for imported operations and for
//! the reaper, and all other writes are refused. Reads still hide expired keys.
//!
//! An import whose [`Scope`] is a set of databases does all this only to those, and can't change
//! anything else.
//!
//! Every change to the [`Import`] carries its epoch. Starting, resuming or ending an import
//! increments the epoch, which fences off earlier importers and their delayed requests.

use bytes::Bytes;
use pontoon_resp::ErrorCode;

use super::{dump::StreamAppender, functions, json, keys::parse_database, subcommands::help};
use crate::{
    Call, Command, CommandError, Database, Encoding, Failure, Reply,
    data::{
        collection::{Kind, Stream},
        import::{Import, Phase, Scope},
    },
    exec::spec::*,
    redis::{numbers::parse_unsigned, rdb::StreamPart},
    store::layout::{IMPORT, LIBRARY, SPLIT},
};

const CHANGES: Class = class(&[WRITE, ADMIN, NOSCRIPT]).of(Categories::KEYSPACE);
const STORES: Class = CHANGES.and(DENYOOM).and(TAKES_DUMP);
const READS: Class = class(&[READONLY, NOSCRIPT]).of(Categories::KEYSPACE);

pub(crate) const SPECS: &[Spec] =
    &[container(99, "import", class(&[]), SUBCOMMANDS).summary("Serves `pontoon import`")];

const SUBCOMMANDS: &[Spec] = &[
    spec(99, "import|abort", 3, CHANGES.and(CHANGES_METADATA), Keys::Any, Writes(BY_FUNCTION), abort)
        .takes("<epoch>")
        .summary("Ends the import, and removes all keys and functions"),
    spec(99, "import|apply", -6, STORES, Keys::Any, Writes(BY_FUNCTION), apply)
        .takes("<epoch> <from> <offset> <position> [<database> <argc> <command> <arg> ...] ...")
        .summary("Executes the operations after the first <from>, atomically and exactly once"),
    spec(99, "import|begin", 5, CHANGES, Keys::Any, Writes(BY_FUNCTION), begin)
        .takes("<epoch> <id> <source>")
        .summary("Begins an import into an empty cluster, or takes over the one with this id"),
    spec(99, "import|cutover", 4, CHANGES, Keys::Any, Writes(BY_FUNCTION), cutover)
        .takes("<epoch> <1|0>")
        .summary("Asks the importer to finish, or cancels that request"),
    spec(99, "import|finish", 3, CHANGES.and(CHANGES_METADATA), Keys::Any, Writes(BY_FUNCTION), finish)
        .takes("<epoch>")
        .summary("Ends the import after a CUTOVER: keys expire, and clients may write"),
    help(99, "import|help", class(&[])),
    spec(99, "import|json", 4, STORES, SECOND, Writes("restore"), document)
        .takes("<key> <json>")
        .summary("Inside APPLY, adds elements or new members to the root of a document"),
    spec(99, "import|status", 2, READS, Keys::Any, Inspects, status).summary("Describes the last import"),
    spec(99, "import|stream", -4, STORES, SECOND, Writes("restore"), stream)
        .takes("<key> <part> [<part> ...]")
        .summary("Inside APPLY, adds parts to a stream that is too large for RESTORE"),
];

const FENCED: CommandError =
    CommandError::new("FENCED not executed: the import has ended, or another importer has taken it over");

const SPLITTING: CommandError = CommandError::new(
    "ERR not executed: the shard is being split; wait for `pontoon split`, or run it with --cancel",
);

fn status(call: &mut Call) -> Result<Reply, Failure> {
    let Some(import) = load(call)? else { return Ok(Reply::Nil) };
    let mut fields = vec![
        ("state", Reply::Bytes(import.phase.name().into())),
        ("source", call.text(import.source)?),
        ("id", call.text(import.id)?),
        ("epoch", Reply::length(import.epoch)),
        ("operations", Reply::length(import.operations)),
        ("offset", Reply::length(import.offset)),
        ("position", call.text(import.position)?),
    ];
    for (name, bits) in [("databases", import.scope.bits()), ("moved", import.moved)] {
        if bits != 0 {
            let numbers: Vec<_> =
                Scope::Databases(bits).databases().map(|database| database.to_string()).collect();
            fields.push((name, call.text(numbers.join(",").into())?));
        }
    }
    Ok(Reply::Map(fields.into_iter().map(|(name, value)| (Reply::Bytes(name.into()), value)).collect()))
}

/// Replies like `IMPORT STATUS`. The epoch is 0 before the first import. An import with an empty id
/// only reserves the cluster while the importer gets its data, so any id may replace it.
/// An importer that takes an import over also takes over its scope.
fn begin(call: &mut Call) -> Result<Reply, Failure> {
    let [epoch, id, source] = &call.args()[1..] else { unreachable!("the arity is checked") };
    let old = load_to_change(call)?;
    let (epoch, scope) = parse_epoch_and_scope(call, epoch)?;
    if old.as_ref().map_or(0, |old| old.epoch) != epoch {
        return Err(FENCED.into());
    }
    if call.system_record(SPLIT, b"")?.is_some() {
        return Err(SPLITTING.into());
    }
    let moved = old.as_ref().map_or(0, |old| old.moved);
    let (operations, offset, position, scope) = match old.filter(|old| old.phase.is_open()) {
        Some(old) if old.id == id && (!id.is_empty() || old.scope == scope) => {
            (old.operations, old.offset, old.position, old.scope)
        }
        Some(old) if !old.id.is_empty() => {
            return Err(CommandError::new("ERR not executed: another import is open").into());
        }
        _ => check_empty(call, scope).map(|()| (0, 0, Bytes::new(), scope))?,
    };
    let id = id.clone();
    let source = source.clone();
    call.put_import(&Import {
        phase: Phase::Open,
        epoch: epoch + 1,
        id,
        source,
        operations,
        offset,
        position,
        scope,
        moved,
    });
    status(call)
}

/// Parses `EPOCH` or `EPOCH@DATABASE,...`. The databases aren't arguments of their own, so that
/// every version can decode the command, and refuses it alike before the upgrade.
fn parse_epoch_and_scope(call: &Call, text: &[u8]) -> Result<(u64, Scope), CommandError> {
    match text.iter().position(|byte| *byte == b'@') {
        Some(at) if call.rules().database_imports => {
            let mut bits = 0;
            for database in text[at + 1..].split(|byte| *byte == b',') {
                bits |= 1 << parse_database(database)?.number();
            }
            Ok((number(&text[..at])?, Scope::Databases(bits)))
        }
        _ => Ok((number(text)?, Scope::Cluster)),
    }
}

fn check_empty(call: &mut Call, scope: Scope) -> Result<(), Failure> {
    let has_keys = call.has_keys(scope)?;
    let error = match scope {
        Scope::Cluster if has_keys || call.owns_metadata() && !call.system_names(LIBRARY)?.is_empty() => {
            "NOTEMPTY not executed: the cluster has keys or functions"
        }
        Scope::Databases(_) if has_keys => "NOTEMPTY not executed: one of the databases has keys",
        _ => return Ok(()),
    };
    Err(CommandError::new(error).into())
}

/// Applies a batch of operations. An empty operation only advances the position. On failure, the
/// error consists of a code, the operation's index in the request, and the operation's own error.
/// The code is `EXCEEDED` for a Pontoon limit and `FAILED` otherwise.
fn apply(call: &mut Call) -> Result<Reply, Failure> {
    let old = open(call)?;
    let args = call.args();
    let from = number(&args[2])?;
    let offset = number(&args[3])?;
    let operations = parse_operations(&args[5..])?;
    let to = from.saturating_add(operations.len() as u64);
    if from != old.operations {
        let gap = CommandError::new("ERR not executed: earlier operations of the import are missing");
        return if to <= old.operations { Ok(Reply::Ok) } else { Err(gap.into()) };
    }
    call.suspending_expiry(|call| {
        for (at, (database, words)) in operations.into_iter().enumerate() {
            if !words.is_empty() {
                execute(call, at, database, words)?;
            }
        }
        Ok(())
    })?;
    call.put_import(&Import { operations: to, offset, position: args[4].clone(), ..old });
    Ok(Reply::Ok)
}

fn parse_operations(mut args: &[Bytes]) -> Result<Vec<(Database, &[Bytes])>, CommandError> {
    let mut operations = Vec::new();
    while let [database, argc, rest @ ..] = args {
        let (words, rest) = rest.split_at_checked(number(argc)? as usize).ok_or(CommandError::SYNTAX)?;
        operations.push((parse_database(database)?, words));
        args = rest;
    }
    if args.is_empty() { Ok(operations) } else { Err(CommandError::SYNTAX) }
}

/// Executes the operation with the number `at`. As in a `BATCH`, an `UNCHANGED` is a condition.
fn execute(call: &mut Call, at: usize, database: Database, words: &[Bytes]) -> Result<(), Failure> {
    let failed = |error: CommandError| {
        let code = if error.stops_import() { ErrorCode::Exceeded } else { ErrorCode::Failed };
        Failure::from(CommandError::from(format!("{code} {at} {error}")))
    };
    let command = Command::parse_at_level(call.level(), database, words).map_err(failed)?;
    command.check(call.limits()).map_err(|error| CommandError::from(format!("EXCEEDED {at} ERR {error}")))?;
    match call.execute(&command) {
        Ok(Reply::Error(text)) => Err(failed(text.into())),
        Err(Failure::Command(error)) => Err(failed(error)),
        Ok(Reply::Integer(0)) if command.spec().has(CONDITION) => Err(failed(super::dump::BUSY_KEY)),
        result => result.map(drop),
    }
}

fn check_imported(call: &Call) -> Result<(), CommandError> {
    match call.is_imported() {
        true => Ok(()),
        false => Err(CommandError::new("ERR not executed: only allowed inside IMPORT APPLY")),
    }
}

fn document(call: &mut Call) -> Result<Reply, Failure> {
    check_imported(call)?;
    json::append_entries(call, &call.args()[1], &call.args()[2]).map(|()| Reply::Ok)
}

fn stream(call: &mut Call) -> Result<Reply, Failure> {
    check_imported(call)?;
    let opened = call.open(&call.args()[1])?;
    let mut appender = StreamAppender::new(opened.collection(Kind::Stream, Stream::open)?);
    for part in &call.args()[2..] {
        call.hold(part.len())?;
        appender.add(call, StreamPart::decode(part.clone()).map_err(|_| CommandError::SYNTAX)?)?;
    }
    call.save(opened, appender.stream.close())?;
    Ok(Reply::Ok)
}

fn cutover(call: &mut Call) -> Result<Reply, Failure> {
    let phase = if number(&call.args()[2])? == 0 { Phase::Open } else { Phase::Cutover };
    let import = Import { phase, ..open(call)? };
    call.put_import(&import);
    Ok(Reply::Ok)
}

fn finish(call: &mut Call) -> Result<Reply, Failure> {
    // `pontoon import --finish` may have given up, and told the operator that the import is open.
    if open(call)?.phase != Phase::Cutover {
        return Err(CommandError::new("ERR not executed: IMPORT CUTOVER must come first").into());
    }
    end(call, Phase::Finished).map(|_| Reply::Ok)
}

fn abort(call: &mut Call) -> Result<Reply, Failure> {
    let scope = end(call, Phase::Aborted)?;
    scope.databases().try_for_each(|database| call.empty(database))?;
    if scope == Scope::Cluster && call.owns_metadata() {
        functions::change(call, functions::remove_all)
    } else {
        Ok(Reply::Ok)
    }
}

fn end(call: &mut Call, phase: Phase) -> Result<Scope, Failure> {
    let old = open(call)?;
    let moved = if phase == Phase::Finished { old.moved | old.scope.bits() } else { old.moved };
    let ended = Import { phase, epoch: old.epoch + 1, moved, ..old };
    call.put_import(&ended);
    Ok(ended.scope)
}

/// Returns the open import, provided that its epoch matches the first argument.
fn open(call: &mut Call) -> Result<Import, Failure> {
    let epoch = number(&call.args()[1])?;
    let import = load_to_change(call)?.filter(|import| import.phase.is_open() && import.epoch == epoch);
    Ok(import.ok_or(FENCED)?)
}

fn load_to_change(call: &mut Call) -> Result<Option<Import>, Failure> {
    if call.is_imported() {
        return Err(CommandError::new("ERR not executed: not allowed inside IMPORT APPLY").into());
    }
    load(call)
}

fn load(call: &mut Call) -> Result<Option<Import>, Failure> {
    Ok(call.system_record(IMPORT, b"")?.map(Import::of_record).transpose()?)
}

fn number(text: &[u8]) -> Result<u64, CommandError> {
    parse_unsigned(text).filter(|number| *number <= i64::MAX as u64).ok_or(CommandError::NOT_AN_INTEGER)
}
