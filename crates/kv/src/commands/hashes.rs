//! Hash commands.

pub(crate) mod expiry;

use bytes::Bytes;

use super::{
    random::{choose, parse_choice},
    scan::Scan,
};
use crate::{
    Call, ClusterTime, CommandError, Failure, Reply,
    data::{
        collection::{Entry, Hash, Kind},
        read_ahead::Upcoming,
    },
    exec::{call::OpenKey, spec::*},
    redis::{
        argv::{integer, is_one},
        decimal::Decimal,
        numbers::parse_integer,
    },
};

const READS: Class = class(&[READONLY]).of(Categories::HASH);
const RETURNS: Class = READS.and(RETURNS_VALUES);
const REMOVES: Class = class(&[WRITE, FAST]).of(Categories::HASH);
const WRITES: Class = REMOVES.and(DENYOOM);

pub(crate) const SPECS: &[Spec] = &[
    spec(128, "hset", -4, WRITES, FIRST, Writes("hset"), hset)
        .takes("<key> {<field> <value>}...")
        .summary("Sets fields, and returns how many are new"),
    spec(129, "hsetnx", 4, WRITES, FIRST, Writes("hset"), hsetnx)
        .changes(INSERTS)
        .conditional(|_| true)
        .takes("<key> <field> <value>")
        .summary("Sets a field if it's missing"),
    spec(130, "hmset", -4, WRITES, FIRST, Writes("hset"), hmset)
        .takes("<key> {<field> <value>}...")
        .summary("Sets fields"),
    spec(131, "hget", 3, RETURNS.and(FAST), FIRST, Reads, hget)
        .takes("<key> <field>")
        .summary("Returns the value of a field"),
    spec(132, "hmget", -3, RETURNS.and(FAST), FIRST, Reads, hmget)
        .takes("<key> <field>...")
        .summary("Returns the values of several fields"),
    spec(133, "hgetall", 2, RETURNS, FIRST, Reads, hgetall)
        .takes("<key>")
        .summary("Returns all fields with their values"),
    spec(134, "hkeys", 2, RETURNS.and(LISTS_ELEMENTS), FIRST, Reads, |call| {
        list(call, |hash, call, entry| hash.field(call, entry))
    })
    .takes("<key>")
    .summary("Returns all fields"),
    spec(135, "hvals", 2, RETURNS.and(LISTS_ELEMENTS), FIRST, Reads, |call| {
        list(call, |hash, call, entry| hash.value(call, entry))
    })
    .takes("<key>")
    .summary("Returns the values of all fields"),
    spec(136, "hlen", 2, READS.and(FAST), FIRST, Inspects, hlen)
        .takes("<key>")
        .summary("Returns the number of fields"),
    spec(137, "hexists", 3, READS.and(FAST), FIRST, Inspects, hexists)
        .takes("<key> <field>")
        .summary("Returns whether a field exists"),
    spec(138, "hdel", -3, REMOVES, FIRST, Writes("hdel"), hdel)
        .changes(DELETES)
        .takes("<key> <field>...")
        .summary("Removes fields, and returns how many existed"),
    spec(139, "hincrby", 4, WRITES, FIRST, Updates("hincrby"), hincrby)
        .counts(|args| is_one(&args[2]))
        .takes("<key> <field> <increment>")
        .summary("Adds to the integer in a field"),
    spec(140, "hincrbyfloat", 4, WRITES, FIRST, Updates("hincrbyfloat"), hincrbyfloat)
        .counts(|args| is_one(&args[2]))
        .takes("<key> <field> <increment>")
        .summary("Adds to the decimal number in a field"),
    spec(141, "hstrlen", 3, READS.and(FAST), FIRST, Inspects, hstrlen)
        .takes("<key> <field>")
        .summary("Returns the length of a field's value in bytes"),
    spec(142, "hrandfield", -2, RETURNS, FIRST, Reads, hrandfield)
        .takes("<key> [<count> [WITHVALUES]]")
        .summary("Returns random fields"),
    spec(143, "hscan", -3, RETURNS.and(LISTS_ELEMENTS), FIRST, Reads, hscan)
        .takes("<key> <cursor> [MATCH <pattern>] [COUNT <count>] [NOVALUES]")
        .summary("Iterates over fields and values"),
    spec(144, "hgetdel", -5, REMOVES.and(RETURNS_VALUES), FIRST, Updates("hdel"), hgetdel)
        .changes(DELETES)
        .returns(count_of_fields)
        .takes("<key> FIELDS <numfields> <field>...")
        .summary("Removes fields, and returns their values"),
];

fn load(call: &mut Call) -> Result<Hash, Failure> {
    let collection = call.collection(&call.args()[0], Kind::Hash)?;
    Hash::open(&collection)
}

fn open<'a>(call: &mut Call<'a, '_>) -> Result<(OpenKey<'a>, Hash), Failure> {
    let opened = call.open(&call.args()[0])?;
    let hash = opened.collection(Kind::Hash, Hash::open)?;
    Ok((opened, hash))
}

fn save(call: &mut Call, opened: OpenKey, hash: Hash) -> Result<(), Failure> {
    save_as(call, opened, hash, &[call.spec().effect.event()])
}

/// Saves a hash, and sends these events. There must be at least one.
fn save_as(call: &mut Call, mut opened: OpenKey, hash: Hash, events: &[&'static str]) -> Result<(), Failure> {
    let (last, earlier) = events.split_last().expect("a change has an event");
    call.notify_new(&mut opened);
    for event in hash.has_replaced_expired.then_some(&"hexpired").into_iter().chain(earlier) {
        call.notify_of(&call.args()[0], event);
    }
    let collection = hash.close(call)?;
    call.save_as(opened, collection, last)
}

fn hset(call: &mut Call) -> Result<Reply, Failure> {
    let (pairs, rest) = call.args()[1..].as_chunks();
    if !rest.is_empty() {
        return Err(call.spec().arity_error().into());
    }
    let (opened, mut hash) = open(call)?;
    let mut added = 0;
    let mut pairs = Upcoming::new(call, pairs);
    while let Some([field, value]) = pairs.next(call, |probe, [field, _]| hash.probe_change(probe, field)) {
        added += i64::from(hash.put(call, field, value, None)?);
    }
    save(call, opened, hash)?;
    Ok(Reply::Integer(added))
}

fn hmset(call: &mut Call) -> Result<Reply, Failure> {
    hset(call)?;
    Ok(Reply::Ok)
}

fn hsetnx(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (opened, mut hash) = open(call)?;
    let sets = hash.find(call, &args[1])?.is_none();
    if sets {
        hash.put(call, &args[1], &args[2], None)?;
        save(call, opened, hash)?;
    }
    Ok(Reply::Integer(sets.into()))
}

fn hget(call: &mut Call) -> Result<Reply, Failure> {
    let hash = load(call)?;
    get(call, &hash, &call.args()[1])
}

fn hmget(call: &mut Call) -> Result<Reply, Failure> {
    let hash = load(call)?;
    let mut values = Vec::with_capacity(call.args().len() - 1);
    let mut fields = Upcoming::new(call, &call.args()[1..]);
    while let Some(field) = fields.next(call, |probe, field| hash.get(probe, field)) {
        values.push(get(call, &hash, field)?);
    }
    Ok(Reply::Array(values))
}

fn get(call: &mut Call, hash: &Hash, field: &[u8]) -> Result<Reply, Failure> {
    let value = hash.get(call, field)?;
    value.map_or(Ok(Reply::Nil), |value| call.text(value))
}

fn hgetall(call: &mut Call) -> Result<Reply, Failure> {
    let hash = load(call)?;
    let mut pairs = Vec::new();
    hash.visit(call, &mut |call, entry| {
        let (field, value) = hash.pair(call, entry)?;
        pairs.push((call.text(field)?, call.text(value)?));
        Ok(true)
    })?;
    Ok(Reply::Map(pairs))
}

/// Lists one part of each entry: the field or the value.
fn list(
    call: &mut Call,
    part: fn(&Hash, &mut Call, &Entry) -> Result<Bytes, Failure>,
) -> Result<Reply, Failure> {
    let hash = load(call)?;
    let mut parts = Vec::new();
    hash.visit(call, &mut |call, entry| {
        let part = part(&hash, call, entry)?;
        parts.push(call.text(part)?);
        Ok(true)
    })?;
    Ok(Reply::Array(parts))
}

fn hlen(call: &mut Call) -> Result<Reply, Failure> {
    load(call)?.len(call).map(Reply::length)
}

fn hexists(call: &mut Call) -> Result<Reply, Failure> {
    let found = load(call)?.find(call, &call.args()[1])?;
    Ok(Reply::Integer(found.is_some().into()))
}

fn hstrlen(call: &mut Call) -> Result<Reply, Failure> {
    let hash = load(call)?;
    let Some(entry) = hash.find(call, &call.args()[1])? else { return Ok(Reply::Integer(0)) };
    Ok(Reply::length(hash.value_len(call, &entry)? as u64))
}

fn hdel(call: &mut Call) -> Result<Reply, Failure> {
    let (opened, mut hash) = open(call)?;
    let mut removed = 0;
    let mut fields = Upcoming::new(call, &call.args()[1..]);
    while let Some(field) = fields.next(call, |probe, field| hash.probe_change(probe, field)) {
        removed += i64::from(hash.remove(call, field)?);
    }
    if removed > 0 {
        save(call, opened, hash)?;
    }
    Ok(Reply::Integer(removed))
}

/// `HGETDEL key FIELDS count field...`
fn hgetdel(call: &mut Call) -> Result<Reply, Failure> {
    let (opened, mut hash) = open(call)?;
    let mut values = Vec::new();
    let mut has_removed = false;
    let mut fields = Upcoming::new(call, counted_fields(call)?);
    while let Some(field) = fields.next(call, |probe, field| hash.probe_change(probe, field)) {
        values.push(get(call, &hash, field)?);
        has_removed |= hash.remove(call, field)?;
    }
    if has_removed {
        save(call, opened, hash)?;
    }
    Ok(Reply::Array(values))
}

/// Parses `key FIELDS count field...`, and returns the fields.
fn counted_fields<'a>(call: &Call<'a, '_>) -> Result<&'a [Bytes], CommandError> {
    let args = call.args();
    Err(CommandError::new(match parse_integer(&args[2]) {
        _ if !args[1].eq_ignore_ascii_case(b"fields") => {
            "ERR Mandatory argument FIELDS is missing or not at the right position"
        }
        None | Some(..=0) => "ERR Number of fields must be a positive integer",
        Some(count) if count == args[3..].len() as i64 => return Ok(&args[3..]),
        Some(_) => "ERR The `numfields` parameter must match the number of arguments",
    }))
}

fn value_and_expiry(
    call: &mut Call,
    hash: &Hash,
    field: &[u8],
) -> Result<(Option<Bytes>, Option<ClusterTime>), Failure> {
    let Some(entry) = hash.find(call, field)? else { return Ok((None, None)) };
    Ok((Some(hash.value(call, &entry)?), entry.expiry))
}

fn hincrby(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let delta = integer(&args[2])?;
    let (opened, mut hash) = open(call)?;
    let (value, expiry) = value_and_expiry(call, &hash, &args[1])?;
    let number = value.map_or(Some(0), |value| parse_integer(&value));
    let sum = number
        .ok_or(CommandError::new("ERR hash value is not an integer"))?
        .checked_add(delta)
        .ok_or(CommandError::new("ERR increment or decrement would overflow"))?;
    hash.put(call, &args[1], &sum.to_string().into(), expiry)?;
    save(call, opened, hash)?;
    Ok(Reply::Integer(sum))
}

fn hincrbyfloat(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    call.spend_on_floats(&args[2])?;
    let delta = Decimal::parse(&args[2]).ok_or(CommandError::new("ERR value is not a valid float"))?;
    if matches!(delta, Decimal::Large(delta) if delta.is_infinite()) {
        return Err(CommandError::new("ERR value is NaN or Infinity").into());
    }
    let (opened, mut hash) = open(call)?;
    let (value, expiry) = value_and_expiry(call, &hash, &args[1])?;
    call.spend_on_floats(value.as_deref().unwrap_or_default())?;
    let number = value.map_or(Some(Decimal::default()), |value| Decimal::parse(&value));
    let sum = number.ok_or(CommandError::new("ERR hash value is not a float"))?.add(delta);
    let sum = sum.ok_or(CommandError::new("ERR increment would produce NaN or Infinity"))?;
    let text = Bytes::from(sum.to_string());
    hash.put(call, &args[1], &text, expiry)?;
    save(call, opened, hash)?;
    call.text(text)
}

/// `HRANDFIELD key [count [WITHVALUES]]`
fn hrandfield(call: &mut Call) -> Result<Reply, Failure> {
    let (count, with_values) = parse_choice(call.args(), "withvalues")?;
    let hash = load(call)?;
    let len = hash.len(call)?;
    let positions = Vec::from_iter(choose(call, len, count.unwrap_or(1))?);
    let mut pairs = Vec::new();
    hash.select(call, &positions, &mut |call, entry| {
        let (field, value) = if with_values {
            let (field, value) = hash.pair(call, entry)?;
            (field, call.text(value)?)
        } else {
            (hash.field(call, entry)?, Reply::Nil)
        };
        pairs.push((call.text(field)?, value));
        Ok(())
    })?;
    Ok(match count {
        None => pairs.pop().map_or(Reply::Nil, |(field, _)| field),
        Some(_) if with_values => Reply::Pairs(pairs),
        Some(_) => Reply::Array(pairs.into_iter().map(|(field, _)| field).collect()),
    })
}

fn hscan(call: &mut Call) -> Result<Reply, Failure> {
    let (mut scan, collection) = Scan::begin(call, Kind::Hash)?;
    let hash = Hash::open(&collection)?;
    let cursor = scan.cursor;
    let count = scan.count;
    let mut found = Vec::new();
    let next = hash.scan(call, cursor, count, &mut |call, entry| {
        let field = hash.field(call, entry)?;
        if scan.wants(call, &field)? {
            found.push(call.text(field)?);
            if scan.with_values {
                let value = hash.value(call, entry)?;
                found.push(call.text(value)?);
            }
        }
        Ok(true)
    })?;
    Ok(Scan::reply(next, found))
}
