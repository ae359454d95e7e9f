//! Commands that read or change the expiry times of hash fields.
//!
//! Arguments and errors follow Redis 8.8. `HSETEX` also accepts Valkey's `NX` and `XX`.

use bytes::Bytes;

use super::{READS, REMOVES, WRITES, counted_fields, load, open, save_as};
use crate::{
    Call, ClusterTime, CommandError, Failure, Reply,
    commands::strings::invalid_expire_time,
    data::{
        collection::{Entry, Hash},
        read_ahead::Upcoming,
    },
    exec::spec::*,
    redis::{
        argv::{Options, Word, has_any, integer},
        numbers::parse_integer,
    },
};

const TELLS: Class = READS.and(FAST);

pub(crate) const SPECS: &[Spec] = &[
    spec(145, "hexpire", -6, REMOVES, FIRST, Writes(BY_FUNCTION), |call| expire(call, "ex"))
        .takes("<key> <seconds> [NX|XX|GT|LT] FIELDS <numfields> <field>...")
        .summary("Sets the TTL of hash fields in seconds"),
    spec(146, "hpexpire", -6, REMOVES, FIRST, Writes(BY_FUNCTION), |call| expire(call, "px"))
        .takes("<key> <ms> [NX|XX|GT|LT] FIELDS <numfields> <field>...")
        .summary("Sets the TTL of hash fields in milliseconds"),
    spec(147, "hexpireat", -6, REMOVES, FIRST, Writes(BY_FUNCTION), |call| expire(call, "exat"))
        .takes("<key> <unix-seconds> [NX|XX|GT|LT] FIELDS <numfields> <field>...")
        .summary("Sets hash fields to expire at a Unix time"),
    spec(148, "hpexpireat", -6, REMOVES, FIRST, Writes(BY_FUNCTION), |call| expire(call, "pxat"))
        .takes("<key> <unix-ms> [NX|XX|GT|LT] FIELDS <numfields> <field>...")
        .summary("Sets hash fields to expire at a Unix time in milliseconds"),
    spec(149, "httl", -5, TELLS, FIRST, Reads, |call| times(call, |_, left| left.div_ceil(1000)))
        .takes("<key> FIELDS <numfields> <field>...")
        .summary("Returns the seconds until fields expire"),
    spec(150, "hpttl", -5, TELLS, FIRST, Reads, |call| times(call, |_, left| left))
        .takes("<key> FIELDS <numfields> <field>...")
        .summary("Returns the milliseconds until fields expire"),
    spec(151, "hexpiretime", -5, TELLS, FIRST, Reads, |call| times(call, |unix, _| unix.div_ceil(1000)))
        .takes("<key> FIELDS <numfields> <field>...")
        .summary("Returns the Unix times at which fields expire"),
    spec(152, "hpexpiretime", -5, TELLS, FIRST, Reads, |call| times(call, |unix, _| unix))
        .takes("<key> FIELDS <numfields> <field>...")
        .summary("Returns the Unix times in milliseconds at which fields expire"),
    spec(153, "hpersist", -5, REMOVES, FIRST, Writes(BY_FUNCTION), hpersist)
        .takes("<key> FIELDS <numfields> <field>...")
        .summary("Removes the TTLs of fields"),
    spec(154, "hgetex", -5, REMOVES.and(RETURNS_VALUES), FIRST, Updates(BY_FUNCTION), hgetex)
        .returns(count_of_fields)
        .takes(
            "<key> [EX <seconds>|PX <ms>|EXAT <unix-seconds>|PXAT <unix-ms>|PERSIST] FIELDS <numfields> \
             <field>...",
        )
        .summary("Returns the values of fields, and changes when they expire"),
    spec(155, "hsetex", -6, WRITES, FIRST, Writes(BY_FUNCTION), hsetex)
        .conditional(|args| has_any(&args[1..2], &["fnx", "fxx"]))
        .takes(
            "<key> [FNX|FXX] [EX <seconds>|PX <ms>|EXAT <unix-seconds>|PXAT <unix-ms>|KEEPTTL] FIELDS \
             <numfields> {<field> <value>}...",
        )
        .summary("Sets fields, with an optional condition and TTL"),
];

/// The latest expiry that a command may give a field, in Unix milliseconds.
const UNIX_MS_MAX: u64 = (1 << 46) - 1;

// Replies for a single field.
const NO_FIELD: Reply = Reply::Integer(-2);
const NO_EXPIRY: Reply = Reply::Integer(-1);
const REFUSED: Reply = Reply::Integer(0);
const CHANGED: Reply = Reply::Integer(1);
const REMOVED: Reply = Reply::Integer(2);

const FIELDS_TWICE: CommandError = CommandError::new("ERR FIELDS keyword specified multiple times");
const NO_FIELDS: CommandError = CommandError::new("ERR missing FIELDS argument");

/// `HEXPIRE key time [NX | XX | GT | LT] FIELDS count field...`. `unit` is the option of `HSETEX`
/// that takes the same kind of time.
fn expire(call: &mut Call, unit: &str) -> Result<Reply, Failure> {
    let (opened, mut hash) = open(call)?;
    let expiry = parse_expiry(call, unit, &call.args()[1])?;
    let (condition, fields) = parse_expire(call.options(2))?;
    let mut replies = Vec::with_capacity(fields.len());
    let mut event = None;
    let mut fields = Upcoming::new(call, fields);
    while let Some(field) = fields.next(call, |probe, field| hash.probe_expiry(probe, field)) {
        let holds = |old: Option<ClusterTime>| match condition.as_deref() {
            Some("nx") => old.is_none(),
            Some("xx") => old.is_some(),
            Some("gt") => old.is_some_and(|old| expiry > old),
            Some(_) => old.is_none_or(|old| expiry < old),
            None => true,
        };
        replies.push(match hash.find(call, field)? {
            None => NO_FIELD,
            Some(entry) if !holds(entry.expiry) => REFUSED,
            Some(entry) => {
                event = Some(change(call, &mut hash, field, entry, Some(expiry))?);
                if expiry <= call.expired_until() { REMOVED } else { CHANGED }
            }
        });
    }
    event.map_or(Ok(()), |event| save_as(call, opened, hash, &[event]))?;
    Ok(Reply::Array(replies))
}

/// Parses the condition and the fields of `HEXPIRE`, in any order.
fn parse_expire(mut options: Options<'_>) -> Result<(Option<Word>, &[Bytes]), CommandError> {
    let mut condition = None;
    let mut has_several = false;
    let mut fields = None;
    while let Ok(text) = options.value() {
        let option = Word::new(text);
        match &*option {
            "nx" | "xx" | "gt" | "lt" => {
                has_several |= condition.replace(option).is_some_and(|earlier: Word| *earlier != *option);
            }
            "fields" if fields.is_some() => return Err(FIELDS_TWICE),
            "fields" if options.len() < 2 => {
                return Err(CommandError::new(
                    "ERR FIELDS requires at least numfields and one field argument",
                ));
            }
            "fields" => {
                fields =
                    Some(take_fields(&mut options, 1, "ERR Parameter `numFields` should be greater than 0")?);
            }
            _ => return Err(unknown_argument(text)),
        }
    }
    match fields {
        None => Err(NO_FIELDS),
        Some(_) if has_several => Err(CommandError::new("ERR Multiple condition flags specified")),
        Some(fields) => Ok((condition, fields)),
    }
}

/// Replies with a time for each field. `compute` derives it from the field's expiry in Unix time
/// and its time to live, both in milliseconds.
fn times(call: &mut Call, compute: fn(u64, u64) -> u64) -> Result<Reply, Failure> {
    let hash = load(call)?;
    let mut replies = Vec::new();
    let mut fields = Upcoming::new(call, counted_fields(call)?);
    while let Some(field) = fields.next(call, |probe, field| hash.find(probe, field)) {
        replies.push(match hash.find(call, field)?.map(|entry| entry.expiry) {
            None => NO_FIELD,
            Some(None) => NO_EXPIRY,
            Some(Some(expiry)) => {
                Reply::length(compute(call.clock().unix_ms(expiry), expiry.0.saturating_sub(call.now().0)))
            }
        });
    }
    Ok(Reply::Array(replies))
}

/// `HPERSIST key FIELDS count field...`
fn hpersist(call: &mut Call) -> Result<Reply, Failure> {
    let (opened, mut hash) = open(call)?;
    let mut replies = Vec::new();
    let mut event = None;
    let mut fields = Upcoming::new(call, counted_fields(call)?);
    while let Some(field) = fields.next(call, |probe, field| hash.probe_expiry(probe, field)) {
        replies.push(match hash.find(call, field)? {
            None => NO_FIELD,
            Some(entry) if entry.expiry.is_none() => NO_EXPIRY,
            Some(entry) => {
                event = Some(change(call, &mut hash, field, entry, None)?);
                CHANGED
            }
        });
    }
    event.map_or(Ok(()), |event| save_as(call, opened, hash, &[event]))?;
    Ok(Reply::Array(replies))
}

/// `HGETEX key [EX seconds | PX ms | EXAT seconds | PXAT ms | PERSIST] FIELDS count field...`
fn hgetex(call: &mut Call) -> Result<Reply, Failure> {
    let (opened, mut hash) = open(call)?;
    let Request { expiry, fields, .. } = Request::parse(call, false)?;
    let mut values = Vec::with_capacity(fields.len());
    let mut event = None;
    let mut fields = Upcoming::new(call, fields);
    while let Some(field) = fields.next(call, |probe, field| hash.probe_change(probe, field)) {
        let Some(entry) = hash.find(call, field)? else {
            values.push(Reply::Nil);
            continue;
        };
        let value = hash.value(call, &entry)?;
        values.push(call.text(value)?);
        match expiry {
            Some(Expiry::At(time)) => event = Some(change(call, &mut hash, field, entry, Some(time))?),
            Some(Expiry::Removed) if entry.expiry.is_some() => {
                event = Some(change(call, &mut hash, field, entry, None)?);
            }
            _ => {}
        }
    }
    event.map_or(Ok(()), |event| save_as(call, opened, hash, &[event]))?;
    Ok(Reply::Array(values))
}

/// `HSETEX key [NX | XX] [FNX | FXX] [EX seconds | PX ms | EXAT seconds | PXAT ms | KEEPTTL]
/// FIELDS count {field value}...`
fn hsetex(call: &mut Call) -> Result<Reply, Failure> {
    let Request { expiry, key_exists, fields_exist, fields } = Request::parse(call, true)?;
    let (opened, mut hash) = open(call)?;
    let pairs = fields.as_chunks().0;
    if key_exists.is_some_and(|exists| exists != opened.exists()) {
        return Ok(Reply::Integer(0));
    }
    let mut checked = Upcoming::new(call, pairs);
    while let Some([field, _]) = checked.next(call, |probe, [field, _]| hash.find(probe, field)) {
        if let Some(exists) = fields_exist
            && hash.find(call, field)?.is_some() != exists
        {
            return Ok(Reply::Integer(0));
        }
    }
    let has_passed = matches!(expiry, Some(Expiry::At(time)) if time <= call.expired_until());
    let mut pairs = Upcoming::new(call, pairs);
    while let Some([field, value]) = pairs.next(call, |probe, [field, _]| hash.probe_change(probe, field)) {
        let expiry = match expiry {
            _ if has_passed => {
                hash.remove(call, field)?;
                continue;
            }
            Some(Expiry::At(time)) => Some(time),
            Some(Expiry::Kept) => hash.find(call, field)?.and_then(|entry| entry.expiry),
            Some(Expiry::Removed) | None => None,
        };
        hash.put(call, field, value, expiry)?;
    }
    match expiry {
        // Redis creates the key and removes it again.
        _ if has_passed && !opened.exists() => {
            ["new", "hset", "hdel", "del"]
                .into_iter()
                .for_each(|event| call.notify_of(&call.args()[0], event));
        }
        _ if has_passed => save_as(call, opened, hash, &["hset", "hdel"])?,
        Some(Expiry::At(_)) => save_as(call, opened, hash, &["hset", "hexpire"])?,
        _ => save_as(call, opened, hash, &["hset"])?,
    }
    Ok(Reply::Integer(1))
}

/// Changes the expiry of a field, or removes the field if the expiry has passed. Returns the
/// event.
fn change(
    call: &mut Call,
    hash: &mut Hash,
    field: &[u8],
    entry: Entry,
    expiry: Option<ClusterTime>,
) -> Result<&'static str, Failure> {
    if expiry.is_some_and(|expiry| expiry <= call.expired_until()) {
        hash.remove(call, field)?;
        return Ok("hdel");
    }
    hash.set_expiry(call, entry, expiry)?;
    Ok(if expiry.is_some() { "hexpire" } else { "hpersist" })
}

/// Arguments of `HGETEX` or `HSETEX` after the key.
#[derive(Default)]
struct Request<'a> {
    expiry: Option<Expiry>,
    /// The condition `XX` or `NX`.
    key_exists: Option<bool>,
    /// The condition `FXX` or `FNX`, which must hold for all fields.
    fields_exist: Option<bool>,
    /// For `HSETEX`, fields and values alternate.
    fields: &'a [Bytes],
}

#[derive(Clone, Copy)]
enum Expiry {
    At(ClusterTime),
    /// `KEEPTTL`
    Kept,
    /// `PERSIST`
    Removed,
}

impl<'a> Request<'a> {
    /// Parses the options and the fields, in any order. `sets` is true for `HSETEX`.
    fn parse(call: &Call<'a, '_>, sets: bool) -> Result<Request<'a>, CommandError> {
        let mut request = Request::default();
        let mut options = call.options(1);
        let (own, own_expiry) = if sets { ("keepttl", Expiry::Kept) } else { ("persist", Expiry::Removed) };
        while let Ok(text) = options.value() {
            let option = Word::new(text);
            let is_time = matches!(&*option, "ex" | "px" | "exat" | "pxat");
            match &*option {
                name if (is_time || name == own) && request.expiry.is_some() => {
                    let own = own.to_uppercase();
                    let text =
                        format!("ERR Only one of EX, PX, EXAT, PXAT or {own} arguments can be specified");
                    return Err(text.into());
                }
                name if name == own => request.expiry = Some(own_expiry),
                unit if is_time => {
                    let time = options.value().map_err(|_| CommandError::new("ERR missing expire time"))?;
                    request.expiry = Some(Expiry::At(parse_expiry(call, unit, time)?));
                }
                "fnx" | "fxx" if sets && request.fields_exist.is_some() => {
                    return Err(CommandError::new("ERR Only one of FXX or FNX arguments can be specified"));
                }
                name @ ("fnx" | "fxx") if sets => request.fields_exist = Some(name == "fxx"),
                "nx" | "xx" if sets && request.key_exists.is_some() => return Err(CommandError::SYNTAX),
                name @ ("nx" | "xx") if sets => request.key_exists = Some(name == "xx"),
                "fields" if !request.fields.is_empty() => return Err(FIELDS_TWICE),
                "fields" if options.len() == 0 => return Err(call.spec().arity_error()),
                "fields" => {
                    request.fields =
                        take_fields(&mut options, 1 + usize::from(sets), "ERR invalid number of fields")?;
                }
                _ => return Err(unknown_argument(text)),
            }
        }
        if request.fields.is_empty() { Err(NO_FIELDS) } else { Ok(request) }
    }
}

/// Takes the count after `FIELDS`, and `width` arguments for each field.
fn take_fields<'a>(
    options: &mut Options<'a>,
    width: usize,
    bad_count: &'static str,
) -> Result<&'a [Bytes], CommandError> {
    let count = parse_integer(options.value()?).filter(|count| (1..=i32::MAX.into()).contains(count));
    let len = width * count.ok_or(CommandError::new(bad_count))? as usize;
    let (fields, rest) =
        options.rest().split_at_checked(len).ok_or(CommandError::new("ERR wrong number of arguments"))?;
    *options = Options::new(rest);
    Ok(fields)
}

/// Parses the number after `EX`, `PX`, `EXAT` or `PXAT`. Unlike for keys, it may be 0.
fn parse_expiry(call: &Call, unit: &str, text: &[u8]) -> Result<ClusterTime, CommandError> {
    let number = u64::try_from(integer(text)?)
        .map_err(|_| CommandError::new("ERR invalid expire time, must be >= 0"))?;
    let ms = number.saturating_mul(if unit.starts_with("ex") { 1000 } else { 1 });
    let (expiry, unix_ms) = match unit.ends_with("at") {
        true => (call.clock().cluster_time(ms), ms),
        false => {
            let expiry = ClusterTime(call.now().0.saturating_add(ms));
            (expiry, call.clock().unix_ms(expiry))
        }
    };
    // Valkey has no such bound, and an import keeps what its source has accepted.
    if unix_ms > UNIX_MS_MAX && !call.is_imported() { Err(invalid_expire_time(call)) } else { Ok(expiry) }
}

fn unknown_argument(text: &[u8]) -> CommandError {
    /// Truncation limit, because the argument may be large and sessions store error replies.
    const SHOWN_BYTES_MAX: usize = 128;
    let text = String::from_utf8_lossy(&text[..text.len().min(SHOWN_BYTES_MAX)]);
    format!("ERR unknown argument: {text}").into()
}
