//! Generic keyspace commands, which work on keys of any type or on whole databases.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    scan::{ONLY_IN_HSCAN, Pattern, parse_cursor},
    subcommands::help,
};
use crate::{
    Call, Command, CommandError, Database, Failure, FixedLimit, Reply,
    data::{
        counts::key_bytes,
        record::{Stored, Value},
        tracer,
    },
    exec::spec::*,
    redis::{
        argv::integer,
        numbers::{INTEGER_BYTES_MAX, parse_integer},
        slot::ScanPosition,
    },
};

const READS: Class = class(&[READONLY]).of(Categories::KEYSPACE);
const WRITES: Class = class(&[WRITE]).of(Categories::KEYSPACE);
const TRANSFERS: Class = WRITES.and(NAMES_DATABASES);
const FLUSHES_ALL: Class = WRITES.and(ALL_DATABASES).of(Categories::DANGEROUS);
const LISTS_KEYS: Class = READS.and(WHOLE_DATABASE).and(LISTS_ELEMENTS);

pub(crate) const SPECS: &[Spec] = &[
    spec(48, "del", -2, WRITES, ALL, Writes(BY_FUNCTION), del)
        .changes(DROPS)
        .takes("<key>...")
        .summary("Removes keys and returns their number"),
    spec(49, "exists", -2, READS.and(FAST), ALL, Inspects, exists)
        .takes("<key>...")
        .summary("Returns how many of the keys exist"),
    spec(50, "unlink", -2, WRITES.and(FAST), ALL, Writes(BY_FUNCTION), del)
        .changes(DROPS)
        .takes("<key>...")
        .summary("Removes keys, as DEL does"),
    spec(51, "touch", -2, READS.and(FAST), ALL, Inspects, exists)
        .takes("<key>...")
        .summary("Returns how many of the keys exist"),
    spec(52, "type", 2, READS.and(FAST), FIRST, Inspects, type_of)
        .takes("<key>")
        .summary("Returns the type of a key"),
    spec(53, "rename", 3, WRITES, FIRST_TWO, Moves(BY_FUNCTION), rename)
        .changes(REPLACES)
        .takes("<key> <new-key>")
        .summary("Renames a key, overwriting the destination"),
    spec(54, "renamenx", 3, WRITES.and(FAST), FIRST_TWO, Moves(BY_FUNCTION), renamenx)
        .changes(CREATES)
        .conditional(|_| true)
        .takes("<key> <new-key>")
        .summary("Renames a key unless the destination exists"),
    spec(55, "copy", -3, TRANSFERS.and(DENYOOM), FIRST_TWO, Copies("copy_to"), copy)
        .takes("<source> <destination> [DB <database>] [REPLACE]")
        .summary("Copies a key"),
    spec(56, "move", 3, TRANSFERS.and(FAST).and(CROSSES_DATABASES), FIRST, Updates(BY_FUNCTION), move_key)
        .takes("<key> <database>")
        .summary("Moves a key to another database"),
    spec(57, "scan", -2, LISTS_KEYS, Keys::Any, Inspects, scan)
        .takes("<cursor> [MATCH <pattern>] [COUNT <count>] [TYPE <type>]")
        .summary("Iterates over the keys of the database"),
    spec(58, "keys", 2, LISTS_KEYS.of(Categories::DANGEROUS), Keys::Any, Inspects, keys)
        .takes("<pattern>")
        .summary("Lists all keys that match a pattern"),
    spec(59, "dbsize", 1, READS.and(WHOLE_DATABASE).and(FAST), Keys::Any, Inspects, dbsize)
        .summary("Returns the number of keys"),
    spec(60, "randomkey", 1, READS.and(WHOLE_DATABASE), Keys::Any, Inspects, randomkey)
        .summary("Returns a random key"),
    container(61, "object", READS, OBJECT).summary("Describes how a value is stored"),
    spec(
        62,
        "flushdb",
        -1,
        WRITES.and(WHOLE_DATABASE).of(Categories::DANGEROUS),
        Keys::Any,
        Writes(BY_FUNCTION),
        flushdb,
    )
    .takes("[ASYNC|SYNC]")
    .summary("Removes all keys of the database"),
    spec(63, "flushall", -1, FLUSHES_ALL, Keys::Any, Writes(BY_FUNCTION), flushall)
        .takes("[ASYNC|SYNC]")
        .summary("Removes all keys of all databases"),
    spec(64, "time", 1, class(&[READONLY, FAST, NO_DATABASE]), NO_KEYS, Inspects, time)
        .summary("Returns the cluster's time: seconds and microseconds"),
    spec(
        65,
        "swapdb",
        3,
        TRANSFERS.and(FAST).and(CROSSES_DATABASES).and(NO_DATABASE).of(Categories::DANGEROUS),
        Keys::Any,
        Writes(BY_FUNCTION),
        swapdb,
    )
    .takes("<database1> <database2>")
    .summary("Swaps the keys of two small databases"),
    container(66, "memory", class(&[READONLY]), MEMORY)
        .summary("Returns the size of a key in bytes: MEMORY USAGE key"),
    KEY_COUNTS,
];

const KEY_COUNTS: Spec = spec(71, "key-counts", 1, READS.and(INTERNAL), NO_KEYS, Inspects, key_counts)
    .summary("Returns the lines of INFO keyspace");

const OBJECT: &[Spec] = &[
    spec(61, "object|encoding", 3, READS, SECOND, Inspects, |call| {
        object(call, |value| Reply::Bytes(encoding(value).into()))
    })
    .takes("<key>")
    .summary("Returns the encoding that Redis would choose for the value"),
    spec(61, "object|freq", 3, READS, SECOND, Inspects, |_| Err(NO_FREQUENCY.into()))
        .takes("<key>")
        .summary("Always fails: access frequency isn't tracked"),
    help(61, "object|help", READS),
    spec(61, "object|idletime", 3, READS, SECOND, Inspects, |call| object(call, |_| NO_IDLE_TIME.into()))
        .takes("<key>")
        .summary("Always fails: idle time isn't tracked"),
    spec(61, "object|refcount", 3, READS, SECOND, Inspects, |call| object(call, |_| Reply::Integer(1)))
        .takes("<key>")
        .summary("Returns 1"),
];

const MEMORY: &[Spec] = &[
    help(66, "memory|help", class(&[])),
    spec(66, "memory|usage", -3, class(&[READONLY]), SECOND, Inspects, memory)
        .takes("<key> [SAMPLES <count>]")
        .summary("Returns the size of a key in bytes"),
];

const NO_FREQUENCY: CommandError = CommandError::new(
    "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when \
     switching between policies at runtime LRU and LFU data will take some time to adjust.",
);

const NO_IDLE_TIME: CommandError = CommandError::new(
    "ERR idle times aren't tracked: to drop unused keys, give keys a TTL and renew it on each access \
     with GETEX or EXPIRE",
);

const OTHER_POLICY: CommandError = CommandError::new(
    "ERR not executed: the databases have different eviction policies, which stay with their numbers; \
     give both the same dbN-eviction first",
);
const OTHER_RECORDING: CommandError = CommandError::new(
    "ERR not executed: only one of the databases records its expired keys, and that setting stays with its \
     number; give both the same dbN-record-expired first",
);
const BAD_DATABASE: CommandError = CommandError::new("ERR DB index is out of range");
const SAME_KEY: CommandError = CommandError::new("ERR source and destination objects are the same");

fn del(call: &mut Call) -> Result<Reply, Failure> {
    let mut removed = 0;
    for key in call.args() {
        let opened = call.open_to_remove(call.database(), key)?;
        if opened.exists() {
            call.remove(opened)?;
            removed += 1;
        }
    }
    Ok(Reply::Integer(removed))
}

fn exists(call: &mut Call) -> Result<Reply, Failure> {
    let mut found = 0;
    for key in call.args() {
        found += i64::from(call.load(key)?.is_some());
    }
    Ok(Reply::Integer(found))
}

fn type_of(call: &mut Call) -> Result<Reply, Failure> {
    let head = call.load(&call.args()[0])?;
    Ok(Reply::Status(head.map_or("none", |head| head.value.value_type().name()).into()))
}

fn rename(call: &mut Call) -> Result<Reply, Failure> {
    move_value(call, true)?;
    Ok(Reply::Ok)
}

fn renamenx(call: &mut Call) -> Result<Reply, Failure> {
    Ok(Reply::Integer(move_value(call, false)?.into()))
}

/// Renames a key. Returns false if the new name is taken, and `replaces` is false.
fn move_value(call: &mut Call, replaces: bool) -> Result<bool, Failure> {
    let [from, to] = [&call.args()[0], &call.args()[1]];
    let source = call.open(from)?;
    if !source.exists() {
        return Err(CommandError::new("ERR no such key").into());
    }
    if from == to {
        return Ok(replaces);
    }
    let target = call.open(to)?;
    if target.exists() && !replaces {
        return Ok(false);
    }
    call.rename(source, target)?;
    Ok(true)
}

/// `COPY source destination [DB database] [REPLACE]`
fn copy(call: &mut Call) -> Result<Reply, Failure> {
    let mut database = call.database();
    let mut replaces = false;
    let mut options = call.options(2);
    while let Some(option) = options.next() {
        match &*option {
            "replace" => replaces = true,
            "db" if options.len() > 0 => database = parse_database(options.value()?)?,
            _ => return Err(CommandError::SYNTAX.into()),
        }
    }
    let [from, to] = [&call.args()[0], &call.args()[1]];
    if from == to && database == call.database() {
        return Err(SAME_KEY.into());
    }
    let source = call.open(from)?;
    call.count_lookup(source.exists());
    let target = call.open_in(database, to)?;
    let copies = source.exists() && (replaces || !target.exists());
    if copies {
        call.copy(&source, target)?;
    }
    Ok(Reply::Integer(copies.into()))
}

fn move_key(call: &mut Call) -> Result<Reply, Failure> {
    let key = &call.args()[0];
    let database = parse_database(&call.args()[1])?;
    if database == call.database() {
        return Err(SAME_KEY.into());
    }
    let source = call.open(key)?;
    let target = call.open_in(database, key)?;
    let moves = source.exists() && !target.exists();
    if moves {
        call.rename(source, target)?;
    }
    Ok(Reply::Integer(moves.into()))
}

pub(super) fn parse_database(text: &[u8]) -> Result<Database, CommandError> {
    let number = integer(text)?;
    u8::try_from(number).ok().and_then(Database::new).ok_or(BAD_DATABASE)
}

/// Exchanges the keys of two databases one by one. Exchanging the numbers of the databases would be
/// quicker, but then each read would have to look up the number.
fn swapdb(call: &mut Call) -> Result<Reply, Failure> {
    const KEYS_MAX: usize = 50_000;
    call.use_any_slot(CommandError::new("ERR SWAPDB is not allowed in cluster mode"))?;
    let number = |at: usize, error| {
        let text = &call.args()[at];
        parse_integer(text).and_then(|number| i32::try_from(number).ok()).ok_or(CommandError::new(error))
    };
    let numbers = [number(0, "ERR invalid first DB index")?, number(1, "ERR invalid second DB index")?];
    let [Some(first), Some(second)] = numbers.map(|number| u8::try_from(number).ok().and_then(Database::new))
    else {
        return Err(BAD_DATABASE.into());
    };
    if first == second {
        return Ok(Reply::Ok);
    }
    call.check_writable(first)?;
    call.check_writable(second)?;
    let quotas = &call.limits().quotas;
    if quotas.of(first).policy != quotas.of(second).policy && !call.is_imported() {
        return Err(OTHER_POLICY.into());
    }
    if call.limits().records_expired(first) != call.limits().records_expired(second) && !call.is_imported() {
        return Err(OTHER_RECORDING.into());
    }
    call.audit(&[first, second]);
    call.trace(first, b"", tracer::Effect::Sweep);
    call.trace(second, b"", tracer::Effect::Sweep);
    let mut keys = BTreeSet::new();
    let mut bytes = 0;
    let bytes_max = call.buffer_bytes_max();
    for database in [first, second] {
        call.scan(database, ScanPosition(0), &mut |_, key, _| {
            bytes += key.len();
            keys.insert(key);
            keys.len() <= KEYS_MAX && bytes as u64 <= bytes_max
        })?;
        call.check_memory(bytes)?;
    }
    call.hold(bytes)?;
    if keys.len() > KEYS_MAX {
        return Err(FixedLimit::SwappedKeys
            .error("ERR not executed: SWAPDB is limited to 50,000 keys")
            .into());
    }
    for key in &keys {
        let (one, other) = (call.open_in(first, key)?, call.open_in(second, key)?);
        call.exchange(one, other)?;
    }
    Ok(Reply::Ok)
}

impl Command {
    /// Creates a read whose reply has the lines of `INFO keyspace`, for use in a transaction.
    pub fn key_counts() -> Command {
        Command::new(&KEY_COUNTS, Database::FIRST, &[]).expect("it has no arguments")
    }
}

fn key_counts(call: &mut Call) -> Result<Reply, Failure> {
    let lines: String = call.keyspaces()?.iter().map(ToString::to_string).collect();
    call.text(lines.into())
}

/// `MEMORY USAGE key [SAMPLES count]`
fn memory(call: &mut Call) -> Result<Reply, Failure> {
    let key = match &call.args()[1..] {
        [key] => key,
        [key, option, count] if option.eq_ignore_ascii_case(b"samples") => {
            integer(count)?;
            key
        }
        _ => return Err(CommandError::SYNTAX.into()),
    };
    let Some(head) = call.peek(key)? else { return Ok(Reply::Nil) };
    Ok(Reply::length(key_bytes(key, &head.value)))
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`. The cursor is a scan position, so any
/// server can continue the scan. The scan covers only the slots of the shard.
fn scan(call: &mut Call) -> Result<Reply, Failure> {
    /// The reply ends after this many records of removed keys, even if it contains few keys or
    /// none.
    const GONE_MAX: u32 = 1000;
    let from = ScanPosition(parse_cursor(&call.args()[0])?);
    let mut pattern = None;
    let mut count = 10;
    let mut of_type = None;
    let mut options = call.options(1);
    while let Some(option) = options.next() {
        match &*option {
            "match" => pattern = Some(options.value()?),
            "count" => count = options.integer()?,
            "type" => of_type = Some(options.value()?),
            "novalues" => return Err(ONLY_IN_HSCAN.into()),
            _ => return Err(CommandError::SYNTAX.into()),
        }
        if count < 1 {
            return Err(CommandError::SYNTAX.into());
        }
    }
    let mut found = Matches::new(call, pattern)?;
    let mut seen = 0;
    let mut seen_gone = 0;
    let mut last = None;
    let mut next = 0;
    call.scan_records(call.database(), from, &mut |position, key| {
        // Keys that share a position must be in the same reply: a cursor can't tell them apart.
        let is_enough = seen >= count || seen_gone >= GONE_MAX;
        if is_enough && last != Some(position) {
            next = position.0;
            return false;
        }
        last = Some(position);
        let Some((key, head)) = key else {
            seen_gone += 1;
            return true;
        };
        seen += 1;
        let is_wanted = of_type
            .is_none_or(|wanted| wanted.eq_ignore_ascii_case(head.value.value_type().name().as_bytes()));
        !is_wanted || found.add(key)
    })?;
    let cursor = Reply::Bytes(next.to_string().into());
    Ok(Reply::Array(vec![cursor, found.reply(call)?]))
}

fn keys(call: &mut Call) -> Result<Reply, Failure> {
    let mut found = Matches::new(call, Some(&call.args()[0]))?;
    call.scan(call.database(), ScanPosition(0), &mut |_, key, _| found.add(key))?;
    found.reply(call)
}

/// Collects the keys that match a pattern. Stops at the limits on the size of the reply and on the
/// work for the pattern.
struct Matches<'a> {
    pattern: Pattern<'a>,
    keys: Vec<Bytes>,
    bytes: u64,
    bytes_max: u64,
}

impl<'a> Matches<'a> {
    fn new(call: &Call, pattern: Option<&'a Bytes>) -> Result<Matches<'a>, CommandError> {
        let pattern = Pattern::new(pattern)?;
        Ok(Matches { pattern, keys: Vec::new(), bytes: 0, bytes_max: call.reply_bytes_left() })
    }

    /// Adds a key if it matches. Returns false once the pattern has taken too long, or the reply is
    /// too large.
    fn add(&mut self, key: Bytes) -> bool {
        if self.pattern.matches(&key) {
            self.bytes += key.len() as u64;
            self.keys.push(key);
        }
        self.bytes <= self.bytes_max && !self.pattern.takes_too_long()
    }

    /// Replies with the collected keys. Fails if the pattern took too long, or the reply is too
    /// large.
    fn reply(mut self, call: &mut Call) -> Result<Reply, Failure> {
        self.pattern.spend(call)?;
        let replies: Result<Vec<_>, _> = self.keys.into_iter().map(|key| call.text(key)).collect();
        Ok(Reply::Array(replies?))
    }
}

fn dbsize(call: &mut Call) -> Result<Reply, Failure> {
    call.count_keys().map(Reply::length)
}

/// Returns the next key after a random scan position. Keys with the same `{tag}` share a slot, and
/// almost all positions are outside of it. So a second draw chooses among the keys of the slot.
fn randomkey(call: &mut Call) -> Result<Reply, Failure> {
    let [start, hash] = [(); 2].map(|()| ScanPosition::of(&call.next_seed().to_le_bytes()));
    let mut found = keys_from(call, start.wrapped_into(call.placement().positions(call.database())), 2)?;
    if found.is_empty() {
        found = keys_from(call, ScanPosition(0), 2)?;
    }
    if let [(first, _), (second, _)] = found[..]
        && first.slot() == second.slot()
    {
        let others = keys_from(call, hash.with_id(first.slot()), 1)?;
        found.splice(..0, others.into_iter().filter(|(position, _)| position.slot() == first.slot()));
    }
    found.into_iter().next().map_or(Ok(Reply::Nil), |(_, key)| call.text(key))
}

/// Returns up to `count` keys from a scan position on.
fn keys_from(
    call: &mut Call,
    from: ScanPosition,
    count: usize,
) -> Result<Vec<(ScanPosition, Bytes)>, Failure> {
    let mut found = Vec::new();
    call.scan(call.database(), from, &mut |position, key, _| {
        found.push((position, key));
        found.len() < count
    })?;
    Ok(found)
}

fn object(call: &mut Call, describe: fn(&Value) -> Reply) -> Result<Reply, Failure> {
    Ok(call.load(&call.args()[1])?.map_or(Reply::Nil, |head| describe(&head.value)))
}

/// Encoding that Redis would choose for a value.
fn encoding(value: &Value) -> &'static str {
    let text = match value {
        Value::Collection(collection) => return collection.encoding(),
        Value::String(Stored::Chunked(_) | Stored::Sparse(_)) => return "raw",
        Value::String(Stored::Inline(text)) => text,
    };
    match text.len() {
        ..=INTEGER_BYTES_MAX if parse_integer(text).is_some() => "int",
        ..=44 => "embstr",
        _ => "raw",
    }
}

fn flushdb(call: &mut Call) -> Result<Reply, Failure> {
    check_flush_options(call)?;
    call.audit(&[call.database()]);
    call.empty(call.database())?;
    Ok(Reply::Ok)
}

fn flushall(call: &mut Call) -> Result<Reply, Failure> {
    check_flush_options(call)?;
    call.audit(&[]);
    for database in call.scope().databases() {
        call.empty(database)?;
    }
    Ok(Reply::Ok)
}

/// Checks the options of `FLUSHDB` and `FLUSHALL`. `ASYNC` and `SYNC` have the same effect, because
/// the reaper always removes the records later.
fn check_flush_options(call: &Call) -> Result<(), CommandError> {
    match call.args() {
        [] => Ok(()),
        [mode] if mode.eq_ignore_ascii_case(b"async") || mode.eq_ignore_ascii_case(b"sync") => Ok(()),
        _ => Err(CommandError::SYNTAX),
    }
}

fn time(call: &mut Call) -> Result<Reply, Failure> {
    let now = call.next_time_us();
    let parts = [now / 1_000_000, now % 1_000_000];
    Ok(Reply::Array(parts.map(|part| Reply::Bytes(part.to_string().into())).into()))
}
