//! `GROUPBY` and its reducers.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    slice,
};

use bytes::Bytes;

use super::{
    context::Context,
    top::{Direction, SortKey},
    value::{Ordered, Record, Resolve, Value, View, copy_value},
};
use crate::{Arguments, Error, Meter, Result, printable};

/// Approximate memory of a group or of a reducer's state, apart from their values.
const STATE_BYTES: usize = 128;
/// Memory of the first node of a `BTreeSet` of values.
const SET_BYTES: usize = 512;

#[derive(Default)]
pub(super) struct Groups {
    /// The columns to group by.
    pub(super) keys: Vec<usize>,
    pub(super) reducers: Vec<Reducer>,
    groups: BTreeMap<Vec<Value>, Vec<State>>,
}

impl Groups {
    /// Whether every reducer is `COUNT`, which alone accepts several copies of a record at once.
    pub(super) fn only_counts(&self) -> bool {
        self.reducers.iter().all(|reducer| matches!(reducer.initial, State::Count(_)))
    }

    /// Adds a record to its group. If keys are lists, there's one for each combination of elements.
    pub(super) fn push(&mut self, context: &mut Context, record: &Record, copies: u64) -> Result<()> {
        let choices = Vec::from_iter(self.keys.iter().map(|column| match record.get(*column) {
            Some(Some(Value::List(values))) => values,
            Some(Some(value)) => slice::from_ref(value),
            _ => &[],
        }));
        let mut chosen = vec![0; choices.len()];
        loop {
            let key = choices
                .iter()
                .zip(&chosen)
                .map(|(values, at)| values.get(*at).cloned().unwrap_or(Value::Null));
            self.add(context, key.collect(), record, copies)?;
            let Some(next) = (0..chosen.len()).find(|key| chosen[*key] + 1 < choices[*key].len()) else {
                return Ok(());
            };
            chosen[..next].fill(0);
            chosen[next] += 1;
        }
    }

    fn add(&mut self, context: &mut Context, key: Vec<Value>, record: &Record, copies: u64) -> Result<()> {
        let key_bytes: usize = key.iter().map(Value::bytes).sum();
        context.spend_on_bytes(search_bytes(key_bytes, self.groups.len()))?;
        let states = match self.groups.entry(key) {
            Entry::Occupied(group) => group.into_mut(),
            Entry::Vacant(group) => {
                context.hold(key_bytes + STATE_BYTES * (1 + self.reducers.len()))?;
                group.insert(self.reducers.iter().map(|reducer| reducer.initial.clone()).collect())
            }
        };
        for (reducer, state) in self.reducers.iter().zip(states) {
            context.start_record();
            let value = reducer.column.map_or(Ok(None), |column| copy_value(context, record, column))?;
            state.add(context, value.unwrap_or(Value::Null), record, copies)?;
        }
        Ok(())
    }

    /// Returns the keys and results of each group, in the order of the keys.
    pub(super) fn into_records(self) -> impl Iterator<Item = Record> {
        self.groups.into_iter().map(|(key, states)| {
            key.into_iter().chain(states.into_iter().map(State::finish)).map(Some).collect()
        })
    }
}

pub(super) struct Reducer {
    /// The input, which only `COUNT` doesn't have.
    column: Option<usize>,
    initial: State,
}

impl Reducer {
    pub(super) fn parse(function: &[u8], arguments: &[Bytes], resolve: Resolve) -> Result<Reducer> {
        let name = printable(function).to_ascii_uppercase();
        let mut arguments = Arguments::new(arguments);
        let input = if name == "COUNT" { None } else { Some(arguments.value(&name)) };
        let initial = match name.as_str() {
            "COUNT" => State::Count(0),
            "SUM" => State::Sum(0.0),
            "AVG" => State::Average { count: 0.0, sum: 0.0 },
            "STDDEV" => State::Deviation { count: 0.0, mean: 0.0, squares: 0.0 },
            "MIN" => State::Extreme(Direction::Ascending, None),
            "MAX" => State::Extreme(Direction::Descending, None),
            "COUNT_DISTINCT" | "COUNT_DISTINCTISH" => State::DistinctCount(BTreeSet::new()),
            "TOLIST" => State::List(BTreeSet::new()),
            "QUANTILE" => match arguments.number(&name)? {
                fraction @ 0.0..=1.0 => State::Quantile { fraction, numbers: Vec::new() },
                _ => return Err(Error::invalid("Percentage must be between 0.0 and 1.0")),
            },
            "FIRST_VALUE" if arguments.accept("BY") => {
                let by = (resolve(arguments.value("BY")?)?, Direction::parse(&mut arguments));
                State::First { by: Some(by), best: None }
            }
            "FIRST_VALUE" => State::First { by: None, best: None },
            "RANDOM_SAMPLE" => {
                State::Sample { size: arguments.unsigned(&name)?, seen: 0, values: Vec::new() }
            }
            _ => return Err(Error::unsupported(format_args!("the reducer {name}"))),
        };
        if !arguments.is_empty() {
            return Err(Error::invalid(format!("Bad arguments for {name}: Too many arguments")));
        }
        Ok(Reducer { column: input.map(|input| resolve(input?)).transpose()?, initial })
    }
}

/// A reducer's state for one group. Numeric reducers skip values that aren't numbers, and give 0 if
/// there are no others.
#[derive(Clone)]
enum State {
    Count(u64),
    Sum(f64),
    Average { count: f64, sum: f64 },
    Deviation { count: f64, mean: f64, squares: f64 },
    Extreme(Direction, Option<SortKey>),
    Quantile { fraction: f64, numbers: Vec<Ordered> },
    DistinctCount(BTreeSet<Value>),
    List(BTreeSet<Value>),
    First { by: Option<(usize, Direction)>, best: Option<(SortKey, Value)> },
    Sample { size: u64, seen: u64, values: Vec<Value> },
}

impl State {
    fn add(&mut self, context: &mut Context, value: Value, record: &Record, copies: u64) -> Result<()> {
        context.spend(1)?;
        let bytes = value.bytes();
        value.pay_for_number(context)?;
        match (self, value.to_number()) {
            (State::Count(count), _) => *count += copies,
            (State::First { by, best }, _) => {
                let key = match by {
                    Some((column, direction)) => direction.key(copy_value(context, record, *column)?),
                    None => SortKey::Missing,
                };
                if best.as_ref().is_none_or(|(best, _)| key < *best) {
                    context.release(best.take().map_or(0, |(key, value)| key.bytes() + value.bytes()));
                    context.hold(key.bytes() + bytes)?;
                    *best = Some((key, value));
                }
            }
            _ if value.view() == View::Null => {}
            (State::DistinctCount(values) | State::List(values), _) => {
                context.spend_on_bytes(search_bytes(bytes, values.len()))?;
                if values.insert(value) {
                    context.hold(bytes + if values.len() == 1 { SET_BYTES } else { Value::BYTES })?;
                }
            }
            // Reservoir sampling. Replicas must agree, so the random numbers are a fixed sequence.
            (State::Sample { size, seen, values }, _) => {
                *seen += 1;
                if seen <= size {
                    context.hold(bytes)?;
                    values.push(value);
                } else if let Some(replaced) = values.get_mut((scramble(*seen) % *seen) as usize) {
                    context.release(replaced.bytes());
                    context.hold(bytes)?;
                    *replaced = value;
                }
            }
            (_, None) => {}
            (State::Sum(sum), Some(number)) => *sum += number,
            (State::Average { count, sum }, Some(number)) => {
                *count += 1.0;
                *sum += number;
            }
            // Welford's algorithm.
            (State::Deviation { count, mean, squares }, Some(number)) => {
                let difference = number - *mean;
                *count += 1.0;
                *mean += difference / *count;
                *squares += difference * (number - *mean);
            }
            (State::Extreme(direction, best), Some(number)) => {
                let number = if matches!(value, Value::Computed(_)) { value } else { Value::Stored(number) };
                *best = best.take().into_iter().chain([direction.key(Some(number))]).min();
            }
            (State::Quantile { numbers, .. }, Some(number)) => {
                context.hold(2 * size_of::<f64>())?;
                numbers.push(Ordered(number));
            }
        }
        Ok(())
    }

    fn finish(self) -> Value {
        match self {
            State::Count(count) => Value::Computed(count as f64),
            State::Sum(sum) => Value::Computed(sum),
            State::Average { count, sum } => Value::Computed(sum / count.max(1.0)),
            State::Deviation { count, squares, .. } => {
                Value::Computed(libm::sqrt(squares / (count - 1.0).max(1.0)))
            }
            State::Extreme(_, Some(SortKey::Ascending(value) | SortKey::Descending(Reverse(value)))) => value,
            State::Quantile { fraction, mut numbers } if !numbers.is_empty() => {
                let rank = (libm::ceil(fraction * numbers.len() as f64) as usize).clamp(1, numbers.len());
                let (_, Ordered(quantile), _) = numbers.select_nth_unstable(rank - 1);
                // The two zeros are equal, so either may be selected. Adding 0 removes the sign.
                Value::Computed(*quantile + 0.0)
            }
            State::Extreme(..) | State::Quantile { .. } => Value::Computed(0.0),
            State::DistinctCount(values) => Value::Computed(values.len() as f64),
            State::List(values) => Value::List(values.into_iter().collect()),
            State::First { best, .. } => best.map_or(Value::Null, |(_, value)| value),
            State::Sample { values, .. } => Value::List(values),
        }
    }
}

/// Returns the price of searching a tree of `len` keys, as a number of copied bytes.
fn search_bytes(key_bytes: usize, len: usize) -> usize {
    key_bytes * (1 + (len + 1).ilog2() as usize / 2)
}

/// Maps a counter to a pseudorandom number.
fn scramble(counter: u64) -> u64 {
    let mixed = counter.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 32)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 16
}
