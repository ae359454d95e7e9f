//! String and counter commands.

mod conditions;
mod counters;

use bytes::Bytes;

use self::{
    conditions::{Condition, delex, delifeq, digest},
    counters::increx,
};
use super::lcs::lcs;
use crate::{
    Call, ClusterTime, CommandError, Failure, Reply,
    data::record::Stored,
    exec::{call::OpenKey, spec::*},
    redis::{
        argv::{Word, has_any, integer, is_one},
        decimal::Decimal,
        numbers::parse_integer,
    },
};

const READS: Class = class(&[READONLY]).of(Categories::STRING);
const WRITES: Class = class(&[WRITE, DENYOOM]).of(Categories::STRING);
const REMOVES: Class = class(&[WRITE, FAST]).of(Categories::STRING);
const TAKES: Class = REMOVES.and(RETURNS_VALUES);

pub(crate) const SPECS: &[Spec] = &[
    spec(1, "get", 2, READS.and(FAST).and(RETURNS_VALUES), FIRST, Reads, get)
        .takes("<key>")
        .summary("Returns a value"),
    spec(2, "set", -3, WRITES.and(CHEAP).and(RETURNS_VALUES), FIRST, Varies(flags_of_set, "set"), set)
        .changes(MODIFIES.union(KeyFlags::ACCESS))
        .returns(count_of_set)
        .conditional(|args| has_any(&args[2..], &["nx", "xx", "ifeq", "ifne", "ifdeq", "ifdne"]))
        .takes(
            "<key> <value> [NX|XX|IFEQ <value>|IFNE <value>|IFDEQ <digest>|IFDNE <digest>] [GET] [EX \
             <seconds>|PX <ms>|EXAT <unix-seconds>|PXAT <unix-ms>|KEEPTTL]",
        )
        .summary("Sets a value, with an optional condition and TTL"),
    spec(3, "append", 3, WRITES.and(FAST), FIRST, Writes("append"), append)
        .changes(INSERTS)
        .takes("<key> <value>")
        .summary("Appends to a value, or creates it, and returns its length"),
    spec(4, "strlen", 2, READS.and(FAST), FIRST, Inspects, strlen)
        .takes("<key>")
        .summary("Returns the length of a value in bytes"),
    spec(5, "mget", -2, READS.and(FAST).and(RETURNS_VALUES), ALL, Reads, mget)
        .takes("<key>...")
        .summary("Returns several values"),
    spec(6, "mset", -3, WRITES, PAIRS, Writes("set"), mset)
        .changes(REPLACES)
        .takes("{<key> <value>}...")
        .summary("Sets several keys atomically"),
    spec(7, "incr", 2, WRITES.and(FAST), FIRST, Updates("incrby"), |call| add(call, 1))
        .counts(|_| true)
        .takes("<key>")
        .summary("Adds 1 to an integer"),
    spec(8, "decr", 2, WRITES.and(FAST), FIRST, Updates("incrby"), |call| add(call, -1))
        .takes("<key>")
        .summary("Subtracts 1 from an integer"),
    spec(9, "incrby", 3, WRITES.and(FAST), FIRST, Updates("incrby"), incrby)
        .counts(|args| is_one(&args[1]))
        .takes("<key> <increment>")
        .summary("Adds to an integer"),
    spec(10, "decrby", 3, WRITES.and(FAST), FIRST, Updates("incrby"), decrby)
        .counts(|args| args[1] == "-1")
        .takes("<key> <decrement>")
        .summary("Subtracts from an integer"),
    spec(11, "setnx", 3, WRITES.and(FAST), FIRST, Writes("set"), setnx)
        .changes(CREATES)
        .conditional(|_| true)
        .takes("<key> <value>")
        .summary("Sets a value if the key is missing"),
    spec(12, "getset", 3, WRITES.and(FAST).and(RETURNS_VALUES), FIRST, Updates("set"), getset)
        .takes("<key> <value>")
        .summary("Sets a value and returns the old one"),
    spec(13, "getdel", 2, TAKES, FIRST, Updates(BY_FUNCTION), getdel)
        .changes(DELETES)
        .takes("<key>")
        .summary("Removes a key and returns its value"),
    spec(14, "getrange", 4, READS, FIRST, Reads, getrange)
        .takes("<key> <start> <end>")
        .summary("Returns a part of a value"),
    spec(15, "substr", 4, READS, FIRST, Reads, getrange)
        .takes("<key> <start> <end>")
        .summary("Returns a part of a value, as GETRANGE does"),
    spec(16, "setrange", 4, WRITES, FIRST, Writes("setrange"), setrange)
        .takes("<key> <offset> <value>")
        .summary("Overwrites a part of a value"),
    spec(17, "incrbyfloat", 3, WRITES.and(FAST), FIRST, Updates("incrbyfloat"), incrbyfloat)
        .counts(|args| is_one(&args[1]))
        .takes("<key> <increment>")
        .summary("Adds to a decimal number"),
    spec(18, "msetnx", -3, WRITES, PAIRS, Writes("set"), msetnx)
        .changes(CREATES)
        .conditional(|_| true)
        .takes("{<key> <value>}...")
        .summary("Sets several keys if all of them are missing"),
    spec(19, "lcs", -3, READS, FIRST_TWO, Reads, lcs)
        .takes("<key1> <key2> [LEN] [IDX] [MINMATCHLEN <length>] [WITHMATCHLEN]")
        .summary("Finds the longest common subsequence of two values"),
    spec(20, "setex", 4, WRITES.and(CHEAP), FIRST, Writes("set"), |call| set_for(call, "ex"))
        .changes(REPLACES)
        .takes("<key> <seconds> <value>")
        .summary("Sets a value that expires in seconds"),
    spec(21, "psetex", 4, WRITES.and(CHEAP), FIRST, Writes("set"), |call| set_for(call, "px"))
        .changes(REPLACES)
        .takes("<key> <ms> <value>")
        .summary("Sets a value that expires in milliseconds"),
    spec(22, "getex", -2, TAKES, FIRST, Updates(BY_FUNCTION), getex)
        .takes("<key> [EX <seconds>|PX <ms>|EXAT <unix-seconds>|PXAT <unix-ms>|PERSIST]")
        .summary("Returns a value and changes when it expires"),
    spec(23, "delex", -2, REMOVES, FIRST, Varies(flags_of_delex, BY_FUNCTION), delex)
        .changes(DELETES)
        .takes("<key> [IFEQ <value>|IFNE <value>|IFDEQ <digest>|IFDNE <digest>]")
        .summary("Removes a key, optionally only if its value meets a condition"),
    spec(24, "delifeq", 3, REMOVES, FIRST, Writes(BY_FUNCTION), delifeq)
        .changes(DELETES)
        .takes("<key> <value>")
        .summary("Removes a key if it has this value"),
    spec(25, "digest", 2, READS.and(FAST), FIRST, Reads, digest)
        .takes("<key>")
        .summary("Returns the hash of a value"),
    spec(26, "msetex", -4, WRITES, Keys::CountedPairs, Writes("set"), msetex)
        .changes(REPLACES)
        .conditional(has_condition_after_pairs)
        .takes(
            "<numkeys> {<key> <value>}... [NX|XX] [EX <seconds>|PX <ms>|EXAT <unix-seconds>|PXAT \
             <unix-ms>|KEEPTTL]",
        )
        .summary("Sets several keys atomically, with an optional condition and TTL"),
    spec(27, "increx", -2, WRITES.and(FAST), FIRST, Updates(BY_FUNCTION), increx)
        .counts(counters::adds_one)
        .takes(
            "<key> [BYINT <increment>|BYFLOAT <increment>] [LBOUND <min>] [UBOUND <max>] [SATURATE] [EX \
             <seconds>|PX <ms>|EXAT <unix-seconds>|PXAT <unix-ms>|PERSIST] [ENX]",
        )
        .summary("Adds to a number within bounds, and changes when it expires"),
];

const NOT_A_FLOAT: CommandError = CommandError::new("ERR value is not a valid float");
/// Number of a decimal number's digits that a command can print in one step.
const DIGITS_PER_STEP: u64 = 4;

fn get(call: &mut Call) -> Result<Reply, Failure> {
    let value = call.string(&call.args()[0])?;
    call.value(value)
}

/// Options of `SET` and `MSETEX`.
#[derive(Default)]
struct SetOptions<'a> {
    condition: Option<Condition<'a>>,
    returns_old: bool,
    expiry: Option<ClusterTime>,
    keeps_expiry: bool,
}

impl<'a> SetOptions<'a> {
    /// Parses the arguments from `first` on. Only a command with a single key may return or compare
    /// the old value. As in Redis, an option may be repeated, and the last one counts.
    fn parse(call: &Call<'a, '_>, first: usize, is_single: bool) -> Result<SetOptions<'a>, CommandError> {
        let mut parsed = SetOptions::default();
        let mut options = call.options(first);
        let mut time: Option<(Word, &Bytes)> = None;
        let mut condition: Option<Word> = None;
        while let Some(option) = options.next() {
            let may_be_time = !parsed.keeps_expiry && may_follow(time.as_ref(), &option);
            match &*option {
                "get" if is_single => parsed.returns_old = true,
                "keepttl" if time.is_none() => parsed.keeps_expiry = true,
                "ex" | "px" | "exat" | "pxat" if may_be_time => time = Some((option, options.value()?)),
                name if condition.replace(option).is_none_or(|earlier| *earlier == *name) => {
                    parsed.condition = Some(match name {
                        "nx" => Condition::Missing,
                        "xx" => Condition::Present,
                        _ if is_single => {
                            Condition::on_value(name, options.value()?).ok_or(CommandError::SYNTAX)?
                        }
                        _ => return Err(CommandError::SYNTAX),
                    });
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        parsed.expiry = time.map(|(unit, text)| parse_expiry(call, &unit, text)).transpose()?;
        Ok(parsed)
    }

    fn allow(&self, call: &mut Call, opened: &OpenKey) -> Result<bool, Failure> {
        self.condition.map_or(Ok(true), |condition| condition.holds(call, opened))
    }
}

/// `SET key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET]
/// [EX seconds | PX ms | EXAT seconds | PXAT ms | KEEPTTL]`
fn set(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (key, value) = (&args[0], &args[1]);
    let options = SetOptions::parse(call, 2, true)?;
    let SetOptions { condition, returns_old, expiry, keeps_expiry } = options;
    if !(condition.is_some() || returns_old || keeps_expiry) {
        call.overwrite(key, value, expiry)?;
        return Ok(Reply::Ok);
    }
    let opened = call.open(key)?;
    let old = if returns_old { old_value(call, &opened)? } else { Reply::Nil };
    let sets = options.allow(call, &opened)?;
    if sets && keeps_expiry {
        call.update(opened, value)?;
    } else if sets {
        call.write_until(opened, value, expiry)?;
    }
    Ok(if sets && !returns_old { Reply::Ok } else { old })
}

/// `MSETEX count {key value}... [NX | XX] [EX seconds | PX ms | EXAT seconds | PXAT ms | KEEPTTL]`
fn msetex(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let count = parse_integer(&args[0]).filter(|count| (1..=i32::MAX.into()).contains(count));
    let end = 1 + 2 * count.ok_or(CommandError::new("ERR invalid numkeys value"))? as usize;
    let pairs = args.get(1..end).ok_or(CommandError::new("ERR wrong number of key-value pairs"))?;
    let pairs = pairs.as_chunks().0;
    let options = SetOptions::parse(call, end, false)?;
    if options.condition.is_some() {
        for [key, _] in pairs {
            let opened = call.open(key)?;
            if !options.allow(call, &opened)? {
                return Ok(Reply::Integer(0));
            }
        }
    }
    let events: &[_] = if options.expiry.is_some() { &["expire", "set"] } else { &["set"] };
    for [key, value] in pairs {
        let opened = call.open_to_remove(call.database(), key)?;
        let expiry = if options.keeps_expiry { opened.expiry() } else { options.expiry };
        call.write_as(opened, value, expiry, events)?;
    }
    Ok(Reply::Integer(1))
}

fn has_condition_after_pairs(args: &[Bytes]) -> bool {
    has_any(&args[1 + 2 * Keys::CountedPairs.positions(args).count()..], &["nx", "xx"])
}

/// Whether an option such as `EX` may follow the earlier one. As in Redis, it may be repeated.
fn may_follow(earlier: Option<&(Word, &Bytes)>, option: &str) -> bool {
    earlier.is_none_or(|(unit, _)| **unit == *option)
}

/// Parses the number after `EX`, `PX`, `EXAT` or `PXAT`, which must be positive.
fn parse_expiry(call: &Call, unit: &str, text: &[u8]) -> Result<ClusterTime, CommandError> {
    let number = integer(text)?;
    let scale = if unit.starts_with("ex") { 1000 } else { 1 };
    let base = if unit.ends_with("at") { 0 } else { call.now().0.cast_signed() };
    let expiry = number.checked_mul(scale).and_then(|time| time.checked_add(base));
    match expiry {
        Some(unix_ms) if number > 0 && unit.ends_with("at") => {
            Ok(call.clock().cluster_time(unix_ms.cast_unsigned()))
        }
        Some(expiry) if number > 0 => Ok(ClusterTime(expiry.cast_unsigned())),
        _ => Err(invalid_expire_time(call)),
    }
}

pub(super) fn invalid_expire_time(call: &Call) -> CommandError {
    CommandError::from(format!("ERR invalid expire time in '{}' command", call.spec().name))
}

fn set_for(call: &mut Call, unit: &str) -> Result<Reply, Failure> {
    let args = call.args();
    let expiry = parse_expiry(call, unit, &args[1])?;
    call.overwrite(&args[0], &args[2], Some(expiry))?;
    Ok(Reply::Ok)
}

/// `GETEX key [EX seconds | PX ms | EXAT seconds | PXAT ms | PERSIST]`
fn getex(call: &mut Call) -> Result<Reply, Failure> {
    let mut expiry = None;
    let mut persists = false;
    let mut options = call.options(1);
    while let Some(option) = options.next() {
        match &*option {
            "persist" if expiry.is_none() => persists = true,
            "ex" | "px" | "exat" | "pxat" if may_follow(expiry.as_ref(), &option) && !persists => {
                expiry = Some((option, options.value()?));
            }
            _ => return Err(CommandError::SYNTAX.into()),
        }
    }
    let opened = call.open(&call.args()[0])?;
    let value = old_value(call, &opened)?;
    if !opened.exists() {
        // As in Redis, an invalid time is no error if the key is missing.
        return Ok(value);
    }
    let expiry = expiry.map(|(unit, text)| parse_expiry(call, &unit, text)).transpose()?;
    if (persists || expiry.is_some()) && opened.expiry() != expiry {
        call.set_expiry(opened, expiry)?;
    }
    Ok(value)
}

fn append(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let opened = call.open(&args[0])?;
    let end = opened.string()?.map_or(0, Stored::len);
    call.patch(opened, &[(end, args[1].clone())]).map(Reply::length)
}

fn strlen(call: &mut Call) -> Result<Reply, Failure> {
    let value = call.string(&call.args()[0])?;
    Ok(Reply::length(value.map_or(0, |value| value.len())))
}

fn mget(call: &mut Call) -> Result<Reply, Failure> {
    let mut values = Vec::with_capacity(call.args().len());
    for key in call.args() {
        // As in Redis, the reply for a key of another type is nil.
        values.push(call.load(key)?.and_then(|head| head.into_string().ok()));
    }
    call.values(values)
}

fn mset(call: &mut Call) -> Result<Reply, Failure> {
    let (pairs, rest) = call.args().as_chunks();
    if !rest.is_empty() {
        return Err(call.spec().arity_error().into());
    }
    for [key, value] in pairs {
        call.overwrite(key, value, None)?;
    }
    Ok(Reply::Ok)
}

fn incrby(call: &mut Call) -> Result<Reply, Failure> {
    let delta = integer(&call.args()[1])?;
    add(call, delta)
}

fn decrby(call: &mut Call) -> Result<Reply, Failure> {
    let delta = integer(&call.args()[1])?;
    add(call, delta.checked_neg().ok_or(CommandError::new("ERR decrement would overflow"))?)
}

fn setnx(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let opened = call.open(&args[0])?;
    let sets = !opened.exists();
    if sets {
        call.write(opened, &args[1])?;
    }
    Ok(Reply::Integer(sets.into()))
}

/// Reads the value that a write replies with.
fn old_value(call: &mut Call, opened: &OpenKey) -> Result<Reply, Failure> {
    call.count_lookup(opened.exists());
    call.value(opened.string()?.cloned())
}

fn getset(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let opened = call.open(&args[0])?;
    let old = old_value(call, &opened)?;
    call.write(opened, &args[1])?;
    Ok(old)
}

fn getdel(call: &mut Call) -> Result<Reply, Failure> {
    let opened = call.open(&call.args()[0])?;
    let old = old_value(call, &opened)?;
    if opened.exists() {
        call.remove(opened)?;
    }
    Ok(old)
}

fn getrange(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let [start, end] = [&args[1], &args[2]].map(|at| integer(at));
    let (start, end) = (start?, end?);
    let value = call.string(&args[0])?.unwrap_or(Stored::Inline(Bytes::new()));
    let len = value.len().cast_signed();
    // Negative positions count from the end. The range includes both positions.
    let from_end = |at: i64| if at < 0 { (at + len).max(0) } else { at };
    let (first, last) = (from_end(start), from_end(end).min(len - 1));
    if first > last || start < 0 && end < 0 && start > end {
        return Ok(Reply::Bytes(Bytes::new()));
    }
    call.part(&value, first.cast_unsigned()..last.cast_unsigned() + 1)
}

fn setrange(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let offset = integer(&args[1])?;
    let offset = u64::try_from(offset).map_err(|_| CommandError::new("ERR offset is out of range"))?;
    let opened = call.open(&args[0])?;
    if args[2].is_empty() {
        // An empty value neither creates the key nor fills it with zeros.
        return Ok(Reply::length(opened.string()?.map_or(0, Stored::len)));
    }
    call.patch(opened, &[(offset, args[2].clone())]).map(Reply::length)
}

fn incrbyfloat(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let opened = call.open(&args[0])?;
    call.spend_on_floats(&args[1])?;
    let value = decimal_of(call, &opened)?;
    let delta = Decimal::parse(&args[1]).ok_or(NOT_A_FLOAT)?;
    let sum = value.add(delta).ok_or(CommandError::new("ERR increment would produce NaN or Infinity"))?;
    let text = Bytes::from(sum.to_string());
    call.spend(text.len() as u64 / DIGITS_PER_STEP)?;
    call.update(opened, &text)?;
    call.text(text)
}

fn msetnx(call: &mut Call) -> Result<Reply, Failure> {
    let (pairs, rest) = call.args().as_chunks();
    if !rest.is_empty() {
        return Err(call.spec().arity_error().into());
    }
    for [key, _] in pairs {
        if call.peek(key)?.is_some() {
            return Ok(Reply::Integer(0));
        }
    }
    for [key, value] in pairs {
        call.overwrite(key, value, None)?;
    }
    Ok(Reply::Integer(1))
}

/// The integer in a key. A missing key counts as 0.
fn integer_of(opened: &OpenKey) -> Result<i64, CommandError> {
    match opened.string()? {
        None => Ok(0),
        Some(Stored::Inline(text)) => integer(text),
        Some(_) => Err(CommandError::NOT_AN_INTEGER),
    }
}

/// The decimal number in a key. A missing key counts as 0.
fn decimal_of(call: &mut Call, opened: &OpenKey) -> Result<Decimal, Failure> {
    match opened.string()? {
        None => Ok(Decimal::default()),
        Some(Stored::Inline(text)) => {
            call.spend_on_floats(text)?;
            Ok(Decimal::parse(text).ok_or(NOT_A_FLOAT)?)
        }
        Some(_) => Err(NOT_A_FLOAT.into()),
    }
}

/// Adds `delta` to the integer in a key.
fn add(call: &mut Call, delta: i64) -> Result<Reply, Failure> {
    let opened = call.open(&call.args()[0])?;
    let sum = integer_of(&opened)?
        .checked_add(delta)
        .ok_or(CommandError::new("ERR increment or decrement would overflow"))?;
    call.update(opened, &Bytes::from(sum.to_string()))?;
    Ok(Reply::Integer(sum))
}

/// `SET` needs permission to read only for its option `GET`.
fn flags_of_set(args: &[Bytes]) -> KeyFlags {
    let has = |name: &str| args[2..].iter().any(|option| option.eq_ignore_ascii_case(name.as_bytes()));
    match () {
        () if has("get") => MODIFIES | KeyFlags::ACCESS,
        () if ["ifeq", "ifne", "ifdeq", "ifdne"].into_iter().any(has) => MODIFIES,
        () => REPLACES,
    }
}

fn flags_of_delex(args: &[Bytes]) -> KeyFlags {
    if args.len() > 1 { DELETES } else { DROPS }
}
