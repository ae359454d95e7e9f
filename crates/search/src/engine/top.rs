//! Sorting with bounded memory.

use std::{cmp::Reverse, collections::BTreeMap};

use super::{
    context::Context,
    value::{Value, View},
};
use crate::{Arguments, Meter, Result};

/// Memory of an entry, apart from what its key and value point to.
const ENTRY_BYTES: usize = 128;

/// The entries with the smallest keys so far. Keys must be unique.
pub(super) struct Top<K, V> {
    /// Each value comes with the memory that its entry holds.
    entries: BTreeMap<K, (V, usize)>,
    len_max: u64,
}

impl<K: Ord, V> Top<K, V> {
    pub(super) fn new(len_max: u64) -> Self {
        Top { entries: BTreeMap::new(), len_max }
    }

    /// Keeps an entry if it's among the smallest. `bytes` is the memory that it points to.
    pub(super) fn offer(&mut self, context: &mut Context, key: K, value: V, bytes: usize) -> Result<()> {
        if self.entries.len() as u64 == self.len_max {
            match self.entries.last_entry() {
                Some(last) if key < *last.key() => context.release(last.remove().1),
                _ => return Ok(()),
            }
        }
        self.entries.insert(key, (value, ENTRY_BYTES + bytes));
        context.spend(2 * u64::from(self.entries.len().ilog2()))?;
        context.hold(ENTRY_BYTES + bytes)
    }

    /// Returns the key that a new entry must be below, or `None` while there is room.
    pub(super) fn limit(&self) -> Option<&K> {
        if self.entries.len() as u64 == self.len_max {
            self.entries.last_key_value().map(|(key, _)| key)
        } else {
            None
        }
    }

    /// Removes the smallest entry, and releases its memory.
    pub(super) fn pop(&mut self, context: &mut Context) -> Option<V> {
        let (_, (value, bytes)) = self.entries.pop_first()?;
        context.release(bytes);
        Some(value)
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = V> {
        self.entries.into_values().map(|(value, _)| value)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Ascending,
    Descending,
}

impl Direction {
    /// Reads an optional `ASC` or `DESC`.
    pub(super) fn parse(arguments: &mut Arguments) -> Direction {
        if arguments.accept("DESC") {
            return Direction::Descending;
        }
        arguments.accept("ASC");
        Direction::Ascending
    }

    pub(super) fn key(self, value: Option<Value>) -> SortKey {
        let Some(value) = value else { return SortKey::Missing };
        match (value.view(), self) {
            (View::Null, _) => SortKey::Missing,
            (View::Number(number), _) if number.0.is_nan() => SortKey::Missing,
            (_, Direction::Ascending) => SortKey::Ascending(value),
            (_, Direction::Descending) => SortKey::Descending(Reverse(value)),
        }
    }

    /// Orders equal values by their position in the input. As in Redis, `DESC` reverses that too.
    pub(super) fn tiebreaker(self, position: u64) -> u64 {
        if self == Direction::Ascending { position } else { !position }
    }
}

/// A value's place in a sort order. Missing values come last in both directions.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SortKey {
    Ascending(Value),
    Descending(Reverse<Value>),
    Missing,
}

impl SortKey {
    pub(super) fn bytes(&self) -> usize {
        match self {
            SortKey::Ascending(value) | SortKey::Descending(Reverse(value)) => value.bytes(),
            SortKey::Missing => Value::BYTES,
        }
    }
}
