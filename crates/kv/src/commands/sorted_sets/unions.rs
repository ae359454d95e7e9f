//! Unions, intersections and differences of sorted sets. The members of ordinary sets have the
//! score 1.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{Direction, READS, RETURNS, STORES, counted_keys, reply};
use crate::{
    Call, CommandError, Failure, Reply,
    commands::sets::{Combine, PROBED_SETS_MAX, RESULT_ELEMENTS, parse_limit},
    data::{
        collection::{Collection, Kind, Records, SortedSet, Table},
        read_ahead::{Probe, Upcoming},
        record::Value,
    },
    exec::spec::*,
    redis::{
        argv::{self, integer},
        numbers::parse_double,
    },
    store::layout::corrupt,
};

pub(crate) const SPECS: &[Spec] = &[
    spec(249, "zunion", -3, RETURNS, Keys::Counted(1), Reads, |call| combined(call, Combine::Union))
        .takes("<numkeys> <key>... [WEIGHTS <weight>...] [AGGREGATE SUM|MIN|MAX|COUNT] [WITHSCORES]")
        .summary("Returns the union of sorted sets, with combined scores"),
    spec(250, "zunionstore", -4, STORES, Keys::FirstAndCounted, Stores("zunionstore"), |call| {
        store(call, Combine::Union)
    })
    .takes("<destination> <numkeys> <key>... [WEIGHTS <weight>...] [AGGREGATE SUM|MIN|MAX|COUNT]")
    .summary("Stores the union of sorted sets, with combined scores"),
    spec(251, "zinter", -3, RETURNS, Keys::Counted(1), Reads, |call| combined(call, Combine::Intersection))
        .takes("<numkeys> <key>... [WEIGHTS <weight>...] [AGGREGATE SUM|MIN|MAX|COUNT] [WITHSCORES]")
        .summary("Returns the intersection of sorted sets, with combined scores"),
    spec(252, "zinterstore", -4, STORES, Keys::FirstAndCounted, Stores("zinterstore"), |call| {
        store(call, Combine::Intersection)
    })
    .takes("<destination> <numkeys> <key>... [WEIGHTS <weight>...] [AGGREGATE SUM|MIN|MAX|COUNT]")
    .summary("Stores the intersection of sorted sets, with combined scores"),
    spec(253, "zintercard", -3, READS, Keys::Counted(1), Reads, zintercard)
        .takes("<numkeys> <key>... [LIMIT <limit>]")
        .summary("Counts the members in the intersection of sorted sets"),
    spec(254, "zdiff", -3, RETURNS, Keys::Counted(1), Reads, |call| combined(call, Combine::Difference))
        .takes("<numkeys> <key>... [WITHSCORES]")
        .summary("Returns the difference between the first sorted set and the others"),
    spec(255, "zdiffstore", -4, STORES, Keys::FirstAndCounted, Stores("zdiffstore"), |call| {
        store(call, Combine::Difference)
    })
    .takes("<destination> <numkeys> <key>...")
    .summary("Stores the difference between the first sorted set and the others"),
];

#[derive(Debug, Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
    /// The sum of the weights of the sets that have the member.
    Count,
}

impl Aggregate {
    fn apply(self, one: f64, other: f64) -> f64 {
        match self {
            // Infinities with different signs add up to zero, as in Redis.
            Aggregate::Sum | Aggregate::Count if (one + other).is_nan() => 0.0,
            Aggregate::Sum | Aggregate::Count => one + other,
            Aggregate::Min if other < one => other,
            Aggregate::Max if other > one => other,
            // If both scores are equal, the first one stays. This matters for -0 and 0.
            Aggregate::Min | Aggregate::Max => one,
        }
    }

    /// One set's contribution to a member's score. Zero times infinity yields `undefined`.
    fn weighted(self, score: f64, weight: f64, undefined: f64) -> f64 {
        let product = if matches!(self, Aggregate::Count) { weight } else { score * weight };
        if product.is_nan() { undefined } else { product }
    }
}

/// A sorted set or a set.
enum Source {
    SortedSet(SortedSet),
    Set(Table),
}

impl Source {
    fn load(call: &mut Call, key: &[u8]) -> Result<Source, Failure> {
        match call.load(key)?.map(|head| head.value) {
            None => Ok(Source::SortedSet(SortedSet::new())),
            Some(Value::Collection(collection)) => Source::open(&collection),
            Some(Value::String(_)) => Err(CommandError::WRONG_TYPE.into()),
        }
    }

    fn open(collection: &Collection) -> Result<Source, Failure> {
        match collection.kind {
            Kind::SortedSet => SortedSet::open(collection).map(Source::SortedSet),
            Kind::Set => Table::open(collection).map(Source::Set),
            Kind::Hash | Kind::List | Kind::Stream | Kind::Json | Kind::Bloom => {
                Err(CommandError::WRONG_TYPE.into())
            }
        }
    }

    fn len(&self) -> u64 {
        match self {
            Source::SortedSet(set) => set.len(),
            Source::Set(set) => set.len(),
        }
    }

    fn memory_bytes(&self) -> usize {
        match self {
            Source::SortedSet(set) => set.memory_bytes(),
            Source::Set(set) => set.memory_bytes(),
        }
    }

    fn score(&self, records: &mut impl Records, member: &[u8]) -> Result<Option<f64>, Failure> {
        match self {
            Source::SortedSet(set) => set.score(records, member),
            Source::Set(set) => Ok(set.find(records, member)?.map(|_| 1.0)),
        }
    }

    /// Reads the pages that looking up the member at a position in the other sets needs.
    fn probe_others<'s>(
        &self,
        probe: &mut Probe,
        how: Combine,
        position: u64,
        others: impl Iterator<Item = &'s Source>,
    ) -> Result<(), Failure> {
        let member = match self {
            Source::SortedSet(set) => set.nth(probe, position)?.0,
            Source::Set(set) => set.nth(probe, position).and_then(|entry| set.member(probe, &entry))?,
        };
        for other in others.take(PROBED_SETS_MAX) {
            if other.score(probe, &member)?.is_some() != (how == Combine::Intersection) {
                break;
            }
        }
        Ok(())
    }

    fn visit(
        &self,
        call: &mut Call,
        visit: &mut dyn FnMut(&mut Call, Bytes, f64) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        match self {
            Source::SortedSet(set) => set.visit(call, 0, Direction::Forward, visit),
            Source::Set(set) => set.visit(call, &mut |call, entry| {
                let member = set.member(call, entry)?;
                visit(call, member, 1.0)
            }),
        }
    }
}

/// Options of a union, intersection or difference, and the sets with their weights.
struct Plan {
    sources: Vec<(Source, f64)>,
    aggregate: Aggregate,
    with_scores: bool,
}

impl Plan {
    /// Parses `numkeys key... [WEIGHTS weight...] [AGGREGATE SUM|MIN|MAX|COUNT] [WITHSCORES]`.
    fn parse(call: &mut Call, args: &[Bytes], how: Combine, returns: bool) -> Result<Plan, Failure> {
        let (sources, rest) = load_sources(call, args)?;
        let sources = sources.into_iter().map(|source| (source, 1.0)).collect();
        let mut plan = Plan { sources, aggregate: Aggregate::Sum, with_scores: false };
        let mut options = argv::Options::new(rest);
        while let Some(option) = options.next() {
            match &*option {
                "weights" if how != Combine::Difference && options.len() >= plan.sources.len() => {
                    for (_, weight) in &mut plan.sources {
                        let text = options.value()?;
                        call.spend_on_floats(text)?;
                        let parsed = parse_double(text);
                        *weight = parsed.ok_or(CommandError::new("ERR weight value is not a float"))?;
                    }
                }
                "aggregate" if how != Combine::Difference => {
                    plan.aggregate = match &options.value()?.to_ascii_lowercase()[..] {
                        b"sum" => Aggregate::Sum,
                        b"min" => Aggregate::Min,
                        b"max" => Aggregate::Max,
                        b"count" => Aggregate::Count,
                        _ => return Err(CommandError::SYNTAX.into()),
                    };
                }
                "withscores" if returns => plan.with_scores = true,
                _ => return Err(CommandError::SYNTAX.into()),
            }
        }
        Ok(plan)
    }

    /// Returns the resulting members and scores, in the order of the scores.
    fn run(mut self, call: &mut Call, how: Combine) -> Result<Vec<(Bytes, f64)>, Failure> {
        // Redis adds the smallest sets first, and a sum of floats depends on its order.
        if how != Combine::Difference {
            self.sources.sort_by_key(|(source, _)| source.len());
        }
        // A NaN makes a sum 0, and changes no minimum or maximum.
        let undefined = if call.rules().zeroes_undefined_products { 0.0 } else { f64::NAN };
        let mut members = Combined::default();
        let visited = if how == Combine::Union { self.sources.len() } else { 1 };
        for (source, weight) in &self.sources[..visited] {
            let mut positions = Upcoming::new(call, 0..source.len());
            source.visit(call, &mut |call, member, score| {
                let mut score = self.aggregate.weighted(score, *weight, 0.0);
                if how != Combine::Union {
                    let others = || self.sources[1..].iter().map(|(other, _)| other);
                    positions
                        .next(call, |probe, position| source.probe_others(probe, how, position, others()));
                    for (other, weight) in &self.sources[1..] {
                        match (other.score(call, &member)?, how) {
                            (Some(_), Combine::Difference) | (None, Combine::Intersection) => {
                                return Ok(true);
                            }
                            (Some(found), _) => {
                                let part = self.aggregate.weighted(found, *weight, undefined);
                                score = self.aggregate.apply(score, part);
                            }
                            (None, _) => {}
                        }
                    }
                }
                call.spend_on_elements(RESULT_ELEMENTS + Combined::SORT_ELEMENTS)?;
                members.add(call, member, score, self.aggregate)?;
                Ok(true)
            })?;
        }
        members.merge(call, self.aggregate)?;
        let mut members: Vec<_> =
            members.entries.into_iter().map(|(_, member, score)| (member, score)).collect();
        // This comparison treats -0 and 0 as equal. `total_cmp` would put -0 first.
        members.sort_unstable_by(|one, other| {
            (one.1, &one.0).partial_cmp(&(other.1, &other.0)).expect("a score is a number")
        });
        Ok(members)
    }
}

/// Members of the result so far. New ones are appended, and merged in batches by a sort. A map
/// would take three times as long for a large union, because each search misses the cache.
#[derive(Default)]
struct Combined {
    /// Hash, member and score. The hash spares the sort from loading the members.
    entries: Vec<(u64, Bytes, f64)>,
    /// Number and total length of the members after the last merge.
    merged: (usize, usize),
    /// Approximate memory of the entries that were added since then.
    added_bytes: usize,
}

impl Combined {
    const ENTRY_BYTES: usize = 48;
    /// Work of the sorts that a member goes through, as a number of elements.
    const SORT_ELEMENTS: u64 = 12;

    fn add(&mut self, call: &mut Call, member: Bytes, score: f64, how: Aggregate) -> Result<(), Failure> {
        self.added_bytes += Combined::ENTRY_BYTES + member.len();
        self.entries.push((xxh3_64(&member), member, score));
        // Merging when the memory has doubled bounds both the memory and the work for each member.
        let is_due = self.added_bytes > Combined::ENTRY_BYTES * self.merged.0 + self.merged.1;
        if is_due { self.merge(call, how) } else { Ok(()) }
    }

    /// Combines the scores of equal members, in the order in which they were added. Reserves room
    /// in the reply for the new members.
    fn merge(&mut self, call: &mut Call, how: Aggregate) -> Result<(), Failure> {
        self.entries.sort_by(|one, other| (one.0, &one.1).cmp(&(other.0, &other.1)));
        self.entries.dedup_by(|later, first| {
            let is_same = (later.0, &later.1) == (first.0, &first.1);
            if is_same {
                first.2 = how.apply(first.2, later.2);
            }
            is_same
        });
        let merged =
            (self.entries.len(), self.entries.iter().map(|(_, member, _)| member.len()).sum::<usize>());
        call.reserve(merged.1 - self.merged.1, merged.0 - self.merged.0)?;
        self.merged = merged;
        self.added_bytes = 0;
        Ok(())
    }
}

/// Looks up the sets that `numkeys key [key ...]` names. Returns the sets, and the arguments after
/// their keys.
fn load_sources<'k>(call: &mut Call, args: &'k [Bytes]) -> Result<(Vec<Source>, &'k [Bytes]), Failure> {
    let number = integer(&args[0])?;
    if number < 1 {
        let text = format!("ERR at least 1 input key is needed for '{}' command", call.spec().name);
        return Err(CommandError::from(text).into());
    }
    let (keys, rest) = counted_keys(args)?;
    let mut sources = Vec::with_capacity(keys.len());
    let mut memory_bytes = 0;
    for key in keys {
        let source = Source::load(call, key)?;
        memory_bytes += source.memory_bytes();
        call.check_memory(memory_bytes)?;
        sources.push(source);
    }
    Ok((sources, rest))
}

fn combined(call: &mut Call, how: Combine) -> Result<Reply, Failure> {
    let plan = Plan::parse(call, call.args(), how, true)?;
    let with_scores = plan.with_scores;
    let members = plan.run(call, how)?;
    let pairs =
        members.into_iter().map(|(member, score)| (Reply::Bytes(member), Reply::Double(score.into())));
    Ok(reply(pairs.collect(), with_scores))
}

fn store(call: &mut Call, how: Combine) -> Result<Reply, Failure> {
    let args = call.args();
    let plan = Plan::parse(call, &args[1..], how, false)?;
    let members = call.in_working_memory(|call| plan.run(call, how))?;
    let stored =
        SortedSet::build(call, members)?.ok_or_else(|| corrupt("a sorted set", "a member occurs twice"))?;
    call.store(&args[0], stored.len(), stored.close())
}

/// `ZINTERCARD numkeys key [key ...] [LIMIT limit]`
fn zintercard(call: &mut Call) -> Result<Reply, Failure> {
    let (mut sources, options) = load_sources(call, call.args())?;
    let limit = parse_limit(options)?;
    sources.sort_by_key(Source::len);
    let mut count = 0;
    let mut positions = Upcoming::open_ended(call, 0..sources[0].len());
    sources[0].visit(call, &mut |call, member, _| {
        positions.next(call, |probe, position| {
            sources[0].probe_others(probe, Combine::Intersection, position, sources[1..].iter())
        });
        for other in &sources[1..] {
            if other.score(call, &member)?.is_none() {
                return Ok(true);
            }
        }
        count += 1;
        Ok(count != limit)
    })?;
    Ok(Reply::length(count))
}
