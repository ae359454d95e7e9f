//! Lazy freeing within a stream.
//!
//! A consumer, a group or the idempotent ids can span millions of tree keys, and clients have no
//! way to remove them incrementally. A command therefore *marks* them, which hides them from other
//! commands, and removes as many keys as its budget allows. The reaper removes the *leftovers*.
//!
//! A removed group or consumer loses its name immediately, but its record is deleted last, so that
//! its number isn't reused while leftovers still refer to it.

use bytes::Bytes;

use super::{
    Stream,
    groups::{Group, consumer_key, group_key, numbered},
    producers::Stamp,
    second_tree::{MARKS, PARTS},
};
use crate::{Failure, data::collection::Records, store::layout::corrupt};

/// Second byte of a mark's key.
const OF_IDS: u8 = 0;
const OF_GROUP: u8 = 1;

/// Says whether there is time to remove more leftovers.
pub(crate) type GoesOn<'g, R> = &'g dyn Fn(&R) -> bool;

/// A part of a stream that was removed, but may still have keys.
#[derive(Debug, Clone, Copy)]
pub(super) enum Mark {
    /// The idempotent ids whose stamps are below this one.
    Ids(Stamp),
    Group(u32),
    Consumer {
        group: u32,
        number: u32,
    },
}

impl Mark {
    fn key(self) -> Vec<u8> {
        match self {
            Mark::Ids(_) => vec![MARKS, OF_IDS],
            Mark::Group(number) => numbered(&[MARKS, OF_GROUP], number),
            Mark::Consumer { group, number } => numbered(&Mark::Group(group).key(), number),
        }
    }

    /// Parses a mark of a group or consumer. `key` is without its first byte.
    pub(super) fn of_key(key: &[u8]) -> Option<Mark> {
        match key.strip_prefix(&[OF_GROUP])?.as_chunks() {
            (&[number], []) => Some(Mark::Group(u32::from_be_bytes(number))),
            (&[group, number], []) => {
                Some(Mark::Consumer { group: u32::from_be_bytes(group), number: u32::from_be_bytes(number) })
            }
            _ => None,
        }
    }

    fn parse(key: &[u8], value: &Bytes) -> Result<Mark, Failure> {
        let mark = if key == [OF_IDS] { value[..].try_into().ok().map(Mark::Ids) } else { Mark::of_key(key) };
        Ok(mark.ok_or_else(|| corrupt("a stream", "a mark is malformed"))?)
    }
}

impl Stream {
    /// Removes leftovers: a few, and more while `goes_on` is true.
    pub(crate) fn reap<R: Records>(&mut self, records: &mut R, goes_on: GoesOn<R>) -> Result<(), Failure> {
        while self.has_leftovers {
            let mut first = None;
            self.visit_part(records, &[MARKS], &[], &mut |_, key, value| {
                first = Some(Mark::parse(&key, &value)?);
                Ok(false)
            })?;
            self.sweep(records, first.ok_or_else(|| corrupt("a stream", "a mark is missing"))?, goes_on)?;
            if !goes_on(records) {
                break;
            }
        }
        Ok(())
    }

    /// Marks a part as removed, and removes its keys while `goes_on` is true.
    pub(super) fn discard<R: Records>(
        &mut self,
        records: &mut R,
        mark: Mark,
        goes_on: GoesOn<R>,
    ) -> Result<(), Failure> {
        // The mark of a group replaces those of its consumers.
        self.cut(records, &mark.key())?;
        self.put(records, &mark.key(), if let Mark::Ids(end) = &mark { end } else { &[] })?;
        self.has_leftovers = true;
        self.sweep(records, mark, goes_on)
    }

    pub(super) fn is_group_removed(&self, records: &mut impl Records, number: u32) -> Result<bool, Failure> {
        Ok(self.has_leftovers && self.lookup(records, &Mark::Group(number).key())?.is_some())
    }

    /// Returns the numbers of a group's removed consumers that have leftovers, in ascending order.
    pub(super) fn removed_consumers(
        &self,
        records: &mut impl Records,
        group: &Group,
    ) -> Result<Vec<u32>, Failure> {
        let mut numbers = Vec::new();
        if self.has_leftovers {
            self.visit_part(records, &Mark::Group(group.number).key(), &[], &mut |_, number, _| {
                numbers.extend(number[..].try_into().map(u32::from_be_bytes));
                Ok(true)
            })?;
        }
        Ok(numbers)
    }

    /// Returns the stamp below which idempotent ids are leftovers.
    pub(super) fn forgotten_end(&self, records: &mut impl Records) -> Result<Stamp, Failure> {
        let key = Mark::Ids(Stamp::default()).key();
        let value = if self.has_leftovers { self.lookup(records, &key)? } else { None };
        match value.map(|value| Mark::parse(&key[1..], &value)).transpose()? {
            Some(Mark::Ids(end)) => Ok(end),
            _ => Ok(Stamp::default()),
        }
    }

    /// Removes the leftovers of a mark while `goes_on` is true, and the mark after the last one.
    fn sweep<R: Records>(&mut self, records: &mut R, mark: Mark, goes_on: GoesOn<R>) -> Result<(), Failure> {
        while self.remove_some(records, mark)? {
            if !goes_on(records) {
                return Ok(());
            }
        }
        match mark {
            Mark::Ids(_) => {}
            Mark::Group(number) => drop(self.take(records, &group_key(number))?),
            Mark::Consumer { group, number } => {
                let group = self.group_at(records, group)?;
                self.take(records, &consumer_key(&group, number))?;
            }
        }
        self.take(records, &mark.key())?;
        self.has_leftovers = self.count(records, &[MARKS])? > 0;
        Ok(())
    }

    /// Removes a few leftovers of a mark. Returns whether it had any.
    fn remove_some(&mut self, records: &mut impl Records, mark: Mark) -> Result<bool, Failure> {
        match mark {
            Mark::Ids(end) => self.forget_some(records, &end),
            Mark::Group(number) => self.cut_some(records, &numbered(&[PARTS], number)),
            Mark::Consumer { group, number } => {
                let group = self.group_at(records, group)?;
                self.remove_some_pending(records, &group, number)
            }
        }
    }
}
