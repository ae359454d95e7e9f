//! Sorted sets: members in the order of their scores. Members with the same score are in the order
//! of their bytes.
//!
//! While the root is the only page, a member is found by looking at all entries. If there are more
//! pages, a second tree maps each member to its score.

use std::ops::Range;

use bytes::Bytes;

use super::{
    Collection, Kind, Records,
    member::{hashed_key, is_whole, member_key, member_of, member_value},
    page::Entry,
    pages::{PAGES_SCANNED_AT_ONCE, Pages},
    tree::{At, Direction, Tree, without_hash},
};
use crate::{Failure, store::layout::damaged};

const SCORE_BYTES: usize = 8;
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

impl SortedSet {
    pub(crate) fn open(collection: &Collection) -> Result<SortedSet, Failure> {
        let Collection { pages, root, rest, .. } = collection;
        let by_member = if rest.is_empty() { None } else { Some(Tree::decode(rest, true)?) };
        Ok(SortedSet { pages: *pages, by_score: Tree::decode(root, true)?, by_member })
    }

    pub(crate) fn new() -> SortedSet {
        SortedSet { pages: Pages::default(), by_score: Tree::empty(true), by_member: None }
    }

    /// Creates a sorted set from all of its members at once. Returns `None` if a member occurs
    /// twice.
    pub(crate) fn build(
        records: &mut impl Records,
        members: Vec<(Bytes, f64)>,
    ) -> Result<Option<SortedSet>, Failure> {
        let (mut pages, mut entries, mut index) = (Pages::default(), Vec::new(), Vec::new());
        for (member, score) in members {
            records.check_length(member.len() as u64)?;
            entries.push((score_key(records, score, &member)?, member_value(&member, &Bytes::new())));
            index.push((hashed_key(records, &member)?, Bytes::copy_from_slice(&sortable(score))));
        }
        let by_score = Tree::build(records, &mut pages, entries, true)?;
        let Some(by_score) = by_score else { return Ok(None) };
        if !by_score.is_single() {
            let by_member = Tree::build(records, &mut pages, index, true)?;
            return Ok(by_member.map(|tree| SortedSet { pages, by_score, by_member: Some(tree) }));
        }
        index.sort();
        let is_unique = index.windows(2).all(|pair| pair[0].0 != pair[1].0);
        Ok(is_unique.then_some(SortedSet { pages, by_score, by_member: None }))
    }

    pub(crate) fn close(self) -> Collection {
        let rest = self.by_member.map_or(Bytes::new(), |tree| tree.encode());
        Collection { kind: Kind::SortedSet, pages: self.pages, root: self.by_score.encode(), rest }
    }

    pub(crate) fn len(&self) -> u64 {
        self.by_score.len()
    }

    /// Approximate memory of the open sorted set, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.by_score.memory_bytes() + self.by_member.as_ref().map_or(0, Tree::memory_bytes)
    }

    pub(crate) fn score(&self, records: &mut impl Records, member: &[u8]) -> Result<Option<f64>, Failure> {
        if let Some(by_member) = &self.by_member {
            let key = hashed_key(records, member)?;
            let entry = by_member.get(records, &self.pages, At::Key(&key))?;
            let value = entry.map(|entry| self.pages.read_value(records, &entry.value)).transpose()?;
            return Ok(value.map(|score| parse_score(&score)).transpose()?);
        }
        let (key, mut found) = (member_key(records, &[], member)?, None);
        self.by_score.visit(records, &self.pages, 0, Direction::Forward, &mut |_, entry| {
            if entry.key.get(SCORE_BYTES..) == Some(&key[..]) {
                found = Some(parse_score(&entry.key)?);
            }
            Ok(found.is_none())
        })?;
        Ok(found)
    }

    /// Sets the score of a member. `old` must be the member's current score, or `None` for a new
    /// member.
    pub(crate) fn put(
        &mut self,
        records: &mut impl Records,
        member: &Bytes,
        old: Option<f64>,
        score: f64,
    ) -> Result<(), Failure> {
        records.check_length(member.len() as u64)?;
        if let Some(old) = old {
            let key = score_key(records, old, member)?;
            self.by_score.remove(records, &mut self.pages, At::Key(&key))?;
        }
        let (key, value) = (score_key(records, score, member)?, member_value(member, &Bytes::new()));
        self.by_score.put(records, &mut self.pages, At::Key(&key.clone()), key, &value)?;
        if let Some(by_member) = &mut self.by_member {
            put_index(by_member, records, &mut self.pages, member, score)?;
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
        let key = score_key(records, score, member)?;
        self.by_score.remove(records, &mut self.pages, At::Key(&key))?;
        if let Some(by_member) = &mut self.by_member {
            remove_from_index(by_member, records, &mut self.pages, member)?;
        }
        self.update_index(records)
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
                for (member, _) in &removed {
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
            records.spend_on_copy(member.len())?;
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
            let mut index = Vec::new();
            for (member, score) in self.members(records, 0..self.len())? {
                index.push((hashed_key(records, &member)?, Bytes::copy_from_slice(&sortable(score))));
            }
            let by_member = Tree::build(records, &mut self.pages, index, true)?;
            self.by_member = Some(by_member.ok_or_else(|| damaged("a sorted set", "a member occurs twice"))?);
        }
        Ok(())
    }

    /// Number of members before `member`. `score` must be the current score of `member`.
    pub(crate) fn rank(&self, records: &mut impl Records, member: &[u8], score: f64) -> Result<u64, Failure> {
        let key = score_key(records, score, member)?;
        self.by_score.rank(records, &self.pages, &key)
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
        let mut key = member_key(records, &[], member)?.to_vec();
        if included {
            key.push(0);
        }
        self.by_score.rank_behind(records, &self.pages, SCORE_BYTES, &key)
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
        let is_small = self.len() <= SCANNED_AT_ONCE && self.pages.len() <= PAGES_SCANNED_AT_ONCE;
        let Some(by_member) = self.by_member.as_ref().filter(|_| !is_small) else {
            self.visit(records, 0, Direction::Forward, visit)?;
            return Ok(0);
        };
        by_member.scan(records, &self.pages, cursor, count, &mut |records, entry| {
            let score = self.pages.read_value(records, &entry.value)?;
            let key = [&score[..], &without_hash(&entry.key)?].concat();
            let entry = self.by_score.get(records, &self.pages, At::Key(&key))?;
            let entry = entry.ok_or_else(|| damaged("a sorted set", "its trees disagree"))?;
            let (member, score) = self.member(records, &entry)?;
            visit(records, member, score)
        })
    }

    fn member(&self, records: &mut impl Records, entry: &Entry) -> Result<(Bytes, f64), Failure> {
        let (score, key) = (parse_score(&entry.key)?, entry.key.slice(SCORE_BYTES..));
        if is_whole(&key) {
            return Ok((key, score));
        }
        let value = self.pages.read_value(records, &entry.value)?;
        let (member, _) = member_of(key, value).ok_or_else(|| damaged("a member", "its end is missing"))?;
        Ok((member, score))
    }
}

fn put_index(
    by_member: &mut Tree,
    records: &mut impl Records,
    pages: &mut Pages,
    member: &[u8],
    score: f64,
) -> Result<(), Failure> {
    let (key, value) = (hashed_key(records, member)?, Bytes::copy_from_slice(&sortable(score)));
    by_member.put(records, pages, At::Key(&key.clone()), key, &value).map(drop)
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

fn score_key(records: &mut impl Records, score: f64, member: &[u8]) -> Result<Bytes, Failure> {
    member_key(records, &sortable(score), member)
}

/// Encodes a score so that encoded scores have the same order as the numbers. -0 and 0 have the
/// same bytes.
fn sortable(score: f64) -> [u8; SCORE_BYTES] {
    let bits = (score + 0.0).to_bits();
    let sortable = if bits >> 63 == 1 { !bits } else { bits | 1 << 63 };
    sortable.to_be_bytes()
}

fn parse_score(key: &[u8]) -> Result<f64, crate::StoreError> {
    let sortable = key.first_chunk().ok_or_else(|| damaged("a sorted set", "a score is missing"))?;
    let sortable = u64::from_be_bytes(*sortable);
    let score = f64::from_bits(if sortable >> 63 == 1 { sortable ^ 1 << 63 } else { !sortable });
    if score.is_nan() { Err(damaged("a sorted set", "a score is no number")) } else { Ok(score) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_sort_by_their_bytes() {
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
