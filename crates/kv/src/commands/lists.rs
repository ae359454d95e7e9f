//! List commands.

pub(super) mod batches;

use bytes::Bytes;

use crate::{
    Call, CommandError, Failure, ReadAhead, Reply,
    data::collection::{Direction, Kind, List, Records},
    exec::{call::OpenKey, spec::*},
    redis::{
        argv::integer,
        numbers::{parse_integer, parse_unsigned},
    },
};

const READS: Class = class(&[READONLY]).of(Categories::LIST);
const REMOVES: Class = class(&[WRITE]).of(Categories::LIST);
const WRITES: Class = REMOVES.and(DENYOOM);
const ADDS: Class = WRITES.and(FAST).and(PUSHES);
const POPS: Class = REMOVES.and(RETURNS_VALUES).and(CONSUMES).and(LISTS_ELEMENTS);
const RETURNS: Class = READS.and(RETURNS_VALUES).and(LISTS_ELEMENTS);

pub(crate) const SPECS: &[Spec] = &[
    spec(160, "lpush", -3, ADDS, FIRST, Writes("lpush"), |call| push(call, End::Left, true))
        .changes(INSERTS)
        .takes("<key> <element>...")
        .summary("Adds elements at the start of a list"),
    spec(161, "rpush", -3, ADDS, FIRST, Writes("rpush"), |call| push(call, End::Right, true))
        .changes(INSERTS)
        .takes("<key> <element>...")
        .summary("Adds elements at the end of a list"),
    spec(162, "lpushx", -3, WRITES.and(FAST), FIRST, Writes("lpush"), |call| push(call, End::Left, false))
        .changes(INSERTS)
        .conditional(|_| true)
        .takes("<key> <element>...")
        .summary("Adds elements at the start of an existing list"),
    spec(163, "rpushx", -3, WRITES.and(FAST), FIRST, Writes("rpush"), |call| push(call, End::Right, false))
        .changes(INSERTS)
        .conditional(|_| true)
        .takes("<key> <element>...")
        .summary("Adds elements at the end of an existing list"),
    spec(164, "lpop", -2, POPS.and(FAST), FIRST, Updates(BY_FUNCTION), |call| pop(call, End::Left))
        .changes(DELETES)
        .returns(count_after_key)
        .pops(|_| Direction::Forward)
        .takes("<key> [<count>]")
        .summary("Removes and returns the first elements"),
    spec(165, "rpop", -2, POPS.and(FAST), FIRST, Updates(BY_FUNCTION), |call| pop(call, End::Right))
        .changes(DELETES)
        .returns(count_after_key)
        .pops(|_| Direction::Backward)
        .takes("<key> [<count>]")
        .summary("Removes and returns the last elements"),
    spec(166, "llen", 2, READS.and(FAST), FIRST, Inspects, llen)
        .takes("<key>")
        .summary("Returns the length of a list"),
    spec(167, "lindex", 3, RETURNS, FIRST, Reads, lindex)
        .takes("<key> <index>")
        .summary("Returns an element by its index"),
    spec(168, "lset", 4, WRITES, FIRST, Writes("lset"), lset)
        .takes("<key> <index> <element>")
        .summary("Replaces an element by its index"),
    spec(169, "lrange", 4, RETURNS, FIRST, Reads, lrange)
        .takes("<key> <start> <stop>")
        .summary("Returns a part of a list"),
    spec(170, "ltrim", 4, REMOVES, FIRST, Writes("ltrim"), ltrim)
        .changes(DELETES)
        .takes("<key> <start> <stop>")
        .summary("Removes all elements outside of a range"),
    spec(171, "lrem", 4, REMOVES.and(CONSUMES), FIRST, Writes("lrem"), lrem)
        .changes(DELETES)
        .takes("<key> <count> <element>")
        .summary("Removes elements by their value"),
    spec(172, "linsert", 5, WRITES, FIRST, Writes("linsert"), linsert)
        .changes(INSERTS)
        .takes("<key> BEFORE|AFTER <pivot> <element>")
        .summary("Inserts an element before or after another"),
    spec(173, "lpos", -3, READS, FIRST, Reads, lpos)
        .takes("<key> <element> [RANK <rank>] [COUNT <count>] [MAXLEN <length>]")
        .summary("Returns the index of an element"),
    spec(174, "lmove", 5, WRITES.and(CONSUMES).and(RETURNS_VALUES), FIRST_TWO, Moves(BY_FUNCTION), lmove)
        .changes(INSERTS)
        .pops(|args| End::parse(&args[2]).map_or(Direction::Forward, End::direction))
        .takes("<source> <destination> LEFT|RIGHT LEFT|RIGHT")
        .summary("Moves an element from an end of a list to an end of another"),
    spec(
        175,
        "rpoplpush",
        3,
        WRITES.and(CONSUMES).and(RETURNS_VALUES),
        FIRST_TWO,
        Moves(BY_FUNCTION),
        rpoplpush,
    )
    .changes(INSERTS)
    .pops(|_| Direction::Backward)
    .takes("<source> <destination>")
    .summary("Moves the last element of a list to the start of another"),
    spec(176, "lmpop", -4, POPS, Keys::Counted(1), Updates(BY_FUNCTION), |call| {
        pop_counted(call, call.args())
    })
    .changes(DELETES)
    .returns(count_option)
    .takes("<numkeys> <key>... LEFT|RIGHT [COUNT <count>]")
    .summary("Removes and returns elements from the first non-empty list"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Left,
    Right,
}

impl End {
    pub(super) fn parse(text: &[u8]) -> Result<End, CommandError> {
        match () {
            () if text.eq_ignore_ascii_case(b"left") => Ok(End::Left),
            () if text.eq_ignore_ascii_case(b"right") => Ok(End::Right),
            () => Err(CommandError::SYNTAX),
        }
    }

    /// The direction of a walk that starts at this end.
    fn direction(self) -> Direction {
        if self == End::Left { Direction::Forward } else { Direction::Backward }
    }

    /// Name of the keyspace event for removing elements at this end.
    fn pop_event(self) -> &'static str {
        if self == End::Left { "lpop" } else { "rpop" }
    }

    /// Name of the keyspace event for adding elements at this end.
    fn push_event(self) -> &'static str {
        if self == End::Left { "lpush" } else { "rpush" }
    }
}

fn load(call: &mut Call) -> Result<List, Failure> {
    let collection = call.collection(&call.args()[0], Kind::List)?;
    List::open(&collection)
}

fn open<'k>(call: &mut Call, key: &'k [u8]) -> Result<(OpenKey<'k>, List), Failure> {
    let opened = call.open(key)?;
    let list = opened.collection(Kind::List, List::open)?;
    Ok((opened, list))
}

fn push(call: &mut Call, end: End, creates: bool) -> Result<Reply, Failure> {
    let args = call.args();
    let (opened, mut list) = open(call, &args[0])?;
    if !opened.exists() && !creates {
        return Ok(Reply::Integer(0));
    }
    for value in &args[1..] {
        insert(call, &mut list, end, value)?;
    }
    let len = list.len();
    call.save(opened, list.close())?;
    Ok(Reply::length(len))
}

fn insert(call: &mut Call, list: &mut List, end: End, value: &Bytes) -> Result<(), Failure> {
    let at = if end == End::Left { 0 } else { list.len() };
    list.insert(call, at, value)
}

/// Removes an element at one end. The list must not be empty.
fn take(call: &mut Call, list: &mut List, end: End) -> Result<Bytes, Failure> {
    let at = if end == End::Left { 0 } else { list.len() - 1 };
    Ok(list.remove(call, at)?.expect("the list is not empty"))
}

/// Removes `count` elements at one end, and visits each. The list must have that many.
fn take_each(
    call: &mut Call,
    list: &mut List,
    end: End,
    count: u64,
    mut visit: impl FnMut(&mut Call, Bytes) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut ahead = ReadAhead::new(call.unmetered());
    for left in (1..=count).rev() {
        ahead.step(call.unmetered(), 0..left, |probe, number| {
            list.get(probe, if end == End::Left { number } else { list.len().saturating_sub(number + 1) })
        });
        let value = take(call, list, end)?;
        visit(call, value)?;
    }
    Ok(())
}

fn pop(call: &mut Call, end: End) -> Result<Reply, Failure> {
    let args = call.args();
    if args.len() > 2 {
        return Err(call.spec().arity_error().into());
    }
    let count = parse_pop_count(&args[1..])?;
    let (opened, mut list) = open(call, &args[0])?;
    if !opened.exists() {
        return Ok(if count.is_some() { Reply::NullArray } else { Reply::Nil });
    }
    let mut taken = take_some(call, opened, &mut list, end, count.unwrap_or(1))?;
    Ok(match count {
        Some(_) => Reply::Array(taken),
        None => taken.pop().expect("the list was not empty"),
    })
}

/// Parses the optional number of elements to remove.
pub(super) fn parse_pop_count(args: &[Bytes]) -> Result<Option<u64>, CommandError> {
    const NOT_POSITIVE: CommandError = CommandError::new("ERR value is out of range, must be positive");
    match args {
        [] => Ok(None),
        [count] => parse_unsigned(count).map(Some).ok_or(NOT_POSITIVE),
        _ => Err(CommandError::SYNTAX),
    }
}

/// Removes up to `count` elements, and saves the list.
fn take_some(
    call: &mut Call,
    opened: OpenKey<'_>,
    list: &mut List,
    end: End,
    count: u64,
) -> Result<Vec<Reply>, Failure> {
    let mut taken = Vec::new();
    let count = count.min(list.len());
    take_each(call, list, end, count, |call, value| {
        taken.push(call.text(value)?);
        Ok(())
    })?;
    if !taken.is_empty() {
        call.save_as(opened, std::mem::replace(list, List::new()).close(), end.pop_event())?;
    }
    Ok(taken)
}

fn llen(call: &mut Call) -> Result<Reply, Failure> {
    Ok(Reply::length(load(call)?.len()))
}

/// Parses an index. Negative indexes count from the end of the list. Returns `None` if the index is
/// before the first element.
fn parse_index(text: &[u8], len: u64) -> Result<Option<u64>, CommandError> {
    let index = integer(text)?;
    let from_start = if index < 0 { index.saturating_add(len.cast_signed()) } else { index };
    Ok(u64::try_from(from_start).ok())
}

/// Refuses indexes that aren't integers. As in Redis, this happens before the key is looked up.
fn check_indexes(indexes: &[Bytes]) -> Result<(), CommandError> {
    let are_valid = indexes.iter().all(|index| parse_integer(index).is_some());
    if are_valid { Ok(()) } else { Err(CommandError::NOT_AN_INTEGER) }
}

/// Parses the indexes of the first and the last element of a range. Returns the range's start and
/// its exclusive end.
pub(super) fn parse_range(first: &[u8], last: &[u8], len: u64) -> Result<(u64, u64), CommandError> {
    let start = parse_index(first, len)?.unwrap_or(0);
    let end = parse_index(last, len)?.map_or(0, |last| last.saturating_add(1).min(len));
    Ok(if start < end { (start, end) } else { (0, 0) })
}

fn lindex(call: &mut Call) -> Result<Reply, Failure> {
    let list = load(call)?;
    if list.len() == 0 {
        return Ok(Reply::Nil);
    }
    let value = match parse_index(&call.args()[1], list.len())? {
        Some(at) => list.get(call, at)?,
        None => None,
    };
    value.map_or(Ok(Reply::Nil), |value| call.text(value))
}

fn lset(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (opened, mut list) = open(call, &args[0])?;
    if !opened.exists() {
        return Err(CommandError::new("ERR no such key").into());
    }
    let at = parse_index(&args[1], list.len())?.filter(|at| *at < list.len());
    list.set(call, at.ok_or(CommandError::new("ERR index out of range"))?, &args[2])?;
    call.save(opened, list.close())?;
    Ok(Reply::Ok)
}

fn lrange(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    check_indexes(&args[1..])?;
    let list = load(call)?;
    let (start, end) = parse_range(&args[1], &args[2], list.len())?;
    let mut left = end - start;
    let mut values = Vec::new();
    if left > 0 {
        list.visit(call, start, Direction::Forward, &mut |call, value| {
            values.push(call.text(value)?);
            left -= 1;
            Ok(left > 0)
        })?;
    }
    Ok(Reply::Array(values))
}

fn ltrim(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    check_indexes(&args[1..])?;
    let (opened, mut list) = open(call, &args[0])?;
    let len = list.len();
    let (start, end) = parse_range(&args[1], &args[2], len)?;
    if !opened.exists() {
        return Ok(Reply::Ok);
    }
    // As in Redis, the list counts as changed for `WATCH` even if it keeps all of its elements.
    if end - start > len / 2 {
        take_each(call, &mut list, End::Right, len - end, |_, _| Ok(()))?;
        take_each(call, &mut list, End::Left, start, |_, _| Ok(()))?;
        call.save(opened, list.close())?;
        return Ok(Reply::Ok);
    }
    if start == end {
        call.notify(&args[0]);
        call.remove(opened)?;
        return Ok(Reply::Ok);
    }
    // Most elements are removed. Copying the others to a new list, and leaving the old one to the
    // reaper, is less work.
    let mut kept = List::new();
    let expiry = opened.expiry();
    let mut left = end - start;
    list.visit(call, start, Direction::Forward, &mut |call, value| {
        if left > 0 {
            let at = kept.len();
            kept.insert(call, at, &value)?;
            left -= 1;
        }
        Ok(left > 0)
    })?;
    call.replace_until(opened, kept.close(), expiry)?;
    Ok(Reply::Ok)
}

/// `LREM key count element`. A negative count removes the last matches, and 0 removes all of them.
fn lrem(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let count = integer(&args[1])?;
    let (opened, mut list) = open(call, &args[0])?;
    let direction = if count < 0 { Direction::Backward } else { Direction::Forward };
    let max = if count == 0 { u64::MAX } else { count.unsigned_abs() };
    let mut found = positions(call, &list, &args[2], direction, max, u64::MAX)?;
    if found.is_empty() {
        return Ok(Reply::Integer(0));
    }
    // Removes the last match first, so that the positions of the others stay valid.
    found.sort_unstable_by(|one, other| other.cmp(one));
    for at in &found {
        list.remove(call, *at)?;
    }
    call.save(opened, list.close())?;
    Ok(Reply::length(found.len() as u64))
}

/// Finds up to `max` elements that equal `wanted`, and returns their indexes. Compares at most
/// `compared_max` elements.
fn positions(
    call: &mut Call,
    list: &List,
    wanted: &Bytes,
    direction: Direction,
    max: u64,
    compared_max: u64,
) -> Result<Vec<u64>, Failure> {
    let mut compared = 0;
    let mut found = Vec::new();
    list.compare(call, wanted, direction, |is_equal| {
        if is_equal {
            let from_end = (list.len() - 1).saturating_sub(compared);
            found.push(if direction == Direction::Forward { compared } else { from_end });
        }
        compared += 1;
        (found.len() as u64) < max && compared < compared_max
    })?;
    Ok(found)
}

/// `LINSERT key BEFORE|AFTER pivot element`
fn linsert(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let after = match () {
        () if args[1].eq_ignore_ascii_case(b"before") => 0,
        () if args[1].eq_ignore_ascii_case(b"after") => 1,
        () => return Err(CommandError::SYNTAX.into()),
    };
    let (opened, mut list) = open(call, &args[0])?;
    if !opened.exists() {
        return Ok(Reply::Integer(0));
    }
    let pivot = positions(call, &list, &args[2], Direction::Forward, 1, u64::MAX)?;
    let Some(at) = pivot.first() else { return Ok(Reply::Integer(-1)) };
    list.insert(call, at + after, &args[3])?;
    let len = list.len();
    call.save(opened, list.close())?;
    Ok(Reply::length(len))
}

/// `LPOS key element [RANK rank] [COUNT matches] [MAXLEN length]`
fn lpos(call: &mut Call) -> Result<Reply, Failure> {
    const BAD_RANK: CommandError = CommandError::new(
        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to \
         start from the end of the list",
    );
    let mut rank = 1_i64;
    let mut count = None;
    let mut compared_max = 0;
    let mut options = call.options(2);
    while let Some(option) = options.next() {
        let mut not_negative = |text| {
            let number = parse_unsigned(options.value()?);
            number.ok_or(CommandError::new(text))
        };
        match &*option {
            "rank" => {
                rank = options.integer()?;
                if rank == 0 {
                    return Err(BAD_RANK.into());
                }
                if rank == i64::MIN {
                    let text =
                        format!("ERR value is out of range, value must between -{0} and {0}", i64::MAX);
                    return Err(CommandError::from(text).into());
                }
            }
            "count" => count = Some(not_negative("ERR COUNT can't be negative")?),
            "maxlen" => compared_max = not_negative("ERR MAXLEN can't be negative")?,
            _ => return Err(CommandError::SYNTAX.into()),
        }
    }
    let list = load(call)?;
    let direction = if rank < 0 { Direction::Backward } else { Direction::Forward };
    let skipped = rank.unsigned_abs() - 1;
    let wanted = match count {
        None => 1,
        Some(0) => u64::MAX,
        Some(count) => count,
    };
    let compared_max = if compared_max == 0 { u64::MAX } else { compared_max };
    let max = skipped.saturating_add(wanted);
    let found = positions(call, &list, &call.args()[1], direction, max, compared_max)?;
    call.reserve(0, found.len().saturating_sub(skipped as usize))?;
    let mut found = found.into_iter().skip(skipped as usize).map(Reply::length);
    Ok(match count {
        None => found.next().unwrap_or(Reply::Nil),
        Some(_) => Reply::Array(found.collect()),
    })
}

pub(super) fn lmove(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (from, to) = (End::parse(&args[2])?, End::parse(&args[3])?);
    move_element(call, from, to)
}

pub(super) fn rpoplpush(call: &mut Call) -> Result<Reply, Failure> {
    move_element(call, End::Right, End::Left)
}

fn move_element(call: &mut Call, from: End, to: End) -> Result<Reply, Failure> {
    let args = call.args();
    let (opened, mut source) = open(call, &args[0])?;
    if !opened.exists() {
        return Ok(Reply::Nil);
    }
    let value = take(call, &mut source, from)?;
    if args[0] == args[1] {
        insert(call, &mut source, to, &value)?;
        call.save_as(opened, source.close(), to.push_event())?;
        call.notify_of(&args[0], from.pop_event());
        return call.text(value);
    }
    // As in Redis, the event of the target comes first.
    let (target_key, mut target) = open(call, &args[1])?;
    insert(call, &mut target, to, &value)?;
    call.save_as(target_key, target.close(), to.push_event())?;
    call.save_as(opened, source.close(), from.pop_event())?;
    call.text(value)
}

/// Parses and executes `numkeys key [key ...] LEFT|RIGHT [COUNT count]`.
pub(super) fn pop_counted(call: &mut Call, args: &[Bytes]) -> Result<Reply, Failure> {
    let (keys, rest) = counted_keys(args)?;
    let [end, options @ ..] = rest else { return Err(CommandError::SYNTAX.into()) };
    let end = End::parse(end)?;
    let count = parse_count(options)?;
    let taken = pop_first(call, keys, end, count)?;
    Ok(taken.map_or(Reply::NullArray, |(key, taken)| Reply::Array(vec![key, Reply::Array(taken)])))
}

/// Removes up to `count` elements of the first list that exists. Returns the list's key and the
/// elements.
pub(super) fn pop_first(
    call: &mut Call,
    keys: &[Bytes],
    end: End,
    count: u64,
) -> Result<Option<(Reply, Vec<Reply>)>, Failure> {
    for key in keys {
        let (opened, mut list) = open(call, key)?;
        if opened.exists() {
            let taken = take_some(call, opened, &mut list, end, count)?;
            return Ok(Some((Reply::Bytes(key.clone()), taken)));
        }
    }
    Ok(None)
}

/// Splits arguments that begin with `numkeys key [key ...]` into the keys and the arguments after
/// them.
pub(super) fn counted_keys(args: &[Bytes]) -> Result<(&[Bytes], &[Bytes]), CommandError> {
    let number = parse_integer(&args[0]).filter(|number| *number > 0);
    let number = number.ok_or(CommandError::new("ERR numkeys should be greater than 0"))?;
    let number = usize::try_from(number).unwrap_or(usize::MAX);
    args[1..].split_at_checked(number).ok_or(CommandError::SYNTAX)
}

/// Parses `[COUNT count]` at the end of `LMPOP` and `ZMPOP`.
pub(super) fn parse_count(options: &[Bytes]) -> Result<u64, CommandError> {
    match options {
        [] => Ok(1),
        [option, count, rest @ ..] if option.eq_ignore_ascii_case(b"count") => {
            let count = parse_unsigned(count).filter(|n| *n > 0);
            let count = count.ok_or(CommandError::new("ERR count should be greater than 0"))?;
            if rest.is_empty() { Ok(count) } else { Err(CommandError::SYNTAX) }
        }
        _ => Err(CommandError::SYNTAX),
    }
}
