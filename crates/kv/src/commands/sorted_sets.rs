//! Sorted set commands.

pub(crate) mod ranges;
pub(crate) mod unions;

use bytes::Bytes;

use super::{
    lists::{counted_keys, parse_count, parse_pop_count},
    random::{choose, parse_choice},
    scan::Scan,
};
use crate::{
    Call, CommandError, Failure, Reply,
    data::{
        collection::{Direction, Kind, SortedSet},
        read_ahead::Upcoming,
    },
    exec::{call::OpenKey, spec::*},
    redis::{
        argv::{Word, is_one},
        numbers::{format_double, parse_double},
    },
};

const READS: Class = class(&[READONLY]).of(Categories::SORTEDSET);
const RETURNS: Class = READS.and(RETURNS_VALUES).and(LISTS_ELEMENTS);
const REMOVES: Class = class(&[WRITE]).of(Categories::SORTEDSET);
const STORES: Class = REMOVES.and(DENYOOM);
const POPS: Class = REMOVES.and(RETURNS_VALUES).and(CONSUMES).and(LISTS_ELEMENTS);

pub(crate) const SPECS: &[Spec] = &[
    spec(224, "zadd", -4, STORES.and(FAST).and(PUSHES), FIRST, Writes("zadd"), zadd)
        .counts(|args| Add::parse(args).is_ok_and(|(add, first)| add.increments && is_one(&args[first])))
        .takes("<key> [NX|XX] [GT|LT] [CH] [INCR] {<score> <member>}...")
        .summary("Sets scores, and returns how many members are new"),
    spec(225, "zincrby", 4, STORES.and(FAST).and(PUSHES), FIRST, Updates(BY_FUNCTION), zincrby)
        .counts(|args| is_one(&args[1]))
        .takes("<key> <increment> <member>")
        .summary("Adds to a score"),
    spec(226, "zrem", -3, REMOVES.and(CONSUMES).and(FAST), FIRST, Writes("zrem"), zrem)
        .changes(DELETES)
        .takes("<key> <member>...")
        .summary("Removes members, and returns how many existed"),
    spec(227, "zcard", 2, READS.and(FAST), FIRST, Inspects, zcard)
        .takes("<key>")
        .summary("Returns the number of members"),
    spec(228, "zscore", 3, READS.and(FAST), FIRST, Reads, zscore)
        .takes("<key> <member>")
        .summary("Returns the score of a member"),
    spec(229, "zmscore", -3, READS.and(FAST), FIRST, Reads, zmscore)
        .takes("<key> <member>...")
        .summary("Returns the scores of several members"),
    spec(230, "zrank", -3, READS.and(FAST), FIRST, Reads, |call| rank(call, Direction::Forward))
        .takes("<key> <member> [WITHSCORE]")
        .summary("Returns a member's rank, from the lowest score"),
    spec(231, "zrevrank", -3, READS.and(FAST), FIRST, Reads, |call| rank(call, Direction::Backward))
        .takes("<key> <member> [WITHSCORE]")
        .summary("Returns a member's rank, from the highest score"),
    spec(232, "zpopmin", -2, POPS.and(FAST), FIRST, Updates(BY_FUNCTION), |call| {
        pop(call, Direction::Forward)
    })
    .changes(DELETES)
    .returns(count_after_key)
    .pops(|_| Direction::Forward)
    .takes("<key> [<count>]")
    .summary("Removes and returns the members with the lowest scores"),
    spec(233, "zpopmax", -2, POPS.and(FAST), FIRST, Updates(BY_FUNCTION), |call| {
        pop(call, Direction::Backward)
    })
    .changes(DELETES)
    .returns(count_after_key)
    .pops(|_| Direction::Backward)
    .takes("<key> [<count>]")
    .summary("Removes and returns the members with the highest scores"),
    spec(234, "zmpop", -4, POPS, Keys::Counted(1), Updates(BY_FUNCTION), |call| {
        pop_counted(call, call.args())
    })
    .changes(DELETES)
    .returns(count_option)
    .takes("<numkeys> <key>... MIN|MAX [COUNT <count>]")
    .summary("Removes and returns members from the first non-empty sorted set"),
    spec(235, "zrandmember", -2, RETURNS, FIRST, Reads, zrandmember)
        .takes("<key> [<count> [WITHSCORES]]")
        .summary("Returns random members"),
    spec(236, "zscan", -3, RETURNS, FIRST, Reads, zscan)
        .takes("<key> <cursor> [MATCH <pattern>] [COUNT <count>]")
        .summary("Iterates over members and scores"),
];

pub(super) const NOT_A_FLOAT: CommandError = CommandError::new("ERR value is not a valid float");
const NOT_A_NUMBER: CommandError = CommandError::new("ERR resulting score is not a number (NaN)");

pub(super) fn load(call: &mut Call, key: &[u8]) -> Result<SortedSet, Failure> {
    let collection = call.collection(key, Kind::SortedSet)?;
    SortedSet::open(&collection)
}

fn open<'k>(call: &mut Call, key: &'k [u8]) -> Result<(OpenKey<'k>, SortedSet), Failure> {
    let opened = call.open(key)?;
    let set = opened.collection(Kind::SortedSet, SortedSet::open)?;
    Ok((opened, set))
}

/// Options of `ZADD`.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Add {
    pub(super) if_missing: bool,
    pub(super) if_present: bool,
    if_greater: bool,
    if_less: bool,
    pub(super) counts_changes: bool,
    increments: bool,
}

impl Add {
    /// Parses the options, and returns the index of the first score.
    fn parse(args: &[Bytes]) -> Result<(Add, usize), CommandError> {
        let mut add = Add::default();
        let mut at = 1;
        while let Some(option) = args.get(at) {
            let flag = match &*Word::new(option) {
                "nx" => &mut add.if_missing,
                "xx" => &mut add.if_present,
                "gt" => &mut add.if_greater,
                "lt" => &mut add.if_less,
                "ch" => &mut add.counts_changes,
                "incr" => &mut add.increments,
                _ => break,
            };
            *flag = true;
            at += 1;
        }
        let pairs = &args[at..];
        if pairs.is_empty() || pairs.len() % 2 == 1 {
            return Err(CommandError::SYNTAX);
        }
        if add.if_missing && add.if_present {
            return Err(CommandError::new("ERR XX and NX options at the same time are not compatible"));
        }
        if add.if_greater && add.if_less || add.if_missing && (add.if_greater || add.if_less) {
            return Err(CommandError::new(
                "ERR GT, LT, and/or NX options at the same time are not compatible",
            ));
        }
        if add.increments && pairs.len() > 2 {
            return Err(CommandError::new("ERR INCR option supports a single increment-element pair"));
        }
        Ok((add, at))
    }

    /// Returns the new score of a member, or `None` if an option such as `NX` prevents the change.
    fn score(&self, old: Option<f64>, number: f64) -> Result<Option<f64>, CommandError> {
        let Some(old) = old else { return Ok((!self.if_present).then_some(number)) };
        if self.if_missing {
            return Ok(None);
        }
        let score = if self.increments { old + number } else { number };
        if score.is_nan() {
            return Err(NOT_A_NUMBER);
        }
        let holds = (!self.if_greater || score > old) && (!self.if_less || score < old);
        Ok(holds.then_some(score))
    }
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]`
fn zadd(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (add, first) = Add::parse(args)?;
    add_all(call, add, &args[first..])
}

/// `ZINCRBY key increment member`. As in Redis, the name of a `ZADD` option in place of the
/// increment is a syntax error.
fn zincrby(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (add, first) = Add::parse(args)?;
    add_all(call, Add { increments: true, ..add }, &args[first..])
}

fn add_all(call: &mut Call, add: Add, pairs: &[Bytes]) -> Result<Reply, Failure> {
    let (pairs, _) = pairs.as_chunks();
    let mut scores = Vec::with_capacity(pairs.len());
    for [number, member] in pairs {
        call.spend_on_floats(number)?;
        scores.push((parse_double(number).ok_or(NOT_A_FLOAT)?, member));
    }
    add_scores(call, add, scores)
}

/// Sets or increments scores, as the options say.
pub(super) fn add_scores(call: &mut Call, add: Add, scores: Vec<(f64, &Bytes)>) -> Result<Reply, Failure> {
    let (opened, mut set) = open(call, &call.args()[0])?;
    let mut added = 0;
    let mut changed = 0;
    let mut last = None;
    let mut scores = Upcoming::new(call, &scores);
    while let Some(&(number, member)) =
        scores.next(call, |probe, (score, member)| set.probe_change(probe, member, Some(*score)))
    {
        let found = set.find(call, member)?;
        let old = found.as_ref().map(|found| found.score);
        last = add.score(old, number)?;
        if let Some(score) = last.filter(|score| old != Some(*score)) {
            set.put(call, member, found, score)?;
            changed += 1;
            added += i64::from(old.is_none());
        }
    }
    match changed {
        0 => {}
        _ if add.increments => call.save_as(opened, set.close(), "zincr")?,
        _ => call.save(opened, set.close())?,
    }
    Ok(match add {
        Add { increments: true, .. } => last.map_or(Reply::Nil, |score| Reply::Double(score.into())),
        Add { counts_changes: true, .. } => Reply::Integer(changed),
        _ => Reply::Integer(added),
    })
}

fn zrem(call: &mut Call) -> Result<Reply, Failure> {
    let args = call.args();
    let (opened, mut set) = open(call, &args[0])?;
    let mut removed = 0;
    let mut members = Upcoming::new(call, &args[1..]);
    while let Some(member) = members.next(call, |probe, member| set.probe_change(probe, member, None)) {
        if let Some(score) = set.score(call, member)? {
            set.remove(call, member, score)?;
            removed += 1;
        }
    }
    if removed > 0 {
        call.save(opened, set.close())?;
    }
    Ok(Reply::Integer(removed))
}

fn zcard(call: &mut Call) -> Result<Reply, Failure> {
    Ok(Reply::length(load(call, &call.args()[0])?.len()))
}

fn zscore(call: &mut Call) -> Result<Reply, Failure> {
    let score = load(call, &call.args()[0])?.score(call, &call.args()[1])?;
    Ok(score.map_or(Reply::Nil, |score| Reply::Double(score.into())))
}

fn zmscore(call: &mut Call) -> Result<Reply, Failure> {
    let set = load(call, &call.args()[0])?;
    let mut scores = Vec::new();
    let mut members = Upcoming::new(call, &call.args()[1..]);
    while let Some(member) = members.next(call, |probe, member| set.score(probe, member)) {
        let score = set.score(call, member)?;
        scores.push(score.map_or(Reply::Nil, |score| Reply::Double(score.into())));
    }
    Ok(Reply::Array(scores))
}

/// `ZRANK key member [WITHSCORE]`
fn rank(call: &mut Call, direction: Direction) -> Result<Reply, Failure> {
    let with_score = match &call.args()[2..] {
        [] => false,
        [option] if option.eq_ignore_ascii_case(b"withscore") => true,
        [_] => return Err(CommandError::SYNTAX.into()),
        _ => return Err(call.spec().arity_error().into()),
    };
    let set = load(call, &call.args()[0])?;
    let member = &call.args()[1];
    let missing = if with_score { Reply::NullArray } else { Reply::Nil };
    let Some(score) = set.score(call, member)? else { return Ok(missing) };
    let before = set.rank(call, member, score)?;
    let after = (set.len() - 1).saturating_sub(before);
    let rank = Reply::length(if direction == Direction::Forward { before } else { after });
    Ok(if with_score { Reply::Array(vec![rank, Reply::Double(score.into())]) } else { rank })
}

/// `ZPOPMIN key [count]`
fn pop(call: &mut Call, direction: Direction) -> Result<Reply, Failure> {
    let args = call.args();
    let count = parse_pop_count(&args[1..])?;
    let (opened, set) = open(call, &args[0])?;
    let mut taken = take(call, opened, set, direction, count.unwrap_or(1))?;
    Ok(match (count, taken.pop()) {
        (_, None) => Reply::Array(Vec::new()),
        (None, Some((member, score))) => Reply::Array(vec![member, score]),
        (Some(_), Some(last)) => {
            taken.push(last);
            Reply::Pairs(taken)
        }
    })
}

/// Removes up to `count` members from one end, and saves the sorted set.
fn take(
    call: &mut Call,
    opened: OpenKey<'_>,
    mut set: SortedSet,
    direction: Direction,
    count: u64,
) -> Result<Vec<(Reply, Reply)>, Failure> {
    let len = set.len();
    let count = count.min(set.len());
    let mut removed = match direction {
        _ if count == 0 => Vec::new(),
        Direction::Forward => set.cut(call, 0..count)?,
        Direction::Backward => set.cut(call, len - count..len)?,
    };
    if direction == Direction::Backward {
        removed.reverse();
    }
    let mut taken = Vec::with_capacity(removed.len());
    for (member, score) in removed {
        taken.push((call.text(member)?, Reply::Double(score.into())));
    }
    if !taken.is_empty() {
        let event = if direction == Direction::Forward { "zpopmin" } else { "zpopmax" };
        call.save_as(opened, set.close(), event)?;
    }
    Ok(taken)
}

/// Parses and executes `numkeys key [key ...] MIN|MAX [COUNT count]`.
pub(super) fn pop_counted(call: &mut Call, args: &[Bytes]) -> Result<Reply, Failure> {
    let (keys, rest) = counted_keys(args)?;
    let [end, options @ ..] = rest else { return Err(CommandError::SYNTAX.into()) };
    let end = parse_end(end)?;
    let count = parse_count(options)?;
    let Some((key, taken)) = pop_first(call, keys, end, count)? else { return Ok(Reply::NullArray) };
    let pairs = taken.into_iter().map(|(member, score)| Reply::Array(vec![member, score]));
    Ok(Reply::Array(vec![key, Reply::Array(pairs.collect())]))
}

/// Parses `MIN` or `MAX`: the end from which members are taken.
pub(super) fn parse_end(text: &[u8]) -> Result<Direction, CommandError> {
    match () {
        () if text.eq_ignore_ascii_case(b"min") => Ok(Direction::Forward),
        () if text.eq_ignore_ascii_case(b"max") => Ok(Direction::Backward),
        () => Err(CommandError::SYNTAX),
    }
}

type Scored = Vec<(Reply, Reply)>;

/// Removes up to `count` members of the first sorted set that exists. Returns the set's key and the
/// removed members.
pub(super) fn pop_first(
    call: &mut Call,
    keys: &[Bytes],
    direction: Direction,
    count: u64,
) -> Result<Option<(Reply, Scored)>, Failure> {
    for key in keys {
        let (opened, set) = open(call, key)?;
        if opened.exists() {
            return Ok(Some((Reply::Bytes(key.clone()), take(call, opened, set, direction, count)?)));
        }
    }
    Ok(None)
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`
fn zrandmember(call: &mut Call) -> Result<Reply, Failure> {
    let (count, with_scores) = parse_choice(call.args(), "withscores")?;
    let set = load(call, &call.args()[0])?;
    let mut pairs = Vec::new();
    let numbers = choose(call, set.len(), count.unwrap_or(1))?;
    let mut numbers = Upcoming::new(call, numbers);
    while let Some(number) = numbers.next(call, |probe, number| set.nth(probe, number)) {
        let (member, score) = set.nth(call, number)?;
        pairs.push((call.text(member)?, Reply::Double(score.into())));
    }
    Ok(match count {
        None => pairs.pop().map_or(Reply::Nil, |(member, _)| member),
        Some(_) => reply(pairs, with_scores),
    })
}

fn reply(pairs: Vec<(Reply, Reply)>, with_scores: bool) -> Reply {
    match with_scores {
        true => Reply::Pairs(pairs),
        false => Reply::Array(pairs.into_iter().map(|(member, _)| member).collect()),
    }
}

fn zscan(call: &mut Call) -> Result<Reply, Failure> {
    let (mut scan, collection) = Scan::begin(call, Kind::SortedSet)?;
    let set = SortedSet::open(&collection)?;
    let cursor = scan.cursor;
    let count = scan.count;
    let mut found = Vec::new();
    let next = set.scan(call, cursor, count, &mut |call, member, score| {
        if scan.wants(call, &member)? {
            found.extend([call.text(member)?, call.text(format_double(score).into())?]);
        }
        Ok(true)
    })?;
    Ok(Scan::reply(next, found))
}
