//! Sorted sets, ordered by score and then lexicographically.
//!
//! An entry's key is its score plus the first [`LONG_BYTES`] of its member, and its value is the
//! rest of the member. Long members can therefore share a key, in which case they are ordered by
//! value and found by binary search over their positions. This keeps inner page keys short.
//!
//! A single-page set finds a member by linear search. Larger sets have a second tree that maps each
//! member to its score.

use std::ops::Range;

use bytes::Bytes;

use super::{
    Collection, Kind, Records,
    member::{Key, LONG_BYTES, hashed_key, member_of, member_value},
    page::{At, Entry, KEY_BYTES_MAX, Value},
    pages::{PAGES_SCANNED_AT_ONCE, Pages},
    tree::{Builder, Direction, Located, SORT_ELEMENTS, Sorter, Tree, without_hash},
};
use crate::{
    Failure,
    data::read_ahead::{Probe, Upcoming},
    store::layout::corrupt,
};

const SCORE_BYTES: usize = 8;
const _: () = assert!(SCORE_BYTES + LONG_BYTES == KEY_BYTES_MAX);
/// Removing a member from the tree `by_member` costs about as much as adding this many members to a
/// new tree. So the removal of many members rebuilds the tree.
const REMOVALS_PER_REBUILD: u64 = 16;
/// A single `ZSCAN` returns all members of a sorted set that has up to this many members, and few
/// pages. Redis also returns small sorted sets at once, and some applications rely on it.
const SCANNED_AT_ONCE: u64 = 128;

#[derive(Debug)]
pub(crate) struct SortedSet {
    pages: Pages,
    by_score: Tree,
    by_member: Option<Tree>,
}

/// A member that [`SortedSet::find`] has found.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) score: f64,
    /// The member's value in the tree `by_member`, if it's in a leaf. It ends with the score.
    indexed: Option<Located>,
}

impl SortedSet {
    /// Memory of a member and its score in a list, in addition to the member's length.
    pub(crate) const MEMBER_BYTES: usize = 64;

    pub(crate) fn open(collection: &Collection) -> Result<SortedSet, Failure> {
        let Collection { pages, root, rest, .. } = collection;
        let by_member = if rest.is_empty() { None } else { Some(Tree::open(rest, true)?) };
        Ok(SortedSet { pages: *pages, by_score: Tree::open(root, true)?, by_member })
    }

    pub(crate) fn new() -> SortedSet {
        SortedSet { pages: Pages::default(), by_score: Tree::empty(true), by_member: None }
    }

    /// Creates a sorted set from all of its members at once. Returns `None` if a member occurs
    /// twice.
    pub(crate) fn build(
        records: &mut impl Records,
        mut members: Vec<(Bytes, f64)>,
    ) -> Result<Option<SortedSet>, Failure> {
        let order = |one: &(Bytes, f64), other: &(Bytes, f64)| {
            sortable(one.1).cmp(&sortable(other.1)).then_with(|| one.0.cmp(&other.0))
        };
        if !members.is_sorted_by(|one, next| order(one, next).is_le()) {
            records.spend_on_elements(members.len() as u64 * SORT_ELEMENTS)?;
            members.sort_unstable_by(order);
        }
        let mut pages = Pages::default();
        let mut by_score = Builder::default();
        for (member, score) in &members {
            records.check_length(member.len() as u64)?;
            by_score.push(records, &mut pages, &score_key(*score, member), split(member).1)?;
        }
        let by_score = by_score.finish(records, &mut pages)?;
        if by_score.is_single() {
            members.sort_unstable_by(|one, other| one.0.cmp(&other.0));
            let is_unique = members.is_sorted_by(|one, next| one.0 != next.0);
            return Ok(is_unique.then_some(SortedSet { pages, by_score, by_member: None }));
        }
        let by_member = build_index(records, &mut pages, members)?;
        Ok(by_member.map(|by_member| SortedSet { pages, by_score, by_member: Some(by_member) }))
    }

    pub(crate) fn close(self) -> Collection {
        let rest = self.by_member.map_or(Bytes::new(), Tree::close);
        Collection { kind: Kind::SortedSet, pages: self.pages, root: self.by_score.close(), rest }
    }

    pub(crate) fn len(&self) -> u64 {
        self.by_score.len()
    }

    /// Approximate memory of the open sorted set, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.by_score.memory_bytes() + self.by_member.as_ref().map_or(0, Tree::memory_bytes)
    }

    pub(crate) fn score(&self, records: &mut impl Records, member: &[u8]) -> Result<Option<f64>, Failure> {
        Ok(self.find(records, member)?.map(|found| found.score))
    }

    pub(crate) fn find(&self, records: &mut impl Records, member: &[u8]) -> Result<Option<Found>, Failure> {
        if let Some(by_member) = &self.by_member {
            let key = hashed_key(records, member)?;
            let Some(indexed) = by_member.locate(records, &self.pages, At::Key(&key))? else {
                return Ok(None);
            };
            let score_of = |value: &[u8]| parse_score(&value[value.len().saturating_sub(SCORE_BYTES)..]);
            return Ok(Some(match &indexed.value {
                Value::Short(value) => Found { score: score_of(value)?, indexed: Some(indexed) },
                long => {
                    Found { score: score_of(&self.pages.read_value(records, long.clone())?)?, indexed: None }
                }
            }));
        }
        let (start, rest) = split(member);
        for entry in self.by_score.select(records, |key| key.get(SCORE_BYTES..) == Some(start))? {
            if self.pages.read_value(records, entry.value.clone())? == rest {
                return Ok(Some(Found { score: parse_score(&entry.key)?, indexed: None }));
            }
        }
        Ok(None)
    }

    /// Reads the pages that removing a member needs, or giving it a new score.
    pub(crate) fn probe_change(&self, probe: &mut Probe, member: &[u8], new_score: Option<f64>) {
        let old_score = self.score(probe, member).unwrap_or(None);
        for score in old_score.into_iter().chain(new_score) {
            _ = self.by_score.position(probe, &self.pages, At::Key(&score_key(score, member)));
        }
    }

    /// Sets the score of a member. `old` must be the result of [`SortedSet::find`] for this member,
    /// with no change since.
    pub(crate) fn put(
        &mut self,
        records: &mut impl Records,
        member: &Bytes,
        old: Option<Found>,
        score: f64,
    ) -> Result<(), Failure> {
        records.check_length(member.len() as u64)?;
        if let Some(old) = &old {
            self.remove_entry(records, member, old.score)?;
        }
        let key = score_key(score, member);
        let rest = split(member).1;
        let at = match member.len() < LONG_BYTES {
            true => At::Key(&key),
            false => At::Gap(self.rank(records, member, score)?, &key),
        };
        self.by_score.put(records, &mut self.pages, at, &key, rest)?;
        if let Some(by_member) = &mut self.by_member {
            if let Some(indexed) = old.and_then(|old| old.indexed) {
                by_member.overwrite(records, &mut self.pages, &indexed, &sortable(score))?;
            } else {
                let (key, value) = index_entry(records, member, score)?;
                by_member.put(records, &mut self.pages, At::Key(&key), &key, &value)?;
            }
        }
        self.update_index(records)
    }

    /// Removes a member. `score` must be the member's current score.
    pub(crate) fn remove(
        &mut self,
        records: &mut impl Records,
        member: &[u8],
        score: f64,
    ) -> Result<(), Failure> {
        self.remove_entry(records, member, score)?;
        if let Some(by_member) = &mut self.by_member {
            remove_from_index(by_member, records, &mut self.pages, member)?;
        }
        self.update_index(records)
    }

    /// Removes a member from the tree `by_score`.
    fn remove_entry(&mut self, records: &mut impl Records, member: &[u8], score: f64) -> Result<(), Failure> {
        let key = score_key(score, member);
        let at = match member.len() < LONG_BYTES {
            true => At::Key(&key),
            false => At::Entry(self.rank(records, member, score)?),
        };
        match self.by_score.remove(records, &mut self.pages, at)? {
            Some(rest) if rest == split(member).1 => Ok(()),
            _ => Err(corrupt("a sorted set", "its trees disagree").into()),
        }
    }

    /// Removes the members at these positions, and returns them in order.
    pub(crate) fn cut(
        &mut self,
        records: &mut impl Records,
        range: Range<u64>,
    ) -> Result<Vec<(Bytes, f64)>, Failure> {
        let removed = self.members(records, range.clone())?;
        self.by_score.cut(records, &mut self.pages, range)?;
        if let Some(mut by_member) = self.by_member.take() {
            if removed.len() as u64 * REMOVALS_PER_REBUILD > self.len() {
                by_member.cut(records, &mut self.pages, 0..by_member.len())?;
            } else {
                let mut members = Upcoming::new(records, &removed);
                while let Some((member, _)) = members.next(records, |probe, (member, _)| {
                    let key = hashed_key(probe, member)?;
                    by_member.value(probe, &self.pages, At::Key(&key))
                }) {
                    remove_from_index(&mut by_member, records, &mut self.pages, member)?;
                }
                self.by_member = Some(by_member);
            }
        }
        self.update_index(records)?;
        Ok(removed)
    }

    fn members(&self, records: &mut impl Records, range: Range<u64>) -> Result<Vec<(Bytes, f64)>, Failure> {
        let mut members = Vec::new();
        let count = range.end - range.start;
        self.visit(records, range.start, Direction::Forward, &mut |records, member, score| {
            records.hold(SortedSet::MEMBER_BYTES + member.len())?;
            if (members.len() as u64) < count {
                members.push((member, score));
            }
            Ok((members.len() as u64) < count)
        })?;
        Ok(members)
    }

    /// Creates or removes the tree `by_member` if necessary. This tree exists only while `by_score`
    /// has several pages.
    fn update_index(&mut self, records: &mut impl Records) -> Result<(), Failure> {
        if self.by_score.is_single() {
            let Some(mut by_member) = self.by_member.take() else { return Ok(()) };
            return by_member.cut(records, &mut self.pages, 0..by_member.len());
        }
        if self.by_member.is_none() {
            let members = self.members(records, 0..self.len())?;
            let by_member = build_index(records, &mut self.pages, members)?;
            self.by_member = Some(by_member.ok_or_else(|| corrupt("a sorted set", "a member occurs twice"))?);
        }
        Ok(())
    }

    /// Number of members before `member`. `score` must be the current score of `member`.
    pub(crate) fn rank(&self, records: &mut impl Records, member: &[u8], score: f64) -> Result<u64, Failure> {
        self.count(records, Some(score), member, false)
    }

    /// Number of members with a score below `score`. If `included` is true, also counts members
    /// with exactly this score.
    pub(crate) fn count_below(
        &self,
        records: &mut impl Records,
        score: f64,
        included: bool,
    ) -> Result<u64, Failure> {
        let sortable = u64::from_be_bytes(sortable(score)) + u64::from(included);
        self.by_score.rank(records, &self.pages, &sortable.to_be_bytes())
    }

    /// Number of members whose bytes come before those of `member`. If `included` is true, also
    /// counts `member` itself. All scores must be equal, so that the members are in the order of
    /// their bytes.
    pub(crate) fn count_before(
        &self,
        records: &mut impl Records,
        member: &[u8],
        included: bool,
    ) -> Result<u64, Failure> {
        self.count(records, None, member, included)
    }

    /// Number of members before a member with this score, or with the score that all members have.
    fn count(
        &self,
        records: &mut impl Records,
        score: Option<f64>,
        member: &[u8],
        included: bool,
    ) -> Result<u64, Failure> {
        let skip = if score.is_some() { 0 } else { SCORE_BYTES };
        let after = [&sortable(score.unwrap_or_default()), split(member).0, &[0]].concat();
        let mut rank = |is_after: bool| {
            let key = &after[skip..after.len() - usize::from(!is_after)];
            self.by_score.position(records, &self.pages, At::Bound { skip, key })
        };
        if member.len() < LONG_BYTES {
            return rank(included);
        }
        let mut low = rank(false)?;
        let mut high = rank(true)?;
        let wanted = split(member).1;
        while low < high {
            let middle = low.midpoint(high);
            let entry = self.by_score.nth(records, &self.pages, middle)?;
            let rest = self.pages.read_value(records, entry.value.clone())?;
            if rest < wanted || included && rest == wanted {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }

    /// Returns the member at this position, and its score. The position must be below the length.
    pub(crate) fn nth(&self, records: &mut impl Records, number: u64) -> Result<(Bytes, f64), Failure> {
        let entry = self.by_score.nth(records, &self.pages, number)?;
        self.member(records, &entry)
    }

    /// Skips the first `skip` members in a direction, and visits the others until `visit` returns
    /// false.
    pub(crate) fn visit<R: Records>(
        &self,
        records: &mut R,
        skip: u64,
        direction: Direction,
        visit: &mut dyn FnMut(&mut R, Bytes, f64) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        self.by_score.visit(records, &self.pages, skip, direction, &mut |records, entry| {
            let (member, score) = self.member(records, entry)?;
            visit(records, member, score)
        })
    }

    /// Visits about `count` members from a cursor on. Returns the next cursor, or 0 at the end.
    pub(crate) fn scan<R: Records>(
        &self,
        records: &mut R,
        cursor: u64,
        count: u64,
        visit: &mut dyn FnMut(&mut R, Bytes, f64) -> Result<bool, Failure>,
    ) -> Result<u64, Failure> {
        let is_small = self.len() <= SCANNED_AT_ONCE && self.pages.in_use() <= PAGES_SCANNED_AT_ONCE;
        let Some(by_member) = self.by_member.as_ref().filter(|_| !is_small) else {
            self.visit(records, 0, Direction::Forward, visit)?;
            return Ok(0);
        };
        by_member.scan(records, &self.pages, cursor, count, &mut |records, entry| {
            let value = self.pages.read_value(records, entry.value.clone())?;
            let pair = member_of(without_hash(&entry.key)?, value);
            let (member, score) = pair.ok_or_else(|| corrupt("a member", "its end is missing"))?;
            visit(records, member, parse_score(&score)?)
        })
    }

    fn member(&self, records: &mut impl Records, entry: &Entry) -> Result<(Bytes, f64), Failure> {
        let score = parse_score(&entry.key)?;
        let start = entry.key.slice(SCORE_BYTES..);
        let rest = self.pages.read_value(records, entry.value.clone())?;
        Ok((if rest.is_empty() { start } else { [start, rest].concat().into() }, score))
    }
}

/// Creates the tree `by_member`. Returns `None` if a member occurs twice.
fn build_index(
    records: &mut impl Records,
    pages: &mut Pages,
    members: Vec<(Bytes, f64)>,
) -> Result<Option<Tree>, Failure> {
    let mut index = Sorter::default();
    for (member, score) in members {
        let (key, value) = index_entry(records, &member, score)?;
        index.push(records, pages, &key, &value, None)?;
    }
    index.finish(records, pages, true)
}

/// Returns the key and the value of a member in the tree `by_member`.
fn index_entry(records: &mut impl Records, member: &[u8], score: f64) -> Result<(Key, Vec<u8>), Failure> {
    Ok((hashed_key(records, member)?, member_value(member, &sortable(score)).into_owned()))
}

fn remove_from_index(
    by_member: &mut Tree,
    records: &mut impl Records,
    pages: &mut Pages,
    member: &[u8],
) -> Result<(), Failure> {
    let key = hashed_key(records, member)?;
    by_member.remove(records, pages, At::Key(&key)).map(drop)
}

/// Returns the key of a member in the tree `by_score`.
fn score_key(score: f64, member: &[u8]) -> Vec<u8> {
    [&sortable(score), split(member).0].concat()
}

/// Splits a member into the part in its key in the tree `by_score`, and the part in its value.
fn split(member: &[u8]) -> (&[u8], &[u8]) {
    member.split_at(member.len().min(LONG_BYTES))
}

/// Encodes a score so that encoded scores have the same order as the numbers. -0 and 0 have the
/// same bytes.
fn sortable(score: f64) -> [u8; SCORE_BYTES] {
    let bits = (score + 0.0).to_bits();
    let sortable = if bits >> 63 == 1 { !bits } else { bits | 1 << 63 };
    sortable.to_be_bytes()
}

fn parse_score(key: &[u8]) -> Result<f64, crate::StoreError> {
    let sortable = key.first_chunk().ok_or_else(|| corrupt("a sorted set", "a score is missing"))?;
    let sortable = u64::from_be_bytes(*sortable);
    let score = f64::from_bits(if sortable >> 63 == 1 { sortable ^ 1 << 63 } else { !sortable });
    if score.is_nan() { Err(corrupt("a sorted set", "a score is not a number")) } else { Ok(score) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_scores_sort_in_numeric_order() {
        let scores = [f64::NEG_INFINITY, -1e300, -1.0, -1e-300, 0.0, 1e-300, 0.5, 1.0, 1e300, f64::INFINITY];
        for pair in scores.windows(2) {
            assert!(sortable(pair[0]) < sortable(pair[1]), "{pair:?}");
        }
        for score in scores {
            assert_eq!(parse_score(&sortable(score)).unwrap(), score);
        }
        assert_eq!(sortable(-0.0), sortable(0.0));
    }
}
