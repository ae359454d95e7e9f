//! Set commands.

pub(super) mod counts;

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    lists::parse_pop_count,
    random::{choose, parse_count},
    scan::Scan,
};
use crate::{
    Call, CommandError, Failure, Reply,
    data::{
        collection::{Cursor, Kind, Table},
        read_ahead::{Probe, Upcoming},
    },
    exec::{call::OpenKey, spec::*},
    redis::numbers::{parse_integer, parse_unsigned},
    store::layout::TREE_PAGE_BYTES_MAX,
};

const READS: Class = class(&[READONLY]).of(Categories::SET);
const REMOVES: Class = class(&[WRITE, FAST]).of(Categories::SET);
const STORES: Class = class(&[WRITE, DENYOOM]).of(Categories::SET);
const RETURNS: Class = READS.and(RETURNS_VALUES).and(LISTS_ELEMENTS);
const POPS: Class = REMOVES.and(CONSUMES).and(RETURNS_VALUES).and(LISTS_ELEMENTS);

pub(crate) const SPECS: &[Spec] = &[
    spec(192, "sadd", -3, STORES.and(FAST), FIRST, Writes("sadd"), sadd)
        .changes(INSERTS)
        .takes("<key> <member>...")
        .summary("Adds members, and returns how many are new"),
    spec(193, "srem", -3, REMOVES, FIRST, Writes("srem"), srem)
        .changes(DELETES)
        .takes("<key> <member>...")
        .summary("Removes members, and returns how many existed"),
    spec(194, "sismember", 3, READS.and(FAST), FIRST, Inspects, sismember)
        .takes("<key> <member>")
        .summary("Returns whether a member exists"),
    spec(195, "smismember", -3, READS.and(FAST), FIRST, Reads, smismember)
        .takes("<key> <member>...")
        .summary("Returns which of several members exist"),
    spec(196, "scard", 2, READS.and(FAST), FIRST, Inspects, scard)
        .takes("<key>")
        .summary("Returns the number of members"),
    spec(197, "smembers", 2, RETURNS, FIRST, Reads, smembers).takes("<key>").summary("Returns all members"),
    spec(198, "spop", -2, POPS, FIRST, Updates("spop"), spop)
        .changes(DELETES)
        .returns(count_after_key)
        .takes("<key> [<count>]")
        .summary("Removes and returns random members"),
    spec(199, "srandmember", -2, RETURNS, FIRST, Reads, srandmember)
        .takes("<key> [<count>]")
        .summary("Returns random members"),
    spec(200, "smove", 4, REMOVES.and(CONSUMES), FIRST_TWO, Moves(BY_FUNCTION), smove)
        .changes(INSERTS)
        .takes("<source> <destination> <member>")
        .summary("Moves a member to another set"),
    spec(201, "sinter", -2, RETURNS, ALL, Reads, |call| combined(call, Combine::Intersection))
        .takes("<key>...")
        .summary("Returns the intersection of sets"),
    spec(202, "sinterstore", -3, STORES, ALL, Stores("sinterstore"), |call| {
        store(call, Combine::Intersection)
    })
    .takes("<destination> <key>...")
    .summary("Stores the intersection of sets"),
    spec(203, "sintercard", -3, READS, Keys::Counted(1), Reads, sintercard)
        .takes("<numkeys> <key>... [LIMIT <limit>]")
        .summary("Counts the members in the intersection of sets"),
    spec(204, "sunion", -2, RETURNS, ALL, Reads, |call| combined(call, Combine::Union))
        .takes("<key>...")
        .summary("Returns the union of sets"),
    spec(205, "sunionstore", -3, STORES, ALL, Stores("sunionstore"), |call| store(call, Combine::Union))
        .takes("<destination> <key>...")
        .summary("Stores the union of sets"),
    spec(206, "sdiff", -2, RETURNS, ALL, Reads, |call| combined(call, Combine::Difference))
        .takes("<key>...")
        .summary("Returns the difference between the first set and the others"),
    spec(207, "sdiffstore", -3, STORES, ALL, Stores("sdiffstore"), |call| store(call, Combine::Difference))
        .takes("<destination> <key>...")
        .summary("Stores the difference between the first set and the others"),
    spec(208, "sscan", -3, RETURNS, FIRST, Reads, sscan)
        .takes("<key> <cursor> [MATCH <pattern>] [COUNT <count>]")
        .summary("Iterates over members"),
];

fn load(call: &mut Call, key: &[u8]) -> Result<Table, Failure> {
    let collection = call.collection(key, Kind::Set)?;
    Table::open(&collection)
}

fn open<'k>(call: &mut Call, key: &'k [u8]) -> Result<(OpenKey<'k>, Table), Failure> {
    let opened = call.open(key)?;
    let set = opened.collection(Kind::Set, Table::open)?;
    Ok((opened, set))
}

fn sadd(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (opened, mut set) = open(call, &args[0])?;
    let mut added = 0;
    let mut members = Upcoming::new(call, &args[1..]);
    while let Some(member) = members.next(call, |probe, member| set.find(probe, member)) {
        added += i64::from(set.find(call, member)?.is_none() && set.add(call, member)?);
    }
    if added > 0 {
        call.save(opened, set.close())?;
    }
    Ok(Reply::Integer(added))
}

fn srem(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (opened, mut set) = open(call, &args[0])?;
    let mut removed = 0;
    let mut members = Upcoming::new(call, &args[1..]);
    while let Some(member) = members.next(call, |probe, member| set.find(probe, member)) {
        removed += i64::from(set.remove(call, member)?);
    }
    if removed > 0 {
        call.save(opened, set.close())?;
    }
    Ok(Reply::Integer(removed))
}

fn sismember(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let found = load(call, &args[0])?.find(call, &args[1])?;
    Ok(Reply::Integer(found.is_some().into()))
}

fn smismember(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let set = load(call, &args[0])?;
    let mut found = Vec::with_capacity(args.len() - 1);
    let mut members = Upcoming::new(call, &args[1..]);
    while let Some(member) = members.next(call, |probe, member| set.find(probe, member)) {
        found.push(Reply::Integer(set.find(call, member)?.is_some().into()));
    }
    Ok(Reply::Array(found))
}

fn scard(call: &mut Call) -> Result<Reply, Failure> {
    Ok(Reply::length(load(call, &call.args()[0])?.len()))
}

fn smembers(call: &mut Call) -> Result<Reply, Failure> {
    let set = load(call, &call.args()[0])?;
    let mut members = Vec::new();
    set.visit(call, &mut |call, entry| {
        let member = set.member(call, entry)?;
        members.push(call.text(member)?);
        Ok(true)
    })?;
    Ok(Reply::Set(in_numeric_order(members)))
}

/// Sorts a small all-integer set numerically, because applications rely on Redis's intset order.
fn in_numeric_order(mut members: Vec<Reply>) -> Vec<Reply> {
    const MEMBERS_MAX: usize = 512;
    let number = |member: &Reply| if let Reply::Bytes(text) = member { parse_integer(text) } else { None };
    if members.len() <= MEMBERS_MAX && members.iter().all(|member| number(member).is_some()) {
        members.sort_by_cached_key(number);
    }
    members
}

/// `SPOP key [count]`
fn spop(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let count = parse_pop_count(&args[1..])?;
    let (opened, mut set) = open(call, &args[0])?;
    let members = random_members(call, &set, count.map_or(1, u64::cast_signed))?;
    for member in &members {
        set.remove(call, member)?;
    }
    if !members.is_empty() {
        call.save(opened, set.close())?;
    }
    let mut replies = members.into_iter().map(Reply::Bytes);
    Ok(match count {
        None => replies.next().unwrap_or(Reply::Nil),
        Some(_) => Reply::Set(replies.collect()),
    })
}

fn random_members(call: &mut Call, set: &Table, count: i64) -> Result<Vec<Bytes>, Failure> {
    let mut members = Vec::new();
    let numbers = choose(call, set.len(), count)?;
    let mut numbers = Upcoming::new(call, numbers);
    while let Some(number) = numbers.next(call, |probe, number| set.nth(probe, number)) {
        let entry = set.nth(call, number)?;
        let member = set.member(call, &entry)?;
        call.reserve(member.len(), 1)?;
        members.push(member);
    }
    Ok(members)
}

/// `SRANDMEMBER key [count]`
fn srandmember(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let count = match &args[1..] {
        [] => None,
        [count] => Some(parse_count(count)?),
        _ => return Err(CommandError::SYNTAX.into()),
    };
    let set = load(call, &args[0])?;
    let mut members = random_members(call, &set, count.unwrap_or(1))?.into_iter().map(Reply::Bytes);
    Ok(match count {
        None => members.next().unwrap_or(Reply::Nil),
        Some(_) => Reply::Array(members.collect()),
    })
}

fn smove(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let [from, to, member] = [&args[0], &args[1], &args[2]];
    let (source, mut set) = open(call, from)?;
    if !source.exists() {
        return Ok(Reply::Integer(0));
    }
    let (target, mut other) = open(call, to)?;
    if from == to {
        return Ok(Reply::Integer(set.find(call, member)?.is_some().into()));
    }
    if !set.remove(call, member)? {
        return Ok(Reply::Integer(0));
    }
    call.save_as(source, set.close(), "srem")?;
    if other.find(call, member)?.is_none() {
        other.add(call, member)?;
        call.save_as(target, other.close(), "sadd")?;
    }
    Ok(Reply::Integer(1))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Combine {
    Intersection,
    Union,
    Difference,
}

/// Callback for each member. Returns false to stop.
type Visit<'v> = &'v mut dyn FnMut(&mut Call, Bytes) -> Result<bool, Failure>;

/// Work of adding a member to the result, as a number of elements.
pub(super) const RESULT_ELEMENTS: u64 = 4;
/// Number of sets in which a member is looked up ahead. Few members get any further.
pub(super) const PROBED_SETS_MAX: usize = 4;

/// Visits each member of the intersection, union or difference of sets. A union visits a member
/// once for each set that contains it.
fn combine(call: &mut Call, how: Combine, keys: &[Bytes], visit: Visit) -> Result<(), Failure> {
    let mut sets = Vec::with_capacity(keys.len());
    let mut memory_bytes = 0;
    for key in keys {
        let set = load(call, key)?;
        memory_bytes += set.memory_bytes();
        call.check_memory(memory_bytes)?;
        sets.push(set);
    }
    if how == Combine::Intersection {
        // The smallest set comes first, because each of its members is looked up in the others.
        sets.sort_by_key(Table::len);
    }
    let visited = if how == Combine::Union { sets.len() } else { 1 };
    let others = if how == Combine::Union { &[] } else { &sets[1..] };
    let mut goes_on = true;
    for set in &sets[..visited] {
        // Sets in hash order are merged, if there is memory for one leaf of each.
        let cursor_bytes = others.len() * (size_of::<Cursor>() + TREE_PAGE_BYTES_MAX);
        let merges = set.is_sorted()
            && call.prices().merges_sets
            && call.check_memory(memory_bytes + cursor_bytes).is_ok();
        let mut cursors = vec![Cursor::default(); if merges { others.len() } else { 0 }];
        let mut positions = Upcoming::open_ended(call, 0..if others.is_empty() { 0 } else { set.len() });
        set.visit(call, &mut |call, entry| {
            positions.next(call, |probe, position| probe_others(probe, how, set, position, others));
            let member = set.member(call, entry)?;
            for (at, other) in others.iter().enumerate() {
                let is_member = match cursors.get_mut(at) {
                    Some(cursor) if other.is_sorted() => other.has_next(call, cursor, entry)?,
                    _ => other.find(call, &member)?.is_some(),
                };
                if is_member != (how == Combine::Intersection) {
                    return Ok(true);
                }
            }
            call.spend_on_elements(RESULT_ELEMENTS)?;
            goes_on = visit(call, member)?;
            Ok(goes_on)
        })?;
        if !goes_on {
            break;
        }
    }
    Ok(())
}

/// Reads the pages that looking up a member of `set` in the other sets needs.
fn probe_others(
    probe: &mut Probe,
    how: Combine,
    set: &Table,
    position: u64,
    others: &[Table],
) -> Result<(), Failure> {
    let entry = set.nth(probe, position)?;
    let member = set.member(probe, &entry)?;
    for other in others.iter().take(PROBED_SETS_MAX) {
        if other.find(probe, &member)?.is_some() != (how == Combine::Intersection) {
            break;
        }
    }
    Ok(())
}

fn combined(call: &mut Call, how: Combine) -> Result<Reply, Failure> {
    let mut members = Vec::new();
    let mut seen = BTreeSet::new();
    combine(call, how, call.args(), &mut |call, member| {
        if how != Combine::Union || seen.insert(member.clone()) {
            members.push(call.text(member)?);
        }
        Ok(true)
    })?;
    Ok(Reply::Set(in_numeric_order(members)))
}

fn store(call: &mut Call, how: Combine) -> Result<Reply, Failure> {
    let args = call.args();
    let mut stored = Table::new(Kind::Set);
    combine(call, how, &args[1..], &mut |call, member| {
        stored.add(call, &member)?;
        Ok(true)
    })?;
    call.store(&args[0], stored.len(), stored.close())
}

/// `SINTERCARD numkeys key [key ...] [LIMIT limit]`
fn sintercard(call: &mut Call) -> Result<Reply, Failure> {
    let (keys, options) = counts::keys_and_options(call.args())?;
    let limit = parse_limit(options)?;
    let mut count = 0;
    combine(call, Combine::Intersection, keys, &mut |_, _| {
        count += 1;
        Ok(count != limit)
    })?;
    Ok(Reply::length(count))
}

/// Parses `[LIMIT limit]` at the end of `SINTERCARD` and `ZINTERCARD`. Returns 0 if there is no
/// limit.
pub(super) fn parse_limit(options: &[Bytes]) -> Result<u64, CommandError> {
    match options {
        [] => Ok(0),
        [option, limit, rest @ ..] if option.eq_ignore_ascii_case(b"limit") => {
            let limit = parse_unsigned(limit);
            let limit = limit.ok_or(CommandError::new("ERR LIMIT can't be negative"))?;
            if rest.is_empty() { Ok(limit) } else { Err(CommandError::SYNTAX) }
        }
        _ => Err(CommandError::SYNTAX),
    }
}

fn sscan(call: &mut Call) -> Result<Reply, Failure> {
    let (mut scan, collection) = Scan::begin(call, Kind::Set)?;
    let set = Table::open(&collection)?;
    let cursor = scan.cursor;
    let count = scan.count;
    let mut found = Vec::new();
    let next = set.scan(call, cursor, count, &mut |call, entry| {
        let member = set.member(call, entry)?;
        if scan.wants(call, &member)? {
            found.push(call.text(member)?);
        }
        Ok(true)
    })?;
    Ok(Scan::reply(next, in_numeric_order(found)))
}
